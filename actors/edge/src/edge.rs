//! [`Edge`] is the handle of a node's edge and worker. It opens listeners, serves requests that other nodes
//! send, drains, and renders the metrics. Listeners and connection handlers are actors below its supervisor.

mod activity;
mod connection_handler;
mod datagrams;
mod listener;
mod mappings;
mod ports;
mod restart;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ractor::ActorRef;
use skein_clock as clock;
use skein_cluster::BoxFuture;
use skein_cluster::backhaul::{Backhaul, FrameStream, Peers};
use skein_cluster::metrics::Families;
use skein_cluster::{ClusterViewReader, LocalReader};
use skein_model::cluster_view::ClusterView;
use skein_model::proxy_header::{ProxiedAddresses, Version};
use skein_model::region::Regions;
use skein_model::wire::{FreeSlot, Invalidation, Preamble};
use skein_model::{MachineId, NodeNumber, proxy_header};
use skein_routing::explain::{RequestRecord, RequestRef};
use skein_routing::replay::cache::invalidation::is_bounded;
use skein_supervise::SupervisorMessage;
use socket_keeper::Transport;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OnceCell};
use tokio_util::sync::DropGuard;

use crate::client::accept::{AcceptTask, PublicAddress};
use crate::client::config_wait;
use crate::client::limit::Clients;
use crate::edge::connection_handler::HandlerHandle;
use crate::edge::listener::{ListenerHandle, Port};
pub use crate::edge::mappings::MappedPort;
use crate::edge::ports::{TcpPort, listen};
use crate::peer::serve;
use crate::proxy::hosts;
use crate::proxy::state::ProxyState;
use crate::shared::config::EdgeConfig;
use crate::udp::UdpServices;

/// Why a public address was not mapped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// The address could not be bound. The operator or another program caused the error.
    #[error("can't listen on {bind}: {reason}")]
    Bind {
        /// The address that could not be bound.
        bind: SocketAddr,
        /// The error message of the operating system.
        reason: String,
    },
    #[error("the edge is shutting down")]
    Closing,
}

/// The resources that an edge uses at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EdgeCounts {
    /// Client connections, and requests that are served for other edges.
    pub open: usize,
    /// Idle HTTP/1.1 connections to Machines.
    pub pooled: usize,
    /// Bytes left in the budget for request bodies that are kept for retries and replays.
    pub replay_budget_left: usize,
    /// Responses that are being compressed now.
    pub compressions: usize,
}

/// A node's edge and worker: accepts client connections and serves requests from other edges. Clones share
/// the same state.
#[derive(Debug, Clone)]
pub struct Edge(Arc<EdgeParts>);

#[derive(Debug)]
struct EdgeParts {
    state: Arc<ProxyState>,
    supervisor: OnceCell<ActorRef<SupervisorMessage>>,
    /// One for each thread that handles requests.
    handlers: Vec<HandlerHandle>,
    listeners: Mutex<Listeners>,
    clients: Arc<Clients>,
    udp: Arc<UdpServices>,
    /// Set by [`Edge::disable_keep_alive`].
    is_keep_alive_disabled: AtomicBool,
}

#[derive(Debug, Default)]
struct Listeners {
    open: BTreeMap<ListenerKey, ListenerHandle>,
    /// The ports of the listeners [`ListenerKey::WithProxyHeader`], by their public addresses.
    inner_ports: BTreeMap<SocketAddr, Weak<TcpPort>>,
    is_shutting_down: bool,
}

/// What a listener is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ListenerKey {
    /// The connections to this public address.
    Mapped(SocketAddr),
    /// The connections to this public address that begin with a PROXY header.
    WithProxyHeader(SocketAddr),
    /// The connections to this local address. Their own destination is their public address.
    Bound(SocketAddr),
    /// The datagrams to this public address.
    Udp(SocketAddr),
}

impl ListenerKey {
    fn actor_name(self) -> String {
        match self {
            Self::Mapped(address) | Self::Bound(address) => format!("listener tcp {address}"),
            Self::WithProxyHeader(address) => format!("listener tcp-proxy {address}"),
            Self::Udp(address) => format!("listener udp {address}"),
        }
    }
}

impl Edge {
    /// Creates an edge without listeners.
    pub fn new(
        config: EdgeConfig,
        reader: ClusterViewReader,
        local: LocalReader,
        backhaul: Backhaul,
        peers: Arc<Peers>,
        regions: Arc<Regions>,
    ) -> Self {
        let state = Arc::new(ProxyState::new(config, reader, local, backhaul, peers, regions));
        Self(Arc::new(EdgeParts {
            udp: Arc::new(UdpServices::new(Arc::clone(&state))),
            handlers: (0..state.config.cores.len().max(1)).map(HandlerHandle::new).collect(),
            state,
            supervisor: OnceCell::new(),
            listeners: Mutex::default(),
            clients: Arc::default(),
            is_keep_alive_disabled: AtomicBool::new(false),
        }))
    }

    /// Opens a listener for a public address and port, and returns its local address. The listener uses
    /// `bind` or, without it, a free port of loopback: on `::1` for an IPv6 address if the host has it, else
    /// on 127.0.0.1. A second call with the same public address returns the same listener.
    pub async fn map(&self, public: SocketAddr, bind: Option<SocketAddr>) -> Result<SocketAddr, MapError> {
        let key = ListenerKey::Mapped(public);
        let mut listeners = self.0.listeners.lock().await;
        if let Some(listener) = listeners.open.get(&key) {
            return Ok(listener.bound);
        }
        let v4: SocketAddr = (Ipv4Addr::LOCALHOST, 0).into();
        let v6: SocketAddr = (Ipv6Addr::LOCALHOST, 0).into();
        let own_family = if public.is_ipv6() { v6 } else { v4 };
        let bind_error =
            |error: io::Error| MapError::Bind { bind: bind.unwrap_or(v4), reason: error.to_string() };
        let socket = match bind {
            Some(bind) => self.listen_kept(bind),
            None => self.listen_kept(own_family).or_else(|_| self.listen_kept(v4)),
        };
        let socket = socket.map_err(bind_error)?;
        let bound = socket.local_addr().map_err(bind_error)?;
        let port = self.tcp_port(PublicAddress::Fixed(public), socket, false);
        self.start_listener(&mut listeners, key, port, bound).await?;
        if public.port() == 443 {
            self.0.state.https_ports.rcu(|ports| {
                let mut ports = BTreeMap::clone(ports);
                ports.insert(public.ip(), bound.port());
                ports
            });
        }
        tracing::info!(%public, %bound, "listening");
        Ok(bound)
    }

    /// Opens a listener on a free port of 127.0.0.1 for connections to a public address and port that begin
    /// with a PROXY header, and returns its local address. The header names the client. A second call with
    /// the same public address returns the same listener.
    pub async fn map_with_proxy_header(&self, public: SocketAddr) -> Result<SocketAddr, MapError> {
        let key = ListenerKey::WithProxyHeader(public);
        let mut listeners = self.0.listeners.lock().await;
        if let Some(listener) = listeners.open.get(&key) {
            return Ok(listener.bound);
        }
        let bind = (Ipv4Addr::LOCALHOST, 0).into();
        let bind_error = |error: io::Error| MapError::Bind { bind, reason: error.to_string() };
        let socket = listen(bind).map_err(bind_error)?;
        let bound = socket.local_addr().map_err(bind_error)?;
        let port = self.tcp_port(PublicAddress::Fixed(public), socket, true);
        listeners.inner_ports.retain(|_, port| port.strong_count() > 0);
        listeners.inner_ports.insert(public, Arc::downgrade(&port));
        self.start_listener(&mut listeners, key, port, bound).await?;
        tracing::info!(%public, %bound, "listening for connections with a PROXY header");
        Ok(bound)
    }

    /// Opens a listener on `bind`, which may be the unspecified address. The destination of each connection
    /// is its public address; a destination outside the cluster's address pools is treated as the shared
    /// address.
    pub async fn listen(&self, bind: SocketAddr) -> Result<(), MapError> {
        let key = ListenerKey::Bound(bind);
        let mut listeners = self.0.listeners.lock().await;
        if listeners.is_shutting_down {
            return Err(MapError::Closing);
        }
        if !listeners.open.contains_key(&key) {
            let socket =
                self.listen_kept(bind).map_err(|error| MapError::Bind { bind, reason: error.to_string() })?;
            let port = self.tcp_port(PublicAddress::Destination, socket, false);
            self.start_listener(&mut listeners, key, port, bind).await?;
            tracing::info!(%bind, "a public port accepts connections");
        }
        Ok(())
    }

    /// Checks that [`Self::listen`] has opened this port, or could open it now.
    pub async fn try_listen(&self, bind: SocketAddr) -> io::Result<()> {
        // The lock keeps a listener from being opened while the trial has the port.
        let listeners = self.0.listeners.lock().await;
        if listeners
            .open
            .keys()
            .any(|key| matches!(key, ListenerKey::Bound(open) if open.port() == bind.port()))
        {
            return Ok(());
        }
        listen(bind).map(drop)
    }

    /// Closes the listeners of [`Edge::listen`] for which `keep` is false, and returns their addresses.
    /// Connections that they have accepted stay open.
    pub async fn retain_listeners(&self, keep: impl Fn(SocketAddr) -> bool) -> Vec<SocketAddr> {
        let mut listeners = self.0.listeners.lock().await;
        let is_unused =
            |key: &ListenerKey, _: &mut _| matches!(key, ListenerKey::Bound(bind) if !keep(*bind));
        let unused: Vec<_> = listeners.open.extract_if(.., is_unused).collect();
        let mut closed = Vec::new();
        for (_, listener) in unused {
            closed.push(listener.bound);
            self.config().sockets.close(Transport::Tcp, listener.bound);
            listener.close().await;
        }
        closed
    }

    /// The address on which [`Edge::listen`] has opened this port, if it has.
    pub async fn listening(&self, port: u16) -> Option<SocketAddr> {
        let listeners = self.0.listeners.lock().await;
        let mut open = listeners.open.iter().filter(|_| !listeners.is_shutting_down);
        let found = open.find(|(key, _)| matches!(key, ListenerKey::Bound(bind) if bind.port() == port));
        found.map(|(_, listener)| listener.bound)
    }

    /// Connects a program inside the cluster to a public address and port, as if `client` had connected from
    /// the internet.
    ///
    /// # Errors
    /// [`io::ErrorKind::ConnectionRefused`] if no app serves that port at the address, and any error of the
    /// operating system.
    pub async fn connect(&self, client: SocketAddr, public: SocketAddr) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.open_inner_port(public).await?).await?;
        let proxied = ProxiedAddresses { source: client, destination: public };
        stream.write_all(&proxy_header::write(Version::V2, Some(proxied))).await?;
        Ok(stream)
    }

    /// As [`Self::connect`], for a caller that has the client's own socket. That saves the copies of all bytes. The
    /// returned function takes the non-blocking socket, and a guard that is dropped when the edge is done with it.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub async fn expect_socket(
        &self,
        client: SocketAddr,
        public: SocketAddr,
    ) -> io::Result<impl FnOnce(std::net::TcpStream, DropGuard) + Send + use<>> {
        self.open_inner_port(public).await?;
        let port = self.0.listeners.lock().await.inner_ports.get(&public).and_then(Weak::upgrade);
        let port = port.ok_or(io::ErrorKind::ConnectionRefused)?;
        Ok(move |socket, lender| port.serve_lent(socket, client, lender))
    }

    /// Opens the listener at which programs inside the cluster reach a public address, and returns its own address.
    async fn open_inner_port(&self, public: SocketAddr) -> io::Result<SocketAddr> {
        self.until_accepting().await;
        let is_pending = |cluster_view: &ClusterView| config_wait::is_service_pending(cluster_view, public);
        let cluster_view = config_wait::wait_while(&self.0.state, is_pending).await;
        if hosts::port_handlers(&cluster_view, public).is_none() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.map_with_proxy_header(public).await.map_err(io::Error::other)
    }

    fn listen_kept(&self, bind: SocketAddr) -> io::Result<std::net::TcpListener> {
        self.config().sockets.bind(Transport::Tcp, bind, listen).inspect(skein_tcp::keep_alive)
    }

    fn tcp_port(
        &self,
        public: PublicAddress,
        socket: std::net::TcpListener,
        has_proxy_header: bool,
    ) -> Arc<TcpPort> {
        let state = &self.0.state;
        let runtimes = match state.config.cores.as_slice() {
            [] => vec![Handle::current()],
            cores => cores.to_vec(),
        };
        let limit = self.0.clients.add_port(state.config.max_connections);
        let tasks = self.0.handlers.iter().map(|handler| AcceptTask {
            state: Arc::clone(state),
            public,
            has_proxy_header,
            handler: handler.connections.subscribe(),
            limit: limit.clone(),
        });
        let threads = runtimes.into_iter().zip(tasks).collect();
        Arc::new(TcpPort { socket, threads, limit })
    }

    async fn start_listener(
        &self,
        listeners: &mut Listeners,
        key: ListenerKey,
        port: Arc<dyn Port>,
        bound: SocketAddr,
    ) -> Result<(), MapError> {
        let supervisor = self.supervisor().await?;
        let accepting = self.0.state.accepting.subscribe();
        let mut name = key.actor_name();
        // With one address in `public_bind`, that address has both a public and a local listener.
        match key {
            ListenerKey::Mapped(at) if listeners.open.contains_key(&ListenerKey::Bound(at)) => {
                name += " (local)"
            }
            ListenerKey::Bound(at) if listeners.open.contains_key(&ListenerKey::Mapped(at)) => {
                name += " (public)"
            }
            ListenerKey::Mapped(_)
            | ListenerKey::Bound(_)
            | ListenerKey::WithProxyHeader(_)
            | ListenerKey::Udp(_) => {}
        }
        let listener = ListenerHandle::start(supervisor, name, (port, bound), accepting).await;
        listeners.open.insert(key, listener.map_err(not_started)?);
        Ok(())
    }

    /// The supervisor of the connection handlers and listeners. The first call starts it and the handlers.
    ///
    /// # Errors
    /// [`MapError::Closing`] if the runtime shuts down.
    pub async fn supervisor(&self) -> Result<&ActorRef<SupervisorMessage>, MapError> {
        let start = async || {
            let supervisor = skein_supervise::spawn(clock::now, None).await.map_err(not_started)?;
            for handler in &self.0.handlers {
                skein_supervise::add(&supervisor, handler.child()).await.map_err(not_started)?;
            }
            Ok(supervisor)
        };
        self.0.supervisor.get_or_try_init(start).await
    }

    /// Starts to accept client connections, which wait in the kernel if [`EdgeConfig::hold_clients`] is set.
    pub fn accept_clients(&self) {
        self.0.state.accepting.send_replace(true);
    }

    /// Serves a request or connection that another node sent for a Machine of this node.
    pub fn serve_request(
        &self,
        peer: NodeNumber,
        preamble: Preamble,
        stream: FrameStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(serve::serve(Arc::clone(&self.0.state), peer, preamble, stream))
    }

    /// Handles the message that a Machine, which refused a request of this edge, has capacity again. Returns
    /// whether a queued request was waiting for that Machine.
    pub fn on_free_slot(&self, free_slot: &FreeSlot) -> bool {
        let state = &self.0.state;
        let cluster_view = state.reader.load();
        let Some(machine) =
            cluster_view.machine(free_slot.machine).filter(|machine| machine.record.app == free_slot.app)
        else {
            return false;
        };
        state
            .estimates
            .of(free_slot.machine, &cluster_view)
            .record_worker_count(free_slot.load, state.now_ms());
        let serves_port = |port| {
            let found = machine.config.as_ref().and_then(|config| config.tcp_service(port));
            found.is_some_and(|(index, ..)| index == usize::from(free_slot.service))
        };
        let within = |name: &str, region| state.regions.matches(name, region) == Some(true);
        state.queue.on_capacity(free_slot.app, serves_port, |filter| {
            filter.takes(free_slot.machine, machine.region, within)
        })
    }

    /// Asks all open connections to end (`Connection: close`), waits at most `timeout`, closes the remaining
    /// connections, and returns their number.
    ///
    /// Until [`Self::undrain`] the Machines of this node take no requests, clients are served by Machines of
    /// other nodes, and each response is the last of its connection. The drain does not wait for connections
    /// that are opened after it began.
    pub async fn drain(&self, timeout: Duration) -> usize {
        self.0.state.worker.set_draining(true);
        let clients: Vec<_> = self.0.handlers.iter().map(|handler| handler.drain(timeout)).collect();
        let mut closed = self.0.state.drain.end_connections(timeout).await;
        for draining in clients {
            closed += draining.await;
        }
        closed
    }

    /// Accepts requests again after a drain. Connections that are open already still close after their next
    /// response.
    pub fn undrain(&self) {
        if !self.0.is_keep_alive_disabled.load(Ordering::Relaxed) {
            self.set_keep_alive(true);
        }
        self.0.state.worker.set_draining(false);
    }

    /// Makes the next response of each HTTP connection its last one, so that clients can connect to another node. The
    /// Machines of this node still take requests.
    pub fn disable_keep_alive(&self) {
        self.0.is_keep_alive_disabled.store(true, Ordering::Relaxed);
        self.set_keep_alive(false);
    }

    /// Keeps new connections open again after [`Self::disable_keep_alive`], unless the node drains.
    pub fn enable_keep_alive(&self) {
        self.0.is_keep_alive_disabled.store(false, Ordering::Relaxed);
        if !self.0.state.worker.is_draining() {
            self.set_keep_alive(true);
        }
    }

    fn set_keep_alive(&self, keeps_alive: bool) {
        self.0.state.drain.set_keep_alive(keeps_alive);
        self.0.handlers.iter().for_each(|handler| handler.set_keep_alive(keeps_alive));
    }

    /// Whether the listeners accept clients. A node that starts holds them until it knows the cluster.
    pub fn accepts_clients(&self) -> bool {
        *self.0.state.accepting.borrow()
    }

    pub async fn until_accepting(&self) {
        let mut accepting = self.0.state.accepting.subscribe();
        accepting.wait_for(|accepting| *accepting).await.expect("invariant: the edge has the sender");
    }

    /// Whether [`Self::shutdown`] has begun.
    pub async fn is_shutting_down(&self) -> bool {
        self.0.listeners.lock().await.is_shutting_down
    }

    /// Drains, closes the listeners, and serves the connections that were accepted before that.
    pub async fn shutdown(&self, timeout: Duration) {
        self.0.listeners.lock().await.is_shutting_down = true;
        self.drain(timeout).await;
        let Some(supervisor) = self.0.supervisor.get() else { return };
        let listeners = std::mem::take(&mut self.0.listeners.lock().await.open);
        let closing: Vec<_> = listeners.into_values().map(ListenerHandle::close).collect();
        let served = async {
            for closed in closing {
                closed.await;
            }
            self.0.handlers.iter().for_each(HandlerHandle::finish);
            for handler in &self.0.handlers {
                skein_supervise::until_removed(supervisor, handler.name.clone()).await;
            }
        };
        if tokio::time::timeout(timeout, served).await.is_err() {
            let left = self.0.handlers.iter().map(|handler| handler.connections.borrow().tasks.len());
            tracing::warn!(left = left.sum::<usize>(), "connections were closed because the edge stops");
        }
        skein_supervise::shutdown(supervisor, timeout).await;
    }

    /// The routing decisions for a request that came to this edge and has ended. `None` if this edge did not
    /// serve the request or has dropped its record.
    pub fn explain(&self, request: RequestRef) -> Option<RequestRecord> {
        let state = &self.0.state;
        let edge = Some(state.config.node_name.clone());
        let found = match request {
            RequestRef::Flow(_) => self.0.udp.explain(request),
            RequestRef::Request(_) | RequestRef::Trace(_) => state.request_records.find(request),
        };
        found.map(|record| RequestRecord { edge, ..record })
    }

    /// The configuration that the edge was created with.
    pub fn config(&self) -> &EdgeConfig {
        &self.0.state.config
    }

    /// The number of requests whose decisions are kept, and the number of additional records for requests
    /// that failed, were retried or were replayed.
    pub fn record_limits(&self) -> (usize, usize) {
        self.0.state.request_records.limits()
    }

    /// Removes entries from the replay cache. Another edge sends this message when an app invalidates them.
    ///
    /// # Errors
    /// A description of the problem if the message exceeds its bounds. No edge sends such a message.
    pub fn invalidate_cached_replays(&self, message: Vec<Invalidation>) -> Result<(), String> {
        if !is_bounded(&message) {
            return Err("the message is out of its bounds".to_owned());
        }
        self.0.state.replay_cache.forget(message);
        Ok(())
    }

    /// The resources that are in use now.
    pub fn counts(&self) -> EdgeCounts {
        let state = &self.0.state;
        let clients = self.0.handlers.iter().map(|handler| handler.connections.borrow().drain.open_count());
        EdgeCounts {
            open: state.drain.open_count() + clients.sum::<usize>(),
            pooled: state.worker.pool().len(),
            replay_budget_left: state.body_storage.left(),
            compressions: state.compressions.load(Ordering::Relaxed),
        }
    }

    pub fn in_flight(&self, machine: MachineId) -> u32 {
        self.0.state.estimates.load().get(machine).map_or(0, |estimate| estimate.own_requests())
    }

    /// Forgets the counters of apps that are destroyed.
    pub fn forget_destroyed_apps(&self) {
        let state = &self.0.state;
        // The cluster view is loaded after the counters, so it has every app that has got its first one meanwhile.
        state.metrics.retain_apps(|app| state.reader.load().apps.contains_key(&app));
        if let Some(follow_ups) = &state.config.follow_ups {
            follow_ups.retain_apps(|app| state.reader.load().app_by_name(app.as_str()).is_some());
        }
    }

    /// All metrics of the edge and worker.
    pub fn metrics(&self) -> Families {
        // The last request of an app can end after the app.
        self.forget_destroyed_apps();
        let state = &self.0.state;
        let region = state.config.region.as_str();
        let host = state.config.node_name.as_str();
        let cluster_view = state.reader.load();
        let parts = [
            state.metrics.report(
                &cluster_view,
                state.worker.local(),
                state.worker.hints(),
                state.queue.len(),
                region,
                host,
            ),
            crate::client::tls::expiry::render(&cluster_view, clock::unix_ms(), region, host),
            state.replay_cache.render(state.now_ms(), state.edges.undelivered(), region, host),
            self.0.udp.metrics(),
        ];
        parts.into_iter().collect()
    }
}

fn not_started(error: impl std::fmt::Display) -> MapError {
    tracing::error!(%error, "an actor of the edge did not start");
    MapError::Closing
}
