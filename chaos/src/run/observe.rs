//! Asks all nodes for their view of the cluster, again and again.

use std::sync::Arc;

use skein_api_client::Client;
use skein_api_types::RunningNodeJson;
use skein_faults::node_metrics::NodeMetrics;
use skein_faults::observation::{NodeReport, Observation};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::pace::Pace;

/// The intervals that are left out after each observation of a calm run.
const CALM_INTERVALS: u32 = 3;

/// Sends an observation at each interval, or less often while `is_calm`, until the receiver is gone.
pub(super) async fn observe(
    client: Client,
    pace: Pace,
    began: Instant,
    mut is_calm: watch::Receiver<bool>,
    observations: mpsc::Sender<Observation>,
) {
    let mut ticks = tokio::time::interval(pace.observation_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut nodes = Vec::new();
    loop {
        ticks.tick().await;
        let eventful = is_calm.wait_for(|is_calm| !is_calm);
        let _eventful_or_due =
            tokio::time::timeout(pace.observation_interval * CALM_INTERVALS, eventful).await.is_ok();

        // A restarted node may have a new address. If the testbed does not answer, the last ones are used.
        if let Ok(cluster) = client.with_timeout(pace.timeout).testbed().await {
            nodes = cluster.nodes;
        }
        let observation = observe_once(&client, &nodes, began).await;
        if observations.send(observation).await.is_err() {
            return;
        }
    }
}

/// Asks all nodes, those of a small cluster at the same time.
pub(super) async fn observe_once(client: &Client, nodes: &[RunningNodeJson], began: Instant) -> Observation {
    let mut reports = JoinSet::new();
    let pace = Pace::of(nodes.len());
    let turns = Arc::new(Semaphore::new(pace.asked_at_once));
    for RunningNodeJson { name, pid, api, .. } in nodes.iter().cloned() {
        let client = client.at(&api).with_timeout(pace.timeout);
        let turns = Arc::clone(&turns);
        reports.spawn(async move {
            // The semaphore is never closed.
            let _turn = turns.acquire().await;
            (name, report(&client, pid, began).await)
        });
    }
    let mut observation = Observation { at: began.elapsed(), ..Observation::default() };
    // A node whose task panics counts as one that did not answer.
    observation.nodes.extend(nodes.iter().map(|node| (node.name.clone(), None)));
    while let Some(reported) = reports.join_next().await {
        observation.nodes.extend(reported.ok());
    }
    observation
}

async fn report(client: &Client, pid: u32, began: Instant) -> Option<NodeReport> {
    let page = async { (client.metrics().await, began.elapsed()) };
    let (peers, machines, (page, read_at)) = tokio::join!(client.nodes(), client.seen_machines(), page);
    let metrics = NodeMetrics::read(&page.ok()?);
    Some(NodeReport { pid, peers: peers.ok()?, machines: machines.ok()?, metrics, read_at })
}
