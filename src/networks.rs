//! `skein networks`: lists the private networks of an organization.

use clap::Subcommand;
use skein_api_types::private::NetworkJson;
use skein_model::OrgSlug;

use super::ctx::Ctx;
use super::out::{self, Table};

/// The subcommands of `skein networks`.
#[derive(Debug, Subcommand)]
pub(crate) enum NetworksCommand {
    /// Lists networks; `skein apps create NAME --network N` creates one
    #[command(visible_alias = "ls")]
    List {
        /// The organization
        #[arg(short, long, default_value = "personal")]
        org: OrgSlug,
    },
}

pub(crate) async fn run(command: NetworksCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let NetworksCommand::List { org } = command;
    let networks = ctx.client()?.networks(&org).await?;
    if ctx.json {
        return out::json(&networks);
    }
    let mut table = Table::new(&["NETWORK", "ADDRESSES", "PEERS", "APPS"]);
    for NetworkJson { name, prefix, apps, peers } in networks {
        let apps: Vec<&str> = apps.iter().map(skein_model::AppName::as_str).collect();
        table.row([name.to_string(), prefix, peers.to_string(), apps.join(", ")]);
    }
    table.print()
}
