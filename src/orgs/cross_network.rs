//! `skein orgs cross-network-replays`, compatible with flyctl: controls replays between the networks of an
//! organization.

use clap::Subcommand;
use skein_api_client::Client;
use skein_api_types::CrossNetworkReplays;

use super::org_arg::OrgArg;
use crate::ctx::Ctx;
use crate::out::{self, Confirmed};

/// The subcommands of `skein orgs cross-network-replays`.
#[derive(Debug, Subcommand)]
pub(crate) enum CrossNetworkCommand {
    /// Shows whether the organization's apps may replay to its apps on other networks
    Status {
        #[command(flatten)]
        target: OrgArg,
    },
    /// Lets the organization's apps replay to its apps on other networks
    Enable {
        #[command(flatten)]
        target: OrgArg,
        #[command(flatten)]
        confirmed: Confirmed,
    },
    /// Refuses replays between the organization's networks
    Disable {
        #[command(flatten)]
        target: OrgArg,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

pub(crate) async fn run(command: CrossNetworkCommand, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    match command {
        CrossNetworkCommand::Status { target } => {
            let status = client.cross_network_replays(&target.org).await?;
            if ctx.json { out::json(&status) } else { out::data(&status_text(&target, status)) }
        }
        CrossNetworkCommand::Enable { target, confirmed } => {
            let consequence =
                format!("Apps of {} may then replay to its apps on other networks.", target.org);
            set(true, &target, confirmed.confirm(&consequence)?, client, ctx).await
        }
        CrossNetworkCommand::Disable { target, confirmed } => {
            let consequence = format!("Replays between networks of {} are then refused (PA05).", target.org);
            set(false, &target, confirmed.confirm(&consequence)?, client, ctx).await
        }
    }
}

async fn set(
    enabled: bool,
    target: &OrgArg,
    is_confirmed: bool,
    client: &Client,
    ctx: &Ctx,
) -> anyhow::Result<()> {
    if !is_confirmed {
        out::note("nothing was changed");
        return Ok(());
    }
    let body = CrossNetworkReplays { allow_all_cross_network_replays: enabled };
    let status = client.set_cross_network_replays(&target.org, &body).await?;
    client.barrier().await?;
    if ctx.json {
        return out::json(&status);
    }
    out::note(&status_text(target, status));
    Ok(())
}

fn status_text(target: &OrgArg, status: CrossNetworkReplays) -> String {
    let org = &target.org;
    if status.allow_all_cross_network_replays {
        format!("cross-network replays are enabled for {org}")
    } else {
        format!("cross-network replays are disabled for {org}: its apps replay within their networks")
    }
}
