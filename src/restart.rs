//! Restarts the Machines of an app, for `skein apps restart` and for changed secrets.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use skein_api_client::Client;
use skein_api_types::releases::Change;
use skein_api_types::secrets::UpdateSecrets;
use skein_model::AppName;
use skein_releases::history::History;
use skein_releases::target::target;

use crate::fleet::ApiFleet;
use crate::{machines, out, releases};

/// A name without a value is removed.
pub(crate) type SecretValues = BTreeMap<String, Option<String>>;

/// Changes secrets without a restart.
pub(crate) async fn stage_secrets(
    client: &Client,
    app: &AppName,
    values: SecretValues,
) -> anyhow::Result<()> {
    if !values.is_empty() {
        client.update_secrets(app, &UpdateSecrets { values }).await?;
        // A Machine's node must know the new secrets before it starts the Machine.
        client.barrier().await?;
    }
    Ok(())
}

pub(crate) async fn restart_app(client: &Client, app: &AppName, values: SecretValues) -> anyhow::Result<()> {
    let listing = machines::listing(client, app).await?;
    if listing.machines.is_empty() && listing.unknown_nodes.is_empty() {
        return stage_secrets(client, app, values).await;
    }
    let change = Change::Restart {
        set: values.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect(),
        unset: values.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| name.clone()).collect(),
    };
    let status = client.status().await?;
    if status.has_rollouts {
        return releases::release(client, app, &change).await.map(drop);
    }

    let fleet = ApiFleet::new(client, app);
    let target = target(change, 0, &History::default(), &fleet.inventory(&listing.machines).await?, 0)?;
    stage_secrets(client, app, values).await?;
    let run = fleet.run(target);
    run.roll_out()
        .await
        .context("the restart has stopped; until every node is upgraded, changed secrets stay changed")?;
    if run.skipped().is_empty() && listing.unknown_nodes.is_empty() {
        return Ok(());
    }
    let absent = Vec::from_iter(run.absent_nodes());
    let names = absent.iter().map(|node| node.as_str()).collect::<Vec<_>>().join(", ");
    ensure!(
        status.has_releases,
        "the Machines on {names} may keep the old secrets; run `skein secrets deploy -a {app}` when they are back"
    );
    client.restart_later(app, &absent).await?;
    out::note(&format!("warning: the Machines on {names} are restarted when their nodes are back"));
    Ok(())
}
