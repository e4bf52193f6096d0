//! The simulated world: all nodes on one clock and one network, and the events that happen to them.
//!
//! Every random choice derives from one seed and all iteration is ordered, so a seed always produces the
//! same run. After each event the [`invariants`](crate::invariants) are checked.
//!
//! An [`Input`], such as a request or a fault, is scheduled as an event; all other events are consequences of inputs.
//! A trace is a list of inputs with their times. The seed generates the full trace. To shrink a failing run, the
//! simulator repeats it with a subset of the full trace, in which each input keeps its original index.
//!
//! The cluster store is the state that the cluster replicates with Raft. A fold is the step in which a node merges
//! changes from gossip and the cluster store into its cluster view.
//!
//! The edge of a request is the node that the client connects to. Its worker is the node that runs the Machine.

mod apply;
mod auto;
mod checks;
mod dispatch;
mod edge;
mod event;
mod fold;
mod health;
mod lifecycle;
mod queue;
mod relay;
mod transport;
mod worker;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::sync::Arc;

pub(crate) use event::Preamble;
use event::{Event, Packet};
use skein_model::machine::MachineConfig;
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_model::{ConfigHash, MachineId, NodeNumber, RegionCode};
use skein_routing::queue::Bounds;

use crate::facts;
use crate::gossip::Params;
use crate::gossipers::Gossipers;
use crate::input::Input;
use crate::invariants::{Verdict, Violation};
use crate::net::Network;
use crate::node::Node;
use crate::peers::{Clock, Peers};
use crate::queue::BOUNDS;
use crate::reference::Reference;
use crate::schedule::{Micros, SECOND, Schedule};
use crate::store::Store;

/// The longest time that a request waits for a Machine to admit it.
const ADMISSION_TIMEOUT: Micros = 20 * SECOND;
/// After all faults are healed, the views of all nodes must be equal within this time.
const CONVERGENCE_LIMIT: Micros = 3 * SECOND;

/// The configuration of a run.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub nodes: u8,
    /// After every n-th fold, the node's incrementally updated cluster view is compared with one built from scratch.
    pub compare_every: u64,
    /// The regions of the first nodes, in order. Nodes beyond the end of this list are spread over all known regions.
    pub regions: &'static [&'static str],
    /// The time between two checks for idle Machines.
    pub autostop_interval: Micros,
    /// The maximum number of Machines stopped per app and region in each autostop check.
    pub autostop_batch: usize,
    /// The limits of each edge's queue.
    pub queue_limits: Bounds,
}

impl Setup {
    /// Returns a setup with `nodes` nodes. `compare_every` is 1 for clusters of up to 25 nodes, and 10 for larger ones.
    pub fn new(nodes: u8) -> Self {
        let compare_every = if nodes <= 25 { 1 } else { 10 };
        Self {
            nodes: nodes.max(1),
            compare_every,
            regions: &[],
            autostop_interval: 5 * SECOND,
            autostop_batch: 1,
            queue_limits: BOUNDS,
        }
    }

    /// Returns a setup with one node for each element of `regions`. A region can occur more than once.
    pub fn in_regions(regions: &'static [&'static str]) -> Self {
        Self { regions, ..Self::new(regions.len() as u8) }
    }

    fn region(&self, all_regions: &Regions, number: NodeNumber) -> RegionCode {
        let named = self.regions.get(number.0 as usize - 1).and_then(|region| region.parse().ok());
        // If node n has no entry in `self.regions`, it gets the (5n)th region of `all_regions` (counting from 1,
        // wrapping around), to spread the nodes widely.
        let index = (number.0 as usize * 5 - 1) % all_regions.iter().count();
        named.unwrap_or_else(|| all_regions.iter().nth(index).expect("the index is in range").code)
    }
}

/// The totals of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    pub requests: u64,
    pub answered: u64,
    /// Requests that failed. The reference model verifies the cause of each failure.
    pub failed: u64,
    /// Requests whose edge was killed.
    pub orphaned: u64,
    pub started: u64,
    pub stopped: u64,
    pub waited: u64,
    /// Routing decisions checked.
    pub decisions: u64,
    /// Folds performed, on all nodes.
    pub folds: u64,
    /// The index, in the full trace, of the last input that was applied.
    pub last_input_index: usize,
    /// The time at which the run ended.
    pub ended_at: Micros,
}

/// How often each incident occurred, by `(kind, cause)`. The cause is a short string that says why it happened. The kind
/// is one of:
/// - the error code of a failed request;
/// - `"no app"`, for a request whose app the edge did not find;
/// - `"attempt"`, for a failed attempt to send a request to a Machine;
/// - `"skew"`, when a node restarts with its clock set back. A node's gossip generation is its start time, so the node
///   must raise the new generation above the one that its peers remember.
pub type IncidentCounts = BTreeMap<(&'static str, &'static str), u64>;

/// The simulated cluster and the state of the run.
pub struct World {
    seed: Seed,
    setup: Setup,
    /// The inputs of this run, each with its index in the full trace and its time.
    trace: Vec<(usize, (Micros, Input))>,
    schedule: Schedule<Event>,
    clock: Arc<Clock>,
    regions: Arc<Regions>,
    node_regions: Vec<(NodeNumber, RegionCode)>,
    network: Network,
    gossip: Gossipers,
    store: Store,
    nodes: BTreeMap<NodeNumber, Node>,
    /// The events that wait for paused nodes to resume.
    events_for_paused_nodes: BTreeMap<NodeNumber, VecDeque<Event>>,
    /// The reference model, which sees every event and verifies the cause of each failure.
    reference: Reference,
    /// For each pair of nodes `(viewer, subject)`: when the viewer's copy of the subject's gossip state was last
    /// confirmed to be current. An invariant checks that this time never moves backwards.
    gossip_confirmed_at: BTreeMap<(NodeNumber, NodeNumber), Micros>,
    /// Inputs name a Machine by a small number, its alias. This maps each alias to the Machine's node and id.
    machines_by_alias: BTreeMap<u8, (NodeNumber, MachineId)>,
    /// The Machine configurations that each node has received but not yet merged into its cluster view.
    unfolded_machine_configs: BTreeMap<NodeNumber, Vec<(ConfigHash, Arc<MachineConfig>)>>,
    /// Each start of any node gets the next incarnation number. This is the last number given out.
    last_incarnation: u64,
    /// Autostop checks and request admissions take their ids from one counter. This is the last id given out.
    last_autostop_or_admission_id: u64,
    /// The number of hints sent. A hint tells an edge that a Machine has room for another request.
    hints_sent: u64,
    /// The id of the last client request. Ids count up from 1.
    last_request_id: u64,
    counts: Counts,
    incidents: IncidentCounts,
    log: String,
    violation: Option<Violation>,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").field("now", &self.schedule.now()).finish_non_exhaustive()
    }
}

impl World {
    /// Starts all nodes and schedules `trace`. `trace` is the full trace or a subset of it; each entry is
    /// `(index in the full trace, (time, input))`.
    pub fn new(seed: &Seed, setup: Setup, trace: Vec<(usize, (Micros, Input))>) -> Self {
        let regions: Arc<Regions> = Arc::default();
        let clock: Arc<Clock> = Arc::default();
        let numbers = (1..=u32::from(setup.nodes)).map(NodeNumber);
        let node_regions: Vec<_> = numbers.map(|n| (n, setup.region(&regions, n))).collect();
        let mut network = Network::new(Arc::clone(&regions), seed.child("network"));
        network.add(node_regions.iter().copied());
        let numbers = node_regions.iter().map(|(number, _)| *number);
        let initial_commands = facts::initial_commands(&node_regions);
        let store = Store::new(numbers, initial_commands, seed.child("store"));
        let node = |(number, region): &(NodeNumber, RegionCode)| {
            let peers = Arc::new(Peers::new(*number, &node_regions, &regions, &clock));
            (*number, Node::new(*number, *region, setup.queue_limits, peers))
        };
        let nodes = node_regions.iter().map(node).collect();
        let mut world = Self {
            seed: seed.clone(),
            setup,
            schedule: Schedule::default(),
            gossip: Gossipers::new(Params::default()),
            clock,
            regions,
            network,
            store,
            nodes,
            node_regions,
            events_for_paused_nodes: BTreeMap::new(),
            reference: Reference::new(setup.queue_limits),
            gossip_confirmed_at: BTreeMap::new(),
            machines_by_alias: BTreeMap::new(),
            unfolded_machine_configs: BTreeMap::new(),
            last_incarnation: 0,
            last_autostop_or_admission_id: 0,
            hints_sent: 0,
            last_request_id: 0,
            counts: Counts::default(),
            incidents: IncidentCounts::new(),
            log: String::new(),
            violation: None,
            trace,
        };
        for (number, _) in world.node_regions.clone() {
            world.start(number);
        }
        for (index_in_this_run, (_index_in_full_trace, (at, _))) in world.trace.iter().enumerate() {
            world.schedule.at(*at, Event::Input(index_in_this_run));
        }
        let heal_at = world.heal_scheduled_at();
        world.schedule.at(heal_at, Event::HealAll);
        world
    }

    /// Runs the simulation to its end or to the first violation. Returns the log, the totals, the incidents
    /// by cause, and the violation, if any.
    pub fn run(mut self) -> (String, Counts, IncidentCounts, Option<Violation>) {
        let end = self.heal_scheduled_at() + 2 * CONVERGENCE_LIMIT + ADMISSION_TIMEOUT + 15 * SECOND;
        while self.violation.is_none() {
            let Some(event) = self.schedule.next(end) else { break };
            self.clock.set(self.schedule.now());
            let paused_node =
                event.node().filter(|number| self.nodes.get(number).is_some_and(|node| node.paused));
            match paused_node {
                Some(number) => self.events_for_paused_nodes.entry(number).or_default().push_back(event),
                None => {
                    let number = event.node();
                    self.dispatch(event);
                    self.process_changes(number);
                }
            }
        }
        if self.violation.is_none() {
            let unfinished = self.nodes.values().find_map(|node| node.open_requests.keys().next());
            if let Some(request) = unfinished {
                let description = format!("request {request} never ended");
                self.violation = Some(Violation { invariant: "every request ends", seen: description });
            }
        }
        if let Some(violation) = &self.violation {
            let text = violation.to_string();
            self.note(format_args!("VIOLATION {text}"));
        }
        // A node takes its gossip generation from the wall clock when it starts. If the clock was set back since the
        // previous start, peers know a higher generation and the node must raise its own. Report how often it happened.
        let gossipers = self.node_regions.iter().filter_map(|(number, _)| self.gossip.gossiper(*number));
        let generation_raises = gossipers.map(|gossiper| gossiper.counts().generation_raises).sum();
        if generation_raises > 0 {
            self.incidents
                .insert(("skew", "gossip generation raised after the clock was set back"), generation_raises);
        }
        self.counts.ended_at = self.now();
        let Counts { requests, answered, failed, orphaned, decisions, folds, .. } = self.counts;
        self.note(format_args!(
            "end: {requests} requests, {answered} answered, {failed} failed, {orphaned} orphaned, {decisions} decisions, {folds} folds"
        ));
        (self.log, self.counts, self.incidents, self.violation)
    }

    /// Returns when `HealAll` is scheduled: one second after the last input.
    fn heal_scheduled_at(&self) -> Micros {
        self.trace.last().map_or(SECOND, |(_, (at, _))| *at) + SECOND
    }

    fn note(&mut self, what: std::fmt::Arguments<'_>) {
        let now = self.schedule.now();
        // Writing to a `String` does not fail.
        let _ = writeln!(self.log, "{}.{:06} {what}", now / SECOND, now % SECOND);
    }

    fn check(&mut self, verdict: Verdict) {
        if let Err(violation) = verdict {
            self.violation.get_or_insert(violation);
        }
    }

    fn now(&self) -> Micros {
        self.schedule.now()
    }
}
