//! Accepts the connections of a listener, and serves each as the handlers of its public address and port
//! specify.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skein_cluster::BoxFuture;
use skein_descriptors::{DescriptorShortage, DescriptorUse};
use skein_model::AppId;
use skein_model::cluster_view::ClusterView;
use skein_model::service::HandlerChain;
use skein_splice::Stream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::client::host_guard::HostGuard;
use crate::client::limit::{Permit, PortLimit};
use crate::client::{config_wait, http, postgres, proxy_header, tls};
use crate::proxy::hosts::{self, PortHandlers};
use crate::proxy::state::ProxyState;
use crate::shared::batched_writer::BatchedWriter;
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::connections::Connections;
use crate::tcp;

/// The pause after `accept` failed, for example without free file descriptors, so that the loop does not
/// spin.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Peeks at the first byte of a connection. `None` if the connection has ended.
async fn peek_first_byte(stream: &TcpStream) -> Option<u8> {
    let mut byte = [0];
    (stream.peek(&mut byte).await.ok()? == 1).then_some(byte[0])
}

/// Waits for the configuration of a connection's public address, and then serves the connection. Closes it if no
/// service has the port.
fn serve_later(state: Arc<ProxyState>, connections: Arc<Connections>, accepted: Accepted) {
    let tasks = connections.tasks.clone();
    let force_close = connections.force_close.clone();
    tasks.spawn(force_close.run_until_cancelled_owned(async move {
        let public = accepted.addresses.public;
        let is_pending = |cluster_view: &ClusterView| config_wait::is_service_pending(cluster_view, public);
        let cluster_view = config_wait::wait_while(&state, is_pending).await;
        match hosts::port_handlers(&cluster_view, public) {
            Some(handlers) => serve(state, &connections, accepted, handlers),
            None => state.metrics.count_closed_at_once(),
        }
    }));
}

/// Serves a connection in a new task.
fn serve(state: Arc<ProxyState>, connections: &Arc<Connections>, accepted: Accepted, handlers: PortHandlers) {
    let Accepted { addresses, stream, has_proxy_header, mut permit } = accepted;
    let counted = Arc::clone(&permit.connection);
    let of_task = Arc::clone(connections);
    // Both steps are boxed, so that an idle connection holds only the memory of the second.
    let opening = Box::pin(async move {
        let serving =
            open(state, of_task, (addresses, has_proxy_header), stream, handlers, &mut permit).await?;
        Some((serving, permit))
    });
    let handshake = connections.drain.begin_work();
    let task = connections.tasks.spawn(async move {
        let Some((serving, permit)) = opening.await else { return };
        drop(handshake);
        permit.serve(serving).await;
    });
    counted.set_task(task.abort_handle());
}

/// Reads what precedes the protocol of the app, and returns the future that serves this protocol; `None` if the
/// connection has ended.
async fn open(
    state: Arc<ProxyState>,
    connections: Arc<Connections>,
    (mut addresses, has_proxy_header): (ClientAddresses, bool),
    mut stream: TcpStream,
    handlers: PortHandlers,
    permit: &mut Permit,
) -> Option<BoxFuture<'static, ()>> {
    let force_close = &connections.force_close;
    if has_proxy_header {
        // Boxed: this future is large, and most connections do not need it.
        let resolving = Box::pin(proxy_header::read_client_address(&state, addresses, &mut stream));
        addresses = force_close.run_until_cancelled(resolving).await??;
        permit.move_to(addresses.client.ip());
    }
    let chain = force_close.run_until_cancelled(choose_chain(&state, addresses, &stream, handlers)).await??;
    if !matches!(chain, HandlerChain::Raw | HandlerChain::ProxyProto | HandlerChain::PgTls) {
        // If this fails, small writes are only delayed.
        let _ignored = stream.set_nodelay(true);
    }
    match chain {
        HandlerChain::Http => {
            http::begin(state, addresses, BatchedWriter::new(stream), None, connections, permit).await
        }
        HandlerChain::Raw | HandlerChain::ProxyProto => {
            let facts = &state.reader.load().cluster_store;
            let app = facts.app_at(addresses.public.ip(), addresses.public.port().into())?;
            let mut stream = match facts.app_of_address(addresses.public.ip()) {
                Some(_) => HostGuard::open(stream),
                None => HostGuard::of_claim(stream, app, state.reader.clone()),
            };
            Some(Box::pin(async move {
                serve_raw(state, addresses, app, &mut stream, connections).await;
                stream.close().await;
            }))
        }
        HandlerChain::TlsHttp | HandlerChain::Tls | HandlerChain::TlsProxyProto => {
            // Boxed: this future is large, and connections without TLS do not need it.
            Box::pin(open_tls(state, addresses, BatchedWriter::new(stream), connections, permit)).await
        }
        HandlerChain::PgTls => {
            let (stream, app) = Box::pin(postgres::accept(&state, addresses, stream, force_close)).await?;
            Some(Box::pin(serve_raw(state, addresses, app, stream, connections)))
        }
    }
}

/// Chooses the handlers of a connection, by its first byte where the port may get TLS. `None` if the client sends nothing.
async fn choose_chain(
    state: &ProxyState,
    addresses: ClientAddresses,
    stream: &TcpStream,
    handlers: PortHandlers,
) -> Option<HandlerChain> {
    let chain = match handlers {
        PortHandlers::Dedicated(chain) if chain != HandlerChain::TlsHttp => return Some(chain),
        PortHandlers::Shared { http: true, tls: false, postgres: false } => return Some(HandlerChain::Http),
        PortHandlers::Shared { http: false, tls: false, .. } => return Some(HandlerChain::PgTls),
        PortHandlers::Shared { http: true, .. } => HandlerChain::Http,
        PortHandlers::Dedicated(_) | PortHandlers::Shared { http: false, .. } => HandlerChain::TlsHttp,
    };
    let expects_tls = chain == HandlerChain::TlsHttp;
    let timeout = if expects_tls { state.config.tls_handshake_timeout } else { state.config.head_timeout };
    match tokio::time::timeout(timeout, peek_first_byte(stream)).await {
        Ok(Some(tls::HANDSHAKE)) => Some(HandlerChain::TlsHttp),
        // Answer a plain HTTP request on a TLS port over HTTP: the client could not read a TLS alert.
        Ok(Some(b'A'..=b'Z')) => Some(HandlerChain::Http),
        // The first message of a PostgreSQL client begins with its length.
        Ok(Some(0)) if matches!(handlers, PortHandlers::Shared { postgres: true, .. }) => {
            Some(HandlerChain::PgTls)
        }
        Ok(Some(_)) => Some(chain),
        // The client disconnected. The TLS handshake reports the error.
        Ok(None) if expects_tls => Some(chain),
        Err(_) if expects_tls => {
            tls::report_late_client(state, addresses);
            None
        }
        Ok(None) | Err(_) => None,
    }
}

/// As [`open`], for HTTP or raw bytes inside TLS.
async fn open_tls(
    state: Arc<ProxyState>,
    addresses: ClientAddresses,
    stream: BatchedWriter,
    connections: Arc<Connections>,
    permit: &Permit,
) -> Option<BoxFuture<'static, ()>> {
    let chains = [HandlerChain::TlsHttp, HandlerChain::Tls, HandlerChain::TlsProxyProto, HandlerChain::PgTls];
    let (stream, session) = tls::accept(&state, addresses, stream, &chains, &connections.force_close).await?;
    if session.chain == HandlerChain::TlsHttp {
        return http::begin(state, addresses, stream, Some(session), connections, permit).await;
    }
    if session.chain == HandlerChain::PgTls && !postgres::is_asked_for(&stream, addresses) {
        return None;
    }
    Some(Box::pin(serve_raw(state, addresses, session.app, stream, connections)))
}

/// Relays bytes until the connection ends, or `connections` are closed.
async fn serve_raw(
    state: Arc<ProxyState>,
    addresses: ClientAddresses,
    app: AppId,
    stream: impl Stream,
    connections: Arc<Connections>,
) {
    let guard = connections.drain.enter();
    tokio::select! {
        biased;
        () = connections.force_close.cancelled() => {}
        () = tcp::connection::serve(&state, addresses, app, stream, &guard) => {}
    }
}

/// How the public address of a listener's connections is determined.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PublicAddress {
    /// All connections are for this public address and port.
    Fixed(SocketAddr),
    /// The destination of each connection determines the address, see [`hosts::public_address`].
    Destination,
}

#[derive(Debug, Clone)]
pub(crate) struct AcceptTask {
    pub(crate) state: Arc<ProxyState>,
    pub(crate) public: PublicAddress,
    /// Whether each connection begins with a PROXY header.
    pub(crate) has_proxy_header: bool,
    /// The connections of the handler of this thread. They are replaced when the handler is restarted.
    pub(crate) handler: watch::Receiver<Arc<Connections>>,
    /// Limits the number of open connections of the listener.
    pub(crate) limit: PortLimit,
}

/// Accepts connections until `closing` is cancelled. While the thread's connection handler is restarted, they wait in
/// the kernel or go to other threads.
pub(crate) async fn accept(task: AcceptTask, socket: TcpListener, closing: CancellationToken) {
    let public = task.public;
    let mut handler = task.handler.clone();
    let connections = Arc::clone(&handler.borrow_and_update());
    let mut acceptor = Acceptor { task, connections, last_decision: None };
    loop {
        acceptor.accept(&socket, &closing).await;
        tokio::select! {
            () = closing.cancelled() => break,
            Ok(()) = handler.changed() => acceptor.connections = Arc::clone(&handler.borrow_and_update()),
        }
    }
    if !acceptor.task.state.is_handing_over.load(Ordering::Acquire)
        && let Err(error) = acceptor.finish(socket)
    {
        tracing::warn!(?public, %error, "connections that were just accepted may be reset");
    }
}

/// Serves a connection that another part of the node has accepted. `lender` is dropped when it has ended.
pub(crate) fn serve_lent(task: AcceptTask, stream: TcpStream, client: SocketAddr, lender: DropGuard) {
    let connections = Arc::clone(&task.handler.borrow());
    Acceptor { task, connections, last_decision: None }.handle(stream, client, Some(lender));
}

/// Accepts a connection that the kernel has already established. Returns `None` if there is none, or if another
/// core has shut the socket down.
fn accept_established(
    socket: &std::net::TcpListener,
) -> std::io::Result<Option<(std::net::TcpStream, SocketAddr)>> {
    match socket.accept() {
        Ok(accepted) => Ok(Some(accepted)),
        // After a shutdown, `accept` fails with EINVAL, which is `InvalidInput`.
        Err(error) if [ErrorKind::WouldBlock, ErrorKind::InvalidInput].contains(&error.kind()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The decision about a connection to a public address and port.
#[derive(Debug, Clone, Copy)]
enum Decision {
    Serve(PortHandlers),
    /// Wait for a configuration that may define a service here.
    Wait,
    /// Close the connection at once: no service has this port.
    Close,
}

impl Decision {
    fn of(cluster_view: &ClusterView, public: SocketAddr) -> Self {
        match hosts::port_handlers(cluster_view, public) {
            Some(handlers) => Self::Serve(handlers),
            None if config_wait::is_service_pending(cluster_view, public) => Self::Wait,
            None => Self::Close,
        }
    }
}

struct Accepted {
    addresses: ClientAddresses,
    stream: TcpStream,
    /// Whether the connection begins with a PROXY header.
    has_proxy_header: bool,
    permit: Permit,
}

/// Decides for each accepted connection whether it is served, and caches the last decision.
struct Acceptor {
    task: AcceptTask,
    connections: Arc<Connections>,
    /// The last decision, with the cluster view version and the public address that it is valid for.
    last_decision: Option<(u64, SocketAddr, Decision)>,
}

impl Acceptor {
    /// Accepts connections until the listener closes or the connection handler ends.
    async fn accept(&mut self, socket: &TcpListener, closing: &CancellationToken) {
        let mut handler_ended = pin!(self.connections.force_close.clone().cancelled_owned());
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut handler_ended => return,
                () = closing.cancelled() => return,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok((stream, client)) => self.handle(stream, client, None),
                // Another core may have shut the socket down.
                Err(_) if closing.is_cancelled() => return,
                Err(error) => {
                    tracing::warn!(public = ?self.task.public, %error, "a connection could not be accepted");
                    tokio::time::sleep(ACCEPT_ERROR_PAUSE).await;
                }
            }
        }
    }

    /// Accepts the connections that the kernel has already established, then stops listening.
    fn finish(&mut self, socket: TcpListener) -> std::io::Result<()> {
        let socket = socket.into_std()?;
        while let Some((stream, client)) = accept_established(&socket)? {
            stream.set_nonblocking(true)?;
            self.handle(TcpStream::from_std(stream)?, client, None);
        }
        // Shut the socket down: other descriptors of it are open, so closing this one would not stop the
        // kernel from accepting connections.
        match socket2::SockRef::from(&socket).shutdown(std::net::Shutdown::Both) {
            // Another core has already shut the socket down.
            Err(error) if error.kind() != ErrorKind::NotConnected => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn handle(&mut self, stream: TcpStream, client: SocketAddr, lender: Option<DropGuard>) {
        let AcceptTask { state, public, has_proxy_header, limit, .. } = &self.task;
        let cluster_view = state.reader.load();
        // With a PROXY header, the client connected to a port of the header's sender, not to a mapped port of
        // this edge.
        let is_mapped = matches!(public, PublicAddress::Fixed(_)) && !has_proxy_header;
        let (client, public) = match *public {
            PublicAddress::Fixed(public) => (client, public),
            PublicAddress::Destination => {
                let resolved = stream.local_addr().ok().and_then(|local| {
                    hosts::public_address(&cluster_view.cluster_store, state.config.node, local)
                });
                let Some(public) = resolved else { return state.metrics.count_closed_at_once() };
                (SocketAddr::new(client.ip().to_canonical(), client.port()), public)
            }
        };
        let decision = match self.last_decision {
            Some((version, address, decision)) if version == cluster_view.version && address == public => {
                decision
            }
            _ => {
                let decision = Decision::of(&cluster_view, public);
                self.last_decision = Some((cluster_view.version, public, decision));
                decision
            }
        };
        if matches!(decision, Decision::Close) {
            return state.metrics.count_closed_at_once();
        }
        let lacks_descriptors = !DescriptorUse::Client.may_keep(&stream);
        if lacks_descriptors {
            DescriptorShortage::log("a client's connection was closed");
            // A displaced connection frees its descriptor a moment later. The new one borrows from the next share.
            if !DescriptorUse::Machine.may_keep(&stream) {
                return state.metrics.count_closed_at_once();
            }
        }
        let Some(mut permit) = limit.admit(client.ip(), lacks_descriptors, state.now_ms()) else {
            return state.metrics.count_closed_at_once();
        };
        // A lent socket comes from the client itself, which must not name another one.
        let has_proxy_header = lender.is_none()
            && (*has_proxy_header
                || proxy_header::is_balancer(&state.config.proxy_protocol_from, client.ip()));
        permit.lender = lender;
        let accepted = Accepted {
            addresses: ClientAddresses { client, public, has_no_client: false, is_mapped },
            stream,
            has_proxy_header,
            permit,
        };
        match decision {
            Decision::Serve(handlers) => serve(Arc::clone(state), &self.connections, accepted, handlers),
            Decision::Wait => serve_later(Arc::clone(state), Arc::clone(&self.connections), accepted),
            Decision::Close => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_that_another_core_has_shut_down_has_no_more_connections() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let socket_of_other_core = socket.try_clone().unwrap();
        assert!(accept_established(&socket).unwrap().is_none());
        socket2::SockRef::from(&socket_of_other_core).shutdown(std::net::Shutdown::Both).unwrap();
        assert!(accept_established(&socket).unwrap().is_none());
    }
}
