//! The settings of the QUIC endpoint: connection ids, stateless resets, windows, timeouts and the
//! runtimes of its tasks.

use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use quinn::crypto::HmacKey;
use quinn::{
    AsyncTimer, AsyncUdpSocket, ClientConfig, Connection, EndpointConfig, MtuDiscoveryConfig, Runtime,
    ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::stream_limit::ON_DEMAND_STREAMS;
use super::{BackhaulConfig, congestion, window};
use crate::identity::Identity;
use crate::link;
use skein_clock as clock;

/// The maximum size of the datagrams that a connection queues in each direction, in bytes. When a queue
/// is full, its oldest datagrams are dropped.
const DATAGRAM_BUFFER: usize = 256 << 10;
/// The largest packet that path MTU discovery tries, in bytes. Local networks often carry 9,000
/// bytes. quinn passes ten packets at a time to the kernel, and ten of this size fit into one
/// system call. Fewer, larger packets cost less CPU time.
const MAX_PACKET: u16 = 6_500;
/// The initial limit of unidirectional streams. They carry credits, and gossip messages and datagrams of UDP services
/// that are too long for QUIC datagrams.
pub(super) const MESSAGE_STREAMS: u32 = 64;
/// The flow control window of an unverified connection, in bytes, for each direction. A join
/// request has about 1 KiB.
const UNVERIFIED_WINDOW: u32 = 32 << 10;

/// Derives connection ids and reset tokens from the node's key, so that they stay valid after a
/// restart. Packets of connections from before the restart then get a stateless reset (RFC 9000
/// section 10.3), and the peer notices the restart within a round trip instead of after its idle
/// timeout.
pub(super) fn endpoint_config(identity: &Identity) -> EndpointConfig {
    let reset = identity.key().derive("skein stateless reset");
    let reset: Arc<dyn HmacKey> = Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &reset));
    let id_key = identity.key().derive("skein connection id");
    let id_key = id_key.first_chunk::<8>().copied().map(u64::from_le_bytes);
    let id_key = id_key.expect("invariant: a derived secret has 32 bytes");
    let mut config = EndpointConfig::new(reset);
    config.max_udp_payload_size(MAX_PACKET).expect("invariant: the size is above the minimum of 1,200 bytes");
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    config
}

/// The settings of dialled and of accepted connections.
pub(super) struct QuicSettings {
    /// For other hosts, and for this one.
    paths: [(ClientConfig, Arc<ServerConfig>); 2],
    pub(super) has_wide_windows: bool,
}

impl QuicSettings {
    /// With `has_wide_windows`, QUIC leaves it to the credits of [`window`] to limit a stream.
    pub(super) fn new(
        client: &ClientConfig,
        server: &ServerConfig,
        config: &BackhaulConfig,
        has_wide_windows: bool,
    ) -> Self {
        // QUIC renews its window in eighths, so it needs that much more.
        let stream_window = if has_wide_windows { window::MAX_WINDOW / 4 * 5 } else { window::FIRST_WINDOW };
        let paths = [false, true].map(|is_loopback| {
            let mut client = client.clone();
            let mut server = server.clone();
            let transport = || transport(config, stream_window, is_loopback);
            client.transport_config(Arc::new(transport()));
            server.transport_config(Arc::new(unverified(transport()))).migration(false);
            (client, Arc::new(server))
        });
        Self { paths, has_wide_windows }
    }

    pub(super) fn with_wide_windows(&self, config: &BackhaulConfig, has_wide_windows: bool) -> Self {
        let [(client, server), _] = &self.paths;
        Self::new(client, server, config, has_wide_windows)
    }

    pub(super) fn client(&self, to: SocketAddr) -> ClientConfig {
        self.path(to).0.clone()
    }

    pub(super) fn server(&self, from: SocketAddr) -> Arc<ServerConfig> {
        Arc::clone(&self.path(from).1)
    }

    fn path(&self, peer: SocketAddr) -> &(ClientConfig, Arc<ServerConfig>) {
        &self.paths[usize::from(peer.ip().to_canonical().is_loopback())]
    }
}

fn transport(config: &BackhaulConfig, stream_window: u32, is_loopback: bool) -> TransportConfig {
    let mut transport = TransportConfig::default();
    congestion::configure(&mut transport);
    let max_packet = if config.simulates_distances { congestion::INTERNET_PACKET } else { MAX_PACKET };
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(max_packet);
    // Probes detect a dead connection earlier while it is in use. In a large cluster, idle
    // connections are probed rarely.
    let idle = (config.probe_idle * 3).max(config.silence_timeout).try_into().ok();
    transport
        // A limit can't be taken back, so this is the lowest one. Serving the connection sets its own.
        .max_concurrent_bidi_streams(config.streams.min(ON_DEMAND_STREAMS).into())
        .max_concurrent_uni_streams(MESSAGE_STREAMS.into())
        .max_idle_timeout(idle)
        .mtu_discovery_config(Some(mtu_discovery))
        .stream_receive_window(stream_window.into())
        .receive_window(VarInt::from_u64(config.connection_window).unwrap_or(VarInt::MAX))
        .send_window(config.connection_window)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER);
    if is_loopback {
        // Loopback carries any size, and the probes of all pairs of nodes are a tenth of the start of a large testbed.
        transport.mtu_discovery_config(None).initial_mtu(max_packet).min_mtu(max_packet);
    }
    transport
}

/// Returns the settings of accepted connections. They allow only a single join request until
/// [`apply_member_limits`] is called.
fn unverified(mut transport: TransportConfig) -> TransportConfig {
    transport
        .max_concurrent_bidi_streams(1u8.into())
        .max_concurrent_uni_streams(0u8.into())
        .receive_window(UNVERIFIED_WINDOW.into())
        .send_window(UNVERIFIED_WINDOW.into());
    transport
}

/// Applies the limits for authenticated nodes to an accepted connection. That of bidirectional streams follows when the
/// connection is served.
pub(super) fn apply_member_limits(connection: &Connection, config: &BackhaulConfig) {
    connection.set_max_concurrent_uni_streams(MESSAGE_STREAMS.into());
    connection.set_send_window(config.connection_window);
    connection.set_receive_window(VarInt::from_u64(config.connection_window).unwrap_or(VarInt::MAX));
}

/// Enlarges the socket buffers. Bursts overrun the kernel's default of about 200 KiB.
pub fn enlarge_buffers(socket: &UdpSocket) {
    const BYTES: usize = 4 << 20;
    let socket = socket2::SockRef::from(socket);
    // The kernel caps both sizes silently. Smaller buffers lose more datagrams in bursts.
    let _ = socket.set_recv_buffer_size(BYTES);
    let _ = socket.set_send_buffer_size(BYTES);
}

/// The runtimes that carry packets and requests.
#[derive(Debug, Clone)]
pub(super) struct Cores {
    handles: Arc<[Handle]>,
    next_index: Arc<AtomicUsize>,
}

impl Cores {
    /// Uses `cores`, or `fallback` if there are none.
    pub(super) fn new(cores: &[Handle], fallback: &Handle) -> Self {
        let handles = if cores.is_empty() { Arc::from([fallback.clone()]) } else { Arc::from(cores) };
        Self { handles, next_index: Arc::default() }
    }

    /// Returns the runtime of the socket.
    pub(super) fn first(&self) -> &Handle {
        &self.handles[0]
    }

    /// Returns the runtimes in turn.
    pub(super) fn next(&self) -> &Handle {
        &self.handles[self.next_index.fetch_add(1, Ordering::Relaxed) % self.handles.len()]
    }

    /// Returns the current runtime if it carries packets, otherwise the first one.
    pub(super) fn current_core(&self) -> Handle {
        let current = Handle::try_current().ok();
        let current = current.filter(|current| self.handles.iter().any(|core| core.id() == current.id()));
        current.unwrap_or_else(|| self.first().clone())
    }
}

/// Runs quinn's tasks on the core that starts them, so a connection stays on the core that created
/// it.
#[derive(Debug)]
pub(super) struct CoreRuntime {
    pub(super) cores: Cores,
    pub(super) tasks: TaskTracker,
}

impl Runtime for CoreRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let current_core = self.cores.current_core();
        let _entered = current_core.enter();
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn_on(future, &self.cores.current_core());
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
        let _entered = self.cores.first().enter();
        Ok(Arc::new(link::Datagrams::new(socket)?))
    }

    fn now(&self) -> Instant {
        clock::now()
    }
}
