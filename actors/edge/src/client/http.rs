//! Serves HTTP on a client's connection until the client disconnects, a timeout or a drain ends the
//! connection, or the edge stops. HTTP/1 connections may continue as a tunnel after an upgrade.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use skein_splice::Stream;
use tokio_util::sync::CancellationToken;

use crate::client::connection::Connection;
use crate::client::metered_stream::MeteredStream;
use crate::client::request::handle;
use crate::client::tls::{self, TlsSession};
use crate::proxy::state::ProxyState;
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::client_timeouts::{Limits, Phase};
use crate::shared::connections::Connections;
use crate::shared::http_version::{self, HttpVersion};
use crate::shared::http2::{self, Streams};
use crate::shared::subtask_waker::{First, select_with_rare};

/// hyper's default limit for the number of header fields. Setting the limit explicitly makes hyper allocate
/// memory for each head.
const DEFAULT_FIELDS: usize = 100;

/// The interval at which an HTTP/2 connection is checked after GOAWAY. It is closed if no request is being
/// served.
const GOAWAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why the edge ends a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseReason {
    /// The edge stops.
    Stopped,
    /// A drain closes the connection after the current requests.
    Drain,
    /// The client exceeded a timeout.
    Timeout(Phase),
}

/// Serves HTTP until the client disconnects or exceeds a timeout, the node drains, or `connections` are closed.
/// If ALPN has not selected the HTTP version, the first bytes determine it.
pub(crate) async fn serve<S>(
    state: Arc<ProxyState>,
    addresses: ClientAddresses,
    stream: S,
    session: Option<TlsSession>,
    connections: &Connections,
) where
    S: Stream + 'static,
{
    let stopped = &connections.force_close;
    let connection = Connection::new(state, addresses, session, connections.drain.enter());
    connection.apply_app_timeouts();
    let mut stream = MeteredStream::new(stream, Arc::clone(&connection));
    let version = match session.and_then(|session| session.http_version) {
        Some(version) => version,
        None => {
            let draining = connection.guard.epoch().close_idle.cancelled();
            let close_reason = close_reason(&connection, stopped, draining, connection.limits());
            let detected = match select_with_rare(pin!(http_version::detect(&mut stream)), close_reason).await
            {
                First::Main(Ok(detected)) => detected,
                First::Rare(CloseReason::Timeout(phase)) => return connection.on_timeout(phase),
                First::Main(Err(_)) | First::Rare(CloseReason::Stopped | CloseReason::Drain) => return,
            };
            let Some(version) = detected.version else {
                if session.is_none() && detected.bytes.first() == Some(&tls::HANDSHAKE) {
                    return tls::refuse(&connection.state, addresses, &mut stream).await;
                }
                return connection.on_malformed(&"this is not HTTP", None);
            };
            stream.unread(detected.bytes);
            version
        }
    };
    if version == HttpVersion::Http1 {
        stream.enable_head_checks();
    }
    let io = TokioIo::new(stream);
    let result = match version {
        HttpVersion::Http1 => http1(&connection, io, stopped).await,
        // Boxed: this future is large, and HTTP/1 connections do not need it.
        HttpVersion::Http2 => Box::pin(http2(&connection, io, stopped)).await,
    };
    let Err(error) = result else { return };
    let fault = http2::fault(&error);
    if error.is_parse() || fault.is_some() || connection.repeats_length() {
        connection.on_malformed(&error, fault);
    } else {
        tracing::debug!(client = %addresses.client, %error, "connection ended");
    }
}

/// Waits for a reason to end the connection. `draining` completes when a drain asks the connection to end.
async fn close_reason(
    connection: &Connection,
    stopped: &CancellationToken,
    draining: impl Future<Output = ()>,
    limits: Limits,
) -> CloseReason {
    tokio::select! {
        biased;
        () = stopped.cancelled() => CloseReason::Stopped,
        () = draining => CloseReason::Drain,
        phase = connection.timeouts.until_overdue(limits) => CloseReason::Timeout(phase),
    }
}

/// Waits until the connection must end even if a request is being served.
async fn forced_close(connection: &Connection, stopped: &CancellationToken) {
    tokio::select! {
        () = stopped.cancelled() => {}
        () = connection.guard.epoch().close_all.cancelled() => {}
    }
}

type Io<S> = TokioIo<MeteredStream<S>>;

async fn http1<S>(connection: &Arc<Connection>, io: Io<S>, stopped: &CancellationToken) -> hyper::Result<()>
where
    S: Stream + 'static,
{
    let config = &connection.state.config;
    let upgraded = Mutex::new(None);
    let service = service_fn(async |request: Request<Incoming>| {
        let (response, tunnel) = handle(connection, request).await;
        if tunnel.is_some() {
            *upgraded.lock().unwrap_or_else(PoisonError::into_inner) = tunnel;
        }
        Ok::<_, Infallible>(response)
    });
    // hyper's own timeout for heads would set a timer per request. `ClientTimeouts` needs one per connection.
    let mut builder = http1::Builder::new();
    builder.max_buf_size(config.max_head.max(8192)).max_header_size(config.max_head);
    if config.max_fields != DEFAULT_FIELDS {
        builder.max_headers(config.max_fields);
    }
    let http_connection = builder.serve_connection(io, service).with_upgrades();
    let mut http_connection = pin!(http_connection);
    let draining = connection.guard.epoch().close_idle.cancelled();
    match select_with_rare(
        http_connection.as_mut(),
        close_reason(connection, stopped, draining, connection.limits()),
    )
    .await
    {
        First::Main(result) => result?,
        First::Rare(CloseReason::Stopped) => return Ok(()),
        First::Rare(CloseReason::Timeout(phase)) => {
            connection.on_timeout(phase);
            return Ok(());
        }
        First::Rare(CloseReason::Drain) => {
            http_connection.as_mut().graceful_shutdown();
            match select_with_rare(http_connection, forced_close(connection, stopped)).await {
                First::Main(result) => result?,
                First::Rare(()) => return Ok(()),
            }
        }
    }
    let tunnel = upgraded.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(tunnel) = tunnel {
        let stopping = connection.guard.epoch().ending.cancelled();
        Box::pin(tunnel.run::<MeteredStream<S>>(connection, stopping, forced_close(connection, stopped)))
            .await;
    }
    Ok(())
}

async fn http2<S>(connection: &Arc<Connection>, io: Io<S>, stopped: &CancellationToken) -> hyper::Result<()>
where
    S: Stream + 'static,
{
    let config = &connection.state.config;
    let (streams, _end) = Streams::new();
    let service_connection = Arc::clone(connection);
    let service = service_fn(move |request: Request<Incoming>| {
        let connection = Arc::clone(&service_connection);
        // Only HTTP/1 connections can be upgraded.
        async move { Ok::<_, Infallible>(handle(&connection, request).await.0) }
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
        }
    };
    // In HTTP/2, received bytes do not imply a new head. Keep-alive pings detect clients that are gone.
    let limits = Limits { head: None, ..connection.limits() };
    match select_with_rare(http_connection.as_mut(), close_reason(connection, stopped, draining, limits))
        .await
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
