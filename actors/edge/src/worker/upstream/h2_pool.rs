//! HTTP/2 connections to Machines with `h2_backend`. Each carries many requests, all from the thread that
//! opened it. A connection that received GOAWAY, has ended or was idle for too long takes no new request.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::header::{CONNECTION, CONTENT_TYPE, EXPECT, HOST, TRAILER, TRANSFER_ENCODING, UPGRADE};
use http::uri::{Authority, Parts, Scheme};
use http::{HeaderValue, Request, Response, Uri, Version};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use skein_clock as clock;
use skein_cluster::{Destination, LocalMachine};
use tokio_util::task::TaskTracker;

use crate::body::buffered::{RequestBody, UnsentBody};
use crate::shared::config::EdgeConfig;
use crate::worker::upstream::connect::{self, ConnectError};
use crate::worker::upstream::h1_pool::H1Pool;

/// Concurrent requests per connection, unless the Machine allows fewer. Further requests open another
/// connection.
const STREAMS: usize = 100;
/// Bytes of a response that may wait unread. A connection may buffer that much for each of its streams, so
/// that a client that does not read blocks no other stream.
pub(super) const STREAM_WINDOW: u32 = 256 << 10;
/// Bytes of a request that may be buffered for the Machine.
pub(super) const SEND_BUFFER: usize = 64 << 10;
/// The trailers of gRPC, which servers do not announce in `Trailer`.
const GRPC_TRAILERS: HeaderValue =
    HeaderValue::from_static("grpc-status, grpc-message, grpc-status-details-bin");
/// How long a Machine with requests in flight may be silent before it gets a PING, and how long it may take
/// to answer the PING.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// The HTTP/2 connections of a worker, in one shard per thread.
#[derive(Debug)]
pub(crate) struct H2Pool {
    shards: Box<[Mutex<Shard>]>,
    idle_timeout: Duration,
    connect_timeout: Duration,
    max_head: usize,
    /// Tracks the tasks that drive the connections.
    tasks: TaskTracker,
}

type Shard = BTreeMap<Destination, AddressConnections>;

#[derive(Debug, Default)]
struct AddressConnections {
    open: Vec<Arc<H2Connection>>,
    /// Held while a connection is opened. Other requests wait for that connection.
    dialing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct H2Connection {
    sender: SendRequest<RequestBody>,
    address: Destination,
    /// Requests in flight on the connection.
    load: AtomicUsize,
    /// Concurrent requests that the Machine allows.
    limit: AtomicUsize,
    /// When the last request ended, on the clock of [`clock::monotonic_ms`].
    last_used_ms: AtomicU64,
}

/// A request's stream on a connection. Dropping it makes room for another request.
#[derive(Debug)]
pub(crate) struct H2Stream {
    h2_connection: Arc<H2Connection>,
    /// Whether the connection was open before this request arrived.
    pub(crate) reused: bool,
    /// Ends a body that the client never sends, together with the response. hyper would keep the body, and the
    /// client's connection with it, until the Machine resets the stream.
    unsent_body: Option<UnsentBody>,
}

impl H2Stream {
    fn new(h2_connection: &Arc<H2Connection>, reused: bool) -> Self {
        h2_connection.load.fetch_add(1, Ordering::AcqRel);
        Self { h2_connection: Arc::clone(h2_connection), reused, unsent_body: None }
    }

    pub(crate) fn address(&self) -> Destination {
        self.h2_connection.address
    }

    /// Sends a request and waits for the response's head.
    ///
    /// # Errors
    /// As [`SendRequest::try_send_request`].
    #[expect(clippy::result_large_err, reason = "hyper's error gives the request back")]
    pub(crate) async fn send(
        &mut self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        if request.headers().contains_key(EXPECT) {
            self.unsent_body = request.body().unsent();
        }
        to_http2(&mut request, self.h2_connection.address);
        let mut response = self.h2_connection.sender.clone().try_send_request(request).await?;
        announce_trailers(&mut response);
        Ok(response)
    }
}

impl Drop for H2Stream {
    fn drop(&mut self) {
        self.h2_connection.last_used_ms.store(clock::monotonic_ms(), Ordering::Relaxed);
        self.h2_connection.load.fetch_sub(1, Ordering::AcqRel);
    }
}

impl H2Connection {
    fn has_room(&self) -> bool {
        self.load.load(Ordering::Acquire) < self.limit.load(Ordering::Relaxed).min(STREAMS)
    }

    fn is_unused(&self, idle_timeout: Duration) -> bool {
        let since = clock::monotonic_ms().saturating_sub(self.last_used_ms.load(Ordering::Relaxed));
        self.load.load(Ordering::Acquire) == 0 && Duration::from_millis(since) >= idle_timeout
    }
}

#[derive(Debug, Clone)]
pub(super) struct Tasks(pub(super) TaskTracker);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.0.spawn(task);
    }
}

impl H2Pool {
    pub(crate) fn new(config: &EdgeConfig, tasks: TaskTracker) -> Self {
        Self {
            shards: (0..H1Pool::shard_count()).map(|_| Mutex::default()).collect(),
            idle_timeout: config.upstream_idle,
            connect_timeout: config.connect_timeout,
            max_head: config.max_head,
            tasks,
        }
    }

    fn with<T>(&self, shard: usize, f: impl FnOnce(&mut Shard) -> T) -> T {
        let shard = &self.shards[shard % self.shards.len()];
        f(&mut shard.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reserves a stream on a connection to `address`, and opens a connection if none has room.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        machine: &LocalMachine,
        address: Destination,
    ) -> Result<H2Stream, ConnectError> {
        let shard = H1Pool::thread_index();
        let dialing = match self.take(shard, address, true) {
            Ok(h2_stream) => return Ok(h2_stream),
            Err(dialing) => dialing,
        };
        let _dialing = dialing.lock().await;
        match self.take(shard, address, false) {
            Ok(h2_stream) => Ok(h2_stream),
            Err(_) => self.dial(shard, machine, address).await,
        }
    }

    /// Reserves a stream on an open connection, or returns the lock under which a new one is opened.
    fn take(
        &self,
        shard: usize,
        address: Destination,
        reused: bool,
    ) -> Result<H2Stream, Arc<tokio::sync::Mutex<()>>> {
        self.with(shard, |shard| {
            let connections = shard.entry(address).or_default();
            connections.open.retain(|h2_connection| !h2_connection.sender.is_closed());
            let with_room = connections.open.iter().find(|h2_connection| h2_connection.has_room());
            match with_room {
                Some(h2_connection) => Ok(H2Stream::new(h2_connection, reused)),
                None => Err(Arc::clone(&connections.dialing)),
            }
        })
    }

    async fn dial(
        self: &Arc<Self>,
        shard: usize,
        machine: &LocalMachine,
        address: Destination,
    ) -> Result<H2Stream, ConnectError> {
        let (stream, connection_guard) = connect::tcp(machine, address, self.connect_timeout).await?;
        let (sender, mut connection) = Builder::new(Tasks(self.tasks.clone()))
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(STREAM_WINDOW * STREAMS as u32)
            .max_header_list_size(u32::try_from(self.max_head).unwrap_or(u32::MAX))
            .max_send_buf_size(SEND_BUFFER)
            .keep_alive_interval(PING_TIMEOUT)
            .keep_alive_timeout(PING_TIMEOUT)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| ConnectError::other(machine, address, &error))?;
        let h2_connection = Arc::new(H2Connection {
            sender,
            address,
            load: AtomicUsize::new(0),
            limit: AtomicUsize::new(STREAMS),
            last_used_ms: AtomicU64::new(clock::monotonic_ms()),
        });
        let h2_stream = H2Stream::new(&h2_connection, false);
        self.with(shard, |shard| shard.entry(address).or_default().open.push(Arc::clone(&h2_connection)));
        let pool = Arc::clone(self);
        self.tasks.spawn(async move {
            let _connection_guard = connection_guard;
            let mut ended = pin!(std::future::poll_fn(|cx| {
                let polled = std::pin::Pin::new(&mut connection).poll(cx);
                h2_connection.limit.store(connection.current_max_send_streams(), Ordering::Relaxed);
                polled
            }));
            let ended = loop {
                tokio::select! {
                    biased;
                    ended = &mut ended => break ended,
                    () = tokio::time::sleep(pool.idle_timeout) => {
                        let is_unused = |connection: &H2Connection| connection.is_unused(pool.idle_timeout);
                        if pool.remove(shard, &h2_connection, is_unused) {
                            // This drops the last handle, which closes the connection.
                            break Ok(());
                        }
                    }
                }
            };
            pool.remove(shard, &h2_connection, |_| true);
            if let Err(error) = ended {
                // The requests on this connection got the same error and report it.
                tracing::debug!(%address, %error, "connection to a Machine ended");
            }
        });
        Ok(h2_stream)
    }

    /// Removes a connection if `condition` holds, and returns whether the connection was removed.
    fn remove(
        &self,
        shard: usize,
        h2_connection: &Arc<H2Connection>,
        condition: impl Fn(&H2Connection) -> bool,
    ) -> bool {
        self.with(shard, |shard| {
            let Some(connections) = shard.get_mut(&h2_connection.address) else { return false };
            let before = connections.open.len();
            connections.open.retain(|other| !(Arc::ptr_eq(other, h2_connection) && condition(h2_connection)));
            let removed = connections.open.len() < before;
            if connections.open.is_empty() && Arc::strong_count(&connections.dialing) == 1 {
                shard.remove(&h2_connection.address);
            }
            removed
        })
    }
}

/// Converts an HTTP/1.1 request head to HTTP/2 (RFC 9113 section 8.3.1).
pub(super) fn to_http2(request: &mut Request<RequestBody>, address: Destination) {
    *request.version_mut() = Version::HTTP_2;
    let headers = request.headers_mut();
    headers.remove(CONNECTION);
    headers.remove(TRANSFER_ENCODING);
    headers.remove(UPGRADE);
    let host = headers.remove(HOST);
    let host_authority = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let mut parts = Parts::default();
    parts.scheme = Some(Scheme::HTTP);
    parts.authority = host_authority.or_else(|| address.to_string().parse().ok());
    parts.path_and_query = request.uri().path_and_query().cloned();
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
}

/// Announces the trailers of gRPC, because HTTP/1 clients get only announced trailers.
fn announce_trailers(response: &mut Response<Incoming>) {
    let headers = response.headers_mut();
    let grpc = headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if grpc && !headers.contains_key(TRAILER) {
        headers.insert(TRAILER, GRPC_TRAILERS);
    }
}

/// Whether the Machine reported that it did not process a request: it refused the stream or sent GOAWAY (RFC
/// 9113 sections 5.4.1 and 6.8).
pub(crate) fn is_unprocessed(error: &hyper::Error) -> bool {
    let error = std::error::Error::source(error).and_then(|error| error.downcast_ref::<h2::Error>());
    error.is_some_and(|error| {
        let refused = error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM);
        error.is_remote() && (refused || error.is_go_away())
    })
}

/// Whether a request on a new connection failed because the Machine does not support HTTP/2: the Machine sent
/// something else, or nothing.
pub(crate) fn lacks_http2(error: &hyper::Error) -> bool {
    let error = std::error::Error::source(error).and_then(|error| error.downcast_ref::<h2::Error>());
    !error.is_some_and(|error| error.is_reset() || error.is_remote())
}
