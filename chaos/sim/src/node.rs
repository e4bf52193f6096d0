//! A simulated node: its Machines as the worker publishes them, its view of the cluster, and the state of
//! its edge.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use imbl::OrdMap;
use skein_cluster::configs::ConfigRetry;
use skein_cluster::gossip::Membership;
use skein_cluster::local::Upstream;
use skein_cluster::publish::ClusterViewBuilder;
use skein_cluster::{LocalMachine, Members};
use skein_model::cluster_view::{Changes, ClusterView, fold};
use skein_model::facts::Facts;
use skein_model::key::NodeRecord;
use skein_model::load::{LoadClass, Permit, Slots};
use skein_model::machine::{Autostop, Concurrency, MachineConfig, MachineState, Port, Service};
use skein_model::record::MachineRecord;
use skein_model::{AppId, ConfigHash, MachineId, NodeNumber, RegionCode, VersionId};
use skein_routing::autostop::IdleAction;
use skein_routing::autostop::start::Starter;
use skein_routing::budget::RetryBudget;
use skein_routing::estimate::Estimates;
use skein_routing::health::{ProbeHistory, PublishedHealth};
use skein_routing::queue::Bounds;
use skein_testing as testing;
use tokio::sync::watch;

use crate::demand::Demands;
use crate::facts::ulid;
use crate::gossip_cluster::node_record;
use crate::input::Auto;
use crate::invariants::View;
use crate::peers::{Clock, Peers};
use crate::queue::Queue;
use crate::request::{PORT, RoutedRequest};
use crate::schedule::{MS, Micros};
use crate::world::Preamble;

/// A Machine and its state on the node that runs it.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) id: MachineId,
    pub(crate) app: AppId,
    pub(crate) config: Arc<MachineConfig>,
    /// The hash of [`Self::config`].
    pub(crate) hash: ConfigHash,
    pub(crate) state: MachineState,
    /// Whether its health checks pass.
    pub(crate) healthy: bool,
    pub(crate) check: Check,
    /// Since when autostop waits for its requests.
    pub(crate) withdrawn_since: Option<Micros>,
    /// Whether it is cordoned and gets no new requests.
    pub(crate) cordoned: bool,
    pub(crate) slots: Arc<Slots>,
    /// Whether a slot was released while an edge was waiting, and no edge has been notified yet.
    pub(crate) freed: Arc<AtomicBool>,
    /// The load class that gossip announces.
    pub(crate) class: LoadClass,
    /// The time of its last change of state.
    pub(crate) since: Micros,
    /// Incremented whenever the Machine's process starts or ends. Timers of an earlier incarnation are
    /// ignored.
    pub(crate) incarnation: u64,
    /// Whether the Machine starts together with its node.
    pub(crate) should_run: bool,
    /// `min_machines_running` of its service.
    pub(crate) min_running: u32,
    /// The request to stop this Machine that has not been answered: the node that decides, the number of
    /// its round, and the number of the request.
    pub(crate) stop_reply: Option<(NodeNumber, u64, u32)>,
}

/// The health check of a Machine.
#[derive(Debug)]
pub(crate) struct Check {
    /// Whether a probe would pass now.
    pub(crate) is_well: bool,
    pub(crate) history: ProbeHistory,
    pub(crate) published: PublishedHealth,
}

/// The last observation that a node made of one of its own Machines, for autostop.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdleObservation {
    /// The number of requests that the Machine had admitted.
    pub(crate) taken: u32,
    /// Whether requests were in flight.
    pub(crate) busy: bool,
    /// The time since which the Machine has been idle: no new requests and none in flight.
    pub(crate) quiet_since: Micros,
}

/// One round of autostop: the Machines that a node stops or suspends, one after another.
#[derive(Debug)]
pub(crate) struct StopRound {
    /// The number of Machines still to stop.
    pub(crate) left: usize,
    /// The Machines that can be stopped, in order of preference.
    pub(crate) candidates: VecDeque<(MachineId, NodeNumber, IdleAction)>,
    /// The number of stop requests sent so far.
    pub(crate) requests: u32,
}

/// Returns a configuration with one service on the public port.
pub(crate) fn config(soft: u32, hard: u32, auto: Auto) -> MachineConfig {
    let port = Port { port: Some(PORT), handlers: vec!["http".to_owned()], ..Port::default() };
    let concurrency =
        Concurrency { kind: "requests".to_owned(), hard_limit: Some(hard), soft_limit: Some(soft) };
    let service = Service {
        protocol: "tcp".to_owned(),
        internal_port: 8080,
        ports: vec![port],
        concurrency: Some(concurrency),
        autostart: Some(auto != Auto::Off),
        autostop: matches!(auto, Auto::Both(_)).then_some(Autostop::Stop),
        min_machines_running: match auto {
            Auto::Both(least) => Some(least.into()),
            Auto::Off | Auto::Starts => None,
        },
        ..Service::default()
    };
    MachineConfig { image: "skein/hello".to_owned(), services: vec![service], ..MachineConfig::default() }
}

#[derive(Debug)]
pub(crate) struct ServedRequest {
    /// The edge, the request's number at that edge, and the number of the attempt.
    pub(crate) from: (NodeNumber, u64, u32),
    pub(crate) machine: MachineId,
    /// The concurrency slot that the request holds.
    pub(crate) permit: Permit,
    /// The replay instruction that the app will return, if any.
    pub(crate) instruction: Option<String>,
    /// The earliest time at which the next message about this request may arrive: messages of one stream
    /// keep their order.
    pub(crate) not_before: Micros,
}

#[derive(Debug)]
pub(crate) struct RelayedRequest {
    pub(crate) edge: NodeNumber,
    /// The node that receives the request.
    pub(crate) to: NodeNumber,
    /// The request's opening message, while it waits for a connection.
    pub(crate) open: Option<Preamble>,
    /// The incarnation of the receiving node at the time of sending.
    pub(crate) incarnation: Option<u64>,
    /// The earliest time at which the next message about this request may arrive at the edge: messages of
    /// one stream keep their order.
    pub(crate) not_before: Micros,
}

/// An attempt to deliver a request of this node's edge.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) number: u32,
    /// The node that runs the Machine.
    pub(crate) target: NodeNumber,
    /// The next hop: the target node, or the node that relays the request.
    pub(crate) node: NodeNumber,
    pub(crate) admitted: bool,
    /// Whether the request was sent. Otherwise it waits for a connection.
    pub(crate) sent: bool,
    /// The incarnation of the next hop at the time of sending.
    pub(crate) incarnation: Option<u64>,
}

/// A request that this node's edge has accepted and that has not ended.
#[derive(Debug)]
pub(crate) struct OpenRequest {
    pub(crate) routing: RoutedRequest,
    pub(crate) attempt: Option<Attempt>,
    /// The message that opens the request at the worker.
    pub(crate) open: Option<Preamble>,
    pub(crate) attempt_start: Micros,
}

/// The state of fetching a configuration from other nodes.
#[derive(Debug, Default)]
pub(crate) struct ConfigFetch {
    /// The order in which nodes are asked.
    pub(crate) retry: ConfigRetry,
    /// The earliest time of the next fetch.
    pub(crate) retry_at: Micros,
}

/// A running node's handles to gossip and to the cluster store. As in a real node, each task has its own
/// receiver.
pub(crate) struct NodeHandles {
    pub(crate) membership: Arc<dyn Membership>,
    /// Receives the members that are folded into the cluster view.
    members: watch::Receiver<Members>,
    facts: watch::Receiver<(u64, Arc<Facts>)>,
    /// Receives the cluster store's state, from which gossip takes its seeds.
    pub(crate) nodes: watch::Receiver<(u64, Arc<Facts>)>,
}

impl std::fmt::Debug for NodeHandles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeHandles").finish_non_exhaustive()
    }
}

impl NodeHandles {
    /// Returns the handles of a node that has just started.
    pub(crate) fn new(
        membership: Arc<dyn Membership>,
        mut facts: watch::Receiver<(u64, Arc<Facts>)>,
    ) -> Self {
        let members = membership.members();
        let mut nodes = facts.clone();
        // The values that exist at the start must be folded too.
        facts.mark_changed();
        nodes.mark_changed();
        Self { membership, members, facts, nodes }
    }

    /// Whether there are changes to fold into the cluster view.
    pub(crate) fn has_changes(&self) -> bool {
        // `has_changed` fails only when the sender is gone, and both senders outlive the node.
        self.members.has_changed().is_ok_and(|changed| changed)
            || self.facts.has_changed().is_ok_and(|changed| changed)
    }
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) number: NodeNumber,
    pub(crate) region: RegionCode,
    /// The number of its current incarnation, or `None` while the node is dead.
    pub(crate) incarnation: Option<u64>,
    pub(crate) paused: bool,
    /// The time when the process last started or resumed.
    pub(crate) resumed: Micros,
    /// Whether the node is draining and takes no new requests.
    pub(crate) draining: Arc<AtomicBool>,
    /// The offset of its wall clock, in milliseconds.
    pub(crate) skew: i64,
    /// A wrong load that its worker reports for every Machine, if set.
    pub(crate) false_load: Option<u32>,
    pub(crate) machines: BTreeMap<MachineId, Machine>,
    /// Its Machines, as the worker publishes them.
    pub(crate) local: OrdMap<MachineId, Arc<LocalMachine>>,
    /// Its handles to gossip and the cluster store, or `None` while the node is dead.
    pub(crate) handles: Option<NodeHandles>,
    /// Its current view of the cluster.
    pub(crate) cluster_view: Arc<ClusterView>,
    /// The same cluster view, shared with the requests of its edge.
    pub(crate) reader: Rc<RefCell<Arc<ClusterView>>>,
    cluster_view_builder: ClusterViewBuilder,
    folded: Members,
    /// The earliest time of the next fold.
    pub(crate) next_fold: Micros,
    pub(crate) is_fold_scheduled: bool,
    /// Configurations that the node is fetching from other nodes.
    pub(crate) config_fetches: BTreeMap<ConfigHash, ConfigFetch>,
    /// Its connections to other nodes.
    pub(crate) peers: Arc<Peers>,
    /// The requests of its edge that have not ended.
    pub(crate) open_requests: BTreeMap<u64, OpenRequest>,
    /// The limits of the edge's queue.
    bounds: Bounds,
    /// The requests that wait in the edge's queue.
    pub(crate) queue: Rc<Queue>,
    /// The Machines that its requests need started.
    pub(crate) demands: Rc<Demands>,
    /// The Machines that this node starts on behalf of edges.
    pub(crate) starter: Starter,
    /// The last observations of its own Machines, for autostop, and their time.
    pub(crate) observations: BTreeMap<MachineId, IdleObservation>,
    pub(crate) last_check: Option<Micros>,
    /// The rounds of autostop in progress.
    pub(crate) stop_rounds: BTreeMap<u64, StopRound>,
    /// The edge's estimates of the load of each Machine.
    pub(crate) estimates: Rc<RefCell<Estimates>>,
    /// The retry budget of each app at this edge.
    pub(crate) budgets: Rc<RefCell<BTreeMap<AppId, RetryBudget>>>,
    pub(crate) served_requests: BTreeMap<u64, ServedRequest>,
    /// The requests that it relays for edges, by request and attempt.
    pub(crate) relayed: BTreeMap<(u64, u32), RelayedRequest>,
    /// Offers of a free slot that edges have not answered, by number: the Machine and the edge.
    pub(crate) hints: BTreeMap<u64, (MachineId, NodeNumber)>,
}

impl Node {
    /// Returns the number of requests in flight at a Machine of this node, or 0 for other Machines.
    pub(crate) fn in_flight(&self, id: MachineId) -> u32 {
        self.machines.get(&id).map_or(0, |machine| machine.slots.in_flight())
    }

    /// Returns a node that has not been started.
    pub(crate) fn new(number: NodeNumber, region: RegionCode, bounds: Bounds, peers: Arc<Peers>) -> Self {
        Self {
            bounds,
            number,
            region,
            incarnation: None,
            paused: false,
            resumed: 0,
            draining: Arc::default(),
            skew: 0,
            false_load: None,
            machines: BTreeMap::new(),
            local: OrdMap::new(),
            handles: None,
            cluster_view: Arc::default(),
            reader: Rc::default(),
            cluster_view_builder: ClusterViewBuilder::new(Arc::default()),
            folded: Members::new(),
            next_fold: 0,
            is_fold_scheduled: false,
            config_fetches: BTreeMap::new(),
            peers,
            open_requests: BTreeMap::new(),
            queue: Rc::new(Queue::new(bounds)),
            demands: Rc::default(),
            starter: Starter::default(),
            observations: BTreeMap::new(),
            last_check: None,
            stop_rounds: BTreeMap::new(),
            estimates: Rc::default(),
            budgets: Rc::default(),
            served_requests: BTreeMap::new(),
            relayed: BTreeMap::new(),
            hints: BTreeMap::new(),
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Returns the time of its wall clock in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self, now: Micros) -> u64 {
        (1_700_000_000_000 + (now / MS) as i64 + self.skew) as u64
    }

    /// Returns the record of a Machine that gossip announces.
    pub(crate) fn record(&self, machine: &Machine) -> MachineRecord {
        MachineRecord {
            app: machine.app,
            state: if machine.withdrawn_since.is_some() { MachineState::Stopping } else { machine.state },
            healthy: machine.check.published.is_healthy(),
            cordoned: machine.cordoned,
            load: machine.class,
            config: machine.hash,
            version: VersionId(ulid(machine.id.bits().into())),
            number: (machine.id.bits() & 0xffff) as u32,
            changed_ms: self.unix_ms(machine.since),
            ..testing::record(machine.id.bits())
        }
    }

    /// Updates the records of all Machines in gossip.
    pub(crate) fn announce_machines(&self) {
        let records = self.machines.values().map(|machine| (machine.id, self.record(machine)));
        let result = self.handles.as_ref().map(|handles| handles.membership.set_machines(&records.collect()));
        debug_assert!(result.is_none_or(|result| result.is_ok()), "a Machine's record is short");
    }

    /// Updates the node's own record in gossip.
    pub(crate) fn announce_node(&self) {
        let record = NodeRecord { draining: self.is_draining(), ..node_record(self.number, self.region) };
        let result = self.handles.as_ref().map(|handles| handles.membership.set_node(&record));
        debug_assert!(result.is_none_or(|result| result.is_ok()), "a node's record is short");
    }

    /// Updates a Machine in the worker's published list, or removes it there if it no longer exists.
    pub(crate) fn publish(&mut self, id: MachineId, clock: &Clock) {
        let Some(machine) = self.machines.get(&id) else {
            self.local.remove(&id);
            return;
        };
        let local = LocalMachine {
            id,
            app: machine.app,
            config: Arc::clone(&machine.config),
            state: machine.state,
            healthy: machine.healthy,
            cordoned: machine.cordoned,
            since: clock.instant(machine.since),
            upstream: Upstream::Loopback(BTreeMap::new()),
            slots: vec![Arc::clone(&machine.slots)],
            counters: Arc::default(),
            last_exit: None,
            statics: None,
        };
        self.local.insert(id, Arc::new(local));
    }

    /// Resets all state that is lost when the process is killed.
    pub(crate) fn die(&mut self, peers: Arc<Peers>) {
        self.incarnation = None;
        self.handles = None;
        self.paused = false;
        self.is_fold_scheduled = false;
        self.false_load = None;
        self.cluster_view = Arc::default();
        self.folded = Members::new();
        self.cluster_view_builder = ClusterViewBuilder::new(Arc::default());
        self.config_fetches.clear();
        self.open_requests.clear();
        self.reader = Rc::default();
        self.budgets = Rc::default();
        self.estimates = Rc::default();
        self.queue = Rc::new(Queue::new(self.bounds));
        self.demands = Rc::default();
        self.starter = Starter::default();
        self.last_check = None;
        self.observations.clear();
        self.stop_rounds.clear();
        self.served_requests.clear();
        self.hints.clear();
        self.relayed.clear();
        self.peers = peers;
        for machine in self.machines.values_mut() {
            machine.slots = Arc::default();
            machine.freed = Arc::default();
            machine.state = MachineState::Stopped;
            machine.class = LoadClass::BelowSoft;
            machine.incarnation += 1;
            machine.stop_reply = None;
        }
    }

    /// Folds new facts into the cluster view. Returns whether the cluster view changed.
    pub(crate) fn fold(&mut self, now: Micros, configs: Vec<(ConfigHash, Arc<MachineConfig>)>) -> bool {
        let now_ms = now / MS + 1;
        let Some(handles) = &mut self.handles else { return false };
        let members = handles.members.borrow_and_update().clone();
        let cluster_store = handles.facts.borrow_and_update().clone();
        self.folded = members.clone();
        let folded = self.cluster_view_builder.step(members, cluster_store, configs, now_ms);
        if folded {
            self.cluster_view = Arc::new(self.cluster_view_builder.cluster_view().clone());
            self.reader.replace(Arc::clone(&self.cluster_view));
        }
        folded
    }

    /// Returns the cluster view that results from folding all facts at once.
    pub(crate) fn folded_from_scratch(&self) -> ClusterView {
        let changes = Changes {
            now_ms: 0,
            cluster_store: Some((self.cluster_view.applied, Arc::clone(&self.cluster_view.cluster_store))),
            nodes: self.folded.values().map(|facts| facts.as_ref().clone()).collect(),
            configs: self
                .cluster_view
                .configs
                .iter()
                .map(|(hash, config)| (*hash, Arc::clone(config)))
                .collect(),
        };
        fold(&ClusterView::default(), changes)
    }
}

/// Returns the part of a cluster view that is compared between nodes. The load class changes with every
/// request, so it is included only if `includes_load` is set.
pub(crate) fn view(cluster_view: &ClusterView, includes_load: bool) -> View {
    let mut view = View::default();
    for (number, node) in &cluster_view.nodes {
        let claim = |record: &MachineRecord| {
            let MachineRecord { state, healthy, cordoned, load, version, .. } = record;
            let load = if includes_load { *load } else { LoadClass::BelowSoft };
            format!("{state:?} healthy {healthy} cordoned {cordoned} {load:?} {version}")
        };
        let machines = node.machines.iter().map(|(id, machine)| (*id, claim(&machine.record)));
        view.nodes.insert(*number, (node.alive, node.record.draining, machines.collect()));
    }
    for (id, app) in &cluster_view.apps {
        view.apps.insert(*id, app.machines.keys().copied().collect());
    }
    view
}
