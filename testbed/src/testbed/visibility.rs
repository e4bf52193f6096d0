//! Waits until the nodes of a testbed see each other.

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use skein_api_client::{CallError, ErrorChain};
use skein_api_types::NodeJson;
use skein_model::NodeName;
use skein_model::facts::LARGE_CLUSTER;
use tokio::time::Instant;

use super::{CALL_TIMEOUT, CutLinks, Testbed};
use crate::error::TestbedError;
use crate::node::{NodeView, ProcessState};
use crate::starter::POLL_INTERVAL;

/// The time that nodes have to see each other, in addition to one second for each node.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait for all nodes pauses for one [`POLL_INTERVAL`] for each so many nodes.
const NODES_PER_POLL: usize = 10;
/// The time that the nodes of a large testbed have to catch up with the cluster store, once they see each other.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two checks of that. Each one asks all nodes.
const CATCH_UP_PAUSE: Duration = Duration::from_secs(1);

impl Testbed {
    /// Records the links that faults cut. The start of a node does not wait for the other side of a partition.
    pub fn set_cut_links(&self, links: CutLinks) {
        *self.0.cut_links.lock().unwrap_or_else(PoisonError::into_inner) = links;
    }

    /// Returns `node`, and the running nodes that no partition separates from it.
    pub(super) fn reachable_from(&self, node: &NodeName) -> BTreeSet<NodeName> {
        let running = self.nodes().into_iter().filter(|view| view.process_state == ProcessState::Running);
        let running = running.map(|view| view.spec.name).collect();
        self.0.cut_links.lock().unwrap_or_else(PoisonError::into_inner).reachable(node, running)
    }

    /// Waits until every node sees all nodes.
    pub(crate) async fn wait_until_ready(&self) -> Result<(), TestbedError> {
        self.wait_until_visible(Instant::now() + self.ready_timeout(), None).await?;
        if self.members().len() > LARGE_CLUSTER {
            self.wait_until_caught_up().await;
        }

        for node in &self.members() {
            node.with(|state| state.ready = true);
        }
        Ok(())
    }

    /// Many nodes on a busy host fall behind the cluster store while they start, and a deploy would avoid those.
    async fn wait_until_caught_up(&self) {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while let Some(problem) = self.describe_lag().await {
            if Instant::now() >= deadline {
                return self
                    .progress()
                    .print_line(&format!("warning: not all nodes have caught up: {problem}"));
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
    }

    /// Describes a node that is behind, as the first node knows it.
    async fn describe_lag(&self) -> Option<String> {
        let client = self.0.client.with_timeout(CATCH_UP_TIMEOUT);
        let listing = async {
            client.barrier().await?;
            client.nodes().await
        };
        let describe = |node: NodeJson| match node.trouble {
            Some(trouble) => Some(format!("{}: {trouble}", node.name)),
            None => (!node.alive).then(|| format!("{} is not alive", node.name)),
        };
        match listing.await {
            Ok(nodes) => nodes.into_iter().find_map(describe),
            Err(error) => Some(ErrorChain(&error).to_string()),
        }
    }

    /// Waits until each node sees all nodes alive and in service. With `restarted`, waits only until the
    /// running nodes that this node can reach see it alive and in service, and it sees them alive. The others
    /// may be draining, or partitioned from each other.
    pub(super) async fn wait_until_visible(
        &self,
        deadline: Instant,
        restarted: Option<&NodeName>,
    ) -> Result<(), TestbedError> {
        for node in &self.members() {
            loop {
                let view = node.view();
                if let ProcessState::Exited(how) = view.process_state
                    && restarted.is_none()
                {
                    return Err(self.0.starter.startup_error(node, how));
                }
                if let Some(started) = self.members().iter().find(|node| Some(&node.spec.name) == restarted)
                    && let ProcessState::Exited(how) = started.view().process_state
                {
                    return Err(self.0.starter.startup_error(started, how));
                }
                if restarted.is_some_and(|name| !self.reachable_from(name).contains(&node.spec.name)) {
                    break;
                }
                let Some(api) = node.view().api().map(str::to_owned) else { break };
                let status = match self.client(&api, CALL_TIMEOUT).nodes().await {
                    Ok(seen) => match self.describe_missing(&seen, &node.spec.name, restarted) {
                        None => break,
                        Some(missing) => missing,
                    },
                    // Another node cannot follow the cluster store, for example because its disk is full. Its API returns
                    // 503, but its gossip still reports the restarted node.
                    Err(CallError::Refused { status: 503, .. })
                        if restarted.is_some_and(|restarted| *restarted != node.spec.name) =>
                    {
                        break;
                    }
                    Err(error) => ErrorChain(&error).to_string(),
                };
                if Instant::now() >= deadline {
                    let what = format!("node {} does not see all nodes", node.spec.name);
                    return Err(TestbedError::Timeout { what, waited: self.ready_timeout(), status });
                }
                // Each answer lists all nodes, and takes processor time from them.
                tokio::time::sleep(POLL_INTERVAL * self.members().len().div_ceil(NODES_PER_POLL) as u32)
                    .await;
            }
        }
        Ok(())
    }

    /// Returns a description of what the node `observer` does not see yet, for [`Self::wait_until_visible`].
    fn describe_missing(
        &self,
        seen: &[NodeJson],
        observer: &NodeName,
        restarted: Option<&NodeName>,
    ) -> Option<String> {
        let is_seen = |name: &NodeName, in_service: bool| {
            seen.iter().any(|node| node.name == *name && node.alive && !(in_service && node.draining))
        };
        let reachable = self.reachable_from(observer);
        let is_visible = |node: &NodeView| {
            let name = &node.spec.name;
            match restarted {
                None => is_seen(name, true),
                Some(restarted) if restarted == name => is_seen(name, true),
                Some(restarted) => restarted != observer || !reachable.contains(name) || is_seen(name, false),
            }
        };
        let nodes = self.nodes();
        let missing: Vec<&str> =
            nodes.iter().filter(|node| !is_visible(node)).map(|node| node.spec.name.as_str()).collect();
        (!missing.is_empty()).then(|| format!("it does not see {} alive and in service", missing.join(", ")))
    }

    pub(super) fn ready_timeout(&self) -> Duration {
        READY_TIMEOUT + Duration::from_secs(self.members().len() as u64)
    }
}
