//! `skein apps`: creates, lists and destroys apps.

use clap::Subcommand;
use serde::Serialize;
use serde_json::Value;
use skein_api_client::{Call, Client};
use skein_api_types::apps::{AppJson, CreateApp};
use skein_model::{AppName, NetworkName, OrgSlug};

use super::ctx::Ctx;
use super::out::{self, Confirmed, Table};

/// The subcommands of `skein apps`.
#[derive(Debug, Subcommand)]
pub(crate) enum AppsCommand {
    /// Creates an app
    Create {
        /// The app's name, unique in the cluster
        name: AppName,
        /// The organization
        #[arg(short, long, default_value = "personal")]
        org: OrgSlug,
        /// The app's network in the organization; created if it does not exist
        #[arg(long, default_value = "default")]
        network: NetworkName,
    },
    /// Lists apps
    #[command(visible_alias = "ls")]
    List {
        /// Only the apps of this organization
        #[arg(short, long)]
        org: Option<OrgSlug>,
    },
    /// Restarts the running Machines of an app, one after the other
    Restart {
        /// The app's name
        name: Option<AppName>,
        #[command(flatten)]
        app: crate::app_arg::AppArg,
    },
    /// Destroys an app with its Machines, volumes and addresses
    Destroy {
        /// The app's name
        name: AppName,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

/// An app in `skein apps list`.
#[derive(Debug, Serialize)]
pub(crate) struct AppRow {
    id: String,
    pub(crate) name: AppName,
    machine_count: usize,
    network: String,
    org: String,
}

pub(crate) async fn run(command: AppsCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        AppsCommand::Create { name, org, network } => {
            let created = create(&client, &name, &org, &network).await?;
            // Wait until every live node knows the app, so that the next command finds it at any node.
            client.barrier().await?;
            if ctx.json {
                return out::json(&created);
            }
            out::note(&format!(
                "app {name} was created; deploy it with `skein deploy -a {name} -c fly.toml`"
            ));
            Ok(())
        }
        AppsCommand::List { org } => {
            let apps = list(&client, org.as_ref()).await?;
            if ctx.json {
                return out::json(&apps);
            }
            let mut table = Table::new(&["NAME", "ORG", "NETWORK", "MACHINES"]);
            for app in apps {
                table.row([app.name.to_string(), app.org, app.network, app.machine_count.to_string()]);
            }
            table.print()
        }
        AppsCommand::Restart { .. } => anyhow::bail!("invariant: this verb is run elsewhere"),
        AppsCommand::Destroy { name, confirmed } => {
            let consequence = format!("This destroys {name} with its Machines, volumes and addresses.");
            if !confirmed.confirm(&consequence)? {
                return Ok(());
            }
            client.destroy_app(&name).await?;
            client.barrier().await?;
            out::note(&format!("app {name} is destroyed"));
            Ok(())
        }
    }
}

/// Creates an app. Returns the API's response.
pub(crate) fn create(client: &Client, name: &AppName, org: &OrgSlug, network: &NetworkName) -> Call<Value> {
    let name = Some(name.to_string());
    let org_slug = Some(org.to_string());
    let network = Some(network.to_string());
    client.create_app(&CreateApp { name, org_slug, network, enable_subdomains: false }).untyped()
}

/// Lists the apps of an organization, or of all organizations that the token can access.
pub(crate) async fn list(client: &Client, org: Option<&OrgSlug>) -> anyhow::Result<Vec<AppRow>> {
    let orgs = match org {
        Some(org) => vec![org.clone()],
        None => client.orgs().await?.into_iter().map(|org| org.slug).collect(),
    };
    let mut apps = Vec::new();
    for org in orgs {
        for AppJson { id, name, machine_count, network, .. } in client.apps(&org).await?.apps {
            apps.push(AppRow { id, name, machine_count, network, org: org.to_string() });
        }
    }
    Ok(apps)
}
