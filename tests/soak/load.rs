//! Sends requests at a fixed rate, without waiting for earlier responses, over kept and new connections, as
//! many clients behind an anycast proxy would. A withdrawn edge gets no new connections; its existing
//! connections are used until the edge closes them.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::connection::{Connection, RequestError};
use crate::support::{Request, TIMEOUT, eventually, now};
use crate::websocket::{CloseReason, WebSocket};

/// The maximum number of requests in flight. Further requests are delayed.
const MAX_IN_FLIGHT: usize = 400;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of rarely used connections of each edge. They are idle for seconds, so a drain can close them
/// between two requests.
const MOSTLY_IDLE_CONNECTIONS: usize = 6;

/// The number of WebSockets that are open at any time.
const WEB_SOCKETS: usize = 12;
/// The number of slow requests that are always in flight, so that every drain and restart affects some of
/// them.
const SLOW: usize = 9;

/// The distance between the number ranges of the slow requests.
const SLOW_NUMBER_RANGE: u64 = 1 << 40;

/// The kind of connection that a request uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionUse {
    /// A new connection for each request.
    New,
    /// A kept connection that is used often.
    Busy,
    /// A kept connection that is idle for seconds between requests.
    MostlyIdle,
}

/// The path of a request and the connection that it uses.
#[derive(Debug, Clone, Copy)]
struct RequestKind {
    connection_use: ConnectionUse,
    path: &'static str,
}

/// Which kinds of traffic a load includes besides `GET` requests with short responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// WebSockets and larger bodies.
    All,
    /// None. All responses are short, so that a killed Machine interrupts no response that has started, and
    /// no request may fail.
    Repeatable,
}

impl RequestKind {
    /// Most requests are short, and some return a larger body.
    fn of(number: u64, traffic: Traffic) -> Self {
        let (connection_use, path) = match number % 50 {
            1 => (ConnectionUse::MostlyIdle, "/"),
            2 if traffic == Traffic::All => (ConnectionUse::Busy, "/bytes/100000"),
            rest if rest % 5 == 0 => (ConnectionUse::New, "/"),
            _ => (ConnectionUse::Busy, "/"),
        };
        Self { connection_use, path }
    }
}

#[derive(Debug, Default)]
pub(crate) struct LoadResults {
    pub(crate) answered: u64,
    /// Requests that were sent late because too many were in flight.
    pub(crate) delayed: u64,
    /// Connections that were opened.
    pub(crate) opened: u64,
    /// Connections that the server ended with `Connection: close` in a response.
    pub(crate) closed_by_header: u64,
    /// Kept connections that were already closed when a request needed one.
    pub(crate) found_closed: u64,
    /// Requests that were sent again, as a browser does (RFC 9112, section 9.3.1): the edge had closed the
    /// kept connection cleanly before the first byte of a response.
    pub(crate) retried: u64,
    /// WebSockets that were opened.
    pub(crate) web_sockets: u64,
    /// WebSockets that were closed with code 1012 and opened again.
    pub(crate) restarted: u64,
    /// WebSocket messages that were echoed.
    pub(crate) echoed: u64,
    /// When and why requests failed.
    pub(crate) failed: Vec<String>,
    /// The time from when each request was due until the end of its response, in milliseconds, without the
    /// slow requests.
    pub(crate) response_times_ms: Vec<f64>,
}

impl LoadResults {
    /// Returns the response time that this share of the requests did not exceed, in milliseconds.
    pub(crate) fn quantile(&self, share: f64) -> f64 {
        let mut sorted = self.response_times_ms.clone();
        sorted.sort_by(f64::total_cmp);
        let index = ((sorted.len() as f64 * share) as usize).min(sorted.len().saturating_sub(1));
        sorted.get(index).copied().unwrap_or_default()
    }
}

struct Edge {
    address: SocketAddr,
    announced: AtomicBool,
    opening: AtomicUsize,
    busy: Mutex<VecDeque<Connection>>,
    mostly_idle: Mutex<VecDeque<Connection>>,
}

impl Edge {
    fn pool(&self, connection_use: ConnectionUse) -> Option<&Mutex<VecDeque<Connection>>> {
        match connection_use {
            ConnectionUse::New => None,
            ConnectionUse::Busy => Some(&self.busy),
            ConnectionUse::MostlyIdle => Some(&self.mostly_idle),
        }
    }

    fn is_announced(&self) -> bool {
        self.announced.load(Ordering::SeqCst)
    }
}

struct LoadGenerator {
    edges: Vec<Edge>,
    tally: Mutex<LoadResults>,
    /// A description of the test's current step, for failure messages.
    phase: Mutex<String>,
    began: Instant,
}

pub(crate) struct Load {
    generator: Arc<LoadGenerator>,
    stop: CancellationToken,
    thread: std::thread::JoinHandle<()>,
}

impl Load {
    /// Sends `rate` requests per second to these edges until [`Self::stop`] is called.
    pub(crate) fn start(edges: &[SocketAddr], rate: f64, traffic: Traffic) -> Self {
        let edge = |address: &SocketAddr| Edge {
            address: *address,
            announced: true.into(),
            opening: 0.into(),
            busy: Mutex::default(),
            mostly_idle: Mutex::default(),
        };
        let generator = Arc::new(LoadGenerator {
            edges: edges.iter().map(edge).collect(),
            tally: Mutex::default(),
            phase: Mutex::default(),
            began: now(),
        });
        let stop = CancellationToken::new();
        let shared = Arc::clone(&generator);
        let stopped = stop.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let thread =
            std::thread::spawn(move || runtime.block_on(send_requests(shared, rate, traffic, stopped)));
        Self { generator, stop, thread }
    }

    /// Sets the description of the test's current step.
    pub(crate) fn phase(&self, description: String) {
        *self.generator.phase.lock().unwrap() = description;
    }

    /// Stops opening connections to an edge. Returns when no connection is being opened.
    pub(crate) fn withdraw(&self, edge: usize) {
        let edge = &self.generator.edges[edge];
        edge.announced.store(false, Ordering::SeqCst);
        eventually("connections are open", TIMEOUT, || match edge.opening.load(Ordering::SeqCst) {
            0 => Ok(()),
            opening => Err(opening),
        });
    }

    /// Opens connections to an edge again.
    pub(crate) fn announce(&self, edge: usize) {
        self.generator.edges[edge].announced.store(true, Ordering::SeqCst);
    }

    /// Returns the number of requests that have failed so far.
    pub(crate) fn failed(&self) -> usize {
        self.generator.tally.lock().unwrap().failed.len()
    }

    /// Returns when and why requests failed, without the first `skipped` failures.
    pub(crate) fn failures(&self, skipped: usize) -> Vec<String> {
        self.generator.tally.lock().unwrap().failed.iter().skip(skipped).cloned().collect()
    }

    /// Stops the load, waits for the requests in flight, and returns the results.
    pub(crate) fn stop(self) -> LoadResults {
        self.stop.cancel();
        self.thread.join().expect("the load ran to its end");
        std::mem::take(&mut *self.generator.tally.lock().unwrap())
    }
}

async fn send_requests(generator: Arc<LoadGenerator>, rate: f64, traffic: Traffic, stop: CancellationToken) {
    let mut background = JoinSet::new();
    for first_edge in 0..SLOW {
        let generator = Arc::clone(&generator);
        let stop = stop.clone();
        background.spawn(async move {
            let kind = RequestKind { connection_use: ConnectionUse::Busy, path: "/slow?ms=800" };
            for number in ((1 + first_edge as u64) * SLOW_NUMBER_RANGE..).take_while(|_| !stop.is_cancelled())
            {
                if !generator.send_request(kind, first_edge, number, None).await {
                    return;
                }
            }
        });
    }
    for first_edge in 0..if traffic == Traffic::All { WEB_SOCKETS } else { 0 } {
        let generator = Arc::clone(&generator);
        let stop = stop.clone();
        background.spawn(async move {
            if let Err(reason) = generator.web_socket(first_edge, &stop).await {
                generator.fail(&format!("WebSocket {first_edge}"), reason);
            }
        });
    }
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / rate));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut requests = JoinSet::new();
    for number in 0.. {
        let due = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            due = ticks.tick() => due,
        };
        while requests.try_join_next().is_some() {}
        if requests.len() >= MAX_IN_FLIGHT {
            generator.tally.lock().unwrap().delayed += 1;
            requests.join_next().await;
        }
        let generator = Arc::clone(&generator);
        requests.spawn(async move {
            generator
                .send_request(RequestKind::of(number, traffic), (number / 5) as usize, number, Some(due))
                .await;
        });
    }
    while requests.join_next().await.is_some() {}
    while background.join_next().await.is_some() {}
}

impl LoadGenerator {
    fn fail(&self, description: &str, reason: String) {
        let at = now().saturating_duration_since(self.began).as_secs_f64();
        let phase = self.phase.lock().unwrap().clone();
        self.tally.lock().unwrap().failed.push(format!("{at:.3} s, {description}, {phase}: {reason}"));
    }

    /// Sends one request and records its result and the time since it was due. Returns whether it succeeded.
    async fn send_request(
        &self,
        kind: RequestKind,
        first_edge: usize,
        number: u64,
        due: Option<tokio::time::Instant>,
    ) -> bool {
        let description = format!("request {number} of {}", kind.path);
        let reason = match tokio::time::timeout(REQUEST_TIMEOUT, self.request(kind, first_edge, number)).await
        {
            Ok(Ok(())) => {
                let mut tally = self.tally.lock().unwrap();
                tally.answered += 1;
                tally.response_times_ms.extend(due.map(|due| due.elapsed().as_secs_f64() * 1e3));
                return true;
            }
            Ok(Err(reason)) => reason,
            Err(_) => format!("no answer within {REQUEST_TIMEOUT:?}"),
        };
        self.fail(&description, reason);
        false
    }

    async fn request(
        &self,
        RequestKind { connection_use, path }: RequestKind,
        first_edge: usize,
        number: u64,
    ) -> Result<(), String> {
        loop {
            let (edge, mut connection, reused) = self.connection(connection_use, first_edge).await?;
            let address = edge.address;
            match connection.get(path, number).await {
                Ok(is_last) => {
                    if is_last {
                        self.tally.lock().unwrap().closed_by_header += 1;
                    } else if let Some(pool) = edge.pool(connection_use) {
                        pool.lock().unwrap().push_back(connection);
                    }
                    return Ok(());
                }
                Err(RequestError::Closed) if reused => self.tally.lock().unwrap().retried += 1,
                Err(broken) => {
                    let which = if reused { "a kept" } else { "a new" };
                    return Err(format!("{which} connection to {address}: {broken:?}"));
                }
            }
        }
    }

    /// Returns a connection, and whether it has carried requests before.
    async fn connection(
        &self,
        connection_use: ConnectionUse,
        first_edge: usize,
    ) -> Result<(&Edge, Connection, bool), String> {
        for turn in 0..self.edges.len() {
            let edge = &self.edges[(first_edge + turn) % self.edges.len()];
            if let Some(connection) = self.reuse_connection(edge, connection_use)? {
                return Ok((edge, connection, true));
            }
            if edge.is_announced() {
                return Ok((edge, self.open(edge).await?, false));
            }
        }
        Err("no edge is announced".to_owned())
    }

    async fn open(&self, edge: &Edge) -> Result<Connection, String> {
        edge.opening.fetch_add(1, Ordering::SeqCst);
        let opened = Connection::open(edge.address).await;
        edge.opening.fetch_sub(1, Ordering::SeqCst);
        self.tally.lock().unwrap().opened += 1;
        opened.map_err(|error| format!("no connection to {}: {error}", edge.address))
    }

    /// Keeps a WebSocket open until `stop`. Opens a new one when it is closed with code 1012.
    async fn web_socket(&self, first_edge: usize, stop: &CancellationToken) -> Result<(), String> {
        loop {
            let (edge, connection, _) = self.connection(ConnectionUse::New, first_edge).await?;
            let upgrade = WebSocket::upgrade(connection.into_stream());
            let upgraded = match tokio::time::timeout(REQUEST_TIMEOUT, upgrade).await {
                Ok(upgraded) => {
                    upgraded.map_err(|reason| format!("no upgrade by {}: {reason}", edge.address))?
                }
                Err(_) => return Err(format!("no upgrade by {} within {REQUEST_TIMEOUT:?}", edge.address)),
            };
            let mut echoed = 0;
            let ended = upgraded.exchange_messages(stop, &mut echoed).await;
            let mut tally = self.tally.lock().unwrap();
            tally.web_sockets += 1;
            tally.echoed += echoed;
            match ended.map_err(|reason| format!("at {}: {reason}", edge.address))? {
                CloseReason::Stopped => return Ok(()),
                CloseReason::Restart => tally.restarted += 1,
            }
        }
    }

    /// Returns a kept connection that is still open.
    fn reuse_connection(
        &self,
        edge: &Edge,
        connection_use: ConnectionUse,
    ) -> Result<Option<Connection>, String> {
        let Some(pool) = edge.pool(connection_use) else { return Ok(None) };
        loop {
            let mut pool = pool.lock().unwrap();
            if connection_use == ConnectionUse::MostlyIdle
                && edge.is_announced()
                && pool.len() < MOSTLY_IDLE_CONNECTIONS
            {
                return Ok(None);
            }
            let Some(connection) = pool.pop_front() else { return Ok(None) };
            drop(pool);
            match connection.is_open() {
                Ok(true) => return Ok(Some(connection)),
                Ok(false) => self.tally.lock().unwrap().found_closed += 1,
                Err(broken) => return Err(format!("a kept connection to {}: {broken:?}", edge.address)),
            }
        }
    }
}

/// Returns the request rate for a load test: `target`, or in an unoptimized build at most a quarter of the
/// measured capacity.
pub(crate) fn rate(edges: &[SocketAddr], target: f64) -> f64 {
    if !cfg!(debug_assertions) {
        return target;
    }
    const REQUESTS_PER_CLIENT: usize = 60;
    let began = now();
    let clients = || edges.iter().chain(edges);
    std::thread::scope(|scope| {
        for edge in clients() {
            scope.spawn(move || {
                (0..REQUESTS_PER_CLIENT).for_each(|_| drop(Request::get(*edge, "/").expect_success()))
            });
        }
    });
    let capacity = (clients().count() * REQUESTS_PER_CLIENT) as f64
        / now().saturating_duration_since(began).as_secs_f64();
    eprintln!("load: {capacity:.0} requests/s over new connections is the capacity of this host");
    target.min(capacity / 4.0)
}
