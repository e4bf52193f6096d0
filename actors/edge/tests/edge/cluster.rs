//! A cluster of edges and workers in one process, connected by real backhaul, with servers of the
//! test as Machines.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use skein_clock as clock;
use skein_cluster::backhaul::{Backhaul, BackhaulConfig, FrameStream, Inbound, JoinPolicy, PeerRecord};
use skein_cluster::identity::{Authority, DataKey, Identity};
use skein_cluster::link::LinkTable;
use skein_cluster::{ClusterViewPublisher, LocalMachine, LocalPublisher, Upstream, local, published_view};
use skein_edge::{Edge, EdgeConfig};
use skein_model::age::Confirmed;
use skein_model::cluster_view::{Changes, ClusterView, NodeFacts, fold};
use skein_model::facts::{AddressKind, Challenge, Command, Facts, Outcome, Proposal, Scope, Settings, Token};
use skein_model::fault::LinkRule;
use skein_model::key::NodeRecord;
use skein_model::load::Slots;
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::record::{MachineRecord, Standing};
use skein_model::region::Regions;
use skein_model::sampling::Sampling;
use skein_model::wire::{JoinRefusal, JoinReply, JoinRequest, Preamble, Query};
use skein_model::{AppId, ConfigHash, MachineId, NodeNumber, OrgId, RegionCode, TokenId, codec};
use skein_testing as testing;
use ulid::Ulid;

type BoxFuture<T> = std::pin::Pin<Box<dyn Future<Output = T> + Send>>;

/// A Machine whose process is a server of the test.
#[derive(Clone)]
pub struct Machine {
    pub id: MachineId,
    pub app: AppId,
    pub node: NodeNumber,
    pub config: Arc<MachineConfig>,
    pub address: SocketAddr,
    pub state: MachineState,
    pub healthy: bool,
    pub cordoned: bool,
    pub standing: Standing,
    /// Duration of the last start in milliseconds; 0 when unknown.
    pub start_ms: u32,
    slots: Arc<Slots>,
}

/// A node with its edge, backhaul and published state.
pub struct Node {
    pub number: NodeNumber,
    pub region: RegionCode,
    pub edge: Edge,
    pub backhaul: Backhaul,
    pub links: LinkTable,
    publisher: ClusterViewPublisher,
    local: LocalPublisher,
    cluster_view: ClusterView,
    address: SocketAddr,
    pub alive: bool,
}

/// All nodes, the cluster store's state, and all Machines.
pub struct TestCluster {
    pub nodes: Vec<Node>,
    cluster_store: Facts,
    machines: BTreeMap<MachineId, Machine>,
    version: u64,
    /// The ACME challenges that every node returns when another node asks for them.
    pub ordered_challenges: OrderedChallenges,
}

type OrderedChallenges = Arc<Mutex<Vec<Challenge>>>;

struct NodeService(Edge, OrderedChallenges);

impl Inbound for NodeService {
    fn request(&self, peer: NodeNumber, preamble: Preamble, stream: FrameStream) -> BoxFuture<()> {
        self.0.serve_request(peer, preamble, stream)
    }
    fn answer(&self, _: NodeNumber, query: Query) -> BoxFuture<Result<Bytes, String>> {
        let mut answer = Ok(Bytes::new());
        if let Query::SlotFree(free_slot) = query {
            answer = Ok(codec::encode(&self.0.on_free_slot(&free_slot)).into());
        } else if let Query::InvalidateReplays(message) = query {
            answer = self.0.invalidate_cached_replays(message).map(|()| Bytes::new());
        } else if let Query::Challenge(host) = query {
            let ordered = self.1.lock().unwrap();
            let found = ordered.iter().find(|challenge| challenge.host == host);
            answer = Ok(found.map(|challenge| codec::encode(challenge).into()).unwrap_or_default());
        }
        Box::pin(async { answer })
    }
    fn gossip(&self, _: NodeNumber, _: Bytes) {}
}

impl JoinPolicy for NodeService {
    fn level(&self) -> u32 {
        1
    }

    fn join(&self, _: JoinRequest, _: SocketAddr) -> BoxFuture<Result<JoinReply, JoinRefusal>> {
        Box::pin(async { Err(JoinRefusal::Final("the test cluster accepts no new nodes".into())) })
    }
}

/// The public address that all apps share.
const SHARED_ADDRESS: &str = "203.0.113.1";

/// A substitute for the hash of a Machine's configuration, derived from the Machine's id.
fn config_hash(machine: MachineId) -> ConfigHash {
    ConfigHash((u128::from(machine.bits()) << 64).to_be_bytes())
}

impl TestCluster {
    /// Creates one node per region.
    pub fn new(regions: &[&str]) -> Self {
        Self::with(regions, |_| {})
    }

    /// Creates one node per region; `configure` changes the settings of each edge.
    pub fn with(regions: &[&str], configure: impl Fn(&mut EdgeConfig)) -> Self {
        Self::with_backhaul(regions, configure, |_| {})
    }

    /// Like [`Self::with`]; `configure_backhaul` changes the settings of the backhaul.
    pub fn with_backhaul(
        regions: &[&str],
        configure: impl Fn(&mut EdgeConfig),
        configure_backhaul: impl Fn(&mut BackhaulConfig),
    ) -> Self {
        let authority = Authority::generate().unwrap();
        let key = DataKey::generate();
        let table = Arc::new(Regions::default());
        let mut nodes = Vec::new();
        let ordered_challenges = OrderedChallenges::default();
        let mut peers = OrdMap::new();
        for (index, region) in regions.iter().enumerate() {
            let number = NodeNumber(index as u32 + 1);
            let region: RegionCode = region.parse().unwrap();
            let name: skein_model::NodeName = format!("{region}-{number}").parse().unwrap();
            let identity = Arc::new(Identity::issue(&authority, &key, number, name.clone()).unwrap());
            let bind = "127.0.0.1:0".parse().unwrap();
            let key_hash = identity.key_hash();
            let mut config = BackhaulConfig::new(bind, region);
            configure_backhaul(&mut config);
            let links = LinkTable::default();
            let backhaul = Backhaul::bind(config, identity, links.clone(), Arc::clone(&table)).unwrap();
            let addr = backhaul.local_addr();
            peers.insert(number, PeerRecord { name: name.clone(), addr, region, key_hash });
            let (publisher, reader) = published_view::channel(ClusterView::default());
            let (local, local_reader) = local::channel();
            let mut config = EdgeConfig::new(number, name, region);
            config.sampling = Sampling { per_second: 0, ratio: 0.0, follows_client: true };
            configure(&mut config);
            let peers = backhaul.proximity();
            let edge = Edge::new(config, reader, local_reader, backhaul.clone(), peers, Arc::clone(&table));
            let serving = Arc::new(NodeService(edge.clone(), Arc::clone(&ordered_challenges)));
            backhaul.serve(Arc::clone(&serving) as Arc<dyn Inbound>, serving);
            let cluster_view = ClusterView::default();
            nodes.push(Node {
                number,
                region,
                edge,
                backhaul,
                links,
                publisher,
                local,
                cluster_view,
                address: addr,
                alive: true,
            });
        }
        for node in &nodes {
            let mut others = peers.clone();
            others.remove(&node.number);
            node.backhaul.set_peers(&others);
            // Simulated latencies between regions: with loopback round trips, the nearest node
            // would be random.
            let delay = |region| (table.simulated_rtt(node.region, region) / 2).as_micros();
            let distances = others.iter().map(|(number, peer)| {
                (*number, LinkRule { delay_us: delay(peer.region) as _, ..LinkRule::default() })
            });
            node.links.set_distances(distances.collect());
        }
        let mut cluster = Self {
            nodes,
            cluster_store: Facts::default(),
            machines: BTreeMap::new(),
            version: 0,
            ordered_challenges,
        };
        let token = Token {
            id: TokenId(Ulid(1)),
            hash: [0; 32],
            scope: Scope::Cluster,
            read_only: false,
            name: "test".into(),
            created_ms: 0,
        };
        let settings = Settings {
            cluster: Ulid(1),
            base_domain: "localhost".into(),
            shared_v4: SHARED_ADDRESS.parse().unwrap(),
            v4_pool: [198, 51, 100],
            v6_pool: "2001:db8::".parse().unwrap(),
            authority: Vec::new(),
            authority_key: Vec::new(),
        };
        let init = Command::Init { settings, org: OrgId(Ulid(1)), slug: "personal".parse().unwrap(), token };
        cluster.apply(init);
        let other =
            Command::CreateOrg { id: OrgId(Ulid(2)), slug: "other".parse().unwrap(), name: "o".into() };
        cluster.apply(other);
        cluster
    }

    /// Changes the cluster store. The nodes see the change after [`Self::publish`].
    pub fn apply(&mut self, command: Command) -> Outcome {
        self.version += 1;
        let proposal = Proposal { request: Ulid(u128::from(self.version)), now_ms: 0, command };
        self.cluster_store.apply(&proposal).0.unwrap()
    }

    /// Creates an app with a shared address, in the organization `personal` (1) or `other` (2).
    pub fn app_of(&mut self, name: &str, org: u128, network: &str) -> AppId {
        let id = AppId(Ulid(u128::from(self.version) + 100));
        self.apply(Command::CreateApp {
            id,
            name: name.parse().unwrap(),
            org: OrgId(Ulid(org)),
            network: network.parse().unwrap(),
        });
        self.apply(Command::Allocate { app: id, kind: AddressKind::SharedV4 });
        id
    }

    pub fn app(&mut self, name: &str) -> AppId {
        self.app_of(name, 1, "default")
    }

    /// Destroys an app and its Machines. The nodes see the change after [`Self::publish`].
    pub fn destroy_app(&mut self, app: AppId) {
        self.machines.retain(|_, machine| machine.app != app);
        self.apply(Command::DestroyApp { id: app });
    }

    /// Destroys a Machine. The nodes see the change after [`Self::publish`].
    pub fn destroy(&mut self, id: MachineId) {
        self.machines.remove(&id);
    }

    /// Allocates a dedicated IPv4 address for an app.
    pub fn dedicated(&mut self, app: AppId) -> IpAddr {
        self.allocate(app, AddressKind::V4)
    }

    /// Allocates a dedicated IPv6 address for an app.
    pub fn dedicated_v6(&mut self, app: AppId) -> IpAddr {
        self.allocate(app, AddressKind::V6)
    }

    fn allocate(&mut self, app: AppId, kind: AddressKind) -> IpAddr {
        let Outcome::Address(address) = self.apply(Command::Allocate { app, kind }) else {
            panic!("an address was expected")
        };
        address.ip
    }

    /// Creates a started Machine on the node with this index; `services` is the JSON of its
    /// services.
    pub fn machine(&mut self, node: usize, app: AppId, address: SocketAddr, services: &str) -> MachineId {
        let id = MachineId::from_bits(self.machines.len() as u64 + 1);
        let config: MachineConfig = serde_json::from_str(&format!(r#"{{"services":[{services}]}}"#)).unwrap();
        let node = self.nodes[node].number;
        let machine = Machine {
            id,
            app,
            node,
            config: Arc::new(config),
            address,
            state: MachineState::Started,
            healthy: true,
            cordoned: false,
            standing: Standing::Normal,
            start_ms: 0,
            slots: Arc::default(),
        };
        self.machines.insert(id, machine);
        id
    }

    /// Changes a Machine. Its worker sees the change after [`Self::publish_local`], all nodes after
    /// [`Self::publish`].
    pub fn change(&mut self, id: MachineId, change: impl FnOnce(&mut Machine)) {
        change(self.machines.get_mut(&id).unwrap());
    }

    /// The number of requests or connections in flight at a Machine, as counted by its worker.
    pub fn in_flight(&self, id: MachineId) -> u32 {
        self.machines[&id].slots.in_flight()
    }

    /// Publishes the state of each Machine to its own worker only.
    pub fn publish_local(&self) {
        for node in &self.nodes {
            let machines = self.machines.values().filter(|machine| machine.node == node.number);
            let local = machines.map(|machine| {
                let local = LocalMachine {
                    id: machine.id,
                    app: machine.app,
                    config: Arc::clone(&machine.config),
                    state: machine.state,
                    healthy: machine.healthy,
                    cordoned: machine.cordoned,
                    since: clock::now(),
                    upstream: Upstream::External(vec![machine.address]),
                    slots: vec![Arc::clone(&machine.slots)],
                    counters: Arc::default(),
                    last_exit: None,
                    statics: None,
                };
                (machine.id, Arc::new(local))
            });
            node.local.publish(local.collect());
        }
    }

    /// Publishes the whole state to every node, in place of gossip and the cluster store.
    pub fn publish(&mut self) {
        let configs = self.machines.values().map(|m| (config_hash(m.id), Arc::clone(&m.config)));
        self.publish_with(configs.collect());
    }

    /// Like [`Self::publish`], but without the configurations of new Machines.
    pub fn publish_unconfigured(&mut self) {
        self.publish_with(Vec::new());
    }

    fn publish_with(&mut self, configs: Vec<(ConfigHash, Arc<MachineConfig>)>) {
        self.publish_local();
        self.version += 1;
        let facts = |node: &Node| NodeFacts {
            trouble: None,
            disk: None,
            room: None,
            edge: None,
            record: NodeRecord {
                backhaul: node.address,
                api: node.address,
                ..testing::node(node.number.0, node.region.as_str())
            },
            generation: 1,
            version: self.version,
            alive: node.alive,
            // Never becomes stale during a test.
            confirmed: Arc::new(Confirmed::at(u64::MAX)),
            machines: self
                .machines
                .values()
                .filter(|machine| machine.node == node.number)
                .map(|machine| {
                    let record = MachineRecord {
                        app: machine.app,
                        state: machine.state,
                        healthy: machine.healthy,
                        cordoned: machine.cordoned,
                        start_ms: machine.start_ms,
                        standing: machine.standing,
                        config: config_hash(machine.id),
                        ..testing::record(machine.id.bits())
                    };
                    (machine.id, Arc::new(record))
                })
                .collect(),
        };
        let all: Vec<NodeFacts> = self.nodes.iter().map(facts).collect();
        for node in &mut self.nodes {
            let changes = Changes {
                now_ms: clock::monotonic_ms(),
                cluster_store: Some((self.version, Arc::new(self.cluster_store.clone()))),
                nodes: all.clone(),
                configs: configs.clone(),
            };
            node.cluster_view = fold(&node.cluster_view, changes);
            node.publisher.publish(node.cluster_view.clone());
        }
    }

    /// The cluster state as seen by the node with this index.
    pub fn cluster_view(&self, node: usize) -> &ClusterView {
        &self.nodes[node].cluster_view
    }

    /// The local address where a node accepts connections for the shared address.
    pub async fn map_shared(&self, node: usize, port: u16) -> SocketAddr {
        self.map(node, SHARED_ADDRESS.parse().unwrap(), port).await
    }

    /// The local address where a node accepts connections for this public address.
    pub async fn map(&self, node: usize, public: IpAddr, port: u16) -> SocketAddr {
        self.nodes[node].edge.map(SocketAddr::new(public, port), None).await.unwrap()
    }
}

/// The services of most tests: HTTP on port 80, with the concurrency counted in requests.
pub const HTTP: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests"},
    "ports":[{"port":80,"handlers":["http"]}]}"#;

/// Waits until `condition` holds; panics after 30 seconds.
pub async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = clock::now() + Duration::from_secs(30);
    while !condition() {
        assert!(clock::now() < deadline, "still false after 30 seconds: {description}");
        // The nodes run on this thread. An interval would leave them no time if the condition takes longer than it.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The number of failed TLS handshakes with this error code, summed over all server names.
pub fn handshake_errors(metrics: &str, code: &str) -> u64 {
    let name = "fly_edge_tls_handshake_errors{";
    let code = format!("code=\"{code}\"");
    let lines = metrics.lines().filter(|line| line.starts_with(name) && line.contains(&code));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}
