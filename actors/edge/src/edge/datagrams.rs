//! The part of [`Edge`] that serves UDP.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use bytes::Bytes;
use skein_model::NodeNumber;
use skein_model::service::PublicPort;
use skein_model::udp::ServiceDatagram;
use socket_keeper::Transport;
use socket2::{Domain, Socket, Type};
use tokio::runtime::Handle;

use super::{Edge, ListenerKey, MapError};
use crate::edge::ports::UdpPort;
use crate::udp::Responder as _;

/// Binds a UDP socket. `IP_FREEBIND` permits an address that this host does not have yet, or has only through a
/// route.
fn bind_address(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => {
            socket.set_only_v6(true)?;
            socket.set_freebind_v6(true)?;
        }
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

impl Edge {
    /// Opens a UDP socket for a public address and port, and returns its local address. The socket uses `bind` or,
    /// without it, a free port of loopback: on `::1` for an IPv6 address if the host has it, else on 127.0.0.1. A second
    /// call with the same public address returns the same socket.
    pub async fn map_udp(
        &self,
        public: SocketAddr,
        bind: Option<SocketAddr>,
    ) -> Result<SocketAddr, MapError> {
        let key = ListenerKey::Udp(public);
        let mut listeners = self.0.listeners.lock().await;
        if let Some(listener) = listeners.open.get(&key) {
            return Ok(listener.bound);
        }
        let v4: SocketAddr = (Ipv4Addr::LOCALHOST, 0).into();
        let v6: SocketAddr = (Ipv6Addr::LOCALHOST, 0).into();
        let socket = match bind {
            Some(address) => self.config().sockets.bind(Transport::Udp, address, bind_address),
            // Without `IPV6_FREEBIND`: with the option, binding to `::1` succeeds even if the host has no IPv6, and
            // the socket receives nothing.
            None if public.is_ipv6() => UdpSocket::bind(v6).or_else(|_| UdpSocket::bind(v4)),
            None => UdpSocket::bind(v4),
        };
        let bind_error =
            |error: io::Error| MapError::Bind { bind: bind.unwrap_or(v4), reason: error.to_string() };
        let socket = socket.map_err(bind_error)?;
        let bound = socket.local_addr().map_err(bind_error)?;
        let state = &self.0.state;
        // The socket is registered with the runtime that reads it.
        let runtime = match state.config.cores.as_slice() {
            [] => Handle::current(),
            cores => cores[usize::from(public.port()) % cores.len()].clone(),
        };
        {
            let _entered = runtime.enter();
            self.0.udp.add(public, socket).map_err(bind_error)?;
        }
        let port = UdpPort { services: Arc::clone(&self.0.udp), public, runtime };
        self.start_listener(&mut listeners, key, Arc::new(port), bound).await?;
        tracing::info!(%public, %bound, "datagrams are received");
        Ok(bound)
    }

    /// Closes the sockets for other hosts for whose public and local address `keep` is false, and returns their public
    /// addresses. Their flows end.
    pub async fn retain_public_udp(&self, keep: impl Fn(SocketAddr, SocketAddr) -> bool) -> Vec<SocketAddr> {
        let mut listeners = self.0.listeners.lock().await;
        let unused = listeners.open.extract_if(.., |key, listener| {
matches!(*key, ListenerKey::Udp(public) if self.receives_at(public) && !keep(public, listener.bound))
});
        let mut closed = Vec::new();
        for (key, listener) in unused.collect::<Vec<_>>() {
            let ListenerKey::Udp(public) = key else { continue };
            let bound = listener.bound;
            listener.close().await;
            self.0.udp.remove(public);
            self.config().sockets.close(Transport::Udp, bound);
            closed.push(public);
        }
        closed
    }

    /// As [`Self::try_listen`], for UDP.
    pub async fn try_receive(&self, bind: SocketAddr) -> io::Result<()> {
        let listeners = self.0.listeners.lock().await;
        if listeners
            .open
            .iter()
            .any(|(key, listener)| matches!(key, ListenerKey::Udp(_)) && listener.bound == bind)
        {
            return Ok(());
        }
        bind_address(bind).map(drop)
    }

    /// The local address that a program of this node uses to reach a public address and port.
    ///
    /// # Errors
    /// [`io::ErrorKind::ConnectionRefused`] if no app has a UDP service there, and any error of the operating system.
    pub async fn local_udp_address(&self, public: SocketAddr) -> io::Result<SocketAddr> {
        let cluster_view = self.0.state.reader.load();
        let port = PublicPort::Udp(public.port());
        let app =
            cluster_view.cluster_store.app_at(public.ip(), port).and_then(|app| cluster_view.apps.get(&app));
        // A mapping to loopback would take the place of the server's socket, which is not open yet.
        let is_closed =
            cluster_view.cluster_store.stands_for_shared(public.ip()) && !self.receives_at(public);
        if is_closed || !app.is_some_and(|app| app.has_service(port)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.map_udp(public, None).await.map_err(io::Error::other)
    }

    /// Handles a message about UDP services that another node sent.
    pub fn on_datagram(&self, peer: NodeNumber, message: Bytes) {
        self.0.udp.on_message(peer, message);
    }

    /// Whether this edge receives datagrams from other hosts at this public address and port.
    pub fn receives_at(&self, public: SocketAddr) -> bool {
        self.0.udp.is_bound_to(public)
    }

    /// Sends a datagram of a Machine to an address that is not its client yet. Datagrams that come from there to this
    /// edge then go to the same Machine. The caller has checked that the Machine may send there.
    ///
    /// # Errors
    /// If the public port is closed.
    pub fn send_unasked(&self, datagram: &ServiceDatagram) -> io::Result<()> {
        self.0.udp.send_unasked(datagram)
    }

    /// Sends the response of a Machine of this node to a client of the edge of node `edge`.
    pub fn respond(&self, edge: NodeNumber, response: &ServiceDatagram) {
        self.0.udp.respond(edge, response);
    }
}
