//! Drains a node whose process is about to end, without waiting for streams that never do.

use std::time::Duration;

use anyhow::Context as _;
use skein_api_client::Client;
use skein_model::NodeName;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time counts from when the node has left the DNS, and its Machines get no more requests.
pub(super) async fn drain_within(client: &Client, name: &NodeName, time: Duration) -> anyhow::Result<()> {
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

pub(super) async fn undrain_after(error: anyhow::Error, client: &Client, name: &NodeName) -> anyhow::Error {
    match client.undrain(name).await {
        Ok(()) => error,
        Err(_) => {
            error.context(format!("{name} may still be drained; `skein node undrain {name}` ends that"))
        }
    }
}
