//! `skein apps`: creates, lists and destroys apps.

use clap::Subcommand;
use serde::{Deserialize, Serialize};
use skein_api_types::OrgJson;
use skein_model::{AppName, NetworkName, OrgSlug};

use super::client::{Client, segment};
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
    /// Destroys an app with its Machines, volumes and addresses
    Destroy {
        /// The app's name
        name: AppName,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

/// An app, as `GET /v1/apps` returns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppRow {
    pub(crate) id: String,
    pub(crate) name: AppName,
    pub(crate) machine_count: usize,
    /// The private network of the app.
    pub(crate) network: String,
    /// The organization's slug, which [`list`] adds.
    #[serde(default)]
    pub(crate) org: String,
}

/// Runs `skein apps`.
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
        AppsCommand::Destroy { name, confirmed } => {
            let consequence = format!("This destroys {name} with its Machines, volumes and addresses.");
            if !confirmed.confirm(&consequence)? {
                return Ok(());
            }
            client.delete(&format!("/v1/apps/{}", segment(name.as_str()))).await?;
            client.barrier().await?;
            out::note(&format!("app {name} is destroyed"));
            Ok(())
        }
    }
}

/// Creates an app. Returns the API's response.
pub(crate) async fn create(
    client: &Client,
    name: &AppName,
    org: &OrgSlug,
    network: &NetworkName,
) -> anyhow::Result<serde_json::Value> {
    let body = serde_json::json!({ "name": name, "org_slug": org, "network": network });
    Ok(client.post("/v1/apps", &body).await?)
}

/// Lists the apps of an organization, or of all organizations that the token can access.
pub(crate) async fn list(client: &Client, org: Option<&OrgSlug>) -> anyhow::Result<Vec<AppRow>> {
    #[derive(Deserialize)]
    struct Listed {
        apps: Vec<AppRow>,
    }
    let orgs = match org {
        Some(org) => vec![org.clone()],
        None => {
            let orgs: Vec<OrgJson> = client.get("/skein/v1/orgs").await?;
            orgs.into_iter().map(|org| org.slug).collect()
        }
    };
    let mut apps = Vec::new();
    for org in orgs {
        let listed: Listed = client.get(&format!("/v1/apps?org_slug={}", segment(org.as_str()))).await?;
        apps.extend(listed.apps.into_iter().map(|app| AppRow { org: org.to_string(), ..app }));
    }
    Ok(apps)
}
