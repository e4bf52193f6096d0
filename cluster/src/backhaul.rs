//! Backhaul: QUIC connections between nodes, with mutual TLS.
//!
//! Each node dials and accepts connections on one UDP socket. Two nodes share one connection. Each
//! proxied request, TCP connection or query is a bidirectional stream on it. Probes, gossip and the
//! datagrams of UDP services are QUIC datagrams, or streams if they are too large. A peer, the node at
//! the other end, is identified by the number and key in its certificate, never by its address.

mod ask;
mod backlog;
mod close_codes;
mod compression;
mod congestion;
mod conn;
mod counters;
mod datagram;
mod endpoint;
mod halves;
mod outgoing;
mod parts;
mod peer;
mod peers;
mod removal;
mod restart;
mod serve;
mod share;
mod stream;
mod stream_limit;
mod streams;
mod terminal;
pub(crate) mod tls;
mod types;
mod unread;
mod unverified;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
pub(crate) use close_codes::JOIN_ENDED;
use close_codes::{OWN_IDENTITY, REMOVED, SHUTDOWN};
pub(crate) use counters::Counters;
use counters::count;
use endpoint::QuicSettings;
pub use endpoint::enlarge_buffers;
use imbl::OrdMap;
pub use parts::Backhaul;
use parts::{BackhaulParts, Handlers};
use peer::Peer;
pub use peers::{PeerReport, Peers};
use quinn::{ConnectionError, Endpoint};
pub use removal::RemovalEvidence;
use removal::Witness;
use share::Priority;
use skein_model::facts::Facts;
use skein_model::region::Regions;
use skein_model::wire::{Frame, Open, Outbound, OutboundDatagrams, Preamble};
use skein_model::{AppId, NodeLabel, NodeNumber};
pub use stream::{FrameReceiver, FrameSender, FrameStream, StreamError, raw_stream};
pub use streams::LinkWait;
pub use tls::TlsError;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
pub use types::{
    AskError, BackhaulConfig, BackhaulCounts, BackhaulError, Inbound, JoinPolicy, LinkTraffic, OpenError,
    PeerRecord,
};

use crate::identity::{Identity, certificate_name};
use crate::link::{LinkTable, canonical};
use crate::supervision::{TaskSupervisor, Tasks};
use crate::{BoxFuture, link};
use skein_clock as clock;
use skein_entropy as entropy;
use skein_entropy::Entropy;

fn process_id() -> [u8; 16] {
    let mut process_id = entropy::secret::<16>();
    process_id[..8].copy_from_slice(&clock::unix_us().to_be_bytes());
    process_id
}

/// Another process with this node's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DuplicateProcess {
    /// The other process was started before this process.
    StartedEarlier,
    /// The other process was started after this process.
    StartedLater,
}

impl std::fmt::Debug for Backhaul {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backhaul").field("node", &self.0.identity.number()).finish_non_exhaustive()
    }
}

impl Backhaul {
    /// Listens on `config.bind`, for tests. [`Tasks`] on the current Tokio runtime keeps the connections to
    /// peers open. Incoming connections wait until [`Self::serve`] is called.
    pub fn bind(
        config: BackhaulConfig,
        identity: Arc<Identity>,
        links: LinkTable,
        regions: Arc<Regions>,
    ) -> Result<Self, BackhaulError> {
        let bind_error =
            |error: std::io::Error| BackhaulError::Bind { bind: config.bind, reason: error.to_string() };
        let socket = UdpSocket::bind(config.bind).map_err(bind_error)?;
        let runtime = Handle::try_current().map_err(|_| BackhaulError::NoRuntime)?;
        // Connections to peers end with the backhaul, so this token is never cancelled.
        let supervisor = Arc::new(Tasks::on(runtime, CancellationToken::new()));
        Self::with_socket(socket, config, identity, links, regions, supervisor)
    }

    /// Listens on a bound socket: a joining node must announce its address before it has an
    /// identity. `supervisor` restarts the tasks that keep the connections to peers open.
    pub fn with_socket(
        socket: UdpSocket,
        config: BackhaulConfig,
        identity: Arc<Identity>,
        links: LinkTable,
        regions: Arc<Regions>,
        supervisor: Arc<dyn TaskSupervisor>,
    ) -> Result<Self, BackhaulError> {
        let bind = config.bind;
        let bind_error = |error: std::io::Error| BackhaulError::Bind { bind, reason: error.to_string() };
        let runtime = Handle::try_current().map_err(|_| BackhaulError::NoRuntime)?;
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        endpoint::enlarge_buffers(&socket);
        let cores = endpoint::Cores::new(&config.cores, &runtime);
        let inner = {
            let _entered = cores.first().enter();
            Arc::new(link::Datagrams::new(socket).map_err(bind_error)?)
        };
        let entropy = config.seed.map_or_else(Entropy::default, Entropy::seeded);
        let (socket, deliver) = link::shape(inner, links.clone(), entropy);
        let stop_delivery = CancellationToken::new();
        tasks.spawn_on(stop_delivery.clone().run_until_cancelled_owned(deliver), cores.first());

        let known_nodes = Arc::new(ArcSwap::from_pointee(BTreeSet::from([identity.key_hash()])));
        let server = quinn::ServerConfig::with_crypto(tls::server(&identity, &known_nodes)?);
        let client = quinn::ClientConfig::new(tls::client(&identity, &known_nodes)?);
        let quic = QuicSettings::new(&client, &server, &config, true);
        let quinn_runtime = Arc::new(endpoint::CoreRuntime { cores: cores.clone(), tasks: tasks.clone() });
        let endpoint = Endpoint::new_with_abstract_socket(
            endpoint::endpoint_config(&identity),
            Some(quinn::ServerConfig::clone(&quic.server(bind))),
            socket,
            quinn_runtime,
        )
        .map_err(bind_error)?;
        let proximity =
            Arc::new(Peers::new(identity.number(), config.region, regions, config.answer_timeout));
        let shared = BackhaulParts {
            config,
            identity,
            process_id: process_id(),
            duplicate_caller: watch::Sender::new(None),
            endpoint,
            quic: ArcSwap::from_pointee(quic),
            spare_window: Arc::new(Semaphore::new(window::spare_bytes())),
            links,
            proximity,
            peers: ArcSwap::default(),
            addresses: ArcSwap::default(),
            peers_lock: Mutex::new(()),
            fenced: ArcSwap::default(),
            known_nodes,
            witness: ArcSwap::default(),
            removal_evidence: watch::Sender::default(),
            connects_on_demand: watch::Sender::new(false),
            handlers: OnceLock::new(),
            serving: watch::channel(false).0,
            counters: Counters::default(),
            runtime,
            cores,
            supervisor,
            tasks,
            stop,
            stop_delivery,
        };
        Ok(Self(Arc::new(shared)))
    }

    /// Returns the address of the socket.
    ///
    /// # Panics
    /// Never: the socket is bound.
    pub fn local_addr(&self) -> SocketAddr {
        self.0.endpoint.local_addr().expect("invariant: the socket is bound")
    }

    /// Starts to accept connections and passes the streams and messages of all connections to the
    /// handlers. Only the first call has an effect.
    pub fn serve(&self, inbound: Arc<dyn Inbound>, join_policy: Arc<dyn JoinPolicy>) {
        if self.0.handlers.set(Handlers { inbound, join_policy }).is_ok() {
            self.0.serving.send_replace(true);
            self.0.spawn(serve::accept(Arc::clone(&self.0)));
        }
    }

    /// Returns once [`Self::serve`] was called.
    pub async fn until_serving(&self) {
        self.0.handlers().await;
    }

    /// Replaces the set of members: new members may be dialled, and connections with removed members
    /// are closed. The set may contain this node.
    pub fn set_peers(&self, peers: &OrdMap<NodeNumber, PeerRecord>) {
        let shared = &self.0;
        let _guard = shared.peers_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut table = OrdMap::clone(&shared.peers.load_full());
        for (number, peer) in table.clone() {
            // A peer that connected before the cluster store listed it stays.
            if peer.is_registered() && !peers.contains_key(&number) {
                table.remove(&number);
                peer.remove();
                shared.proximity.remove(number);
            }
        }
        for (number, record) in peers.iter().filter(|(number, _)| **number != shared.identity.number()) {
            let peer = table.entry(*number).or_insert_with(|| {
                Arc::new(Peer::new(*number, shared.proximity.get_or_insert(*number, None), &shared.stop))
            });
            shared.proximity.get_or_insert(*number, Some(record.region));
            if peer.register(record.clone()) {
                let peer = Arc::clone(peer);
                let task_shared = Arc::clone(shared);
                let task = move |cancel| -> BoxFuture<'static, Result<(), String>> {
                    Box::pin(Arc::clone(&peer).keep_connected(Arc::clone(&task_shared), cancel))
                };
                shared.supervisor.supervise(format!("link to {number}"), Arc::new(task));
            }
        }
        shared.peers.store(Arc::new(table));
        // A removed node passes the handshake, so that it can be told of its removal.
        let keys = peers.values().map(|peer| peer.key_hash).chain([shared.identity.key_hash()]);
        shared.known_nodes.store(Arc::new(keys.chain(shared.fenced.load().iter().copied()).collect()));
        shared.addresses.store(Arc::new(peers.values().map(|peer| canonical(peer.addr)).collect()));
        let addresses: BTreeMap<_, _> = peers.iter().map(|(number, peer)| (*number, peer.addr)).collect();
        shared.links.set_addresses(addresses);
    }

    /// Sets whether a peer is dialled only when there is something to send, and until it has answered. Unused
    /// connections then end. Otherwise this node stays connected to all peers.
    pub fn connect_on_demand(&self, is_on_demand: bool) {
        self.0
            .connects_on_demand
            .send_if_modified(|known| std::mem::replace(known, is_on_demand) != is_on_demand);
    }

    /// Sets the peers that gossip considers dead. With connections on demand, they are dialled only when there is
    /// something to send, and a peer that is alive again counts as one that was never used.
    pub fn set_dead(&self, dead: &BTreeSet<NodeNumber>) {
        let is_on_demand = *self.0.connects_on_demand.borrow();
        for (number, peer) in self.0.peers.load().iter() {
            peer.set_dead(is_on_demand && dead.contains(number));
        }
    }

    /// Sets whether streams of new connections may have windows of more than 1 MiB. Nodes of earlier versions would fill
    /// them with paused streams.
    pub fn allow_wide_windows(&self, allows: bool) {
        let quic = self.0.quic.load_full();
        if quic.has_wide_windows != allows {
            self.0.quic.store(Arc::new(quic.with_wide_windows(&self.0.config, allows)));
        }
    }

    /// Replaces the set of keys that are refused although the CA signed them: the keys of
    /// removed nodes.
    pub fn set_fenced(&self, keys: BTreeSet<[u8; 32]>) {
        let keys = Arc::new(keys);
        // Stored before the connections are closed, so that a removed node cannot reconnect at
        // once.
        self.0.fenced.store(Arc::clone(&keys));
        for peer in self.0.peers.load_full().values() {
            peer.close_where(REMOVED, |conn| keys.contains(&conn.key_hash));
        }
    }

    /// Closes the connections of peers that the cluster store does not list. After the CA was replaced, they have to
    /// show a certificate of the new one.
    pub fn close_unregistered(&self) {
        for peer in self.0.peers.load_full().values().filter(|peer| !peer.is_registered()) {
            peer.close_where(close_codes::NOT_A_MEMBER, |_| true);
        }
    }

    /// Sets what this node tells a node whose key is fenced.
    pub fn set_membership(&self, facts: Arc<Facts>, voters: Vec<NodeNumber>) {
        self.0.witness.store(Arc::new(Witness { facts, voters }));
    }

    pub fn removal_evidence(&self) -> watch::Receiver<RemovalEvidence> {
        self.0.removal_evidence.subscribe()
    }

    /// Opens a stream for a request and sends its first frame. Dials the peer if there is no
    /// connection.
    ///
    /// # Errors
    /// [`OpenError`], at the latest when the preamble's deadline has passed.
    pub async fn open(&self, to: NodeNumber, preamble: Preamble) -> Result<FrameStream, OpenError> {
        self.open_with(to, preamble, []).await
    }

    /// Like [`Self::open`], but sends further frames in the same write.
    ///
    /// # Errors
    /// The same as [`Self::open`].
    pub fn open_with(
        &self,
        to: NodeNumber,
        preamble: Preamble,
        frames: impl IntoIterator<Item = Frame>,
    ) -> impl Future<Output = Result<FrameStream, OpenError>> + Send {
        let timeout = Duration::from_millis(u64::from(preamble.deadline_ms));
        let app = Some(preamble.app);
        let open = std::iter::once(Frame::Open(Open::Request(Box::new(preamble))));
        self.open_stream(to, timeout, Priority::Small, app, open.chain(frames))
    }

    /// Opens a stream for a connection from a Machine of this node, which leaves the cluster at node `to`.
    ///
    /// # Errors
    /// [`OpenError`], at the latest after `timeout`.
    pub async fn open_outbound(
        &self,
        to: NodeNumber,
        connection: Outbound,
        timeout: Duration,
    ) -> Result<FrameStream, OpenError> {
        self.open_stream(to, timeout, Priority::Small, None, [Frame::Open(Open::Outbound(connection))]).await
    }

    /// Opens a stream for a UDP flow that leaves from node `to`.
    ///
    /// # Errors
    /// [`OpenError`], at the latest after `timeout`.
    pub async fn open_datagrams(
        &self,
        to: NodeNumber,
        flow: OutboundDatagrams,
        timeout: Duration,
    ) -> Result<FrameStream, OpenError> {
        self.open_stream(to, timeout, Priority::Small, None, [Frame::Open(Open::Datagrams(Box::new(flow)))])
            .await
    }

    /// Sends a gossip message without waiting: as a datagram if it fits, otherwise on a stream of
    /// high priority. Without a connection, the peer is dialled and the last two messages are kept
    /// for it.
    pub fn send_gossip(&self, to: NodeNumber, message: Bytes) {
        match self.0.peers.load().get(&to) {
            Some(peer) => peer.send_gossip(&self.0, message),
            None => count(&self.0.counters.gossip_dropped),
        }
    }

    /// Sends a datagram of a UDP service without waiting: as one datagram or two if it fits,
    /// otherwise on a stream, which may deliver it after later ones. Returns `false` if it is
    /// dropped, because there is no connection, or datagrams have used up their share of the link.
    pub fn send_udp(&self, to: NodeNumber, message: Bytes) -> bool {
        self.0.peers.load().get(&to).is_some_and(|peer| peer.send_udp(&self.0, message))
    }

    /// Looks for another process with this node's identity at `address`; it exists when a copy of
    /// the data directory is in use. If there is no answer, this takes as long as the dial timeout.
    pub async fn find_duplicate(&self, address: SocketAddr) -> Option<DuplicateProcess> {
        self.call_duplicate(address).await.map(|(duplicate, _)| duplicate)
    }

    /// Waits until a process with this node's identity has looked for this one, has started later, and serves. Returns
    /// its address. One that does not serve yet ends by itself when it finds this one.
    pub async fn until_replaced(&self) -> SocketAddr {
        let mut callers = self.0.duplicate_caller.subscribe();
        loop {
            let caller = *callers.borrow();
            if let Some(address) = caller
                && self.call_duplicate(address).await == Some((DuplicateProcess::StartedLater, true))
            {
                return address;
            }
            // The call may have led back to this process.
            callers.mark_unchanged();
            callers.changed().await.expect("invariant: the backhaul has the sender");
        }
    }

    /// Also returns whether the other process says that it serves.
    async fn call_duplicate(&self, address: SocketAddr) -> Option<(DuplicateProcess, bool)> {
        let shared = &self.0;
        let number = shared.identity.number();
        let connecting = shared
            .endpoint
            .connect_with(shared.quic.load().client(address), address, &certificate_name(number))
            .ok()?;
        let timeout = shared.config.dial_timeout;
        let connection = tokio::time::timeout(timeout, connecting).await.ok()?.ok()?;
        let close_error = tokio::time::timeout(timeout, connection.closed()).await.ok()?;
        let ConnectionError::ApplicationClosed(closed) = close_error else { return None };
        let own_id = &shared.process_id;
        let (other_id, state) = closed.reason.split_first_chunk()?;
        // If the value is equal, the address leads back to this process.
        let is_duplicate = closed.error_code == OWN_IDENTITY && other_id != own_id;
        let duplicate =
            if other_id < own_id { DuplicateProcess::StartedEarlier } else { DuplicateProcess::StartedLater };
        is_duplicate.then_some((duplicate, state == [1]))
    }

    /// Returns the measured latencies to the peers and whether they answer.
    pub fn proximity(&self) -> Arc<Peers> {
        Arc::clone(&self.0.proximity)
    }

    pub fn is_connected(&self, peer: NodeNumber) -> bool {
        self.0.peers.load().get(&peer).is_some_and(|peer| peer.is_connected())
    }

    /// `None` while there is no connection.
    pub fn traffic(&self, peer: NodeNumber) -> Option<LinkTraffic> {
        self.0.peers.load().get(&peer)?.traffic()
    }

    pub fn label(&self, peer: NodeNumber) -> NodeLabel {
        self.0.peers.load().get(&peer).map_or_else(|| NodeLabel::new(peer, None), |peer| peer.label())
    }

    /// Returns the counters since the start of the node.
    pub fn counts(&self) -> BackhaulCounts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.0.counters;
        BackhaulCounts {
            refused_connections: read(&counters.refused_connections),
            invalid_frames: read(&counters.invalid_frames),
            failed_dials: read(&counters.failed_dials),
            lost_connections: read(&counters.lost_connections),
            gossip_dropped: read(&counters.gossip_dropped),
            joined: read(&counters.joined),
            joins_refused: read(&counters.joins_refused),
        }
    }

    /// Closes all connections, informs the peers, and waits at most `timeout` for the connections
    /// to end. Afterwards no stream can be opened.
    pub async fn close(&self, timeout: Duration) {
        let shared = &self.0;
        shared.stop.cancel();
        shared.endpoint.close(SHUTDOWN, b"going away");
        shared.tasks.close();
        // `shared.tasks` is not awaited: the task that drives the endpoint ends only when the last
        // handle of the endpoint is dropped. A peer that does not acknowledge the close detects it by
        // a timeout.
        let _ = tokio::time::timeout(timeout, shared.endpoint.wait_idle()).await;
        shared.stop_delivery.cancel();
    }

    fn open_stream(
        &self,
        to: NodeNumber,
        timeout: Duration,
        priority: Priority,
        app: Option<AppId>,
        frames: impl IntoIterator<Item = Frame>,
    ) -> impl Future<Output = Result<FrameStream, OpenError>> + Send {
        let chunks = stream::encode(frames);
        async move {
            let peer = self.0.peers.load().get(&to).cloned().ok_or(OpenError::Unknown(to))?;
            // Pinned here, since `timeout` would copy the future.
            let opening = pin!(async {
                let mut stream = peer.open(&self.0, app).await?;
                stream.send.prioritize(priority);
                stream.send.send_encoded(chunks).await?;
                Ok(stream)
            });
            tokio::time::timeout(timeout, opening).await.map_err(|_| OpenError::Timeout(peer.label()))?
        }
    }
}

#[cfg(test)]
mod tests;
