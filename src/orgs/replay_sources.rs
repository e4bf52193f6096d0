//! `skein orgs replay-sources`, as in flyctl: controls which organizations may replay to an organization's apps. Unlike
//! flyctl, it never asks which organization is meant.

use clap::Subcommand;
use skein_api_client::{Call, Client};
use skein_api_types::ReplaySources;
use skein_model::OrgSlug;

use super::org_arg::OrgArg;
use crate::ctx::Ctx;
use crate::out::{self, Confirmed};

/// The subcommands of `skein orgs replay-sources`.
#[derive(Debug, Subcommand)]
pub(crate) enum ReplaySourcesCommand {
    /// Lists organizations whose apps may replay to this organization's apps
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        target: OrgArg,
    },
    /// Lets other organizations' apps replay to this organization's apps on all networks
    Add {
        /// The organizations; `skein orgs list` shows them
        #[arg(value_name = "SLUG")]
        slugs: Vec<OrgSlug>,
        #[command(flatten)]
        target: OrgArg,
    },
    /// Revokes that permission from organizations
    Remove {
        /// The organizations; `skein orgs replay-sources list` shows them
        #[arg(value_name = "SLUG")]
        slugs: Vec<OrgSlug>,
        #[command(flatten)]
        target: OrgArg,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

pub(crate) async fn run(command: ReplaySourcesCommand, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    match command {
        ReplaySourcesCommand::List { target } => {
            let sources = client.replay_sources(&target.org).await?;
            if ctx.json {
                return out::json(&sources);
            }
            if sources.is_empty() {
                out::note(&format!("no other organization's apps may replay to those of {}", target.org));
                return Ok(());
            }
            sources.iter().try_for_each(|slug| out::data(slug.as_str()))
        }
        ReplaySourcesCommand::Add { slugs, target } => {
            require_slugs(&slugs, "skein orgs list")?;
            change(&target, Client::add_replay_sources, slugs, client, ctx, "may replay").await
        }
        ReplaySourcesCommand::Remove { slugs, target, confirmed } => {
            require_slugs(&slugs, &format!("skein orgs replay-sources list -o {}", target.org))?;
            let consequence =
                format!("Replays of {} to {} are then refused (PA05).", join_slugs(&slugs), target.org);
            if !confirmed.confirm(&consequence)? {
                out::note("nothing was changed");
                return Ok(());
            }
            change(&target, Client::remove_replay_sources, slugs, client, ctx, "may not replay").await
        }
    }
}

/// Requires at least one organization. Flyctl shows an interactive selection instead.
fn require_slugs(slugs: &[OrgSlug], list: &str) -> anyhow::Result<()> {
    anyhow::ensure!(!slugs.is_empty(), "name at least one organization; `{list}` shows them");
    Ok(())
}

async fn change(
    target: &OrgArg,
    call: fn(&Client, &OrgSlug, &ReplaySources) -> Call<Vec<OrgSlug>>,
    slugs: Vec<OrgSlug>,
    client: &Client,
    ctx: &Ctx,
    permission: &str,
) -> anyhow::Result<()> {
    let names = join_slugs(&slugs);
    let sources = call(client, &target.org, &ReplaySources { slugs }).await?;
    client.barrier().await?;
    if ctx.json {
        return out::json(&sources);
    }
    out::note(&format!("apps of {names} {permission} to those of {}", target.org));
    Ok(())
}

fn join_slugs(slugs: &[OrgSlug]) -> String {
    slugs.iter().map(OrgSlug::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_organization_is_an_error_with_the_next_step() {
        let error = require_slugs(&[], "skein orgs list").unwrap_err().to_string();
        assert!(error.contains("`skein orgs list`"), "{error}");
        require_slugs(&["acme".parse().unwrap()], "").unwrap();
    }
}
