//! What the steps of one run share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skein_api_types::releases::Target;
use skein_events::{EventKind, SpanRef};
use skein_model::facts::{LARGE_CLUSTER, Release};
use skein_model::machine::MachineJson;
use skein_model::{AppId, MachineId, NodeName, ProcessGroup};
use tokio::time::{Instant, sleep};

use crate::error::RolloutError;
use crate::fleet::{Fleet, FleetError, Order, Reply};
use crate::health::DEFAULT_WAIT;
use crate::history::Sources;
use crate::machine::ObservedMachine;
use crate::placement::KnownNode;
use crate::record::AppReport;

/// How long a call is repeated while a live node can't answer it.
const RETRY_TIME: Duration = Duration::from_secs(30);
/// The same in a large cluster.
const LARGE_RETRY_TIME: Duration = Duration::from_secs(180);
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// The lines of a failed Machine's log in a report.
pub(super) const LAST_LINES: usize = 100;
/// The beginning of the lines that a Machine has written. They follow the line of the step to which they belong.
pub const OUTPUT_INDENT: &str = "  ";

/// Takes the lines that tell what happens.
pub type Report = Arc<dyn Fn(String) + Send + Sync>;

/// Clones share what has happened.
#[derive(Clone)]
pub struct Run<F> {
    pub(crate) fleet: F,
    pub(crate) target: Arc<Target>,
    pub(crate) sources: Arc<Sources>,
    report: Report,
    /// The app and the span of the release, below which its steps are traced.
    span: Option<(AppId, SpanRef)>,
    /// Whether no release is recorded, so that the update of an absent node's Machine must be deferred.
    pub(super) is_unrecorded: bool,
    /// Held while a Machine gets volumes that the release does not name.
    pub(super) equipping: Arc<tokio::sync::Mutex<()>>,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Default)]
pub(crate) struct Memory {
    /// The groups of which a Machine has passed the smoke check.
    pub(super) proven: BTreeSet<ProcessGroup>,
    /// The Machines that were found healthy, as they were then.
    pub(super) healthy: BTreeMap<MachineId, ObservedMachine>,
    /// The Machines that were started and judged.
    pub(super) done: BTreeSet<MachineId>,
    /// The Machines that were stopped before they were judged.
    pub(super) untried: BTreeSet<MachineId>,
    /// The Machines of absent nodes, and whether their nodes will change them.
    pub(super) skipped: BTreeMap<MachineId, bool>,
    /// The nodes that were unreachable during the last pass through the plan.
    pub(super) away: BTreeSet<NodeName>,
}

impl<F: Fleet> Run<F> {
    pub fn new(fleet: F, target: Target, sources: Sources, report: Report) -> Self {
        Self {
            fleet,
            target: Arc::new(target),
            sources: Arc::new(sources),
            report,
            span: None,
            is_unrecorded: false,
            equipping: Arc::default(),
            memory: Arc::default(),
        }
    }

    /// For a cluster whose nodes can't record this change.
    #[must_use]
    pub fn unrecorded(self) -> Self {
        Self { is_unrecorded: true, ..self }
    }

    #[must_use]
    pub(crate) fn of_release(self, release: &Release) -> Self {
        Self { span: Some((release.app, SpanRef::of_release(release.app, release.number))), ..self }
    }

    /// Does one step of the release, and emits it as an event.
    pub(crate) async fn traced<T>(
        &self,
        step: impl std::fmt::Display,
        work: impl Future<Output = Result<T, RolloutError>>,
    ) -> Result<T, RolloutError> {
        let work = Box::pin(work);
        let Some((app, release)) = self.span else { return work.await };
        let event = skein_events::event(EventKind::ReleaseStep, step).of_app(app).child_of(release);
        skein_events::traced(event, work).await
    }

    /// The Machines of absent nodes, and whether their nodes will change them.
    pub fn skipped(&self) -> BTreeMap<MachineId, bool> {
        self.memory(|memory| memory.skipped.clone())
    }

    /// The nodes that may have Machines which the run has not reached.
    pub fn absent_nodes(&self) -> BTreeSet<NodeName> {
        self.memory(|memory| memory.away.clone())
    }

    pub(crate) async fn survey(&self) -> Result<AppReport, FleetError> {
        retry(|| AppReport::of(&self.fleet)).await
    }

    pub(crate) async fn machine(&self, id: MachineId, node: &NodeName) -> Result<MachineJson, FleetError> {
        self.retry_on(node, || self.fleet.machine(id, node)).await
    }

    pub(crate) async fn order(&self, id: MachineId, node: &NodeName, order: Order) -> Result<(), FleetError> {
        self.retry_on(node, || self.fleet.order(id, node, order)).await
    }

    /// Like [`retry`], for a call to one node.
    pub(super) async fn retry_on<T, R: Reply<T>>(
        &self,
        node: &NodeName,
        call: impl Fn() -> R + Sync,
    ) -> Result<T, FleetError> {
        let began = Instant::now();
        loop {
            let error = match retry(&call).await {
                Err(error @ FleetError::Unavailable(_)) => error,
                result => return result,
            };
            let nodes = self.fleet.nodes().await;
            if !nodes.is_ok_and(|nodes| is_worth_waiting_for(node, &nodes, began.elapsed())) {
                return Err(error);
            }
        }
    }

    pub(super) fn memory<T>(&self, with: impl FnOnce(&mut Memory) -> T) -> T {
        with(&mut self.memory.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn note(&self, line: String) {
        (self.report)(line);
    }

    pub(super) fn wait_timeout(&self) -> Duration {
        self.target.options.wait_timeout.map_or(DEFAULT_WAIT, |timeout| timeout.0)
    }

    /// Gives up `work` once the node counts as dead, or as removed.
    pub(crate) async fn unless_away<T>(
        &self,
        node: &NodeName,
        work: impl Future<Output = Result<T, RolloutError>>,
    ) -> Result<T, RolloutError> {
        self.unless_away_for(Duration::ZERO, node, work).await
    }

    /// The same once that has lasted for `patience`.
    pub(crate) async fn unless_away_for<T>(
        &self,
        patience: Duration,
        node: &NodeName,
        work: impl Future<Output = Result<T, RolloutError>>,
    ) -> Result<T, RolloutError> {
        // A node that can't say has no evidence of a death.
        let is_away = || async {
            self.fleet
                .nodes()
                .await
                .is_ok_and(|nodes| !nodes.iter().any(|known| known.name == *node && known.is_alive))
        };
        until_away(is_away, patience, work).await.unwrap_or_else(|| Err(RolloutError::NodeAway(node.clone())))
    }

    /// Waits until all live edges know the changes so far. One that is slow must not stop a release.
    pub(crate) async fn spread(&self) {
        if let Err(error) = self.fleet.spread().await {
            self.note(format!("warning: not all nodes know the last step yet: {error}"));
        }
    }

    /// The last lines of a Machine's output among those with numbers above `after`, as a report has them.
    pub(super) async fn output(
        &self,
        id: MachineId,
        node: &NodeName,
        after: u64,
        most: usize,
    ) -> Vec<String> {
        match self.fleet.logs(id, node, after).await {
            Ok(lines) => lines[lines.len().saturating_sub(most)..]
                .iter()
                .map(|(_, line)| format!("{OUTPUT_INDENT}{line}"))
                .collect(),
            Err(error) => vec![format!("the output of Machine {id} can't be read: {error}")],
        }
    }

    /// Reports a step with output that was read before, so that the steps of other Machines do not come between them.
    pub(super) fn note_with_output(&self, step: String, output: Vec<String>) {
        self.note(step);
        for line in output {
            self.note(line);
        }
    }
}

/// Returns the result of `work`, or `None` once its node has been away for `patience`.
async fn until_away<T, A: Future<Output = bool>>(
    is_away: impl Fn() -> A,
    patience: Duration,
    work: impl Future<Output = Result<T, RolloutError>>,
) -> Option<Result<T, RolloutError>> {
    let absence = async {
        let mut seen_at = Instant::now();
        loop {
            if !is_away().await {
                seen_at = Instant::now();
            } else if seen_at.elapsed() >= patience {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    let result = tokio::select! {
        biased;
        () = absence => return None,
        result = Box::pin(work) => result,
    };

    // A death also ends the repetitions of a call, which may be before the next look at the node.
    let had_no_answer = matches!(
        result,
        Err(RolloutError::Fleet(FleetError::Unavailable(_))
            | RolloutError::Step { error: FleetError::Unavailable(_), .. })
    );
    if had_no_answer && patience.is_zero() && is_away().await { None } else { Some(result) }
}

/// Whether a node that has not answered for [`RETRY_TIME`] gets more time. On the busy host of a large testbed some node is
/// likely to be that slow, and it must not undo the work on all others.
fn is_worth_waiting_for(node: &NodeName, nodes: &[KnownNode], waited: Duration) -> bool {
    nodes.len() > LARGE_CLUSTER
        && waited < LARGE_RETRY_TIME
        && nodes.iter().any(|known| known.name == *node && known.is_alive)
}

/// For calls that do no harm when they are repeated.
pub(crate) async fn retry<T, R: Reply<T>>(call: impl Fn() -> R) -> Result<T, FleetError> {
    let deadline = Instant::now() + RETRY_TIME;
    loop {
        match Box::pin(call()).await {
            Err(FleetError::Unavailable(_)) if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The result of work that fails with `error`, while its node dies or not.
    async fn after_failure(error: RolloutError, dies: bool) -> Option<Result<(), RolloutError>> {
        let is_dead = Cell::new(false);
        let work = async {
            is_dead.set(dies);
            Err(error)
        };
        until_away(|| async { is_dead.get() }, Duration::ZERO, work).await
    }

    #[tokio::test]
    async fn call_that_ends_with_the_death_of_its_node_is_no_failure_of_the_release() {
        let silence = || FleetError::Unavailable("iad-1 does not answer".into());
        let in_step = RolloutError::Step { step: "make a Machine".into(), error: silence() };
        let refusal = FleetError::Refused("no room".into());

        assert!(after_failure(silence().into(), true).await.is_none());
        assert!(after_failure(in_step, true).await.is_none());
        assert!(matches!(after_failure(silence().into(), false).await, Some(Err(_))));
        assert!(matches!(after_failure(refusal.into(), true).await, Some(Err(_))));
    }

    #[test]
    fn only_a_live_node_of_a_large_cluster_gets_more_time_and_not_for_ever() {
        let node = |number| KnownNode::new(format!("iad-{number}").parse().unwrap(), "iad");
        let mut nodes = Vec::from_iter((0..=LARGE_CLUSTER).map(node));
        let slow = nodes[0].name.clone();

        assert!(is_worth_waiting_for(&slow, &nodes, RETRY_TIME));
        assert!(!is_worth_waiting_for(&slow, &nodes, LARGE_RETRY_TIME));
        assert!(!is_worth_waiting_for(&slow, &nodes[..LARGE_CLUSTER], RETRY_TIME));
        nodes[0].is_alive = false;
        assert!(!is_worth_waiting_for(&slow, &nodes, RETRY_TIME));
    }
}
