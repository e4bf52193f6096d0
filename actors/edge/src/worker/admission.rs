//! The worker admits requests for the Machines of this node and sends them.
//!
//! The worker alone knows the exact load of a Machine. It admits a request with one compare-and-swap and
//! connects to the Machine before any of the body is read, so a refused request can be sent to another
//! Machine unchanged. Requests of this node's edge and of other edges take the same path.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::UPGRADE;
use http::{Method, Request, Response, StatusCode, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skein_clock as clock;
use skein_cluster::admission::{Admission, AdmissionRequest, admit};
use skein_cluster::backhaul::Backhaul;
use skein_cluster::metrics::{MachineConnection, MachineCounters};
use skein_cluster::{Destination, LocalMachine, LocalReader};
use skein_model::MachineId;
use skein_model::code::ErrorCode;
use skein_model::load::Permit;
use skein_model::region::Regions;
use skein_model::wire::{RefuseReason, Refused, Target};
use skein_splice::{Opaque, Stream};
use tokio_util::task::TaskTracker;

use crate::body::buffered::RequestBody;
use crate::body::error::BodyError;
use crate::protocol::http_validation;
use crate::shared::config::EdgeConfig;
use crate::shared::upgraded::UpgradedStream;
use crate::worker::hints::Hints;
use crate::worker::queue::Queue;
use crate::worker::statics::{self, FileBody};
use crate::worker::upstream::MachineStream;
use crate::worker::upstream::connect::{self, Connector};
use crate::worker::upstream::h1_pool::H1Pool;
use crate::worker::upstream::h2_pool::{self, H2Pool};
use crate::worker::upstream::h2_upgrade::{Handshake, HandshakeResponse};

/// Admits requests for the Machines of this node, and holds the connections to them.
#[derive(Debug)]
pub(crate) struct Worker {
    local: LocalReader,
    pool: Arc<H1Pool>,
    h2_pool: Arc<H2Pool>,
    tasks: TaskTracker,
    draining: AtomicBool,
    hints: Arc<Hints>,
    connector: Connector,
}

/// A request that a Machine has room for: the permit that counts it, and a connection to the Machine.
#[derive(Debug)]
pub(crate) struct AdmittedRequest {
    pub(crate) machine: Arc<LocalMachine>,
    permit: Permit,
    stream: MachineStream,
    /// Whether the connection was open before this request arrived.
    reused: bool,
    /// How long the connection was idle in the pool.
    idle_time: Duration,
    /// The pool that the connection returns to; `None` for HTTP/2.
    pool: Option<Arc<H1Pool>>,
    connector: Connector,
}

/// The reason why an admitted request got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SendFailure {
    pub(crate) code: ErrorCode,
    /// Whether the app may have seen the request.
    pub(crate) reached_app: bool,
    /// Whether the failure is not evidence against the Machine: it may have closed an idle connection at the
    /// same moment, or it said that it did not process the request.
    pub(crate) stale: bool,
}

impl Worker {
    pub(crate) fn new(
        config: &EdgeConfig,
        local: LocalReader,
        backhaul: Backhaul,
        queue: Arc<Queue>,
        regions: Arc<Regions>,
    ) -> Self {
        let tasks = TaskTracker::new();
        let hints = Hints {
            node: config.node,
            region: config.region,
            regions,
            local: local.clone(),
            backhaul,
            queue,
            tasks: tasks.clone(),
            useful: AtomicU64::new(0),
        };
        Self {
            local,
            pool: Arc::new(H1Pool::new(config.upstream_idle, tasks.clone())),
            h2_pool: Arc::new(H2Pool::new(config, tasks.clone())),
            tasks,
            draining: AtomicBool::new(false),
            hints: Arc::new(hints),
            connector: Connector { timeout: config.connect_timeout, max_head: config.max_head },
        }
    }

    pub(crate) fn local(&self) -> &LocalReader {
        &self.local
    }

    pub(crate) fn pool(&self) -> &H1Pool {
        &self.pool
    }

    /// The number of hints about free capacity that reached an edge, this one included, with a waiting
    /// request.
    pub(crate) fn hints(&self) -> &AtomicU64 {
        &self.hints.useful
    }

    /// Tracks background tasks, for example those that drive connections and send bodies.
    pub(crate) fn tasks(&self) -> &TaskTracker {
        &self.tasks
    }

    pub(crate) fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::Release);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Admits a request or connection for a Machine of the app, unless this node drains.
    ///
    /// # Errors
    /// [`Refused`]: nothing reached the Machine.
    pub(crate) fn admit(
        &self,
        admission_request: AdmissionRequest,
        now: Instant,
    ) -> Result<Admission, Refused> {
        if self.is_draining() {
            return Err(Refused { reason: RefuseReason::Draining, age_ms: 0, load: 0 });
        }
        admit(&self.local.load(), admission_request, now).inspect_err(|refused| {
            if refused.reason == RefuseReason::Full {
                self.hints.watch(admission_request);
            }
        })
    }

    /// Admits a request and provides a connection that is ready for the request's head.
    ///
    /// # Errors
    /// [`Refused`]: nothing reached the Machine.
    pub(crate) async fn admit_request(
        &self,
        admission_request: AdmissionRequest,
        now: Instant,
    ) -> Result<AdmittedRequest, Refused> {
        let Admission { machine, service, permit } = self.admit(admission_request, now)?;
        let Endpoint { address, counts_open, http2 } = endpoint(&machine, service, admission_request.port)?;
        let connector = self.connector;
        let pool = (!http2).then(|| Arc::clone(&self.pool));
        let pooled = pool.as_ref().and_then(|pool| match counts_open {
            true => pool.take_from_any(address, now),
            false => pool.take(address, now),
        });
        if let Some((idle_time, connection)) = pooled {
            let stream = MachineStream::Http1(connection);
            return Ok(AdmittedRequest { machine, permit, stream, reused: true, idle_time, pool, connector });
        }
        // Boxed: this future is large, and most requests do not need it.
        let stream = match http2 {
            true => Box::pin(self.h2_pool.reserve(&machine, address))
                .await
                .map(|stream| (stream.reused, MachineStream::Http2(stream))),
            false => Box::pin(connector.http1(&machine, address))
                .await
                .map(|connection| (false, MachineStream::Http1(connection))),
        };
        match stream {
            Ok((reused, stream)) => Ok(AdmittedRequest {
                machine,
                permit,
                stream,
                reused,
                idle_time: Duration::ZERO,
                pool,
                connector,
            }),
            Err(error) => Err(Refused { reason: error.reason(), age_ms: 0, load: permit.in_flight() - 1 }),
        }
    }

    /// Admits a raw TCP connection and connects to the Machine.
    ///
    /// # Errors
    /// [`Refused`]: nothing reached the Machine.
    pub(crate) async fn admit_connection(
        &self,
        admission_request: AdmissionRequest,
    ) -> Result<(Arc<LocalMachine>, (Permit, MachineConnection), tokio::net::TcpStream), Refused> {
        let Admission { machine, service, permit } = self.admit(admission_request, clock::now())?;
        let Endpoint { address, .. } = endpoint(&machine, service, admission_request.port)?;
        let (stream, connection_guard) = connect::tcp(&machine, address, self.connector.timeout)
            .await
            .map_err(|error| Refused { reason: error.reason(), age_ms: 0, load: permit.in_flight() - 1 })?;
        Ok((machine, (permit, connection_guard), stream))
    }
}

/// The log target for refusals. They are logged at DEBUG, because a full Machine refuses often.
const REFUSED: &str = "skein::refused";

/// Logs a refusal with the request's id, so that it can be compared with the output of `skein explain`.
pub(crate) fn log_refusal(request: &str, admission_request: AdmissionRequest, refused: &Refused) {
    let machine = match admission_request.target {
        Target::Machine(machine) => Some(tracing::field::display(machine)),
        Target::Any => None,
    };
    let Refused { reason, load, age_ms } = refused;
    let edge = admission_request.edge.0;
    tracing::debug!(target: REFUSED, request, machine, edge, ?reason, load, age_ms, "refused");
}

/// The address and protocol of a Machine's service.
struct Endpoint {
    address: Destination,
    /// Whether the service's hard limit counts open connections. Idle connections in the pool then count as
    /// well.
    counts_open: bool,
    /// Whether the service is configured for HTTP/2 (`h2_backend`).
    http2: bool,
}

fn endpoint(machine: &LocalMachine, service: usize, port: u16) -> Result<Endpoint, Refused> {
    let refused = Refused { reason: RefuseReason::NoService, age_ms: 0, load: 0 };
    let service = machine.config.services.get(service).ok_or(refused.clone())?;
    let address = machine.upstream.destination(service.internal_port).ok_or(refused)?;
    let options = service.port(port).and_then(|port| port.http_options.as_ref());
    let http2 = options.is_some_and(|options| options.h2_backend);
    Ok(Endpoint { address, counts_open: service.limits_connections(), http2 })
}

impl AdmittedRequest {
    pub(crate) fn machine(&self) -> MachineId {
        self.machine.id
    }

    /// The number of requests in flight at the Machine, this request included.
    pub(crate) fn load(&self) -> u32 {
        self.permit.in_flight()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.stream.address().address
    }

    /// Replaces the connection with a new one. The Machine may be closing the idle connection at this moment,
    /// and a request that is not idempotent cannot be repeated if it is lost.
    async fn reconnect(&mut self) {
        let address = self.stream.address();
        // If the Machine accepts no new connection, keep the old one, which usually still works.
        if let Ok(connection) = self.connector.http1(&self.machine, address).await {
            self.stream = MachineStream::Http1(connection);
            self.reused = false;
        }
    }

    /// Sends the request, waits for the response's head, and also returns the Machine's load at that time. If
    /// the response comes before the request is sent completely, `tasks` runs the rest of the upload.
    ///
    /// # Errors
    /// [`SendFailure`]. The permit is released.
    pub(crate) async fn send(
        mut self,
        // Boxed: each future that it passes through would keep room for it, and they are all copied as a whole.
        mut request: Box<Request<RequestBody>>,
        tasks: &TaskTracker,
    ) -> Result<(Response<MachineBody>, u32), SendFailure> {
        if let Some(file) = self.machine.statics.as_ref().and_then(|files| statics::look_up(files, &request))
            && let Some(response) = file.await
        {
            return Ok(self.answer_with_file(response));
        }
        if self.idle_time > MAX_TRUSTED_IDLE && !request.method().is_idempotent() {
            Box::pin(self.reconnect()).await;
        }
        let began = clock::now();
        let request_done = request.body().done();
        let awaits_continue = request.body().awaits_continue();
        let is_http2 = matches!(self.stream, MachineStream::Http2(_));
        let result = match &mut self.stream {
            MachineStream::Http1(connection) => {
                // The Machine gets HTTP/1.1, whichever version the client uses.
                *request.version_mut() = Version::HTTP_11;
                connection.send(request).await
            }
            // Boxed: these futures are large, and most requests do not need them.
            MachineStream::Http2(_)
                if request.method() == Method::GET && request.headers().contains_key(UPGRADE) =>
            {
                Box::pin(self.send_upgrade(request, tasks)).await
            }
            MachineStream::Http2(stream) => Box::pin(stream.send(*request)).await,
        };
        let response = result.map_err(|mut error| {
            let unsent = error.take_message().is_some();
            let error = error.into_error();
            if is_http2 && !self.reused && h2_pool::lacks_http2(&error) {
                return SendFailure { code: ErrorCode::PU01, reached_app: !unsent, stale: false };
            }
            send_failure(&error, !unsent, self.reused)
        })?;
        let load = self.permit.in_flight();
        let (mut head, incoming) = response.into_parts();
        if let Err(error) = http_validation::check_response(&mut head.headers) {
            tracing::debug!(machine = %self.machine.id, %error, "a Machine's response is refused");
            return Err(SendFailure { code: ErrorCode::PU02, reached_app: true, stale: false });
        }
        if head.status.is_server_error() {
            self.machine.counters.server_errors.record();
        }
        // A connection with an HTTP/1.0 response is not reused.
        let reusable = head.version == Version::HTTP_11;
        let mut stream = self.stream;
        // A client that still waits for `100 Continue` sends no body after the response.
        if !is_done(request_done.as_ref())
            && !awaits_continue.is_some_and(|awaits_continue| awaits_continue())
        {
            stream.detach(tasks);
        }
        let pool = self.pool.filter(|_| reusable);
        let timer =
            ResponseTimer { counters: Arc::clone(&self.machine.counters), began, status: head.status };
        let exchange = Exchange { permit: self.permit, stream, pool, request_done, _timer: timer };
        let mut body = MachineBody { content: Content::Process(incoming), exchange: Some(exchange) };
        if body.is_end_stream() && head.status != StatusCode::SWITCHING_PROTOCOLS {
            body.complete();
        }
        Ok((Response::from_parts(head, body), load))
    }

    /// Asks a port with `h2_backend` for an upgrade. If the app takes none, it gets an ordinary request.
    #[expect(clippy::result_large_err, reason = "hyper's error gives the request back")]
    async fn send_upgrade(
        &mut self,
        request: Box<Request<RequestBody>>,
        tasks: &TaskTracker,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        let handshake = Handshake {
            target: request.uri(),
            headers: request.headers(),
            machine: &self.machine,
            address: self.stream.address(),
            connector: self.connector,
            tasks,
        };
        match handshake.send().await {
            Ok(HandshakeResponse { response, connection }) => {
                if let Some(connection) = connection {
                    self.stream = MachineStream::Http1(connection);
                }
                return Ok(response);
            }
            Err(error) => tracing::debug!(machine = %self.machine.id, %error, "a Machine takes no upgrade"),
        }
        match &mut self.stream {
            MachineStream::Http1(connection) => connection.send(request).await,
            MachineStream::Http2(stream) => stream.send(*request).await,
        }
    }

    /// The file counts as a request of the Machine, which therefore does not stop while it is sent.
    fn answer_with_file(self, response: Response<FileBody>) -> (Response<MachineBody>, u32) {
        let Self { machine, permit, stream, pool, reused, idle_time, .. } = self;
        let now = clock::now();
        // A new connection is closed: a server that serves one connection at a time would wait on it for a request.
        if let (MachineStream::Http1(connection), Some(pool), true) = (stream, pool, reused) {
            pool.put(connection, now.checked_sub(idle_time).unwrap_or(now));
        }
        let load = permit.in_flight();
        let status = response.status();
        let timer = ResponseTimer { counters: Arc::clone(&machine.counters), began: now, status };
        let content = |body| Content::File(Box::new(CountedFile { body, _permit: permit, _timer: timer }));
        (response.map(|body| MachineBody { content: content(body), exchange: None }), load)
    }
}

/// Idle time up to which a connection is assumed to be open: web servers wait 2 s or longer for the next
/// request.
const MAX_TRUSTED_IDLE: Duration = Duration::from_secs(1);

/// Whether the request's body was sent, or the request has none.
fn is_done(request_done: Option<&Arc<AtomicBool>>) -> bool {
    request_done.is_none_or(|done| done.load(Ordering::Acquire))
}

fn send_failure(error: &hyper::Error, sent: bool, reused: bool) -> SendFailure {
    if h2_pool::is_unprocessed(error) {
        return SendFailure { code: ErrorCode::PU02, reached_app: false, stale: true };
    }
    let broke_off = !error.is_parse() && !error.is_user() && !error.is_body_write_aborted();
    SendFailure { code: ErrorCode::PU02, reached_app: sent, stale: reused && (!sent || broke_off) }
}

/// The body of a Machine's response. The permit is released when the body ends or is dropped. The connection
/// returns to the pool only if both the request and the response are complete.
#[derive(Debug)]
pub(crate) struct MachineBody {
    content: Content,
    exchange: Option<Exchange>,
}

#[derive(Debug)]
enum Content {
    Process(Incoming),
    File(Box<CountedFile>),
}

#[derive(Debug)]
struct CountedFile {
    body: FileBody,
    _permit: Permit,
    _timer: ResponseTimer,
}

/// What a request holds until its response is complete.
#[derive(Debug)]
struct Exchange {
    permit: Permit,
    stream: MachineStream,
    /// The pool that the connection returns to, if it can be reused.
    pool: Option<Arc<H1Pool>>,
    request_done: Option<Arc<AtomicBool>>,
    _timer: ResponseTimer,
}

/// Records a Machine's response and its duration when it is dropped, at the end of the response.
#[derive(Debug)]
struct ResponseTimer {
    counters: Arc<MachineCounters>,
    began: Instant,
    status: StatusCode,
}

impl Drop for ResponseTimer {
    fn drop(&mut self) {
        let took = clock::now().saturating_duration_since(self.began);
        self.counters.responses.of(&self.status.as_u16()).add(took);
    }
}

impl MachineBody {
    /// The upgraded connection after a 101 response, with the permit that counts it. `None` if the Machine
    /// closed the connection before the upgrade was complete.
    pub(crate) async fn upgrade(
        mut self,
        upgrade: OnUpgrade,
        is_websocket: bool,
    ) -> Option<(Box<dyn Stream>, Permit)> {
        let Exchange { permit, stream, .. } = self.exchange.take()?;
        match stream {
            MachineStream::Http1(connection) => connection.run_to_end().await,
            MachineStream::Http2(_) => {
                return Some((Box::new(Opaque(TokioIo::new(upgrade.await.ok()?))), permit));
            }
        }
        let mut upgraded = UpgradedStream::<connect::H1Stream>::new(upgrade.await.ok()?);
        // The close frame of a WebSocket is read like an early response.
        if !is_websocket {
            upgraded.stream.report_write_errors();
        }
        Some((Box::new(upgraded), permit))
    }

    fn complete(&mut self) {
        let Some(Exchange { permit, stream, pool, request_done, _timer }) = self.exchange.take() else {
            return;
        };
        if let (MachineStream::Http1(connection), Some(pool), true) =
            (stream, pool, is_done(request_done.as_ref()))
        {
            pool.put(connection, clock::now());
        }
        // Release the permit only after the connection is in the pool. The next request under a hard limit
        // then finds the connection there and does not open another.
        drop(permit);
    }
}

impl Body for MachineBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        let polled = match (&mut this.exchange, &mut this.content) {
            (Some(exchange), Content::Process(incoming)) => exchange.stream.poll_body(incoming, cx),
            (_, Content::File(file)) => return file.body.poll_frame(cx),
            (None, Content::Process(_)) => return Poll::Ready(None),
        };
        match ready!(polled) {
            Some(Ok(frame)) => {
                // Trailers are the last frame, and the caller may not poll again after them.
                if self.is_end_stream() || frame.is_trailers() {
                    self.complete();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Some(Err(_)) => {
                self.exchange = None;
                Poll::Ready(Some(Err(BodyError::Upstream)))
            }
            None => {
                self.complete();
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Process(incoming) => incoming.is_end_stream(),
            Content::File(file) => file.body.left == 0,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Process(incoming) => incoming.size_hint(),
            Content::File(file) => SizeHint::with_exact(file.body.left),
        }
    }
}
