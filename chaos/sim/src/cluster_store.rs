//! A model of the registry: Raft as openraft 0.9 implements it, and the writes of
//! `skein_storage::cluster_store`, over the virtual network. The replicated state is the production's [`Facts`].
//! [`ClusterStoreReplicas`] describes how the model differs from the real implementation.

mod cluster;
mod handle;
mod message;
mod raft;
mod replica;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub use cluster::ClusterStoreCluster;
pub use handle::ClusterStoreHandle;
use message::Kind;
pub use message::{Answer, Event, FutureEvents, Message};
use replica::Replica;
use skein_model::facts::{Command, Facts, Outcome, Proposal, Refusal};
use skein_model::random::Seed;
use skein_model::{NodeNumber, Random};
use skein_storage::cluster_store::ElectionGuard;
use tokio::sync::oneshot;
use ulid::Ulid;

use crate::async_bridge::PendingNodes;
use crate::net::{Class, Network};
use crate::schedule::{MS, Micros};

/// The parameters that are fitted to the real implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Params {
    /// The time between a leader's heartbeats, and between two checks of the election timeout: 1.5 times
    /// `ClusterStoreConfig::heartbeat`.
    pub tick: Micros,
    /// The time for which a follower accepts no other leader after a message from its leader. This is
    /// openraft's lease, the longest election timeout.
    pub lease: Micros,
    /// The range of the random time that a voter waits after the lease: `ClusterStoreConfig::election`.
    pub election: (Micros, Micros),
    /// The duration of a durable write.
    pub disk: Micros,
    /// `ClusterStoreConfig::write_timeout`.
    pub write_timeout: Micros,
    /// A leader refuses writes if no majority has answered for this time.
    pub quorum_grace: Micros,
    /// The time between two attempts of a write while the leader does not change.
    pub pause: Micros,
    /// The time to wait for the leader's answer before looking up the leader again.
    pub call: Micros,
}

impl Default for Params {
    fn default() -> Self {
        Self {
            tick: 600 * MS,
            lease: 1_200 * MS,
            election: (600 * MS, 1_200 * MS),
            disk: 2 * MS,
            write_timeout: 5_000 * MS,
            quorum_grace: 1_600 * MS,
            pause: 100 * MS,
            call: 2_000 * MS,
        }
    }
}

/// An upper bound for the round-trip time between two nodes.
const MAX_RTT: Micros = 300 * MS;

/// A write in progress, at the node through which it was submitted.
#[derive(Debug)]
struct Write {
    proposal: Arc<Proposal>,
    reply: oneshot::Sender<Answer>,
    deadline: Micros,
    /// The node that the write was last sent to, and the time.
    sent_to: Option<(NodeNumber, Micros)>,
    /// The log index at which the write takes effect, and its outcome.
    accepted: Option<(usize, Result<Outcome, Refusal>)>,
}

/// The registries of all nodes.
///
/// As in the real implementation, one of the voters is the leader, and every node receives the log. An
/// entry is committed when a majority of the voters has it on disk, and the followers learn this with the
/// next message. Leader and voters act at ticks of one and a half heartbeats. A voter starts an election
/// when it has not heard from the leader for the lease and a random time. A write goes to the leader, is
/// retried while there is no result, and ends at its own timeout.
///
/// Two properties of openraft are modelled on purpose: a leader that is killed and restarted still leads
/// until it hears of another leader, and a vote request with a shorter log is refused before its term is
/// considered.
///
/// The model is simpler in three ways: the set of voters never changes (a lost voter is replaced after
/// minutes, and runs are shorter), the log is never truncated, and messages travel on streams of the
/// backhaul (a real call times out after a heartbeat and is made again).
///
/// The free parameters are in [`Params`]. `skein-sim fit` compares the model with the real implementation.
#[derive(Debug)]
pub struct ClusterStoreReplicas {
    params: Params,
    voters: BTreeSet<NodeNumber>,
    all: BTreeSet<NodeNumber>,
    replicas: BTreeMap<NodeNumber, Replica>,
    writes: BTreeMap<(NodeNumber, Ulid), Write>,
    incarnations: u64,
    pending: PendingNodes,
    rng: Seed,
}

impl ClusterStoreReplicas {
    /// Returns registries of `nodes` that start with the state that the commands in `initial_commands`
    /// produce. The `voters` nodes with the lowest numbers vote. No registry runs yet.
    pub fn new(
        nodes: impl IntoIterator<Item = NodeNumber>,
        voters: usize,
        initial_commands: impl IntoIterator<Item = Command>,
        params: Params,
        rng: Seed,
    ) -> Self {
        let all: BTreeSet<NodeNumber> = nodes.into_iter().collect();
        let mut first = Replica::default();
        for (number, command) in (1u64..).zip(initial_commands) {
            first.append_initial(Proposal { request: Ulid(number.into()), now_ms: 0, command });
        }
        Self {
            params,
            voters: all.iter().take(voters).copied().collect(),
            replicas: all.iter().map(|number| (*number, first.clone())).collect(),
            all,
            writes: BTreeMap::new(),
            incarnations: 0,
            pending: PendingNodes::default(),
            rng,
        }
    }

    /// Starts a node's registry with the state on its disk. Returns `None` if the node does not exist.
    pub fn start(
        &mut self,
        now: Micros,
        number: NodeNumber,
        network: &mut Network,
        later: &mut FutureEvents,
    ) -> Option<ClusterStoreHandle> {
        self.incarnations += 1;
        let first = self.rng.below(self.params.tick as usize) as Micros;
        let timeout = self.timeout();
        let replica = self.replicas.get_mut(&number)?;
        let handle = ClusterStoreHandle::new(number, replica.applied, &replica.state, self.pending.clone());
        replica.restart(now, self.incarnations, timeout, handle.clone());
        if self.voters.contains(&number) {
            later.push((now + first, Event::Tick(number, self.incarnations)));
        }
        self.resume(now, number, network, later);
        Some(handle)
    }

    /// Reports to a voter how many voters it can reach, itself included. Voters check this every
    /// [`CHECK_INTERVAL`](skein_storage::cluster_store::CHECK_INTERVAL). The production's [`ElectionGuard`]
    /// decides whether the voter may start an election. A voter that never checks always may.
    pub fn update_candidacy(&mut self, number: NodeNumber, reached: usize) {
        let (lease, voters) = (Duration::from_micros(self.params.lease), self.voters.len());
        if let Some(replica) = self.replicas.get_mut(&number) {
            let candidacy = replica.candidacy.get_or_insert_with(|| ElectionGuard::new(lease));
            replica.may_start_election = candidacy.check(replica.leader_messages, Some((reached, voters)));
        }
    }

    /// Starts the writes that were submitted since the last call. Returns the nodes that submitted them.
    pub fn process_cluster_store_writes_and_gossip_changes(
        &mut self,
        now: Micros,
        network: &mut Network,
        later: &mut FutureEvents,
    ) -> BTreeSet<NodeNumber> {
        let submitters = self.pending.take();
        for number in &submitters {
            let handle = self.replicas.get(number).and_then(|replica| replica.handle.as_ref());
            for (proposal, reply) in handle.map(ClusterStoreHandle::take_submitted).unwrap_or_default() {
                self.propose(now, *number, proposal, reply, network, later);
            }
        }
        submitters
    }

    /// Stops a node's registry. The state on its disk stays. Its pending writes get no answer.
    pub fn kill(&mut self, number: NodeNumber) {
        if let Some(replica) = self.replicas.get_mut(&number) {
            (replica.incarnation, replica.handle) = (None, None);
        }
        self.writes.retain(|(node, _), _| *node != number);
    }

    /// Returns the index of the last entry that a node has applied, and the node's registry state.
    pub fn state(&self, number: NodeNumber) -> Option<(u64, Arc<Facts>)> {
        let replica = self.replicas.get(&number)?;
        Some((replica.applied as u64, Arc::clone(&replica.state)))
    }

    pub fn voters(&self) -> &BTreeSet<NodeNumber> {
        &self.voters
    }

    /// Returns the running leader with the highest term, if there is a leader.
    pub fn leader(&self) -> Option<NodeNumber> {
        let leaders =
            self.replicas.iter().filter(|(_, replica)| replica.incarnation.is_some() && replica.leads());
        leaders.max_by_key(|(_, replica)| replica.term).map(|(number, _)| *number)
    }

    /// Returns the leader and its term if a majority of the voters have heard from it recently, the leader
    /// included.
    pub fn leader_of_quorum(&self, now: Micros) -> Option<(NodeNumber, u64)> {
        self.leader_followed_by(now, |following, voters| following * 2 > voters)
    }

    /// Returns the leader and its term if all voters have heard from it recently.
    pub fn leader_of_all(&self, now: Micros) -> Option<(NodeNumber, u64)> {
        self.leader_followed_by(now, |following, voters| following == voters)
    }

    fn leader_followed_by(
        &self,
        now: Micros,
        is_enough: impl Fn(usize, usize) -> bool,
    ) -> Option<(NodeNumber, u64)> {
        let leader = self.leader()?;
        let term = self.replicas.get(&leader)?.term;
        let follows = |voter: &&NodeNumber| {
            let replica = self.replicas.get(voter);
            replica.is_some_and(|r| {
                let follows = r.incarnation.is_some() && r.term == term && r.leader == Some(leader);
                follows && (*voter == &leader || now - r.heard <= self.params.tick + MAX_RTT)
            })
        };
        let (voters, following) = (self.voters.len(), self.voters.iter().filter(follows).count());
        is_enough(following, voters).then_some((leader, term))
    }

    pub fn handle(&mut self, now: Micros, event: Event, network: &mut Network, later: &mut FutureEvents) {
        let number = event.node();
        let Some(incarnation) = self.replicas.get(&number).and_then(|replica| replica.incarnation) else {
            return;
        };
        match event {
            Event::Tick(_, of) if of == incarnation => {
                self.tick(now, number, network, later);
                later.push((now + self.params.tick, Event::Tick(number, incarnation)));
            }
            Event::Retry(_, of, request) if of == incarnation => {
                self.retry(now, number, request, network, later);
            }
            Event::Tick(..) | Event::Retry(..) => {}
            Event::Arrive { from, message, .. } => {
                self.handle_message(now, number, from, message.0, network, later)
            }
        }
    }

    fn timeout(&mut self) -> Micros {
        let (least, most) = self.params.election;
        least + self.rng.below((most - least) as usize) as Micros
    }

    fn send(
        now: Micros,
        from: NodeNumber,
        to: NodeNumber,
        kind: Kind,
        network: &mut Network,
        later: &mut FutureEvents,
    ) {
        let message = Message(kind);
        for at in network.send(now, from, to, Class::Stream, message.bytes()) {
            later.push((at, Event::Arrive { from, to, message: message.clone() }));
        }
    }
}

#[cfg(test)]
mod tests;
