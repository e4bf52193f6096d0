//! `skein ips`: manages the public, private and static egress addresses of an app.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clap::Subcommand;
use serde::{Deserialize, Serialize};
use skein_api_types::egress::AllocateEgress;
use skein_model::{AppName, NetworkName, OrgSlug};

use super::app_arg::AppArg;
use super::client::{Client, segment};
use super::ctx::Ctx;
use super::egress;
use super::out::{self, Confirmed, Table};

/// The kind of private addresses in the API.
pub(crate) const PRIVATE: &str = "private_v6";

/// The subcommands of `skein ips`.
#[derive(Debug, Subcommand)]
pub(crate) enum IpsCommand {
    /// Lists the addresses of an app
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
    /// Allocates a dedicated IPv4 address, or the shared one
    AllocateV4 {
        #[command(flatten)]
        app: AppArg,
        /// Allocates the address that apps share; the host name of a request selects the app
        #[arg(long)]
        shared: bool,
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
    /// Allocates a pair of static addresses from which Machines of a region connect to other computers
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
    Release {
        #[command(flatten)]
        app: AppArg,
        /// The addresses
        #[arg(required = true)]
        ips: Vec<IpAddr>,
    },
}

/// An address, as `GET …/ip_assignments` returns it, or one of an egress pair in the same form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IpRow {
    pub ip: IpAddr,
    /// `global`, the region that a private address prefers, or the region of an egress address.
    pub region: String,
    /// Always empty.
    pub service_name: String,
    /// Whether the address is shared with other apps.
    pub shared: bool,
    /// The time of the allocation, in RFC 3339 format.
    pub created_at: String,
    /// `v4`, `v6`, `shared_v4`, `private_v6`, `egress_v4` or `egress_v6`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The network that can use a private address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<IpNetwork>,
}

/// The network of a private address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IpNetwork {
    pub name: NetworkName,
    /// The organization of the network.
    pub org_slug: OrgSlug,
}

/// The request for an address.
#[derive(Debug, Default, Serialize)]
struct AllocateRequest<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    region: &'a str,
    network: &'a str,
    org_slug: &'a str,
}

/// Runs `skein ips`.
pub(crate) async fn run(command: IpsCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        IpsCommand::List { app } => {
            let app = app.name()?;
            let mut ips = list(&client, &app).await?;
            ips.extend(egress::rows(egress::list(&client, &app).await?));
            if ctx.json {
                return out::json(&ips);
            }
            table(&ips).print()
        }
        IpsCommand::AllocateV4 { app, shared } => {
            let app = app.name()?;
            let kind = if shared { "shared_v4" } else { "v4" };
            allocate_and_print(&client, ctx, &app, &AllocateRequest { kind, ..AllocateRequest::default() })
                .await
        }
        IpsCommand::AllocateV6 { app, private, network, org, region } => {
            let app = app.name()?;
            let request = AllocateRequest {
                kind: if private { PRIVATE } else { "v6" },
                region: region.as_deref().unwrap_or_default(),
                network: network.as_ref().map_or("", NetworkName::as_str),
                org_slug: org.as_ref().map_or("", OrgSlug::as_str),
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
        IpsCommand::Release { app, ips } => {
            let app = app.name()?;
            // All addresses are checked first, so that a wrong one releases none.
            let known = list(&client, &app).await?;
            if let Some(ip) = ips.iter().find(|ip| !known.iter().any(|row| row.ip == **ip)) {
                anyhow::bail!("{ip} is not an address of {app}; `skein ips list -a {app}` shows them");
            }
            for ip in ips {
                client.delete(&format!("{}/{}", path(&app), segment(&ip.to_string()))).await?;
                out::note(&format!("{ip} is released"));
            }
            Ok(client.barrier().await?)
        }
    }
}

async fn allocate_and_print(
    client: &Client,
    ctx: &Ctx,
    app: &AppName,
    request: &AllocateRequest<'_>,
) -> anyhow::Result<()> {
    let ip: IpRow = client.post(&path(app), request).await?;
    client.barrier().await?;
    if ctx.json { out::json(&ip) } else { table(&[ip]).print() }
}

fn path(app: &AppName) -> String {
    format!("/v1/apps/{}/ip_assignments", segment(app.as_str()))
}

/// The response of `GET …/ip_assignments`.
#[derive(Deserialize)]
struct Listed {
    ips: Vec<IpRow>,
}

/// Lists the addresses of an app.
pub(crate) async fn list(client: &Client, app: &AppName) -> anyhow::Result<Vec<IpRow>> {
    Ok(client.get::<Listed>(&path(app)).await?.ips)
}

/// Lists the addresses of an app; empty if the app does not exist.
pub(crate) async fn find(client: &Client, app: &AppName) -> anyhow::Result<Vec<IpRow>> {
    Ok(client.find::<Listed>(&path(app)).await?.map(|listed| listed.ips).unwrap_or_default())
}

/// Allocates an address of this kind.
pub(crate) async fn allocate(client: &Client, app: &AppName, kind: &str) -> anyhow::Result<IpRow> {
    Ok(client.post(&path(app), &AllocateRequest { kind, ..AllocateRequest::default() }).await?)
}

/// The networks in which `<app>.flycast` leads to the app: organization and name. An app can have several private
/// addresses in a network.
pub(crate) fn flycast_networks(ips: &[IpRow]) -> BTreeSet<(&str, &str)> {
    let networks = ips.iter().filter_map(|ip| ip.network.as_ref());
    networks.map(|network| (network.org_slug.as_str(), network.name.as_str())).collect()
}

/// A table of addresses.
pub(crate) fn table(ips: &[IpRow]) -> Table {
    let mut table = Table::new(&["IP", "TYPE", "REGION", "CREATED"]);
    for ip in ips {
        let kind = if ip.kind == PRIVATE { "private" } else { &ip.kind };
        table.row([ip.ip.to_string(), kind.to_owned(), ip.region.clone(), ip.created_at.clone()]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_with_several_private_addresses_is_listed_once() {
        let row = |network: Option<&str>| IpRow {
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
