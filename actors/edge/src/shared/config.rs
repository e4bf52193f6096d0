//! The configuration of an edge and worker, with its defaults.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use skein_model::sampling::Sampling;
use skein_model::{NodeName, NodeNumber, RegionCode};
use skein_routing::queue::Bounds;
use skein_routing::replay::cache::table as replay_cache;
use socket_keeper::KeptSockets;

use crate::shared::certificates::Certificates;
use crate::shared::follow_ups::FollowUps;
use crate::shared::http2::Http2Limits;
use crate::shared::machine_network::MachineNetwork;
use crate::shared::starts::MachineStarter;
use crate::shared::tickets::TicketSecret;

/// Settings of an edge and worker. [`EdgeConfig::new`] sets the defaults that are named at each field.
#[derive(Debug, Clone)]
pub struct EdgeConfig {
    pub node: NodeNumber,
    /// The name of this node, which is the label `host` of metrics.
    pub node_name: NodeName,
    /// The region of this node. Machines get it in the header `Fly-Region`.
    pub region: RegionCode,
    /// The maximum number of bytes of one request's body that are buffered in memory for a retry or replay: 1 MiB.
    /// A longer body cannot be replayed, unless [`Self::replay_spool`] allows it.
    pub replay_buffer: usize,
    /// The maximum number of bytes that all buffered bodies of this node use together: 256 MiB.
    pub replay_budget: usize,
    /// The maximum number of bytes of one request's body that are kept in a file, if memory does not take them: 0.
    pub replay_spool: u64,
    /// The directory of these files. The system's temporary directory by default.
    pub spool_dir: PathBuf,
    /// The bounds of the replay cache: 65,536 entries and 64 MiB.
    pub replay_cache: replay_cache::Bounds,
    /// The longest head of a request or response, in bytes: 64 KiB.
    pub max_head: usize,
    /// The maximum number of fields in the head of a request, and in its trailers: 100.
    pub max_fields: usize,
    /// The longest request target, in bytes: 32 KiB.
    pub max_target: usize,
    /// How long a client may keep a connection without a request: 60 s. This timeout, [`Self::head_timeout`],
    /// [`Self::body_timeout`] and [`Self::write_timeout`] are checked at intervals of a tenth of the shortest
    /// of them.
    pub keep_alive: Duration,
    /// How long a client may take to send a head, from its first byte or, for the first request, from the
    /// start of the connection: 30 s.
    pub head_timeout: Duration,
    /// How long a client may take for the TLS handshake: 10 s.
    pub tls_handshake_timeout: Duration,
    /// TLS handshakes per second that one client may start at this edge: 100. A client is an IPv4 address or
    /// an IPv6 /64.
    pub tls_handshakes_per_client: NonZeroU32,
    /// TLS handshakes per second for one server name at this edge: 2,000.
    pub tls_handshakes_per_name: NonZeroU32,
    /// How long a client may send nothing while the edge waits for the request's body, until there is a
    /// response: 60 s. A longer `idle_timeout` of the app extends it, and it does not apply to gRPC streams.
    pub body_timeout: Duration,
    /// How long a client may read nothing while data waits to be sent: 300 s.
    pub write_timeout: Duration,
    /// How long it may take until a Machine has the request, replays included: 60 s. The time that the last Machine
    /// takes to respond does not count. After an instruction to replay, at least 5 s remain.
    pub route_timeout: Duration,
    /// The maximum number of queued requests: 1,000 per service (app and port) and 10,000 in all. Further requests get
    /// 503 at once.
    pub queue: Bounds,
    /// How long a request may stay in the queue, within [`Self::route_timeout`]: 30 s.
    pub queue_timeout: Duration,
    /// The timeout for connecting to a Machine: 3 s.
    pub connect_timeout: Duration,
    /// How long an idle connection to a Machine is kept: 4 s.
    pub upstream_idle: Duration,
    /// How long a UDP flow lasts without a datagram, in either direction: 5 minutes.
    pub udp_idle: Duration,
    /// Delivers datagrams of UDP services to Machines that have a network of their own. If `None`, such Machines get
    /// none.
    pub machine_network: Option<Arc<dyn MachineNetwork>>,
    /// The networks of load balancers in front of this edge. Each connection from there begins with a PROXY
    /// header, which names the client. Empty by default.
    pub proxy_protocol_from: Vec<IpNet>,
    /// The maximum number of client connections per listener: 10,000. Further connections are closed at once.
    pub max_connections: usize,
    /// Limits of HTTP/2 connections from clients.
    pub http2: Http2Limits,
    /// The maximum number of responses that are compressed at the same time: 128. Each encoder has buffers of its own.
    /// Further responses are sent uncompressed.
    pub max_compressions: usize,
    /// The number of recent requests whose routing decisions are kept for `skein explain`: 4,096. A quarter
    /// as many are kept in addition for requests that failed, were retried or were replayed. A record takes
    /// about 0.5 KB for an app with three Machines, and at most [`skein_routing::explain::MAX_BYTES`]. The same
    /// numbers of records are kept for flows of UDP services.
    pub explained: usize,
    /// Which requests are traced.
    pub sampling: Sampling,
    /// Gets the requests that have met an obstacle. If `None`, their traces have no links, and no app's log has errors.
    pub follow_ups: Option<FollowUps>,
    /// Runtimes that serve the connections, one per core and each with a single thread. If empty, the runtime
    /// that opens a listener serves its connections.
    pub cores: Vec<tokio::runtime::Handle>,
    /// Starts Machines for requests. If `None`, no Machine is started, and no request waits for a start.
    pub starts: Option<Arc<dyn MachineStarter>>,
    /// Provides the certificates for ports with TLS. If `None`, every TLS handshake fails.
    pub certificates: Option<Arc<dyn Certificates>>,
    /// The secret that encrypts TLS session tickets. Edges with the same secret resume each other's sessions.
    /// If `None`, no session is resumed.
    pub tickets: Option<TicketSecret>,
    /// Whether client connections wait in the kernel until [`crate::Edge::accept_clients`] is called, for a
    /// node that does not know the Machines of other nodes yet. False by default.
    pub hold_clients: bool,
    /// Lets the public ports outlive the process.
    pub sockets: KeptSockets,
}

impl EdgeConfig {
    /// The default configuration for a node.
    pub fn new(node: NodeNumber, node_name: NodeName, region: RegionCode) -> Self {
        Self {
            node,
            node_name,
            region,
            replay_buffer: 1 << 20,
            replay_budget: 256 << 20,
            replay_spool: 0,
            spool_dir: std::env::temp_dir(),
            replay_cache: replay_cache::Bounds::default(),
            max_head: 64 << 10,
            max_fields: 100,
            max_target: 32 << 10,
            keep_alive: Duration::from_secs(60),
            head_timeout: Duration::from_secs(30),
            tls_handshake_timeout: Duration::from_secs(10),
            tls_handshakes_per_client: NonZeroU32::new(100).unwrap_or(NonZeroU32::MIN),
            tls_handshakes_per_name: NonZeroU32::new(2_000).unwrap_or(NonZeroU32::MIN),
            body_timeout: Duration::from_secs(60),
            write_timeout: Duration::from_secs(300),
            route_timeout: Duration::from_secs(60),
            queue: Bounds::default(),
            queue_timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(3),
            upstream_idle: Duration::from_secs(4),
            udp_idle: Duration::from_secs(300),
            machine_network: None,
            proxy_protocol_from: Vec::new(),
            max_connections: 10_000,
            http2: Http2Limits::default(),
            max_compressions: 128,
            explained: 4_096,
            sampling: Sampling::default(),
            follow_ups: None,
            cores: Vec::new(),
            starts: None,
            certificates: None,
            tickets: None,
            hold_clients: false,
            sockets: KeptSockets::default(),
        }
    }
}
