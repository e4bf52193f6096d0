//! A cluster of nodes that run only gossip, for measurements and for comparing the model with the real
//! implementation.

use std::collections::BTreeMap;
use std::sync::Arc;

use skein_cluster::Members;
use skein_cluster::gossip::Membership as _;
use skein_model::fault::LinkRule;
use skein_model::key::NodeRecord;
use skein_model::random::Seed;
use skein_model::record::MachineRecord;
use skein_model::region::Regions;
use skein_model::{AppId, ConfigHash, NodeNumber, Random, RegionCode, VersionId};
use skein_testing as testing;

use crate::facts;
use crate::gossip::{Member, Params};
use crate::gossipers::{Event, Gossipers};
use crate::net::{Network, Traffic};
use crate::schedule::{Micros, Schedule};

/// Returns the region of a node. Nodes are assigned to all regions in turn.
pub fn region_of(regions: &Regions, number: NodeNumber) -> RegionCode {
    let all: Vec<RegionCode> = regions.iter().map(|region| region.code).collect();
    all[(number.0 as usize + all.len() - 1) % all.len()]
}

/// Returns a node's own gossip record.
pub fn node_record(number: NodeNumber, region: RegionCode) -> NodeRecord {
    testing::node(number.0, region.as_str())
}

/// Returns the record of a started Machine, with a realistic size.
pub fn record(id: u64) -> MachineRecord {
    let ulid = facts::ulid(id.into());
    MachineRecord {
        app: AppId(ulid),
        config: ConfigHash([id as u8; 16]),
        version: VersionId(ulid),
        changed_ms: 1_700_000_000_000,
        ..testing::record(id)
    }
}

/// A cluster of nodes that run only gossip.
#[derive(Debug)]
pub struct GossipCluster {
    schedule: Schedule<Event>,
    network: Network,
    gossipers: Gossipers,
    regions: Arc<Regions>,
    count: u32,
    members: BTreeMap<NodeNumber, Member>,
    seed: Seed,
    generation: u64,
}

impl GossipCluster {
    /// Starts the nodes 1 to `count` at random times within one tick.
    pub fn new(count: u32, params: Params, seed: &Seed) -> Self {
        let regions: Arc<Regions> = Arc::default();
        let mut network = Network::new(Arc::clone(&regions), seed.child("network"));
        let numbers = (1..=count).map(NodeNumber);
        network.add(numbers.clone().map(|number| (number, region_of(&regions, number))));
        let mut cluster = Self {
            schedule: Schedule::default(),
            network,
            gossipers: Gossipers::new(params),
            regions,
            count,
            members: BTreeMap::new(),
            seed: seed.child("nodes"),
            generation: 0,
        };
        let mut phase = seed.child("phases");
        let mut starts: Vec<(Micros, NodeNumber)> =
            numbers.map(|number| (phase.below(params.tick as usize) as Micros, number)).collect();
        starts.sort_unstable();
        for (at, number) in starts {
            cluster.run(at.saturating_sub(cluster.now()));
            cluster.restart(number);
        }
        cluster
    }

    pub fn now(&self) -> Micros {
        self.schedule.now()
    }

    /// Returns the traffic totals of the network.
    pub fn traffic(&self) -> Traffic {
        self.network.traffic()
    }

    /// Sets a rule that applies to every packet on every link.
    pub fn set_global_rule(&mut self, rule: LinkRule) {
        self.network.set_global_rule(rule);
    }

    /// Sets the link rules. `rule` takes the numbers of the sender and the receiver.
    pub fn set_link_rules(&mut self, rule: impl Fn(u32, u32) -> LinkRule) {
        for from in 1..=self.count {
            let rules: BTreeMap<_, _> = (1..=self.count)
                .filter(|to| *to != from)
                .map(|to| (NodeNumber(to), rule(from, to)))
                .filter(|(_, rule)| !rule.is_noop())
                .collect();
            if let Some(table) = self.network.table(NodeNumber(from)) {
                table.set_faults(rules);
            }
        }
    }

    /// Returns the gossip state of all nodes.
    pub fn gossipers(&self) -> &Gossipers {
        &self.gossipers
    }

    pub fn members(&self, number: NodeNumber) -> Option<&Members> {
        self.gossipers.members(number)
    }

    /// Replaces the Machine records that a node announces. Does nothing if the node does not run.
    ///
    /// # Panics
    /// If a record is too long.
    pub fn set_machines(&mut self, number: NodeNumber, machines: impl IntoIterator<Item = MachineRecord>) {
        let machines = machines.into_iter().map(|record| (record.id, record)).collect();
        if let Some(member) = self.members.get(&number) {
            member.set_machines(&machines).unwrap_or_else(|error| panic!("{error}"));
        }
        self.process_changes();
    }

    fn process_changes(&mut self) {
        let mut later = Vec::new();
        self.gossipers.process_changes(self.now(), &mut later);
        self.put(later);
    }

    /// Kills a node without notice to the others.
    pub fn kill(&mut self, number: NodeNumber) {
        self.gossipers.kill(number);
        self.members.remove(&number);
    }

    /// Starts a node that does not run, with a higher generation than any before.
    pub fn restart(&mut self, number: NodeNumber) {
        self.generation += 1;
        self.restart_as(number, self.generation);
    }

    /// Starts a node that does not run, with the given generation.
    pub fn restart_as(&mut self, number: NodeNumber, generation: u64) {
        let rng = self.seed.child(&format!("{number}.{generation}"));
        let mut later = Vec::new();
        let member = self.gossipers.start(self.now(), number, generation, rng, &mut later);
        self.put(later);
        member.set_seeds((1..=self.count).map(NodeNumber).collect());
        let result = member.set_node(&node_record(number, region_of(&self.regions, number)));
        debug_assert!(result.is_ok(), "a node's record is short");
        self.members.insert(number, member);
        self.process_changes();
    }

    pub fn run(&mut self, time: Micros) {
        let end = self.now() + time;
        while self.step(end).is_some() {}
    }

    /// Handles the next event that is due by `end`. Returns the node whose members changed, if any did.
    /// Returns `None` if no event is due.
    pub fn step(&mut self, end: Micros) -> Option<Option<NodeNumber>> {
        let event = self.schedule.next(end)?;
        let mut later = Vec::new();
        let changed = self.gossipers.handle(self.now(), event, &mut self.network, &mut later);
        self.put(later);
        Some(changed)
    }

    /// Runs the cluster until `condition` is true for the members of all running nodes. Returns whether that
    /// happened within `limit`.
    pub fn until(&mut self, limit: Micros, condition: impl Fn(&Members) -> bool) -> bool {
        let end = self.now() + limit;
        let is_met = |gossipers: &Gossipers, number| gossipers.members(number).is_some_and(&condition);
        let mut missing: std::collections::BTreeSet<NodeNumber> =
            self.gossipers.running().filter(|number| !is_met(&self.gossipers, *number)).collect();
        while !missing.is_empty() {
            match self.step(end) {
                None => return false,
                Some(None) => {}
                Some(Some(number)) if is_met(&self.gossipers, number) => drop(missing.remove(&number)),
                Some(Some(number)) => drop(missing.insert(number)),
            }
        }
        true
    }

    fn put(&mut self, later: Vec<(Micros, Event)>) {
        for (at, event) in later {
            self.schedule.at(at, event);
        }
    }
}
