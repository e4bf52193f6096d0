//! Restarts the Machines of an app, for `skein apps restart` and for changed secrets.

use std::collections::BTreeMap;

use skein_api_client::Client;
use skein_api_types::releases::Change;
use skein_api_types::secrets::UpdateSecrets;
use skein_model::AppName;

use crate::{machines, older_clusters, releases};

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

    stage_secrets(client, app, values).await?;
    older_clusters::restart(client, app, change, &listing, &status).await
}
