//! A model of the cluster store: one log of commands for the whole cluster, and a copy of the product's
//! [`Facts`] at each node.
//!
//! A node is connected while it reaches a quorum of running voters in both directions. A write commits after
//! a round trip from its node to a quorum. Every other node applies the entry after a round trip of its own.
//! A node that is not connected keeps its stale copy and retries. The model has no leader, and the set of
//! voters never changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use skein_model::facts::{Command, Facts, Outcome, Proposal, Refusal};
use skein_model::random::Seed;
use skein_model::{NodeNumber, Random};
use tokio::sync::watch;
use ulid::Ulid;

use crate::net::{Class, Network};
use crate::schedule::{MS, Micros, SECOND};

const VOTERS: usize = 3;
/// The size of a request to a voter, and of its response.
const MESSAGE_BYTES: usize = 250;
/// The duration of a durable write.
const DISK_DELAY: Micros = 2 * MS;
/// A round trip that takes longer than this has failed.
const ROUND_TRIP_TIMEOUT: Micros = SECOND;
/// The longest random delay before a retry, which stands for the duration of an election. After all faults
/// are healed, this delay and two round trips must fit into the world's `CONVERGENCE_LIMIT`.
const MAX_RETRY_DELAY: Micros = 2 * SECOND;
/// A write is not retried after this time, as in the product.
const WRITE_TIMEOUT: Micros = 5 * SECOND;

/// The number of log entries that a node has applied, and the facts that result from them.
pub type Applied = (u64, Arc<Facts>);

/// Future events with their times.
pub type FutureEvents = Vec<(Micros, Event)>;

/// A step that a node takes. It is ignored if the node was killed after the step was scheduled.
#[derive(Debug, Clone)]
pub struct Event {
    node: NodeNumber,
    incarnation: u64,
    step: Step,
}

impl Event {
    pub fn node(&self) -> NodeNumber {
        self.node
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Starts the round trip of a write.
    Propose(Write),
    /// Ends the round trip of a write.
    Commit(Write),
    /// Starts a round trip for the entries that are committed now.
    Fetch,
    /// Ends the round trip for the log up to this length.
    Apply(usize),
}

#[derive(Debug, Clone)]
struct Write {
    proposal: Arc<Proposal>,
    deadline: Micros,
}

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Accepted(Outcome),
    /// The write is in the log, but [`Facts`] refused its command.
    Refused(Refusal),
    /// The node reached no quorum before the deadline. The write is not in the log.
    NoQuorum,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Down,
    Running,
    Paused,
}

#[derive(Debug)]
struct Replica {
    status: Status,
    incarnation: u64,
    /// The copy is on disk, so it survives a restart.
    applied: watch::Sender<Applied>,
}

impl Replica {
    /// Applies the entries of `log` that the node lacks. Returns the result of the last one, if there is any.
    fn apply(&self, log: &[Arc<Proposal>]) -> Option<Answer> {
        let (count, mut facts) = self.applied.borrow().clone();
        let mut last = None;
        for proposal in log.iter().skip(count as usize) {
            let (outcome, _) = Arc::make_mut(&mut facts).apply(proposal);
            last = Some(outcome.map_or_else(Answer::Refused, Answer::Accepted));
        }
        if last.is_some() {
            self.applied.send_replace((log.len() as u64, facts));
        }
        last
    }
}

/// The cluster store of all nodes.
#[derive(Debug)]
pub struct Store {
    /// The committed entries.
    log: Vec<Arc<Proposal>>,
    voters: Vec<NodeNumber>,
    replicas: BTreeMap<NodeNumber, Replica>,
    rng: Seed,
}

impl Store {
    /// Returns a store in which all `nodes` have applied `initial_commands`. The three nodes with the lowest
    /// numbers are the voters. No node runs yet.
    pub fn new(
        nodes: impl IntoIterator<Item = NodeNumber>,
        initial_commands: Vec<Command>,
        rng: Seed,
    ) -> Self {
        let mut log = Vec::new();
        let mut facts = Facts::default();
        for (number, command) in (1..).zip(initial_commands) {
            let proposal = Proposal { request: Ulid(number), now_ms: 0, command };
            let (outcome, _) = facts.apply(&proposal);
            debug_assert!(outcome.is_ok(), "the initial commands must be accepted: {outcome:?}");
            log.push(Arc::new(proposal));
        }
        let initial = (log.len() as u64, Arc::new(facts));
        let replica =
            || Replica { status: Status::Down, incarnation: 0, applied: watch::Sender::new(initial.clone()) };
        let replicas: BTreeMap<_, _> = nodes.into_iter().map(|node| (node, replica())).collect();
        let voters = replicas.keys().take(VOTERS).copied().collect();
        Self { log, voters, replicas, rng }
    }

    /// Starts a node with the copy on its disk, and lets it catch up. Returns a receiver of the node's copy,
    /// or `None` if the node does not exist.
    pub fn start(
        &mut self,
        now: Micros,
        node: NodeNumber,
        later: &mut FutureEvents,
    ) -> Option<watch::Receiver<Applied>> {
        let replica = self.replicas.get_mut(&node)?;
        replica.status = Status::Running;
        let receiver = replica.applied.subscribe();
        let at = now + self.retry_delay();
        self.schedule(at, node, Step::Fetch, later);
        Some(receiver)
    }

    /// Stops a node. Its uncommitted writes are lost and get no answer.
    pub fn kill(&mut self, node: NodeNumber) {
        if let Some(replica) = self.replicas.get_mut(&node) {
            replica.status = Status::Down;
            replica.incarnation += 1;
        }
    }

    /// Pauses or resumes a node that has started. A paused voter does not count towards a quorum. The caller
    /// holds back the events of a paused node.
    pub fn set_paused(&mut self, node: NodeNumber, paused: bool) {
        if let Some(replica) = self.replicas.get_mut(&node) {
            replica.status = if paused { Status::Paused } else { Status::Running };
        }
    }

    /// Starts a write through a node. [`Self::handle`] returns its answer.
    pub fn submit(&self, now: Micros, node: NodeNumber, proposal: Proposal, later: &mut FutureEvents) {
        let write = Write { proposal: Arc::new(proposal), deadline: now + WRITE_TIMEOUT };
        self.schedule(now, node, Step::Propose(write), later);
    }

    /// Returns a node's copy, or `None` if the node does not exist.
    pub fn state(&self, node: NodeNumber) -> Option<Applied> {
        Some(self.replicas.get(&node)?.applied.borrow().clone())
    }

    /// Handles an event. If the event ends a write, returns the write's request id and its answer.
    pub fn handle(
        &mut self,
        now: Micros,
        event: Event,
        network: &mut Network,
        later: &mut FutureEvents,
    ) -> Option<(Ulid, Answer)> {
        let Event { node, incarnation, step } = event;
        let replica = self.replicas.get(&node).filter(|replica| replica.incarnation == incarnation)?;
        let is_connected = self.reachable_voters(node, network).len() >= self.quorum();
        let (at, next) = match step {
            Step::Propose(write) if now >= write.deadline => {
                return Some((write.proposal.request, Answer::NoQuorum));
            }
            Step::Propose(write) => match self.round_trip(now, node, network) {
                Some(end) => (end, Step::Commit(write)),
                None => (write.deadline.min(now + self.retry_delay()), Step::Propose(write)),
            },
            Step::Commit(write) if is_connected => {
                let request = write.proposal.request;
                self.log.push(write.proposal);
                for other in self.replicas.keys().filter(|other| **other != node) {
                    self.schedule(now, *other, Step::Fetch, later);
                }
                return replica.apply(&self.log).map(|answer| (request, answer));
            }
            Step::Commit(write) => (now, Step::Propose(write)),
            Step::Fetch => match self.round_trip(now, node, network) {
                Some(end) => (end, Step::Apply(self.log.len())),
                None => (now + self.retry_delay(), Step::Fetch),
            },
            Step::Apply(length) if is_connected => {
                replica.apply(&self.log[..length]);
                return None;
            }
            Step::Apply(_) => (now, Step::Fetch),
        };
        self.schedule(at, node, next, later);
        None
    }

    /// Schedules a step of a node, unless the node is down.
    fn schedule(&self, at: Micros, node: NodeNumber, step: Step, later: &mut FutureEvents) {
        if let Some(replica) = self.replicas.get(&node).filter(|replica| replica.status != Status::Down) {
            later.push((at, Event { node, incarnation: replica.incarnation, step }));
        }
    }

    fn retry_delay(&mut self) -> Micros {
        1 + self.rng.below(MAX_RETRY_DELAY as usize) as Micros
    }

    fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns the running voters whose links to and from `node` are not cut. A voter reaches itself.
    fn reachable_voters(&self, node: NodeNumber, network: &Network) -> Vec<NodeNumber> {
        let runs = |voter| self.replicas.get(&voter).is_some_and(|replica| replica.status == Status::Running);
        let is_cut = |voter| network.rule(node, voter).cut || network.rule(voter, node).cut;
        self.voters.iter().copied().filter(|voter| runs(*voter) && !is_cut(*voter)).collect()
    }

    /// Sends a request to each reachable voter. Returns the time at which a quorum has responded, or `None`
    /// if that does not happen within [`ROUND_TRIP_TIMEOUT`].
    fn round_trip(&self, now: Micros, node: NodeNumber, network: &mut Network) -> Option<Micros> {
        let mut responses = Vec::new();
        for voter in self.reachable_voters(node, network) {
            for arrival in network.send(now, node, voter, Class::Stream, MESSAGE_BYTES) {
                responses.extend(network.send(
                    arrival + DISK_DELAY,
                    voter,
                    node,
                    Class::Stream,
                    MESSAGE_BYTES,
                ));
            }
        }
        responses.sort_unstable();
        responses.get(self.quorum() - 1).copied().filter(|end| end - now <= ROUND_TRIP_TIMEOUT)
    }
}

#[cfg(test)]
mod tests;
