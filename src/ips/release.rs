//! `skein ips release`, which also says what clients no longer reach.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::bail;
use clap::Args;
use skein_api_client::Client;
use skein_api_types::ips::{IpJson, IpList, PRIVATE};
use skein_model::AppName;

use super::reach;
use crate::app_arg::AppArg;
use crate::out;

#[derive(Debug, Args)]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    app: AppArg,
    /// The addresses. That of one server stands for those of all servers
    #[arg(required = true)]
    ips: Vec<IpAddr>,
    /// What to release if the app has an address both as the shared one and with claimed ports
    #[arg(long = "type", value_name = "TYPE", value_parser = ["shared_v4", "v4"])]
    kind: Option<String>,
}

pub(super) async fn run(ReleaseArgs { app, ips, kind }: ReleaseArgs, client: &Client) -> anyhow::Result<()> {
    let app = app.name()?;
    let known = client.ips(&app).await?;
    // All addresses are checked first, so that a wrong one releases none.
    let chosen = ips
        .iter()
        .map(|ip| choose(&known, &app, *ip, kind.as_deref()))
        .collect::<anyhow::Result<BTreeSet<_>>>()?;
    let before = reach::of(client, &app).await?;
    for (ip, kind) in chosen {
        client.release_ip(&app, ip, kind).await?;
        out::note(&format!("{ip} is released"));
    }
    client.barrier().await?;
    let after = reach::of(client, &app).await?;
    for row in &before {
        let is_left =
            |ip: &IpAddr| after.iter().any(|now| now.ports == row.ports && now.addresses.contains(ip));
        let lost = reach::listed(row.addresses.iter().filter(|ip| !is_left(ip)));
        if !lost.is_empty() {
            out::note(&format!(
                "warning: clients and DNS records that use {lost} no longer reach {} of {app}",
                row.ports
            ));
        }
    }
    reach::print(&after);
    let is_public = |list: &IpList| list.ips.iter().any(|ip| ip.kind != PRIVATE);
    if is_public(&known) && !is_public(&client.ips(&app).await?) {
        out::note(&format!("{app} has no public address now"));
    }
    Ok(())
}

/// The address and the type of the allocation that `ip` stands for.
fn choose<'a>(
    known: &'a IpList,
    app: &AppName,
    ip: IpAddr,
    kind: Option<&str>,
) -> anyhow::Result<(IpAddr, &'a str)> {
    let is_meant =
        |row: &&IpJson| row.all_ips().any(|own| own == ip) && kind.is_none_or(|kind| kind == row.kind);
    match known.ips.iter().filter(is_meant).collect::<Vec<_>>()[..] {
        [] if known.placeholders.contains(&ip) => Ok((ip, "")),
        [] => bail!("{ip} is not an address of {app}; `skein ips list -a {app}` shows them"),
        [claim, _] if claim.on_servers.claimed_ports.as_ref().is_some_and(|ports| !ports.is_empty()) => {
            bail!(
                "{app} both shares {ip} and has claimed ports there; add `--type v4` to close these ports, or \
             `--type shared_v4` to keep only the claim"
            )
        }
        // Beside a claim without ports, the shared address goes first.
        [.., row] => Ok((row.ip, &row.kind)),
    }
}
