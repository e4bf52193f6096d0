//! `skein orgs`: manages organizations and their replay settings.

mod cross_network;
mod org_arg;
mod replay_sources;

use clap::Subcommand;
use skein_api_types::CreateOrg;
use skein_model::OrgSlug;

use super::ctx::Ctx;
use super::out::{self, Confirmed, Table};

/// The subcommands of `skein orgs`.
#[derive(Debug, Subcommand)]
pub(crate) enum OrgsCommand {
    /// Creates an organization
    Create {
        /// The organization's name: lower-case letters, digits and dashes
        name: OrgSlug,
    },
    /// Lists organizations
    #[command(visible_alias = "ls")]
    List,
    /// Deletes an organization that has no apps, with its tokens, networks and WireGuard peers
    #[command(visible_aliases = ["destroy", "remove"])]
    Delete {
        /// The organization
        name: OrgSlug,
        #[command(flatten)]
        confirmed: Confirmed,
    },
    /// Replays between an organization's networks: status, enable, disable
    #[command(subcommand)]
    CrossNetworkReplays(cross_network::CrossNetworkCommand),
    /// Organizations that may replay to an organization's apps: list, add, remove
    #[command(subcommand)]
    ReplaySources(replay_sources::ReplaySourcesCommand),
}

pub(crate) async fn run(command: OrgsCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        OrgsCommand::Create { name } => {
            let body = CreateOrg { name: name.to_string(), slug: name };
            let org = client.create_org(&body).await?;
            client.barrier().await?;
            if ctx.json {
                return out::json(&org);
            }
            out::note(&format!(
                "organization {0} was created; next: `skein apps create NAME -o {0}`",
                org.slug
            ));
            Ok(())
        }
        OrgsCommand::Delete { name, confirmed } => {
            if confirmed.confirm_irreversible(&format!(
                "{name} is deleted with its tokens, networks and WireGuard peers."
            ))? {
                client.delete_org(&name).await?;
                client.barrier().await?;
                out::note(&format!("organization {name} is deleted"));
            }
            Ok(())
        }
        OrgsCommand::List => {
            let orgs = client.orgs().await?;
            if ctx.json {
                return out::json(&orgs);
            }
            let mut table = Table::new(&["SLUG", "NAME", "ID"]);
            for org in orgs {
                table.row([org.slug.to_string(), org.name, org.id]);
            }
            table.print()
        }
        OrgsCommand::CrossNetworkReplays(command) => cross_network::run(command, &client, ctx).await,
        OrgsCommand::ReplaySources(command) => replay_sources::run(command, &client, ctx).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        _command: OrgsCommand,
    }

    #[test]
    fn invalid_slug_is_refused_instead_of_changed() {
        assert!(Line::try_parse_from(["orgs", "create", "corner-shop"]).is_ok());
        for bad in ["Bad Name!", "Shop", "", "!?"] {
            let error = Line::try_parse_from(["orgs", "create", bad]).unwrap_err().to_string();
            assert!(error.contains(bad), "{error}");
        }
    }
}
