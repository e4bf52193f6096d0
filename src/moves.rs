//! Has a release move one Machine or volume to another node, and follows it.

use std::time::Duration;

use anyhow::anyhow;
use skein_api_client::Client;
use skein_api_types::releases::Change;
use skein_model::{AppName, MachineId, NodeName};
use skein_releases::fleet::OUTAGE_TIME;
use tokio::time::{Instant, sleep};

use crate::progress::while_copying;
use crate::releases;

/// How long the command waits for a destination that has died. By then, a move that can be undone is.
const LOSS_TIME: Duration = OUTAGE_TIME.saturating_add(Duration::from_secs(15));
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Moves a Machine with its volumes. Without one, the cluster chooses.
pub(crate) async fn move_one(
    client: &Client,
    app: &AppName,
    from: &NodeName,
    to: &NodeName,
    machine: Option<MachineId>,
) -> anyhow::Result<()> {
    let change = Change::Move { from: from.clone(), to: to.clone(), machine };
    tokio::select! {
        moved = while_copying(client, Some(app), releases::release(client, app, &change)) => moved.map(drop),
        () = until_lost(client, to) => Err(stalled(client, app, from, to).await?),
    }
}

async fn until_lost(client: &Client, name: &NodeName) {
    let mut deadline = Instant::now() + LOSS_TIME;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        // If the API fails, the release's progress reports it.
        if !client.nodes().await.is_ok_and(|nodes| nodes.iter().any(|node| node.name == *name && !node.alive))
        {
            deadline = Instant::now() + LOSS_TIME;
        }
    }
}

/// Explains a move that waits for its dead destination.
async fn stalled(
    client: &Client,
    app: &AppName,
    from: &NodeName,
    to: &NodeName,
) -> anyhow::Result<anyhow::Error> {
    let volumes = client.volumes(app).await?;
    let on = |node| {
        let there = volumes.iter().filter(|volume| volume.zone.as_ref() == Some(node));
        Vec::from_iter(there.map(|volume| volume.id.as_str())).join(", ")
    };
    Ok(anyhow!(
        "{to} is dead, and its copy may have newer writes, so both volumes stay: {} on {from}, and {} on {to}. The move \
         ends when {to} is back. After `skein node remove {to}`, the app runs on {from} again, without those writes",
        on(from),
        on(to)
    ))
}
