//! Finds the HTTP version of a client's connection, and serves HTTP/2 until the client disconnects, a timeout or a drain
//! ends the connection, or the edge stops.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use skein_cluster::BoxFuture;
use skein_splice::Stream;
use tokio_util::sync::CancellationToken;

use crate::client::closing::{self, CloseReason, close_reason, forced_close};
use crate::client::connection::Connection;
use crate::client::http1;
use crate::client::limit::Permit;
use crate::client::metered_stream::MeteredStream;
use crate::client::request::handle;
use crate::client::tls::{self, TlsSession};
use crate::proxy::state::ProxyState;
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::client_timeouts::Phase;
use crate::shared::connections::Connections;
use crate::shared::http_version::{self, HttpVersion};
use crate::shared::http2::Streams;
use crate::shared::subtask_waker::{First, select_with_rare};

/// The interval at which an HTTP/2 connection is checked after GOAWAY. It is closed if no request is being
/// served.
const GOAWAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the future that serves HTTP on the connection; `None` if the connection has ended. If ALPN has not selected
/// the HTTP version, the first bytes determine it.
pub(crate) async fn begin<S>(
    state: Arc<ProxyState>,
    addresses: ClientAddresses,
    stream: S,
    session: Option<TlsSession>,
    connections: Arc<Connections>,
    permit: &Permit,
) -> Option<BoxFuture<'static, ()>>
where
    S: Stream + 'static,
{
    let connection = Connection::new(state, addresses, session, connections.drain.enter());
    permit.connection.set_http(&connection);
    connection.apply_app_timeouts();
    let mut stream = Box::new(MeteredStream::new(stream, Arc::clone(&connection)));
    let version = match session.and_then(|session| session.http_version) {
        Some(version) => version,
        None => detect_version(&connection, &mut stream, &connections.force_close).await?,
    };
    Some(match version {
        HttpVersion::Http1 => Box::pin(http1::serve(connection, stream, connections)),
        HttpVersion::Http2 => Box::pin(async move {
            if let Err(error) = http2(&connection, TokioIo::new(stream), &connections.force_close).await {
                closing::report(&connection, &error);
            }
        }),
    })
}

async fn detect_version<S: Stream>(
    connection: &Connection,
    stream: &mut MeteredStream<S>,
    stopped: &CancellationToken,
) -> Option<HttpVersion> {
    let closing = close_reason(connection, stopped, connection.guard.epoch().close_idle.cancelled(), true);
    let detected = select_with_rare(pin!(http_version::detect(stream)), closing).await;
    match detected {
        First::Main(Ok(detected)) if detected.version.is_some() => {
            stream.unread(detected.bytes);
            return detected.version;
        }
        First::Main(Ok(detected))
            if connection.session.is_none() && detected.bytes.first() == Some(&tls::HANDSHAKE) =>
        {
            tls::refuse(&connection.state, connection.addresses, stream).await;
        }
        First::Main(Ok(_)) => connection.on_malformed(&"this is not HTTP", None),
        First::Rare(CloseReason::Timeout(phase)) => connection.on_timeout(phase),
        First::Main(Err(_)) | First::Rare(CloseReason::Stopped | CloseReason::Drain) => {}
    }
    None
}

async fn http2<S>(
    connection: &Arc<Connection>,
    io: TokioIo<Box<MeteredStream<S>>>,
    stopped: &CancellationToken,
) -> hyper::Result<()>
where
    S: Stream + 'static,
{
    let config = &connection.state.config;
    let (streams, _end) = Streams::new();
    let of_requests = Arc::new((Arc::clone(connection), connection.shared_headers()));
    let service = service_fn(move |request: Request<Incoming>| {
        let of_requests = Arc::clone(&of_requests);
        async move {
            let (connection, shared) = &*of_requests;
            // Boxed: the future is moved several times before its task runs, which costs 5 % of the request.
            // Only HTTP/1 connections can be upgraded.
            Ok::<_, Infallible>(Box::pin(handle(connection, shared, request)).await.0)
        }
    });
    let http_connection = config.http2.server(config.max_head, streams).serve_connection(io, service);
    let mut http_connection = pin!(http_connection);
    // If the first bytes arrive during a drain, the connection gets one response, as with HTTP/1.
    let ending = &connection.guard.epoch().ending;
    let was_ending = ending.is_cancelled();
    let draining = async {
        tokio::select! {
            () = connection.last_response.notified() => {}
            () = ending.cancelled(), if !was_ending => {}
            () = connection.guard.epoch().close_idle.cancelled() => {}
        }
    };
    // In HTTP/2, received bytes do not imply a new head. Keep-alive pings detect clients that are gone.
    match select_with_rare(http_connection.as_mut(), close_reason(connection, stopped, draining, false)).await
    {
        First::Main(result) => return result,
        First::Rare(CloseReason::Stopped) => return Ok(()),
        // Send GOAWAY: requests that were already sent get a response, and new ones are refused.
        First::Rare(CloseReason::Drain | CloseReason::Timeout(Phase::Idle | Phase::Head)) => {
            http_connection.as_mut().graceful_shutdown();
        }
        // A client that does not read would not read a GOAWAY either.
        First::Rare(CloseReason::Timeout(phase)) => {
            connection.on_timeout(phase);
            return Ok(());
        }
    }
    let drained = async {
        loop {
            tokio::select! {
                () = forced_close(connection, stopped) => return,
                () = tokio::time::sleep(GOAWAY_CHECK_INTERVAL) => if !connection.timeouts.is_busy() { return },
            }
        }
    };
    match select_with_rare(http_connection, drained).await {
        First::Main(result) => result,
        First::Rare(()) => Ok(()),
    }
}
