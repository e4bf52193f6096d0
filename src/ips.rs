//! `skein ips`: manages the public, private and static egress addresses of an app.

mod pools;
pub(crate) mod reach;
mod release;

use std::collections::BTreeSet;
use std::net::IpAddr;

use clap::Subcommand;
use skein_api_client::Client;
use skein_api_types::egress::AllocateEgress;
use skein_api_types::ips::{AllocateIp, IpJson, PRIVATE};
use skein_model::{AppName, NetworkName, OrgSlug};

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::egress;
use super::out::{self, Confirmed, Table};

/// The subcommands of `skein ips`.
#[derive(Debug, Subcommand)]
pub(crate) enum IpsCommand {
    /// Lists the addresses of an app
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
    /// Allocates a dedicated IPv4 address, or the shared one. Without a pool, claims the app's ports on the servers
    AllocateV4 {
        #[command(flatten)]
        app: AppArg,
        /// Allocates the address that apps share; the host name of a request selects the app
        #[arg(long)]
        shared: bool,
        /// Claims the app's ports on the servers' own addresses, also if the cluster has a pool
        #[arg(long, conflicts_with = "shared")]
        claim: bool,
        /// Accepted as on Fly.io; the command asks nothing
        #[arg(short = 'y', long = "yes", hide = true)]
        _yes: bool,
    },
    /// Allocates a dedicated IPv6 address, or a private one (Flycast)
    AllocateV6 {
        #[command(flatten)]
        app: AppArg,
        /// Allocates an address for the Machines and WireGuard peers of one private network
        #[arg(long)]
        private: bool,
        /// The network that may use the private address [default: default]
        #[arg(long, requires = "private")]
        network: Option<NetworkName>,
        /// The organization of that network [default: the app's]
        #[arg(short, long, requires = "private")]
        org: Option<OrgSlug>,
        /// The region whose Machines are preferred for connections to the private address [default: the nearest]
        #[arg(short, long, requires = "private")]
        region: Option<String>,
    },
    /// Allocates a pair of static addresses from which Machines of a region connect to other hosts
    AllocateEgress {
        #[command(flatten)]
        app: AppArg,
        /// The region
        #[arg(short, long)]
        region: String,
        #[command(flatten)]
        confirmed: Confirmed,
    },
    /// Releases pairs of egress addresses
    ReleaseEgress {
        #[command(flatten)]
        app: AppArg,
        /// One address of each pair
        #[arg(required = true)]
        ips: Vec<IpAddr>,
        #[command(flatten)]
        confirmed: Confirmed,
    },
    /// Releases addresses
    Release(release::ReleaseArgs),
    /// Addresses from which apps get dedicated ones: list, add, remove
    #[command(subcommand)]
    Pool(pools::PoolCommand),
}

pub(crate) async fn run(command: IpsCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        IpsCommand::List { app } => {
            let app = app.name()?;
            let mut ips = client.ips(&app).await?.ips;
            ips.extend(egress::rows(client.egress_ips(&app).await?));
            if ctx.json {
                return out::json(&ips);
            }
            table(&ips).print()
        }
        IpsCommand::AllocateV4 { app, shared, claim, .. } => {
            let app = app.name()?;
            let kind = if shared { "shared_v4" } else { "v4" }.to_owned();
            allocate_and_print(&client, ctx, &app, &AllocateIp { kind, claim, ..AllocateIp::default() }).await
        }
        IpsCommand::AllocateV6 { app, private, network, org, region } => {
            let app = app.name()?;
            let request = AllocateIp {
                kind: if private { PRIVATE } else { "v6" }.to_owned(),
                region: region.unwrap_or_default(),
                service_name: String::new(),
                claim: false,
                network: network.map(|network| network.to_string()).unwrap_or_default(),
                org_slug: org.map(|org| org.to_string()).unwrap_or_default(),
            };
            allocate_and_print(&client, ctx, &app, &request).await
        }
        IpsCommand::AllocateEgress { app, region, confirmed } => {
            let app = app.name()?;
            let consequence =
                format!("New connections of {app}'s Machines in {region} will leave from new addresses.");
            if !confirmed.confirm(&consequence)? {
                return Ok(());
            }
            let request = AllocateEgress { region: Some(region), machine: None };
            egress::allocate(&client, ctx, &app, request).await
        }
        IpsCommand::ReleaseEgress { app, ips, confirmed } => {
            let consequence =
                "Connections that leave from these addresses end, and other apps can get the addresses.";
            if !confirmed.confirm(consequence)? {
                return Ok(());
            }
            egress::release(&client, &app.name()?, &ips).await
        }
        IpsCommand::Release(args) => release::run(args, &client).await,
        IpsCommand::Pool(command) => pools::run(command, &client, ctx).await,
    }
}

async fn allocate_and_print(
    client: &Client,
    ctx: &Ctx,
    app: &AppName,
    request: &AllocateIp,
) -> anyhow::Result<()> {
    let ip = client.allocate_ip(app, request).await?;
    client.barrier().await?;
    if ctx.json {
        out::json(&ip)?;
    } else if !ip.on_servers.is_placeholder {
        table(std::slice::from_ref(&ip)).print()?;
    }
    ip.on_servers.note.iter().for_each(|note| out::note(note));
    if ip.kind != PRIVATE && reach::report(client, app).await? {
        crate::certs::await_own(client, app).await?;
    }
    Ok(())
}

/// The networks in which `<app>.flycast` leads to the app: organization and name. An app can have several private
/// addresses in a network.
pub(crate) fn flycast_networks(ips: &[IpJson]) -> BTreeSet<(&str, &str)> {
    let networks = ips.iter().filter_map(|ip| ip.network.as_ref());
    networks.map(|network| (network.org_slug.as_str(), network.name.as_str())).collect()
}

pub(crate) fn table(ips: &[IpJson]) -> Table {
    let has_claim = ips.iter().any(|ip| ip.on_servers.claimed_ports.is_some());
    let columns = if has_claim { 5 } else { 4 };
    let mut table = Table::new(&["IP", "TYPE", "REGION", "CREATED", "OWN PORTS"][..columns]);
    for ip in ips {
        let kind = if ip.kind == PRIVATE { "private" } else { &ip.kind };
        let ports = match ip.on_servers.claimed_ports.as_deref() {
            None => String::new(),
            Some([]) => "none".to_owned(),
            Some(all @ [first, .., last]) if all.len() > 8 => format!("{} from {first} to {last}", all.len()),
            Some(few) => few.join(","),
        };
        for address in ip.all_ips() {
            let cells = [
                address.to_string(),
                kind.to_owned(),
                ip.region.clone(),
                ip.created_at.clone(),
                ports.clone(),
            ];
            table.row(cells.into_iter().take(columns));
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use skein_api_types::ips::IpNetwork;

    use super::*;

    #[test]
    fn network_with_several_private_addresses_is_listed_once() {
        let row = |network: Option<&str>| IpJson {
            on_servers: Default::default(),
            ip: "fdaa:0:1::1".parse().unwrap(),
            region: "global".into(),
            service_name: String::new(),
            shared: false,
            created_at: String::new(),
            kind: PRIVATE.into(),
            network: network
                .map(|name| IpNetwork { name: name.parse().unwrap(), org_slug: "personal".parse().unwrap() }),
        };
        let ips = [row(Some("default")), row(None), row(Some("default")), row(Some("apart"))];
        let expected = [("personal", "apart"), ("personal", "default")];
        assert_eq!(flycast_networks(&ips), BTreeSet::from(expected));
    }
}
