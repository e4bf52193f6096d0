//! [`ProxyState`] is the state that all requests of an edge share. It contains no actor, and requests read
//! the cluster view, the load estimates and the replay cache without a lock.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Instant;

use arc_swap::ArcSwap;
use http::HeaderValue;
use skein_clock as clock;
use skein_cluster::backhaul::{Backhaul, Peers};
use skein_cluster::{ClusterViewReader, LocalReader};
use skein_entropy::Entropy;
use skein_model::cluster_view::ClusterView;
use skein_model::event::TraceKind;
use skein_model::region::Regions;
use skein_model::sampling::Sampler;
use skein_model::sixpn::{self, FlowAddresses};
use skein_model::{AppId, attr};
use skein_routing::estimate::Estimates;
use skein_routing::explain::{RequestRecord, RequestRecords};
use skein_routing::routing::{RoutingInputs, Timeouts};
use tokio::sync::{Semaphore, watch};

use crate::body::storage::BodyStorage;
use crate::proxy::demand::Demands;
use crate::proxy::replay_cache::{Edges, ReplayCache};
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::config::EdgeConfig;
use crate::shared::drain::Drain;
use crate::shared::estimates::SharedEstimates;
use crate::shared::handshake_limits::HandshakeLimits;
use crate::shared::metrics::Metrics;
use crate::shared::trace::Trace;
use crate::worker::admission::Worker;
use crate::worker::queue::Queue;

/// The maximum number of concurrent queries to the node that orders certificates. The limit protects that node,
/// since any client can invent tokens.
const MAX_CHALLENGE_QUERIES: usize = 8;

/// The state that all requests of an edge share.
pub(crate) struct ProxyState {
    pub(crate) config: EdgeConfig,
    pub(crate) reader: ClusterViewReader,
    pub(crate) worker: Worker,
    pub(crate) backhaul: Backhaul,
    pub(crate) peers: Arc<Peers>,
    pub(crate) regions: Arc<Regions>,
    /// The room for request bodies that are kept for retries and replays.
    pub(crate) body_storage: Arc<BodyStorage>,
    /// The requests that wait for a Machine.
    pub(crate) queue: Arc<Queue>,
    pub(crate) estimates: Arc<SharedEstimates>,
    pub(crate) metrics: Metrics,
    /// The rate limits for TLS handshakes.
    pub(crate) handshakes: HandshakeLimits,
    pub(crate) sampler: Sampler,
    /// The same for TCP connections and UDP flows, so that they do not use up the traces of requests.
    pub(crate) raw_sampler: Sampler,
    /// The routing decisions for recent requests.
    pub(crate) request_records: RequestRecords,
    pub(crate) server: HeaderValue,
    /// Counts the requests of other nodes. Each connection handler counts its own clients.
    pub(crate) drain: Drain,
    /// Whether listeners that close leave their waiting clients to the next process.
    pub(crate) is_handing_over: AtomicBool,
    /// The number of responses that are being compressed.
    pub(crate) compressions: AtomicUsize,
    /// The Machines that must be started for requests; `None` if the edge cannot start any.
    pub(crate) demands: Option<Demands>,
    pub(crate) replay_cache: ReplayCache,
    /// The other edges, which are told about invalidated cache entries.
    pub(crate) edges: Arc<Edges>,
    /// Limits the concurrent queries for challenges of certificate authorities.
    pub(crate) challenge_queries: Semaphore,
    /// Whether client connections are accepted; see [`EdgeConfig::hold_clients`].
    pub(crate) accepting: watch::Sender<bool>,
    /// The local port to which port 443 of each public address is mapped.
    pub(crate) https_ports: ArcSwap<BTreeMap<IpAddr, u16>>,
}

impl std::fmt::Debug for ProxyState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProxyState").field("node", &self.config.node_name).finish_non_exhaustive()
    }
}

impl ProxyState {
    pub(crate) fn new(
        config: EdgeConfig,
        reader: ClusterViewReader,
        local: LocalReader,
        backhaul: Backhaul,
        peers: Arc<Peers>,
        regions: Arc<Regions>,
    ) -> Self {
        let queue = Arc::new(Queue::new(config.queue));
        let worker = Worker::new(&config, local, backhaul.clone(), Arc::clone(&queue), Arc::clone(&regions));
        let estimates = Arc::<SharedEstimates>::default();
        let demands = config.starts.clone().map(|starts| {
            let peers = Arc::clone(&peers);
            let estimates = Arc::clone(&estimates);
            Demands::new(starts, reader.clone(), peers, estimates, worker.tasks().clone())
        });
        let edges = Edges::new(config.node, reader.clone(), backhaul.clone(), worker.tasks().clone());
        Self {
            worker,
            queue,
            estimates,
            demands,
            replay_cache: ReplayCache::new(config.replay_cache),
            edges: Arc::new(edges),
            challenge_queries: Semaphore::new(MAX_CHALLENGE_QUERIES),
            accepting: watch::Sender::new(!config.hold_clients),
            https_ports: ArcSwap::default(),
            body_storage: Arc::new(BodyStorage::new(&config)),
            metrics: Metrics::default(),
            handshakes: HandshakeLimits::new(
                config.tls_handshakes_per_client,
                config.tls_handshakes_per_name,
            ),
            sampler: Sampler::new(config.sampling),
            raw_sampler: Sampler::new(config.sampling),
            request_records: RequestRecords::new(config.explained),
            server: HeaderValue::from_static(concat!("Skein/", env!("CARGO_PKG_VERSION"))),
            drain: Drain::default(),
            is_handing_over: AtomicBool::new(false),
            compressions: AtomicUsize::new(0),
            config,
            reader,
            backhaul,
            peers,
            regions,
        }
    }

    pub(crate) fn routing_inputs<'w>(
        &'w self,
        cluster_view: &'w ClusterView,
        estimates: &'w Estimates,
        now: Instant,
    ) -> RoutingInputs<'w, Self> {
        RoutingInputs {
            cluster_view,
            proximity: &*self.peers,
            regions: &self.regions,
            estimates,
            shared: self,
            node: self.config.node,
            is_draining: self.worker.is_draining(),
            now,
            now_ms: clock::monotonic_ms_at(now),
        }
    }

    /// Whether a client is a node that exports its telemetry, or the collector, which may pass that on. A span of its
    /// request would cause the next request.
    pub(crate) fn sends_telemetry(&self, client: SocketAddr) -> bool {
        let Some(address) = sixpn::private_address(client.ip()) else { return false };
        if client.ip() == sixpn::server(address.network) {
            return true;
        }
        let cluster_view = self.reader.load();
        let collector =
            cluster_view.cluster_store.collector_app().and_then(|app| cluster_view.apps.get(&app.id));
        let mut machines = collector.into_iter().flat_map(|app| app.machines.values());
        machines.any(|machine| machine.node == address.node && machine.record.number == address.number)
    }

    /// Starts the trace of a TCP connection or a UDP flow. `name` is its transport, in capitals.
    pub(crate) fn begin_raw_trace(
        &self,
        name: &str,
        kind: TraceKind,
        app: AppId,
        addresses: FlowAddresses,
    ) -> Trace {
        if self.sends_telemetry(addresses.from) {
            return Trace::Untraced(None);
        }
        let trace =
            Trace::begin_raw(name, kind, &self.raw_sampler, clock::unix_ms(), &mut Entropy::default());
        if trace.is_sampled() {
            trace.set_app(&self.reader.load().cluster_store, app);
            trace.set(attr::TRANSPORT, || name.to_lowercase());
            trace.set(attr::CLIENT, || addresses.from.ip().to_string());
            trace.set(attr::SERVER_ADDRESS, || addresses.to.ip().to_string());
            trace.set(attr::SERVER_PORT, || i64::from(addresses.to.port()));
            trace.set(attr::NODE, || self.config.node_name.to_string());
            trace.set(attr::REGION, || self.config.region.to_string());
        }
        trace
    }

    /// Passes on a request, connection or flow that has ended, if more is to be said about it.
    pub(crate) fn follow_up(
        &self,
        kind: TraceKind,
        client: SocketAddr,
        record: &mut RequestRecord,
        trace: &Trace,
    ) {
        if let Some(follow_ups) = &self.config.follow_ups
            && (trace.is_sampled() || record.has_failed_attempt())
            && !self.sends_telemetry(client)
        {
            follow_ups.offer(kind, record, trace);
        }
    }

    /// The time limits for finding a Machine.
    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts { route: self.config.route_timeout, queue: self.config.queue_timeout }
    }

    /// The port at which a client reaches port 443 of the same address; `None` if that is 443 itself, or if port 443 is
    /// not mapped.
    pub(crate) fn https_port(&self, addresses: ClientAddresses) -> Option<u16> {
        let ports = addresses.is_mapped.then(|| self.https_ports.load())?;
        ports.get(&addresses.public.ip()).copied()
    }

    /// The time in milliseconds on the clock of load estimates and ages. Never 0.
    pub(crate) fn now_ms(&self) -> u64 {
        clock::monotonic_ms()
    }
}
