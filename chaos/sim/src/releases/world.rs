//! The nodes, their Machines and the cluster store. The cluster store itself never fails; nodes lose their way to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skein_entropy::Entropy;
use skein_model::facts::{self, Command, Facts, NEWEST_LEVEL, Proposal, Refusal};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::room::{DiskRoom, Room};
use skein_model::{AppId, MachineId, NodeName, NodeNumber, Random as _, VolumeId};
use skein_testing as testing;
use tokio::sync::watch;
use tokio::time::Instant;
use ulid::Ulid;

use super::ledger::{Ledger, label};
use super::process::Machine;

pub(super) const APP: AppId = AppId(Ulid(7));
pub(super) const REGIONS: [&str; 4] = ["iad", "iad", "lhr", "nrt"];
pub(super) const ROOMY: Room = Room { disk: DiskRoom::Enough, memory_mb: 4_096, available_mb: 2_048 };
/// The time until gossip calls a node dead.
const DETECTION_MS: u64 = 2_000;

pub(super) struct Node {
    pub(super) number: NodeNumber,
    pub(super) name: NodeName,
    pub(super) machines: BTreeMap<MachineId, Machine>,
    /// What the others last heard of its Machines.
    pub(super) gossiped: Vec<MachineJson>,
    pub(super) facts: watch::Sender<(u64, Arc<Facts>)>,
    pub(super) changes: watch::Sender<()>,
    /// Since when it is cut off or dead.
    pub(super) away_ms: Option<u64>,
    pub(super) region: String,
    pub(super) room: Room,
    /// It stays in the list, and is away for ever.
    pub(super) is_removed: bool,
}

impl Node {
    fn new(node: &facts::Node, facts: &Facts) -> Self {
        Self {
            number: node.number,
            name: node.name.clone(),
            machines: BTreeMap::new(),
            gossiped: Vec::new(),
            facts: watch::Sender::new((0, Arc::new(facts.clone()))),
            changes: watch::Sender::new(()),
            away_ms: None,
            region: node.region.to_string(),
            room: ROOMY,
            is_removed: false,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        !self.is_removed && self.room == ROOMY
    }
}

pub(super) struct World {
    pub(super) facts: Facts,
    pub(super) nodes: Vec<Node>,
    pub(super) entropy: Entropy,
    /// The volume whose files each copy has.
    pub(super) originals: BTreeMap<VolumeId, VolumeId>,
    /// The volumes that a process has had since their last copy.
    pub(super) written: BTreeSet<String>,
    pub(super) ledger: Ledger,
    pub(super) log: Vec<String>,
    /// The first thing that a node was asked for and must never be.
    pub(super) violation: Option<String>,
    began: Instant,
    applied: u64,
}

pub(super) fn secret(facts: &Facts) -> &str {
    facts.secrets_of(APP).next().map_or("", |secret| &secret.digest)
}

#[derive(Clone)]
pub(super) struct SharedWorld(Arc<Mutex<World>>);

impl SharedWorld {
    pub(super) fn new(seed: u64) -> Self {
        let token = testing::join_token([0; 32]);
        let first = [
            Command::CreateJoinToken { token },
            Command::RaiseLevel { level: NEWEST_LEVEL },
            testing::create_app(APP, "shop"),
        ];
        let joins =
            REGIONS.iter().zip(1..).map(|(region, key)| testing::add_node([0; 32], region, [key; 32]));
        let facts = testing::state(first.into_iter().chain(joins));
        let nodes = facts.nodes().map(|node| Node::new(node, &facts));
        Self(Arc::new(Mutex::new(World {
            nodes: nodes.collect(),
            facts,
            entropy: Entropy::seeded(seed),
            originals: BTreeMap::new(),
            written: BTreeSet::new(),
            ledger: Ledger::default(),
            log: Vec::new(),
            violation: None,
            began: Instant::now(),
            applied: 100,
        })))
    }

    /// The world, with its processes as they are by now.
    pub(super) fn get(&self) -> MutexGuard<'_, World> {
        let mut world = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now_ms = world.now_ms();
        let World { nodes, ledger, .. } = &mut *world;
        for node in nodes {
            for machine in node.machines.values_mut().filter(|machine| machine.due_ms <= now_ms) {
                if machine.advance(secret(&node.facts.borrow().1), now_ms) {
                    *ledger.starts_left.entry(label(&machine.json)).or_default() -= 1;
                }
                node.changes.send_replace(());
            }
        }
        world
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        self.get().entropy.below(bound)
    }
}

impl World {
    pub(super) fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    pub(super) fn note(&mut self, line: impl std::fmt::Display) {
        self.log.push(format!("{:>7} {line}", self.now_ms()));
    }

    pub(super) fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        if let Command::AdvanceRelease { progress, .. } = &command {
            progress.lines.iter().chain(&progress.error).for_each(|line| self.note(format_args!("  {line}")));
        }
        self.applied += 1;
        let outcome = self
            .facts
            .apply(&Proposal { request: Ulid(self.applied.into()), now_ms: self.now_ms(), command })
            .0;
        self.replicate();
        outcome.map(drop)
    }

    /// Returns its index. It gets the name of a removed node if one is free.
    pub(super) fn add_node(&mut self, region: &str) -> Result<usize, Refusal> {
        let index = self.nodes.len();
        self.apply(testing::add_node([0; 32], region, [index as u8 + 1; 32]))?;
        self.nodes.extend(self.facts.nodes().last().map(|node| Node::new(node, &self.facts)));
        Ok(index)
    }

    pub(super) fn remove_node(&mut self, index: usize) -> Result<(), Refusal> {
        let node = &mut self.nodes[index];
        node.is_removed = true;
        node.away_ms = Some(0);
        node.machines.clear();
        node.gossiped.clear();
        let number = node.number;
        self.note(format!("node {} is removed", index + 1));
        self.apply(Command::RemoveNode { number })
    }

    /// The indexes of the nodes that were not removed.
    pub(super) fn members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| !self.nodes[*index].is_removed).collect()
    }

    pub(super) fn expect_room(&mut self, node: usize, what: impl std::fmt::Display) {
        if self.nodes[node].room != ROOMY {
            self.violation.get_or_insert(format!("the full node {} gets {what}", node + 1));
        }
    }

    pub(super) fn replicate(&self) {
        let facts = Arc::new(self.facts.clone());
        for node in self.nodes.iter().filter(|node| node.away_ms.is_none()) {
            node.facts.send_replace((self.applied, Arc::clone(&facts)));
        }
    }

    pub(super) fn gossip(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.away_ms.is_none()) {
            node.gossiped = node.machines.values().map(|machine| machine.json.clone()).collect();
        }
    }

    pub(super) fn reaches(&self, from: usize, to: usize) -> bool {
        from == to || self.nodes[from].away_ms.or(self.nodes[to].away_ms).is_none()
    }

    pub(super) fn seems_alive(&self, from: usize, to: usize) -> bool {
        from == to
            || [from, to]
                .iter()
                .all(|node| self.nodes[*node].away_ms.is_none_or(|ms| self.now_ms() - ms < DETECTION_MS))
    }

    /// Its processes start again once its controller allows that.
    pub(super) fn boot(&mut self, node: usize) {
        let now_ms = self.now_ms();
        for machine in self.nodes[node].machines.values_mut().filter(|machine| machine.runs()) {
            machine.json.state = MachineState::Restarting;
            machine.due_ms = now_ms;
            machine.is_held = true;
        }
    }

    pub(super) fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.nodes.iter().flat_map(|node| node.machines.values())
    }
}
