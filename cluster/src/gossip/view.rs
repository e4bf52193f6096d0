//! Converts chitchat's state into [`Members`].
//!
//! chitchat keeps one state per generation of a restarted node. The highest generation that
//! contains the node's own record is used. chitchat refills a state from the start when a peer has
//! forgotten deletions; such a state is ignored until it has caught up with the known version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatId, NodeState};
use imbl::OrdMap;
use skein_model::age::Confirmed;
use skein_model::cluster_view::NodeFacts;
use skein_model::disk::DiskReport;
use skein_model::edges::EdgeReport;
use skein_model::key::{GossipKey, NodeRecord};
use skein_model::record::MachineRecord;
use skein_model::room::Room;
use skein_model::{MachineId, NodeNumber, RegionCode};
use tokio::time::Instant;

use super::counters::{Counters, count};
use super::entry::Skipped;
use super::node::node_key;
use super::push::PushCandidate;
use super::{Members, entry, socket};

/// The state that chitchat has for one node.
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) number: NodeNumber,
    pub(super) generation: u64,
    /// Whether chitchat's failure detector considers this or a later generation alive.
    pub(super) live: bool,
    /// The newest generation, and its heartbeat.
    pub(super) heartbeat: (u64, u64),
    /// The changes since the last read; `None` if there are none.
    pub(super) changes: Option<NodeChanges>,
}

#[derive(Debug, Default)]
pub(super) struct NodeChanges {
    pub(super) version: u64,
    /// The entries newer than the known version. They replace older entries; Machines missing in
    /// `present` are removed.
    pub(super) entries: Vec<(String, String)>,
    /// The Machines that have an entry, including unchanged entries.
    pub(super) present: BTreeSet<MachineId>,
    /// Whether the node reports that it cannot follow the cluster store or update its cluster view.
    pub(super) in_trouble: bool,
}

/// The result of applying new state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) changed: bool,
    /// Whether the version of another node increased.
    pub(super) learned: bool,
}

#[derive(Debug, Default)]
struct KnownNode {
    generation: u64,
    version: u64,
    /// The last valid record.
    record: Option<NodeRecord>,
    machines: OrdMap<MachineId, Arc<MachineRecord>>,
    trouble: Option<String>,
    edge: Option<EdgeReport>,
    disk: Option<DiskReport>,
    room: Option<Room>,
    alive: bool,
    /// When the node became known. `None` once it has been alive, or has had enough time for that.
    new_since: Option<Instant>,
    heartbeat: (u64, u64),
    /// When the heartbeat last increased.
    advanced: Option<Instant>,
    /// The time at which a growing heartbeat last confirmed the node's data. Published facts share
    /// this cell.
    confirmed: Arc<Confirmed>,
}

#[derive(Debug)]
pub(super) struct GossipView {
    own: NodeNumber,
    nodes: BTreeMap<NodeNumber, KnownNode>,
    members: Members,
    /// Ids in chitchat's state that are not valid node ids. Each is counted once.
    invalid_ids: BTreeSet<ChitchatId>,
}

impl GossipView {
    pub(super) fn new(own: NodeNumber) -> Self {
        Self { own, nodes: BTreeMap::new(), members: Members::new(), invalid_ids: BTreeSet::new() }
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the seeds, and the other nodes that are alive or new. `regions` has those of nodes whose state is unknown.
    pub(super) fn peers(
        &self,
        seeds: &BTreeSet<NodeNumber>,
        regions: &BTreeMap<NodeNumber, RegionCode>,
    ) -> Vec<PushCandidate> {
        let known = self.nodes.iter().map(|(number, known)| PushCandidate {
            number: *number,
            region: known.record.as_ref().map(|record| record.region),
            is_dead: !known.alive && known.new_since.is_none(),
        });
        let known =
            known.filter(|peer| peer.number != self.own && (!peer.is_dead || seeds.contains(&peer.number)));

        let unknown = seeds.iter().filter(|number| !self.nodes.contains_key(number));
        let unknown = unknown.map(|number| PushCandidate {
            number: *number,
            region: regions.get(number).copied(),
            is_dead: false,
        });
        known.chain(unknown).collect()
    }

    pub(super) fn is_alive(&self, number: NodeNumber) -> bool {
        self.nodes.get(&number).is_some_and(|known| known.alive)
    }

    /// Whether the node has just become known, and has not had enough heartbeats yet to count as alive.
    pub(super) fn is_new(&self, number: NodeNumber) -> bool {
        self.nodes.get(&number).is_some_and(|known| known.new_since.is_some())
    }

    pub(super) fn has_new_nodes(&self) -> bool {
        self.nodes.values().any(|known| known.new_since.is_some())
    }

    /// Reads chitchat's state. This runs under chitchat's lock, so it only copies strings.
    pub(super) fn read(&mut self, chitchat: &Chitchat, counters: &Counters) -> Vec<Observation> {
        self.invalid_ids.retain(|id| chitchat.node_state(id).is_some());
        let mut generations: BTreeMap<NodeNumber, Vec<(&ChitchatId, &NodeState)>> = BTreeMap::new();
        for (id, state) in chitchat.node_states() {
            if let Some(number) = number_of(id) {
                generations.entry(number).or_default().push((id, state));
            } else if self.invalid_ids.insert(id.clone()) {
                count(&counters.bad_entries);
                tracing::warn!(?id, "a node in gossip has an invalid id");
            }
        }
        let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
        let node_key = node_key();
        let observation = |(number, states): (NodeNumber, Vec<(&ChitchatId, &NodeState)>)| {
            // The states are sorted by generation, so the last one is the newest.
            let (newest, newest_state) = states.last()?;
            let (id, state) = states.iter().rev().find(|(_, state)| state.get(&node_key).is_some())?;
            Some(Observation {
                number,
                generation: id.generation_id,
                live: states
                    .iter()
                    .any(|(other, _)| other.generation_id >= id.generation_id && live.contains(other)),
                heartbeat: (newest.generation_id, newest_state.heartbeat().into()),
                changes: self.changes(number, id.generation_id, state, counters),
            })
        };
        generations.into_iter().filter_map(observation).collect()
    }

    fn changes(
        &self,
        number: NodeNumber,
        generation: u64,
        state: &NodeState,
        counters: &Counters,
    ) -> Option<NodeChanges> {
        let known =
            self.nodes.get(&number).map(|known| (known.generation, known.version)).unwrap_or_default();
        if (generation, state.max_version()) <= known {
            return None;
        }
        let seen_up_to = if generation == known.0 { known.1 } else { 0 };
        let mut changes = NodeChanges { version: state.max_version(), ..NodeChanges::default() };
        for (key, value) in state.key_values_including_deleted().filter(|(_, value)| !value.is_deleted()) {
            let new = value.version > seen_up_to;
            match key.parse::<GossipKey>() {
                Ok(GossipKey::Machine(id)) => drop(changes.present.insert(id)),
                Ok(GossipKey::Trouble) => changes.in_trouble = true,
                Ok(GossipKey::Node | GossipKey::Edge | GossipKey::Disk | GossipKey::Room) => {}
                Err(_) if new => {
                    count(&counters.unknown_keys);
                    continue;
                }
                Err(_) => continue,
            }
            if new {
                changes.entries.push((key.to_owned(), value.value.clone()));
            }
        }
        Some(changes)
    }

    /// Updates the members. `heard` is when the last message came from each peer directly. `floor`
    /// is how long such a message or a growing heartbeat keeps a node alive. `confirmed_ms` is the
    /// time on the monotonic clock, in milliseconds, from which a new heartbeat begins to age.
    pub(super) fn apply(
        &mut self,
        observations: Vec<Observation>,
        heard: &BTreeMap<NodeNumber, Instant>,
        (now, confirmed_ms): (Instant, u64),
        floor: Duration,
        counters: &Counters,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        let mut changed = BTreeSet::new();
        let mut live = BTreeSet::new();
        for observation in observations {
            let Observation { number, generation, heartbeat, changes, live: is_live } = observation;
            let known = self
                .nodes
                .entry(number)
                .or_insert_with(|| KnownNode { new_since: Some(now), ..KnownNode::default() });
            if is_live {
                live.insert(number);
            }
            if heartbeat > known.heartbeat {
                // The first known heartbeat may be old, because another node may have relayed it.
                known.advanced = (known.heartbeat.1 > 0).then_some(now);
                known.heartbeat = heartbeat;
                if known.advanced.is_some() || is_live {
                    known.confirmed.confirm(confirmed_ms);
                }
            }
            if let Some(changes) = changes {
                known.apply(number, generation, changes, counters);
                changed.insert(number);
                outcome.learned |= number != self.own;
            }
        }
        let recent = |at: Option<&Instant>| at.is_some_and(|at| now.duration_since(*at) < floor);
        for (number, known) in &mut self.nodes {
            if *number == self.own {
                known.confirmed.confirm(confirmed_ms);
            }
            // A growing heartbeat does not revive a dead node, because it may be a late copy of its last one.
            let may_be_alive = known.alive || known.new_since.is_some();
            let alive = *number == self.own
                || live.contains(number)
                || recent(heard.get(number))
                || (may_be_alive && recent(known.advanced.as_ref()));
            if alive || !recent(known.new_since.as_ref()) {
                known.new_since = None;
            }
            if known.alive != alive {
                known.alive = alive;
                changed.insert(*number);
            }
        }
        for number in changed {
            let facts = self.nodes.get(&number).and_then(KnownNode::facts);
            if let Some(facts) = facts {
                self.members.insert(number, Arc::new(facts));
                outcome.changed = true;
            }
        }
        outcome
    }
}

/// Returns the node number in a chitchat id; `None` if the id is not valid.
pub(super) fn number_of(id: &ChitchatId) -> Option<NodeNumber> {
    let number: NodeNumber = id.node_id.parse().ok()?;
    // Only the canonical spelling is valid. Otherwise a node could appear twice with the same
    // generation.
    let is_canonical =
        number.to_string() == *id.node_id && socket::number(id.gossip_advertise_addr) == Some(number);
    is_canonical.then_some(number)
}

impl KnownNode {
    fn facts(&self) -> Option<NodeFacts> {
        let generation = self.generation;
        let version = self.version;
        let alive = self.alive;
        let record = self.record.clone()?;
        let confirmed = Arc::clone(&self.confirmed);
        let machines = self.machines.clone();
        let trouble = self.trouble.clone();
        Some(NodeFacts {
            record,
            generation,
            version,
            alive,
            confirmed,
            machines,
            trouble,
            edge: self.edge,
            disk: self.disk,
            room: self.room,
        })
    }

    fn apply(&mut self, number: NodeNumber, generation: u64, changes: NodeChanges, counters: &Counters) {
        let mut machines = self.machines.clone();
        if generation != self.generation {
            // Only the records of the new generation count. Records that are equal still share
            // their `Arc`.
            machines.clear();
            self.edge = None;
            self.disk = None;
            self.room = None;
        }
        for (key, text) in changes.entries {
            let Ok(key) = key.parse::<GossipKey>() else { continue };
            match key {
                GossipKey::Node => match entry::from_text::<NodeRecord>(&text) {
                    Ok(record) if record.number == number => self.record = Some(record),
                    Ok(_) => record_skipped(number, key, Skipped::Malformed, counters),
                    Err(reason) => record_skipped(number, key, reason, counters),
                },
                GossipKey::Trouble => match entry::from_text::<String>(&text) {
                    Ok(trouble) => self.trouble = Some(trouble),
                    Err(reason) => record_skipped(number, key, reason, counters),
                },
                GossipKey::Disk => match entry::from_text::<DiskReport>(&text) {
                    Ok(disk) => self.disk = Some(disk),
                    Err(reason) => record_skipped(number, key, reason, counters),
                },
                GossipKey::Room => match entry::from_text::<Room>(&text) {
                    Ok(room) => self.room = Some(room),
                    Err(reason) => record_skipped(number, key, reason, counters),
                },
                GossipKey::Edge => match entry::from_text::<EdgeReport>(&text) {
                    Ok(edge) => self.edge = Some(edge),
                    Err(reason) => record_skipped(number, key, reason, counters),
                },
                GossipKey::Machine(id) => {
                    let known = self.machines.get(&id);
                    machines.remove(&id);
                    match entry::decode_text(&text, MachineRecord::decode) {
                        Ok(record) if record.id == id => {
                            let unchanged = known.filter(|known| ***known == record).cloned();
                            machines.insert(id, unchanged.unwrap_or_else(|| Arc::new(record)));
                        }
                        Ok(_) => record_skipped(number, key, Skipped::Malformed, counters),
                        Err(reason) => record_skipped(number, key, reason, counters),
                    }
                }
            }
        }
        let removed: Vec<_> = machines.keys().filter(|id| !changes.present.contains(*id)).copied().collect();
        for id in removed {
            machines.remove(&id);
        }
        if !changes.in_trouble {
            self.trouble = None;
        }
        self.machines = machines;
        self.generation = generation;
        self.version = changes.version;
    }
}

fn record_skipped(node: NodeNumber, key: GossipKey, reason: Skipped, counters: &Counters) {
    match reason {
        Skipped::Version => count(&counters.unknown_versions),
        Skipped::Malformed => count(&counters.bad_entries),
    }
    tracing::warn!(node = node.0, %key, ?reason, "a gossip entry was skipped");
}

#[cfg(test)]
mod tests;
