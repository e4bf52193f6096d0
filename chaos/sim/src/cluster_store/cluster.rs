//! A cluster of nodes that run only the registry, for tests and for comparing the model with openraft.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use skein_model::NodeNumber;
use skein_model::facts::Proposal;
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_storage::cluster_store::{ClusterStore as _, ProposeError};
use ulid::Ulid;

use super::{Answer, ClusterStoreHandle, ClusterStoreReplicas, Event, FutureEvents, Params};
use crate::async_bridge::poll;
use crate::facts;
use crate::gossip_cluster::region_of;
use crate::net::Network;
use crate::schedule::{MS, Micros, SECOND, Schedule};

/// A cluster of nodes that run only the registry. Nodes are assigned to all regions in turn.
#[derive(Debug)]
pub struct ClusterStoreCluster {
    schedule: Schedule<Event>,
    network: Network,
    cluster_stores: ClusterStoreReplicas,
    handles: BTreeMap<NodeNumber, ClusterStoreHandle>,
    last_app: u128,
}

impl ClusterStoreCluster {
    /// Returns the nodes 1 to `count`, of which the first `voters` vote. None of them runs yet.
    pub fn new(count: u32, voters: usize, params: Params, seed: &Seed) -> Self {
        let regions: Arc<Regions> = Arc::default();
        let nodes: Vec<_> =
            (1..=count).map(NodeNumber).map(|number| (number, region_of(&regions, number))).collect();
        let mut network = Network::new(regions, seed.child("network"));
        network.add(nodes.iter().copied());
        let (numbers, initial_commands) =
            (nodes.iter().map(|(number, _)| *number), facts::initial_commands(&nodes));
        let cluster_stores =
            ClusterStoreReplicas::new(numbers, voters, initial_commands, params, seed.child("raft"));
        Self {
            schedule: Schedule::default(),
            network,
            cluster_stores,
            handles: BTreeMap::new(),
            last_app: 1_000,
        }
    }

    pub fn now(&self) -> Micros {
        self.schedule.now()
    }

    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    pub fn cluster_stores(&self) -> &ClusterStoreReplicas {
        &self.cluster_stores
    }

    pub fn start(&mut self, number: NodeNumber) {
        let mut later = FutureEvents::new();
        let handle = self.cluster_stores.start(self.schedule.now(), number, &mut self.network, &mut later);
        self.handles.extend(handle.map(|handle| (number, handle)));
        self.put(later);
    }

    pub fn kill(&mut self, number: NodeNumber) {
        self.cluster_stores.kill(number);
        self.handles.remove(&number);
    }

    pub fn run(&mut self, time: Micros) {
        let end = self.now() + time;
        while self.step(end) {}
    }

    /// Runs the cluster until `done` returns true. Returns whether that happened within `limit`.
    pub fn until(&mut self, limit: Micros, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now() + limit;
        while !done(self) {
            if !self.step(end) {
                return false;
            }
        }
        true
    }

    /// Creates an app with this name through a node, and returns the result of the write.
    pub fn write(&mut self, through: NodeNumber, name: &str) -> Answer {
        let not_running = || Err(ProposeError::Stopped("it does not run".to_owned()));
        let Some(handle) = self.handles.get(&through).cloned() else { return not_running() };
        self.last_app += 1;
        let command = facts::create_app(self.last_app, name);
        let proposal = Proposal { request: Ulid(self.last_app), now_ms: self.now() / MS, command };
        let mut submitted = pin!(handle.submit(proposal));
        let end = self.now() + 60 * SECOND;
        loop {
            if let Some(answer) = poll(submitted.as_mut()) {
                return answer;
            }
            self.process_cluster_store_writes_and_gossip_changes();
            if !self.step(end) {
                return not_running();
            }
        }
    }

    pub fn has_app(&self, number: NodeNumber, name: &str) -> bool {
        let facts = self.cluster_stores.state(number);
        facts.is_some_and(|(_, state)| state.app_by_name(name).is_some())
    }

    fn step(&mut self, end: Micros) -> bool {
        let Some(event) = self.schedule.next(end) else { return false };
        let mut later = FutureEvents::new();
        self.cluster_stores.handle(self.schedule.now(), event, &mut self.network, &mut later);
        self.put(later);
        true
    }

    fn process_cluster_store_writes_and_gossip_changes(&mut self) {
        let mut later = FutureEvents::new();
        self.cluster_stores.process_cluster_store_writes_and_gossip_changes(
            self.schedule.now(),
            &mut self.network,
            &mut later,
        );
        self.put(later);
    }

    fn put(&mut self, later: FutureEvents) {
        for (at, event) in later {
            self.schedule.at(at, event);
        }
    }
}
