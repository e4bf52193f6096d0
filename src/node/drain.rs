//! Drains a node whose process is about to end, without waiting for streams that never do.

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use skein_api_client::Client;
use skein_model::NodeName;
use tokio::time::sleep;

use crate::signals::Signals;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REMOVAL_DRAIN_TIME: Duration = Duration::from_secs(30);

/// The time counts from when the node has left the DNS, and its Machines get no more requests.
pub(crate) async fn drain_within(client: &Client, name: &NodeName, time: Duration) -> anyhow::Result<()> {
    let overdue = async {
        while !client.nodes().await?.iter().any(|node| node.name == *name && node.draining) {
            sleep(POLL_INTERVAL).await;
        }
        sleep(time).await;
        Ok(())
    };
    let drained = tokio::select! {
        drained = client.drain(name) => drained,
        waited = overdue => waited,
    };
    drained.with_context(|| format!("drain {name}"))
}

pub(crate) async fn undrain_after(error: anyhow::Error, client: &Client, name: &NodeName) -> anyhow::Error {
    match client.undrain(name).await {
        Ok(()) => error,
        Err(_) => {
            error.context(format!("{name} may still be drained; `skein node undrain {name}` ends that"))
        }
    }
}

/// Drains a node for `removal`. If that fails, or a signal interrupts it, the node is in service again.
pub(super) async fn drained_for(
    client: &Client,
    name: &NodeName,
    removal: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let mut signals = Signals::new()?;
    let leaving = async {
        drain_within(client, name, REMOVAL_DRAIN_TIME).await?;
        client.gossip_barrier().await?;
        removal.await
    };
    let result = tokio::select! {
        result = leaving => result,
        _ = signals.next() => Err(anyhow!("the removal of {name} was interrupted")),
    };
    let Err(error) = result else { return Ok(()) };
    Err(undrain_after(error, client, name).await)
}
