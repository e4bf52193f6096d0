//! `skein node check`: tests the network between the nodes, and says what to change.

use anyhow::ensure;
use skein_api_client::Client;
use skein_api_types::servers::LinkCheckJson;
use tokio::task::JoinSet;

use super::quorum::QuorumReport;
use crate::crowded;
use crate::ctx::Ctx;
use crate::out::{self, Table};
use crate::telemetry::CollectorReport;

/// The smallest MTU that links between servers may have.
const MIN_MTU: u16 = 1_280;
/// The greatest difference between two clocks that is in order, in milliseconds.
const MAX_CLOCK_MS: f64 = 1_000.0;
/// A link that loses a greater share of its packets gets a warning.
const MAX_LOSS: f64 = 0.02;

pub(super) async fn run(client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let check = |node: skein_api_types::NodeJson| {
        let call = client.check_node(&node.name);
        async move { (node.name, call.await) }
    };
    let nodes = client.nodes().await?;
    let quorum = QuorumReport::of(&nodes);
    let mut answers = nodes.into_iter().map(check).collect::<JoinSet<_>>().join_all().await;
    answers.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut links = Vec::new();
    let mut changes = Vec::new();
    for (name, answer) in answers {
        match answer {
            Ok(of_node) => {
                links.extend(of_node);
                for line in client.ignored_settings(&name).optional().await?.unwrap_or_default() {
                    out::note(&format!("warning: node.toml of {name}: {line}"));
                }
            }
            Err(error) if error.status() == Some(503) => {
                changes.push(format!("start {name}, or open its ports: {error}"))
            }
            Err(error) => return Err(error.into()),
        }
    }
    changes.extend(links.iter().flat_map(advice));
    let report = CollectorReport::ask(client).await?;
    let crowded = client.status().await?.crowded;
    if ctx.json {
        out::json(
            &serde_json::json!({ "links": links, "changes": changes, "collectors": report.collectors, "quorum": quorum, "crowded": crowded }),
        )?;
    } else {
        table(&links).print()?;
        links.iter().filter_map(loss_warning).for_each(|warning| out::note(&warning));
        links.iter().filter_map(untested_warning).for_each(|warning| out::note(&warning));
        for line in crowded::lines(&crowded) {
            out::note(&line);
        }
        report.warn();
        out::note(&quorum.describe());
        changes.iter().for_each(|change| out::note(change));
    }
    ensure!(changes.is_empty(), "the network between the nodes is not in order");
    out::note("all nodes reach each other, and their clocks agree");
    Ok(())
}

fn table(links: &[LinkCheckJson]) -> Table {
    let mut table = Table::new(&[
        "FROM",
        "TO",
        "BACKHAUL",
        "PRIVATE NETWORK",
        "MTU",
        "CLOCK",
        "ROUND TRIP",
        "LOSS",
        "RATE",
        "TUNNEL MTU",
    ]);
    let state = |is_reached| if is_reached { "ok" } else { "blocked" }.to_owned();
    for link in links {
        table.row([
            link.from.to_string(),
            link.to.to_string(),
            state(link.backhaul_error.is_none()),
            state(link.mtu.is_some() && link.tunnel_error.is_none()),
            link.mtu.map(|mtu| mtu.to_string()).unwrap_or_default(),
            link.clock_ahead_ms.map(|ms| format!("{:+} ms", ms.round() as i64)).unwrap_or_default(),
            link.quality.map(|quality| format!("{:.1} ms", quality.rtt_ms)).unwrap_or_default(),
            link.quality.map(|quality| format!("{:.1} %", quality.loss * 100.0)).unwrap_or_default(),
            link.quality.map(|quality| format!("{:.1} Mbit/s", quality.mbit)).unwrap_or_default(),
            link.tunnel_mtu.map(|mtu| mtu.to_string()).unwrap_or_default(),
        ]);
    }
    table
}

/// A lossy link still works, so it does not fail the check.
fn loss_warning(LinkCheckJson { from, to, backhaul, quality, .. }: &LinkCheckJson) -> Option<String> {
    let percent = quality.filter(|quality| quality.loss > MAX_LOSS)?.loss * 100.0;
    let address = backhaul.ip();
    Some(format!(
        "warning: {percent:.1} % of the packets from {from} to {to} are lost; `mtr {address}` on {from} shows where"
    ))
}

fn untested_warning(
    LinkCheckJson { from, to, tunnel_mtu, tunnel_error, .. }: &LinkCheckJson,
) -> Option<String> {
    (tunnel_mtu.is_none() && tunnel_error.is_none()).then(|| {
        format!(
            "warning: the tunnel from {from} to {to} is not tested; that needs a version after 0.4.0 on both"
        )
    })
}

/// What the operator has to change about one link.
fn advice(link: &LinkCheckJson) -> Vec<String> {
    let LinkCheckJson { from, to, backhaul, .. } = link;
    let mut changes = Vec::new();
    if let Some(error) = &link.backhaul_error {
        changes.push(format!(
            "{from} does not reach {to} at {backhaul} ({error}): open UDP port {} of {to} in every firewall between them; \
             behind NAT, `advertise` of {to} must be its public address",
            backhaul.port()
        ));
    }
    match (link.wireguard, link.mtu) {
        (Some(address), None) if address.ip().is_loopback() && !backhaul.ip().is_loopback() => {
            changes.push(format!("the private network of {to} listens on {address}: set `wireguard_bind` in its node.toml"));
        }
        (Some(address), None) => changes.push(format!(
            "packets of Machines do not get from {from} to {to} at {address}: open UDP port {} of {to}",
            address.port()
        )),
        (_, Some(mtu)) if mtu < MIN_MTU => changes.push(format!(
            "the path from {from} to {to} carries packets of about {mtu} bytes: raise the MTU of its links to {MIN_MTU} or more"
        )),
        (Some(address), Some(_)) => changes.extend(link.tunnel_error.iter().map(|error| {
            format!(
                "the tunnel from {from} to {to} at {address} does not work ({error}): let every firewall between them \
                 pass WireGuard in both directions"
            )
        })),
        (None, _) => {}
    }
    // Each pair is reported once, by the node that is behind.
    if let Some(ms) = link.clock_ahead_ms.filter(|ms| *ms > MAX_CLOCK_MS) {
        let seconds = ms / 1e3;
        changes.push(format!("the clock of {to} is {seconds:.1} s ahead of that of {from}: run `timedatectl set-ntp true` on both"));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_problem_of_a_link_has_its_own_advice() {
        let good = LinkCheckJson {
            from: "iad-1".parse().unwrap(),
            to: "lhr-1".parse().unwrap(),
            backhaul: "192.0.2.1:4281".parse().unwrap(),
            backhaul_error: None,
            wireguard: "192.0.2.1:51820".parse().ok(),
            mtu: Some(MIN_MTU),
            tunnel_mtu: Some(1_200),
            tunnel_error: None,
            clock_ahead_ms: Some(900.0),
            quality: None,
        };
        assert!(advice(&good).is_empty());
        for (link, expected) in [
            (
                LinkCheckJson { backhaul_error: Some("late".into()), ..good.clone() },
                "open UDP port 4281 of lhr-1",
            ),
            (LinkCheckJson { mtu: None, ..good.clone() }, "open UDP port 51820 of lhr-1"),
            (
                LinkCheckJson { mtu: None, wireguard: "127.0.0.1:9".parse().ok(), ..good.clone() },
                "set `wireguard_bind`",
            ),
            (LinkCheckJson { mtu: Some(1_240), ..good.clone() }, "raise the MTU"),
            (LinkCheckJson { tunnel_error: Some("lost".into()), ..good.clone() }, "does not work (lost)"),
            (
                LinkCheckJson { clock_ahead_ms: Some(5_000.0), ..good.clone() },
                "lhr-1 is 5.0 s ahead of that of iad-1",
            ),
        ] {
            assert!(
                matches!(&advice(&link)[..], [change] if change.contains(expected)),
                "{:?}",
                advice(&link)
            );
        }
    }
}
