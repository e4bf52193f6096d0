//! Raft membership: the leader derives the voters and learners from the facts.
//!
//! Every admitted node starts as a learner, and `voters.rs` chooses among those that have caught up. The voters change
//! only while a quorum of them is reachable and has caught up. A removed node loses its membership.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::{ChangeMembers, EmptyNode};
use skein_model::NodeNumber;
use skein_model::facts::{Facts, PLACEMENT_LEVEL};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use super::absence::Absences;
use super::comparison::Comparison;
use super::elections::Elections;
use super::leaving::Leaving;
use super::link::RaftTransport;
use super::state_machine::Published;
use super::types::{Id, Raft};
use super::view::RaftView;
use super::voters::{Candidate, Presence, choose};
use skein_clock as clock;

/// The number of log entries that a node may lack without being far behind.
const MAX_LAG: u64 = 100;
/// The timeout of a membership change. Without a quorum a change would never end.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a failed change is retried, and the longest interval between two checks.
const PAUSE: Duration = Duration::from_millis(250);
/// The shortest interval between two checks on a learner of a large cluster.
const LEARNER_INTERVAL: Duration = Duration::from_secs(3);
/// The pause after learners were added to a large cluster, for each of its learners. At each change of the members, openraft
/// gives up all appends that are under way, so constant changes would keep new learners from catching up.
const PAUSE_PER_LEARNER: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, PartialEq, Eq)]
enum MembershipChange {
    AddLearners(BTreeSet<Id>),
    RemoveLearners(BTreeSet<Id>),
    Voters(BTreeSet<Id>),
    /// This node starts an election because the leader was removed from the cluster.
    StartElection,
}

/// The inputs of [`next`] besides Raft's own state.
struct MembershipInputs<'a> {
    /// The facts, which list the nodes.
    state: &'a Facts,
    /// Whether a node can be reached now.
    reachable: &'a dyn Fn(Id) -> bool,
    /// Voters that have been unreachable or far behind for long enough to be replaced.
    lost: BTreeSet<Id>,
    /// The nodes that are about to be removed, so that others must vote and lead.
    leaving: BTreeSet<Id>,
}

impl MembershipInputs<'_> {
    fn presence(&self, view: &RaftView, id: Id) -> Presence {
        if self.is_current(view, id) {
            Presence::Current
        } else if self.lost.contains(&id) {
            Presence::Lost
        } else {
            Presence::Absent
        }
    }

    /// Whether a node is reachable and has nearly the whole log.
    fn is_current(&self, view: &RaftView, id: Id) -> bool {
        let matched = view.matched.get(&id).is_some_and(|matched| matched + MAX_LAG >= view.last_index);
        id == view.me || ((self.reachable)(id) && matched)
    }
}

/// Returns the next step for this node, if any. Steps are taken one at a time, because each changes
/// the inputs of the next.
fn next(view: &RaftView, inputs: &MembershipInputs<'_>) -> Option<MembershipChange> {
    let nodes: BTreeSet<Id> = inputs.state.nodes().map(|node| node.number.0).collect();
    if nodes.is_empty() {
        return None;
    }
    let staying: BTreeSet<Id> = view.voters.intersection(&nodes).copied().collect();
    if !view.leads {
        let removed = view.leader.is_some_and(|leader| !nodes.contains(&leader));
        return (removed && staying.first() == Some(&view.me)).then_some(MembershipChange::StartElection);
    }
    // A leader that is not a voter any more keeps leading until the other nodes know of the change.
    if !nodes.contains(&view.me) || !view.voters.contains(&view.me) {
        return None;
    }
    if view.changing() {
        // A leader died during a change. Its successor completes the change to the last set of
        // voters.
        let new_voters = view.quorums.last().into_iter().flatten().copied();
        let new_voters: BTreeSet<Id> = new_voters.filter(|id| nodes.contains(id)).collect();
        return Some(MembershipChange::Voters(if new_voters.is_empty() {
            BTreeSet::from([view.me])
        } else {
            new_voters
        }));
    }
    // Each change is an entry that all nodes write to their disks, so nodes that join together are added together.
    let mut new_nodes = nodes.clone();
    new_nodes.retain(|id| !view.voters.contains(id) && !view.learners.contains(id));
    if !new_nodes.is_empty() {
        return Some(MembershipChange::AddLearners(new_nodes));
    }
    let voters = voters(view, inputs);
    if voters != view.voters {
        return Some(MembershipChange::Voters(voters));
    }
    let removed_learners: BTreeSet<Id> = view.learners.difference(&nodes).copied().collect();
    (!removed_learners.is_empty()).then_some(MembershipChange::RemoveLearners(removed_learners))
}

/// Returns the set of voters that the cluster should have.
fn voters(view: &RaftView, inputs: &MembershipInputs<'_>) -> BTreeSet<Id> {
    // Without a quorum of the current voters, a change could not be committed.
    let reached = view.voters.iter().filter(|id| inputs.is_current(view, **id)).count();
    if reached * 2 <= view.voters.len() {
        return view.voters.clone();
    }
    let staying = inputs.state.nodes().filter(|node| !inputs.leaving.contains(&node.number.0));
    let candidates = staying.map(|node| {
        let id = node.number.0;
        Candidate { id, region: node.region, leads: id == view.me, presence: inputs.presence(view, id) }
    });
    // `skein node recover` of an earlier version would remove the second survivor of five voters.
    choose(&Vec::from_iter(candidates), &view.voters, inputs.state.level() >= PLACEMENT_LEVEL)
}

/// The task that reconciles Raft's membership with the facts. It also controls elections and runs the [`Comparison`].
#[derive(Clone)]
pub(super) struct MembershipTask {
    pub(super) raft: Raft,
    pub(super) facts: watch::Receiver<Published>,
    pub(super) transport: Arc<dyn RaftTransport>,
    /// How long a voter may be unreachable or far behind before it is replaced.
    pub(super) replace_after: Duration,
    pub(super) leaving: Leaving,
    pub(super) elections: Elections,
    pub(super) comparison: Comparison,
    pub(super) stop: CancellationToken,
    /// Held while the task runs.
    pub(super) running: Arc<Mutex<()>>,
}

impl MembershipTask {
    /// Runs until cancelled. Returns an error once the cluster store has stopped.
    pub(super) async fn run(self, cancel: CancellationToken) -> Result<(), String> {
        let running = Arc::clone(&self.running);
        let _running = running.lock().await;
        let stop = self.stop.clone();
        let comparison = self.comparison.clone();
        let elections = self.elections.clone();
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            () = cancel.cancelled() => Ok(()),
            never = elections.run() => match never {},
            never = comparison.run() => match never {},
            reason = self.follow() => Err(reason),
        }
    }

    /// Updates how long voters have been absent, and returns the next step.
    fn next_step(&self, view: &RaftView, state: &Facts, absences: &mut Absences) -> Option<MembershipChange> {
        let reachable = |id| self.transport.reachable(NodeNumber(id));
        let mut inputs = MembershipInputs {
            state,
            reachable: &reachable,
            lost: BTreeSet::new(),
            leaving: self.leaving.nodes(),
        };
        // Only the leader knows how much of the log each node has.
        let voters = view.voters.iter().copied().filter(|_| view.leads);
        absences.record(clock::now(), &voters.filter(|id| !inputs.is_current(view, *id)).collect());
        inputs.lost = absences.longer_than(self.replace_after);
        next(view, &inputs)
    }

    /// Whether the log has the removal of a new voter, which is not applied yet.
    async fn gives_vote_to_removed(&self, step: &MembershipChange) -> bool {
        let MembershipChange::Voters(voters) = step else { return false };
        match self.comparison.at_log_end().await {
            Ok(end) => voters.iter().any(|id| end.state.was_removed(NodeNumber(*id))),
            Err(error) => {
                tracing::warn!(%error, "the voters stay as they are, because the log can't be read");
                true
            }
        }
    }

    /// Applies changes of the facts and metrics to the membership. Returns the reason why it cannot
    /// continue.
    async fn follow(mut self) -> String {
        const GONE: &str = "the cluster store is gone";
        let mut metrics = self.raft.metrics();
        let mut absences = Absences::default();
        loop {
            let turn = self.leaving.turn.lock().await;
            let state = Arc::clone(&self.facts.borrow_and_update().1);
            metrics.mark_unchanged();
            let view = RaftView::of(&metrics);
            if let Some(reason) = view.stopped {
                return format!("the cluster store has stopped: {reason}");
            }
            let quiet_learners =
                if view.leads && state.is_large_cluster() { view.learners.clone() } else { BTreeSet::new() };
            self.comparison.links.quiet_learners.send_replace(quiet_learners);
            let step = self.next_step(&view, &state, &mut absences);
            if let Some(step) = &step
                && !self.gives_vote_to_removed(step).await
                && apply_step(&self.raft, &view, step).await
            {
                drop(turn);
                if matches!(step, MembershipChange::AddLearners(_)) && state.is_large_cluster() {
                    tokio::time::sleep(PAUSE_PER_LEARNER * view.learners.len() as u32).await;
                }
                continue;
            }
            drop(turn);
            // A learner takes no steps, and in a large cluster each look at the members is costly.
            if state.is_large_cluster() && !view.leads && !view.voters.contains(&view.me) {
                clock::next_tick(LEARNER_INTERVAL).await;
            }
            // Reachability and the leaving nodes change without a notification, so the leader also runs this at a fixed interval.
            let pause = tokio::time::sleep(PAUSE);
            let idle = step.is_none();
            tokio::select! {
                () = pause, if view.leads || !idle => {}
                changed = self.facts.changed(), if idle => if changed.is_err() { return GONE.to_owned() },
                changed = metrics.changed(), if idle => if changed.is_err() { return GONE.to_owned() },
            }
        }
    }
}

/// Takes a step. Returns whether it is done and visible in the metrics, so that the next step can
/// follow at once.
async fn apply_step(raft: &Raft, view: &RaftView, step: &MembershipChange) -> bool {
    tracing::debug!(?step, "the cluster store's members change");
    let change = async {
        let changed = match step {
            MembershipChange::AddLearners(ids) => {
                let nodes = ids.iter().map(|id| (*id, EmptyNode::new())).collect();
                raft.change_membership(ChangeMembers::AddNodes(nodes), true).await
            }
            MembershipChange::RemoveLearners(ids) => {
                raft.change_membership(ChangeMembers::RemoveNodes(ids.clone()), true).await
            }
            // A leader that stays a member without being a voter would lead forever.
            MembershipChange::Voters(ids) => {
                raft.change_membership(ids.clone(), ids.contains(&view.me)).await
            }
            MembershipChange::StartElection => {
                raft.trigger().elect().await.map_err(|error| error.to_string())?;
                return Ok(false);
            }
        };
        let entry = Some(changed.map_err(|error| error.to_string())?.log_id);
        let mut metrics = raft.metrics();
        let applied = metrics.wait_for(|metrics| *metrics.membership_config.log_id() >= entry);
        Ok(applied.await.is_ok())
    };
    match tokio::time::timeout(CHANGE_TIMEOUT, change).await {
        Ok(Ok(done)) => done,
        Ok(Err(error)) => {
            let error: String = error;
            tracing::info!(?step, error, "a change of the cluster store's members is postponed");
            false
        }
        Err(_) => {
            tracing::warn!(?step, "a change of the cluster store's members takes too long");
            false
        }
    }
}

#[cfg(test)]
mod tests;
