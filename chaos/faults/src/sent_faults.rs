//! Tells each running node about the faults of the testbed, so that it can link their effects to them.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_client::CallError;
use skein_model::NodeName;
use skein_model::event::FaultUpdate;
use skein_testbed::{NodeView, Testbed};
use tokio::task::JoinSet;

/// A node that hangs must not hold up a fault.
const TIMEOUT: Duration = Duration::from_secs(1);

/// What each node was told last, with the incarnation of its process.
#[derive(Debug, Default)]
pub(crate) struct SentFaults(BTreeMap<NodeName, (u64, FaultUpdate)>);

impl SentFaults {
    /// A node that does not answer lacks links in its traces, until the next change.
    pub(crate) async fn update(&mut self, testbed: &Testbed, nodes: &[NodeView], news: Vec<FaultUpdate>) {
        let mut calls = JoinSet::new();
        for (node, news) in nodes.iter().zip(news) {
            let sent_faults = (node.incarnation, news);
            let is_known =
                sent_faults.1.faults.is_empty() || self.0.get(&node.spec.name) == Some(&sent_faults);
            let Some(api) = node.api().filter(|_| !is_known) else { continue };
            let call = testbed.client(api, TIMEOUT).tell_of_faults(&sent_faults.1);
            let name = node.spec.name.clone();
            calls.spawn(async move { (name, sent_faults, call.await) });
        }
        for (name, sent_faults, result) in calls.join_all().await {
            match result {
                // A node of an earlier version has no such route.
                Ok(()) | Err(CallError::Refused { status: 404 | 405, .. }) => {
                    drop(self.0.insert(name, sent_faults))
                }
                Err(error) => tracing::warn!(node = %name, %error, "a node was not told about the faults"),
            }
        }
    }
}
