//! Static egress addresses: `skein egress`, and functions for the subcommands of `skein ips` and `skein machines` that
//! manage the addresses. They are allocated in pairs of an IPv4 and an IPv6 address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Subcommand;
use skein_api_client::Client;
use skein_api_types::egress::{AllocateEgress, CheckEgress, EgressJson};
use skein_api_types::ips::IpJson;
use skein_api_types::machines::UNREACHABLE;
use skein_model::facts::MAX_EGRESS_MACHINES;
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppName, MachineId, RegionCode};

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::machines;
use super::out::{self, Table};

/// A region with more Machines per pair than this gets a warning, because a deploy may need more pairs.
const MAX_UNWARNED_MACHINES: usize = 40;
/// As [`MAX_UNWARNED_MACHINES`], for apps with the strategy `bluegreen`. Skein ignores the strategy, but on
/// Fly.io such a deploy runs each Machine twice for a while.
const MAX_UNWARNED_MACHINES_BLUEGREEN: usize = MAX_EGRESS_MACHINES / 2;
/// How long an allocation waits for the Machines that get the pair.
const ASSIGN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between requests while an allocation waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The subcommands of `skein egress`.
#[derive(Debug, Subcommand)]
pub(crate) enum EgressCommand {
    /// Connects to HOST:PORT from a Machine, and prints the connection's source address
    Check {
        #[command(flatten)]
        app: AppArg,
        /// The Machine [default: one of each region]
        #[arg(long)]
        machine: Option<MachineId>,
        /// The destination, for example db.example.com:5432
        #[arg(value_name = "HOST:PORT")]
        to: String,
    },
}

pub(crate) async fn run(command: EgressCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let EgressCommand::Check { app, machine, to } = command;
    let app = app.name()?;
    let client = ctx.client()?;
    let (chosen, left_out) = choose(machines::list(&client, &app).await?, machine);
    if chosen.is_empty() && left_out.is_empty() {
        let id = machine.map(|id| format!(" {id}")).unwrap_or_default();
        bail!("{app} has no started Machine{id}; `skein machines list -a {app}` shows its Machines");
    }
    for machine in left_out {
        let region = machine.region;
        let id = machine.id;
        out::note(&format!(
            "{region} is left out: the node of Machine {id} does not answer; see `skein status`"
        ));
    }
    let mut results = Vec::new();
    for machine in chosen {
        match client.check_egress(&app, machine.id, &CheckEgress { to: to.clone() }).await {
            Ok(checks) => results.extend(checks.into_iter().map(|check| (machine.id, machine.region, check))),
            // The node has just failed.
            Err(error) if error.status() == Some(503) => {
                out::note(&format!("{} is left out: {error}", machine.region));
            }
            Err(error) => return Err(error.into()),
        }
    }
    if results.is_empty() {
        bail!("no node of these Machines answers");
    }
    if ctx.json {
        let rows = results.iter().map(|(machine, region, check)| {
            serde_json::json!({
                "machine": machine, "region": region, "to": check.to, "source": check.source, "error": check.error,
            })
        });
        out::json(&rows.collect::<Vec<_>>())?;
    } else {
        let mut table = Table::new(&["MACHINE", "REGION", "TO", "FROM"]);
        for (machine, region, check) in &results {
            let source = check.source.map_or_else(|| "-".to_owned(), |source| source.to_string());
            table.row([machine.to_string(), region.to_string(), check.to.to_string(), source]);
        }
        table.print()?;
    }
    let failed =
        results.iter().filter_map(|(machine, _, check)| Some((machine, check.to, check.error.as_ref()?)));
    let failed: Vec<String> =
        failed.map(|(machine, to, error)| format!("{machine} to {to}: {error}")).collect();
    // Many hosts have addresses of both versions, and many servers only one.
    if failed.len() == results.len() {
        bail!("no connection was possible: {}", failed.join("; "));
    }
    failed.iter().for_each(|line| out::note(line));
    Ok(())
}

/// Chooses a started Machine in each region, or only `wanted`. The second list has a Machine for each region in which no
/// node with a started Machine answers.
fn choose(machines: Vec<MachineJson>, wanted: Option<MachineId>) -> (Vec<MachineJson>, Vec<MachineJson>) {
    let started = machines.into_iter().filter(|machine| machine.state == MachineState::Started);
    let candidates = started.filter(|machine| wanted.is_none_or(|wanted| machine.id == wanted));
    let (reachable, others): (Vec<_>, Vec<_>) =
        candidates.partition(|machine| machine.host_status != UNREACHABLE);
    let by_region = |machines: Vec<MachineJson>| -> BTreeMap<RegionCode, MachineJson> {
        machines.into_iter().map(|machine| (machine.region, machine)).collect()
    };
    let chosen = by_region(reachable);
    let mut left_out = by_region(others);
    left_out.retain(|region, _| !chosen.contains_key(region));
    (chosen.into_values().collect(), left_out.into_values().collect())
}

/// Allocates a pair for the Machines of a region, or for one Machine.
pub(crate) async fn allocate(
    client: &Client,
    ctx: &Ctx,
    app: &AppName,
    request: AllocateEgress,
) -> anyhow::Result<()> {
    let pair = client.allocate_egress(app, &request).await?;
    client.barrier().await?;
    let pair = wait_for_machines(client, app, pair).await?;
    if ctx.json {
        out::json(&pair)?;
    } else {
        table(std::slice::from_ref(&pair)).print()?;
    }
    warn(client, app, None).await
}

/// Waits until the app's Machines in the region have static addresses, which their nodes give them soon after an
/// allocation. Returns the pair with its Machines.
async fn wait_for_machines(client: &Client, app: &AppName, pair: EgressJson) -> anyhow::Result<EgressJson> {
    let deadline = tokio::time::Instant::now() + ASSIGN_TIMEOUT;
    loop {
        let pairs = client.egress_ips(app).await?;
        let machines = machines::list(client, app).await?;
        let is_complete = !is_waiting(&pairs, &machines, pair.region);
        let current = pairs.into_iter().find(|other| other.v4 == pair.v4);
        if is_complete || tokio::time::Instant::now() > deadline {
            return Ok(current.unwrap_or(pair));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a Machine in the region has no pair yet and can get one.
fn is_waiting(pairs: &[EgressJson], machines: &[MachineJson], region: RegionCode) -> bool {
    let is_open = |pair: &EgressJson| {
        pair.region == region && pair.machine.is_none() && pair.machines.len() < MAX_EGRESS_MACHINES
    };
    let has_pair = |machine: &MachineJson| pairs.iter().any(|pair| pair.machines.contains(&machine.id));
    let is_without = |machine: &MachineJson| {
        machine.region == region && machine.host_status != UNREACHABLE && !has_pair(machine)
    };
    pairs.iter().any(is_open) && machines.iter().any(is_without)
}

/// Releases the pairs that contain these addresses. None is released if one of the addresses is wrong.
pub(crate) async fn release(client: &Client, app: &AppName, ips: &[IpAddr]) -> anyhow::Result<()> {
    let mut remaining = client.egress_ips(app).await?;
    let mut released = Vec::new();
    for ip in ips {
        let contains = |pair: &EgressJson| IpAddr::V4(pair.v4) == *ip || IpAddr::V6(pair.v6) == *ip;
        // Both addresses of a pair may be named.
        if released.iter().any(contains) {
            continue;
        }
        let index = remaining.iter().position(contains);
        released.push(remaining.remove(index.with_context(|| {
            format!("{ip} is not an egress address of {app}; `skein ips list -a {app}` shows them")
        })?));
    }
    for pair in released {
        client.release_egress(app, pair.v4).await?;
        out::note(&format!("{} and {} are released", pair.v4, pair.v6));
        let users = match pair.machines.len() {
            0 => continue,
            1 => "a Machine used them: its".to_owned(),
            count => format!("{count} Machines used them: their"),
        };
        out::note(&format!("{users} connections end, and new ones leave from other addresses"));
    }
    Ok(client.barrier().await?)
}

/// Lets all Machines of the app in the region use the pair of one Machine.
pub(crate) async fn promote(client: &Client, app: &AppName, pair: &EgressJson) -> anyhow::Result<()> {
    let pair = client.promote_egress(app, pair.v4).await?;
    out::note(&format!("{} and {} serve all Machines of {app} in {}", pair.v4, pair.v6, pair.region));
    Ok(client.barrier().await?)
}

pub(crate) fn table(pairs: &[EgressJson]) -> Table {
    let mut table = Table::new(&["EGRESS IPV4", "EGRESS IPV6", "REGION", "MACHINES", "CREATED"]);
    for pair in pairs {
        let machines =
            pair.machine.map_or_else(|| pair.machines.len().to_string(), |machine| machine.to_string());
        table.row([
            pair.v4.to_string(),
            pair.v6.to_string(),
            pair.region.to_string(),
            machines,
            pair.created_at.clone(),
        ]);
    }
    table
}

/// The pairs as rows of `skein ips list`.
pub(crate) fn rows(pairs: Vec<EgressJson>) -> impl Iterator<Item = IpJson> {
    pairs.into_iter().flat_map(|pair| {
        [(IpAddr::V4(pair.v4), "egress_v4"), (IpAddr::V6(pair.v6), "egress_v6")].map(|(ip, kind)| IpJson {
            on_servers: Default::default(),
            ip,
            region: pair.region.to_string(),
            service_name: String::new(),
            shared: false,
            created_at: pair.created_at.clone(),
            kind: kind.to_owned(),
            network: None,
        })
    })
}

/// Warns about regions whose egress addresses are missing, unused or may soon be too few for the app's Machines.
pub(crate) async fn warn(client: &Client, app: &AppName, strategy: Option<&str>) -> anyhow::Result<()> {
    // Nodes of the first version do not know the route.
    let pairs = client.egress_ips(app).optional().await?.unwrap_or_default();
    if pairs.is_empty() {
        return Ok(());
    }
    let machines = machines::list(client, app).await?;
    let mut regions: BTreeMap<RegionCode, (usize, usize)> = BTreeMap::new();
    for pair in pairs.iter().filter(|pair| pair.machine.is_none()) {
        regions.entry(pair.region).or_default().0 += 1;
    }
    for machine in &machines {
        regions.entry(machine.region).or_default().1 += 1;
    }
    for (region, (pairs, machines)) in regions {
        if let Some(warning) = warning(app, region, pairs, machines, strategy == Some("bluegreen")) {
            out::note(&format!("warning: {warning}"));
        }
    }
    Ok(())
}

fn warning(
    app: &AppName,
    region: RegionCode,
    pairs: usize,
    machines: usize,
    is_bluegreen: bool,
) -> Option<String> {
    let advice = |needed: usize| {
        let more = needed.saturating_sub(pairs).max(1);
        format!("allocate {more} more with `skein ips allocate-egress -a {app} -r {region}`")
    };
    let noun = if pairs == 1 { "pair" } else { "pairs" };
    let has = format!("{region} has {machines} Machines and {pairs} {noun} of static egress addresses");
    if machines == 0 {
        return Some(format!("{region} has static egress addresses and no Machines that could use them"));
    }
    if pairs == 0 {
        return Some(format!("the Machines in {region} have no static egress addresses; {}", advice(1)));
    }
    if machines > pairs * MAX_EGRESS_MACHINES {
        let advice = advice(machines.div_ceil(MAX_EGRESS_MACHINES));
        return Some(format!(
            "{has}, and a pair serves {MAX_EGRESS_MACHINES} Machines: the others connect from their nodes' addresses; {advice}"
        ));
    }
    let busy = if is_bluegreen { MAX_UNWARNED_MACHINES_BLUEGREEN } else { MAX_UNWARNED_MACHINES };
    (machines > pairs * busy).then(|| {
        let reason = if is_bluegreen {
            "on Fly.io, a blue-green deploy runs each Machine twice"
        } else {
            "a deploy may need more"
        };
        format!("{has}; {reason}: {}", advice(machines.div_ceil(busy)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(id: u64, region: &str, host_status: &str) -> MachineJson {
        serde_json::from_value(serde_json::json!({
            "id": MachineId::from_bits(id), "name": "n", "state": "started", "region": region,
            "instance_id": "01JNRQ9VVKJ7HZFMJWJB3M3RYN", "private_ip": "", "config": {},
            "image_ref": {"registry": "", "repository": "", "tag": "", "digest": ""},
            "created_at": "", "updated_at": "", "events": [], "checks": [], "host_status": host_status,
        }))
        .unwrap()
    }

    #[test]
    fn allocation_waits_for_machines_that_can_get_a_pair() {
        let iad: RegionCode = "iad".parse().unwrap();
        let pair = |machines: std::ops::Range<u64>| EgressJson {
            v4: "198.51.100.1".parse().unwrap(),
            v6: "2001:db8::1".parse().unwrap(),
            region: iad,
            machine: None,
            node: None,
            machines: machines.map(MachineId::from_bits).collect(),
            created_at: String::new(),
        };
        let machines = [machine(1, "iad", "ok"), machine(2, "lhr", "ok"), machine(3, "iad", UNREACHABLE)];
        assert!(is_waiting(&[pair(0..0)], &machines, iad));
        assert!(!is_waiting(&[pair(1..2)], &machines, iad), "the others are elsewhere or out of reach");
        assert!(!is_waiting(&[pair(100..164)], &machines, iad), "the pair is full");
    }

    #[test]
    fn one_machine_of_each_region_is_chosen_whose_node_answers() {
        let machines =
            vec![machine(1, "iad", "ok"), machine(2, "iad", UNREACHABLE), machine(3, "lhr", UNREACHABLE)];
        let chosen = |wanted: Option<u64>| {
            let (chosen, left_out) = choose(machines.clone(), wanted.map(MachineId::from_bits));
            [chosen, left_out]
                .map(|machines| machines.iter().map(|machine| machine.id.bits()).collect::<Vec<_>>())
        };
        assert_eq!(chosen(None), [vec![1], vec![3]]);
        assert_eq!(chosen(Some(2)), [vec![], vec![2]]);
    }

    #[test]
    fn warnings_begin_above_40_machines_per_pair_and_above_32_for_the_strategy_bluegreen() {
        let warning = |pairs, machines, bluegreen| {
            warning(&"shop".parse().unwrap(), "iad".parse().unwrap(), pairs, machines, bluegreen)
        };
        let is_warned = |pairs, machines, bluegreen| warning(pairs, machines, bluegreen).is_some();
        assert!(is_warned(1, 41, false) && is_warned(2, 81, false) && !is_warned(2, 80, false));
        assert!(is_warned(1, 33, true) && !is_warned(1, 32, true));
        assert!(is_warned(0, 1, false) && is_warned(1, 0, false));
        let bluegreen = warning(1, 33, true).unwrap();
        assert!(bluegreen.contains("on Fly.io, a blue-green deploy"), "{bluegreen}");
        let full = warning(1, 130, false).unwrap();
        assert!(full.contains("allocate 2 more with `skein ips allocate-egress -a shop -r iad`"), "{full}");
    }
}
