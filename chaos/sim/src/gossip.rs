//! A model of gossip: chitchat, and the use that `skein_cluster::gossip` makes of it. [`Gossiper`] is the
//! state machine of one node and describes how the model differs from the real implementation.

mod member;
mod node_state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use member::Member;
pub use node_state::NodeState;
use skein_cluster::Members;
use skein_cluster::gossip::push::{self, PushCandidate};
use skein_model::age::Confirmed;
use skein_model::cluster_view::NodeFacts;
use skein_model::random::Seed;
use skein_model::{NodeNumber, Random};

use crate::async_bridge::{PendingNodes, lock};
use crate::detector::Heartbeats;
use crate::schedule::{MS, Micros};

/// The number of live peers that chitchat gossips with at each tick.
const FANOUT: usize = 3;
/// The size of a message without its digest and delta: magic number, version, kind and counts.
const HEADER_BYTES: usize = 12;
/// The size of the cluster's id, which only the first message of an exchange has.
const CLUSTER_ID_BYTES: usize = 28;

/// The parameters that are fitted to the real implementation. The first four have the same defaults as in
/// `GossipConfig`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Params {
    /// The time between ticks, at which a node starts exchanges.
    pub tick: Micros,
    /// The minimum time between two evaluations of the state.
    pub coalesce: Micros,
    /// A node is considered alive for this long after a message from it or a new heartbeat, even if the
    /// failure detector reports it dead.
    pub alive_floor: Micros,
    /// Up to this number of nodes, a change is pushed to all of them.
    pub push_to_all: usize,
    /// The size of one node's entry in a digest, in bytes.
    pub digest_entry: usize,
    /// The size of one node's entry in a delta without its keys, in bytes.
    pub delta_entry: usize,
    /// The compressed size of a delta's keys and values, as a fraction of their original size.
    pub compression: f64,
}

impl Default for Params {
    fn default() -> Self {
        Self {
            tick: 500 * MS,
            coalesce: 10 * MS,
            alive_floor: 2_000 * MS,
            push_to_all: 25,
            digest_entry: 43,
            delta_entry: 36,
            compression: 0.9,
        }
    }
}

/// A node's entry in a digest: the newest version of the node's state that the sender has.
#[derive(Debug, Clone, Copy)]
struct DigestEntry {
    number: NodeNumber,
    generation: u64,
    heartbeat: u64,
    version: u64,
}

type Digest = Arc<Vec<DigestEntry>>;

/// The state of one node, in a delta.
#[derive(Debug, Clone)]
pub struct NodeDelta {
    number: NodeNumber,
    generation: u64,
    state: Arc<NodeState>,
}

/// A message between two nodes.
#[derive(Debug, Clone)]
pub enum Message {
    /// Starts an exchange.
    Syn(DigestMessage),
    /// Answers a [`Self::Syn`].
    SynAck(DigestMessage, Vec<NodeDelta>),
    /// Ends the exchange.
    Ack(Vec<NodeDelta>),
}

#[derive(Debug, Clone)]
pub struct DigestMessage(Digest);

/// A message with its receiver and its length.
#[derive(Debug, Clone)]
pub struct Outgoing {
    pub to: NodeNumber,
    pub message: Message,
    /// Its length in bytes.
    pub bytes: usize,
}

/// The knowledge that a node has of another node, or of itself.
#[derive(Debug, Clone, Default)]
struct KnownNode {
    /// The newest known generation of the node, and its heartbeat.
    generation: u64,
    heartbeat: u64,
    beats: Heartbeats,
    /// The newest known state and its generation. The state can lag behind the heartbeat.
    state_generation: u64,
    state: Arc<NodeState>,
    /// The generation and version of the state at the last evaluation.
    evaluated_version: (u64, u64),
    /// The generation and heartbeat at the last evaluation.
    evaluated_heartbeat: (u64, u64),
    /// When the heartbeat last increased. `None` if only the first heartbeat is known.
    heartbeat_increased_at: Option<Micros>,
    alive: bool,
    /// When a heartbeat last confirmed the node's data. Published facts share this cell.
    confirmed: Arc<Confirmed>,
}

/// The gossip state machine of one node. The caller passes in messages and the time, and sends the returned
/// messages.
///
/// As in the real implementation, an exchange has three messages: a digest; a digest with the delta that
/// the first node lacks; and the delta that the second node lacks, if any. At each tick a node starts exchanges
/// with three live nodes, sometimes with a dead node, and with up to three seeds that are not alive; a large
/// cluster has the rounds of [`push`] instead. After
/// a change it also starts exchanges with the peers that the production's [`push`] chooses. A node
/// evaluates its state at most every 10 ms. Liveness is decided by [`Heartbeats`] and
/// [`Params::alive_floor`].
///
/// The model is simpler in three ways: a node's state is transferred as a whole instead of key by key (a
/// real delta is cut at 65 KB), only the newest generation of a node is kept, and dead nodes are never
/// removed.
///
/// The free parameters are in [`Params`]. `skein-sim fit` compares the model with the real implementation.
#[derive(Debug)]
pub struct Gossiper {
    number: NodeNumber,
    params: Params,
    generation: u64,
    heartbeat: u64,
    /// The node's side of the `Membership` interface: the records to announce, and the published members.
    member: Member,
    known: BTreeMap<NodeNumber, KnownNode>,
    /// When the last message from each node arrived. Entries older than [`Params::alive_floor`] are removed.
    last_message_at: BTreeMap<NodeNumber, Micros>,
    /// The version of this node's own state that was last pushed.
    pushed_version: u64,
    members: Members,
    next_evaluation: Micros,
    /// The earliest time of the next round in a large cluster.
    next_round: Micros,
    rng: Seed,
    counts: Counts,
}

/// Event counters since the node's start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Exchanges started because this node's own state changed.
    pub pushes: u64,
    /// Exchanges started to forward the changes of other nodes.
    pub relays: u64,
    /// Transitions of a node from alive to dead.
    pub deaths: u64,
    /// Times that this node had to raise its generation because its peers knew a higher one.
    pub generation_raises: u64,
}

impl KnownNode {
    fn record_heartbeat(&mut self, now: Micros, entry: &DigestEntry) {
        if entry.generation > self.generation {
            // A new generation: the node restarted, so its heartbeats are counted from the start.
            self.generation = entry.generation;
            self.heartbeat = entry.heartbeat;
            self.beats = Heartbeats::default();
        } else if entry.generation == self.generation && entry.heartbeat > self.heartbeat {
            self.heartbeat = entry.heartbeat;
            self.beats.record(now);
        }
    }
}

impl Gossiper {
    /// Returns a node that knows no other nodes.
    pub fn new(
        number: NodeNumber,
        generation: u64,
        params: Params,
        rng: Seed,
        pending: PendingNodes,
    ) -> Self {
        Self {
            number,
            params,
            generation,
            heartbeat: 0,
            member: Member::new(number, pending),
            known: BTreeMap::from([(number, KnownNode { generation, ..KnownNode::default() })]),
            last_message_at: BTreeMap::new(),
            pushed_version: 0,
            members: Members::new(),
            next_evaluation: 0,
            next_round: 0,
            rng,
            counts: Counts::default(),
        }
    }

    /// Returns the node's side of the `Membership` interface.
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// Returns all known nodes, as of the last evaluation.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the event counters.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns the earliest time at which the state may be evaluated again.
    pub fn next_evaluation(&self, now: Micros) -> Micros {
        self.next_evaluation.max(now)
    }

    /// Starts the periodic exchanges and updates the liveness of all nodes. The caller must call
    /// [`Self::evaluate`] afterwards.
    pub fn tick(&mut self, now: Micros) -> Vec<Outgoing> {
        let others = |live: bool| -> Vec<NodeNumber> {
            let others = self.known.iter().filter(|(number, _)| **number != self.number);
            others.filter(|(_, known)| known.beats.is_live() == live).map(|(number, _)| *number).collect()
        };
        let mut live = others(true);
        let mut dead = others(false);
        let dead_share = dead.len() as f64 / (live.len() + 1) as f64;
        if live.is_empty() {
            live.clone_from(&dead);
        }
        self.heartbeat += 1;
        let mut chosen = push::sample(&mut live, FANOUT, &mut self.rng);
        if dead_share > self.rng.fraction() {
            chosen.extend(push::sample(&mut dead, 1, &mut self.rng));
        }
        let own = self.number;
        let prior = self.params.tick;
        for (_, known) in self.known.iter_mut().filter(|(number, _)| **number != own) {
            known.beats.update_liveness(now, prior);
        }
        // As in the real implementation, each tick writes this node's records again. Unchanged records keep
        // their version.
        lock(&self.member.published).changed = true;
        if !self.is_large() {
            chosen.extend(self.pick_offline_seeds(push::SEEDS_PER_ROUND));
        } else if now >= self.next_round {
            self.next_round = now + self.slowed(push::ROUND_INTERVAL);
            let mut peers = self.peers();
            for peer in &mut peers {
                peer.is_dead |= peer.region.is_none();
            }
            chosen = push::peers_for_round(&peers, self.own(), self.offline_seeds(), &mut self.rng);
        } else {
            chosen.clear();
        }
        self.start_exchanges(chosen)
    }

    fn is_large(&self) -> bool {
        lock(&self.member.published).seeds.iter().filter(|seed| **seed != self.number).count()
            >= self.params.push_to_all
    }

    /// How much longer than in a small cluster a heartbeat counts.
    fn grace(&self) -> Micros {
        if self.is_large() { self.slowed(push::ROUND_GRACE) } else { 0 }
    }

    fn slowed(&self, time: Duration) -> Micros {
        let others = lock(&self.member.published).seeds.iter().filter(|seed| **seed != self.number).count();
        time.mul_f64(push::slowdown(others + 1)).as_micros() as Micros
    }

    fn own(&self) -> PushCandidate {
        PushCandidate {
            number: self.number,
            region: self.members.get(&self.number).map(|facts| facts.record.region),
            is_dead: false,
        }
    }

    /// Handles a message. Returns whether the caller must call [`Self::evaluate`], and the answer to send.
    pub fn receive(&mut self, now: Micros, from: NodeNumber, message: Message) -> (bool, Option<Outgoing>) {
        self.last_message_at.insert(from, now);
        let is_urgent = !self.is_large() || self.known.get(&from).is_none_or(|known| !known.alive);
        self.heartbeat += 1;
        match message {
            Message::Syn(DigestMessage(digest)) => {
                self.read_digest(now, &digest);
                let deltas = self.missing_deltas(&digest);
                let (own, bytes) = self.digest();
                let bytes = bytes + self.length(&deltas, &digest);
                let message = Message::SynAck(DigestMessage(own), deltas);
                (is_urgent, Some(Outgoing { to: from, message, bytes }))
            }
            Message::SynAck(DigestMessage(digest), deltas) => {
                self.read_digest(now, &digest);
                let has_changes = !deltas.is_empty();
                self.apply_deltas(deltas);
                let deltas = self.missing_deltas(&digest);
                let bytes = HEADER_BYTES + self.length(&deltas, &digest);
                let ack = (!deltas.is_empty()).then_some(Outgoing {
                    to: from,
                    message: Message::Ack(deltas),
                    bytes,
                });
                (is_urgent || has_changes, ack)
            }
            Message::Ack(deltas) => {
                self.apply_deltas(deltas);
                (true, None)
            }
        }
    }

    /// Evaluates the state: announces this node's own changes, updates the members, and starts exchanges to
    /// spread the changes. Returns whether the members changed.
    pub fn evaluate(&mut self, now: Micros) -> (bool, Vec<Outgoing>) {
        self.next_evaluation = now + self.params.coalesce;
        self.announce();
        let floor = self.params.alive_floor + self.grace();
        self.last_message_at.retain(|_, at| now - *at < floor);
        let (changed, learned) = self.update_members(now, floor);
        let version = self.known.get(&self.number).map_or(0, |own| own.state.version());
        let changed_self = version > self.pushed_version;
        self.pushed_version = version;
        let mut chosen = Vec::new();
        if changed_self || learned {
            let peers = self.peers();
            let own = self.own();
            let to_all = self.params.push_to_all;
            chosen = if changed_self {
                push::peers_for_own_change(&peers, own, to_all, &mut self.rng)
            } else {
                push::peers_for_relay(&peers, own, to_all, &mut self.rng)
            };
            let count = if changed_self { &mut self.counts.pushes } else { &mut self.counts.relays };
            *count += chosen.len() as u64;
        }
        let new_seeds = std::mem::take(&mut lock(&self.member.published).new_seeds);
        if new_seeds && !self.is_large() {
            chosen.extend(self.pick_offline_seeds(self.params.push_to_all));
        } else if new_seeds && self.members.len() <= 1 {
            chosen.extend(self.pick_offline_seeds(push::SEEDS_PER_ROUND));
        }
        if changed {
            self.member.members.send_replace(self.members.clone());
        }
        (changed, self.start_exchanges(chosen))
    }

    fn announce(&mut self) {
        let mut published = lock(&self.member.published);
        let Some(node) = published.node.clone() else { return };
        if !std::mem::take(&mut published.changed) {
            return;
        }
        let own = self.known.entry(self.number).or_default();
        own.state_generation = self.generation;
        own.state = own.state.next(&node, &published.machines);
    }

    /// Updates the members from the known states. Returns whether the members changed, and whether the state
    /// of another node is new.
    fn update_members(&mut self, now: Micros, floor: Micros) -> (bool, bool) {
        let recent = |at: Option<Micros>| at.is_some_and(|at| now - at < floor);
        // `Confirmed` uses 0 for "never", and the simulation begins at 0.
        let now_ms = (now + self.grace()) / MS + 1;
        let mut changed = false;
        let mut learned = false;
        for (number, known) in &mut self.known {
            let heartbeat = (known.generation, known.heartbeat);
            if heartbeat > known.evaluated_heartbeat {
                // The first heartbeat can be an old one that another node reported, so it does not prove
                // that the node runs.
                known.heartbeat_increased_at = (known.evaluated_heartbeat.1 > 0).then_some(now);
                known.evaluated_heartbeat = heartbeat;
                if known.heartbeat_increased_at.is_some() || known.beats.is_live() {
                    known.confirmed.confirm(now_ms);
                }
            }
            if *number == self.number {
                known.confirmed.confirm(now_ms);
            }
            let Some(record) = known.state.node() else { continue };
            let state_version = (known.state_generation, known.state.version());
            let is_new = state_version > known.evaluated_version;
            learned |= is_new && *number != self.number;
            let alive = *number == self.number
                || known.beats.is_live()
                || recent(self.last_message_at.get(number).copied())
                || (known.alive && recent(known.heartbeat_increased_at));
            self.counts.deaths += u64::from(known.alive && !alive);
            if is_new || alive != known.alive {
                known.evaluated_version = state_version;
                known.alive = alive;
                let facts = NodeFacts {
                    trouble: None,
                    disk: None,
                    room: None,
                    edge: None,
                    record: record.clone(),
                    generation: state_version.0,
                    version: state_version.1,
                    alive,
                    confirmed: Arc::clone(&known.confirmed),
                    machines: known.state.machines().clone(),
                };
                self.members.insert(*number, Arc::new(facts));
                changed = true;
            }
        }
        (changed, learned)
    }

    fn peers(&self) -> Vec<PushCandidate> {
        let listed =
            |number: &NodeNumber| self.known.get(number).is_some_and(|known| known.evaluated_version.1 > 0);
        let seeds = lock(&self.member.published).seeds.clone();
        let unknown = seeds.iter().copied().filter(|seed| !listed(seed));
        let unknown = unknown.map(|number| PushCandidate { number, region: None, is_dead: false });
        let known = self.known.iter().filter(|(number, known)| {
            **number != self.number && (known.alive || (seeds.contains(number) && listed(number)))
        });
        let known = known.map(|(number, known)| PushCandidate {
            number: *number,
            region: known.state.node().map(|record| record.region),
            is_dead: !known.alive,
        });
        known.chain(unknown).collect()
    }

    fn offline_seeds(&self) -> Vec<NodeNumber> {
        let is_offline = |seed: &&NodeNumber| self.known.get(seed).is_none_or(|known| !known.alive);
        lock(&self.member.published).seeds.iter().filter(is_offline).copied().collect()
    }

    fn pick_offline_seeds(&mut self, at_most: usize) -> Vec<NodeNumber> {
        push::sample(&mut self.offline_seeds(), at_most, &mut self.rng)
    }

    fn start_exchanges(&self, chosen: Vec<NodeNumber>) -> Vec<Outgoing> {
        if chosen.is_empty() {
            return Vec::new();
        }
        let (digest, bytes) = self.digest();
        let bytes = bytes + CLUSTER_ID_BYTES;
        let syn = |to| Outgoing { to, message: Message::Syn(DigestMessage(Arc::clone(&digest))), bytes };
        chosen.into_iter().map(syn).collect()
    }

    /// Returns this node's digest, and the length of a message that contains only the digest.
    fn digest(&self) -> (Digest, usize) {
        let entry = |(number, known): (&NodeNumber, &KnownNode)| {
            let own = *number == self.number;
            let (generation, heartbeat) =
                if own { (self.generation, self.heartbeat) } else { (known.generation, known.heartbeat) };
            let version = if known.state_generation == generation { known.state.version() } else { 0 };
            DigestEntry { number: *number, generation, heartbeat, version }
        };
        let digest: Vec<_> = self.known.iter().map(entry).collect();
        let bytes = HEADER_BYTES + digest.len() * self.params.digest_entry;
        (Arc::new(digest), bytes)
    }

    /// Records the heartbeats in another node's digest. Raises this node's generation if the digest has a
    /// newer one.
    fn read_digest(&mut self, now: Micros, digest: &Digest) {
        // Both lists are sorted by node number.
        let mut entries = digest.iter().peekable();
        let mut unknown_nodes = Vec::new();
        let mut newer = None;
        for (number, known) in &mut self.known {
            while let Some(unknown) = entries.next_if(|entry| entry.number < *number) {
                unknown_nodes.push(*unknown);
            }
            match entries.next_if(|entry| entry.number == *number) {
                Some(entry) if *number != self.number => known.record_heartbeat(now, entry),
                Some(entry) => newer = Some(entry.generation).filter(|other| *other > self.generation),
                None => {}
            }
        }
        if let Some(generation) = newer {
            self.raise_generation(generation);
        }
        unknown_nodes.extend(entries.copied());
        for unknown in unknown_nodes {
            self.known.entry(unknown.number).or_default().record_heartbeat(now, &unknown);
        }
    }

    /// Raises this node's generation above `generation`, which its peers know. This happens when the wall
    /// clock went back over a restart. All state is announced again under the new generation.
    fn raise_generation(&mut self, generation: u64) {
        self.generation = generation + 1;
        self.heartbeat = 1;
        self.pushed_version = 0;
        self.known.entry(self.number).or_default().generation = self.generation;
        lock(&self.member.published).changed = true;
        self.counts.generation_raises += 1;
    }

    /// Returns the state that the sender of a digest lacks.
    fn missing_deltas(&self, digest: &Digest) -> Vec<NodeDelta> {
        let mut entries = digest.iter().peekable();
        let mut deltas = Vec::new();
        for (number, known) in &self.known {
            while entries.next_if(|entry| entry.number < *number).is_some() {}
            let known_version = entries.next_if(|entry| entry.number == *number);
            let known_version = known_version.map_or((0, 0), |entry| (entry.generation, entry.version));
            if known.state.version() > 0 && (known.state_generation, known.state.version()) > known_version {
                let generation = known.state_generation;
                let state = Arc::clone(&known.state);
                deltas.push(NodeDelta { number: *number, generation, state });
            }
        }
        deltas
    }

    fn apply_deltas(&mut self, deltas: Vec<NodeDelta>) {
        for NodeDelta { number, generation, state } in deltas {
            if number == self.number {
                continue;
            }
            let known = self.known.entry(number).or_default();
            if (generation, state.version()) > (known.state_generation, known.state.version()) {
                known.state_generation = generation;
                known.state = state;
            }
        }
    }

    fn length(&self, deltas: &[NodeDelta], digest: &Digest) -> usize {
        let keys = |delta: &NodeDelta| {
            let entry = digest.binary_search_by_key(&delta.number, |entry| entry.number);
            let known = entry.ok().and_then(|index| digest.get(index));
            let known = known.filter(|entry| entry.generation == delta.generation);
            delta.state.bytes_after(known.map_or(0, |entry| entry.version))
        };
        let keys: usize = deltas.iter().map(keys).sum();
        deltas.len() * self.params.delta_entry + (keys as f64 * self.params.compression) as usize
    }
}

#[cfg(test)]
mod tests;
