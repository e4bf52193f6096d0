//! Upstream servers with a cache, built from addresses or from `/etc/resolv.conf`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle as _, FirstAnswer as _};
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{DnsRequestOptions, Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, Record, RecordType};
use hickory_resolver::{NameServerPool, PoolContext, ResponseCache, TlsConfig, TtlConfig};
use skein_clock as clock;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// The timeout for a query, including the lookups for the targets of CNAMEs. Most clients repeat their query
/// after 5 seconds. Answers that arrived before the timeout are then in the cache.
pub(super) const TIMEOUT: Duration = Duration::from_millis(4_500);
/// The time that a server has for its answer before the next server is asked too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(250);
/// The time that a server has for its answer before that of a later server is used. The first server may be the only
/// one that knows a name, or have another address for it.
const PATIENCE: Duration = Duration::from_secs(2);
/// The longest TTL of an answer that is not from the first server, in seconds.
const SPARE_TTL: u32 = 5;
/// The time that a server has for its answer to a query with EDNS, until it has answered one. Some servers
/// and firewalls drop such queries.
const EDNS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after which a server that answers only without EDNS is asked with EDNS again, in milliseconds.
const WITHOUT_EDNS_MS: u64 = 600_000;
/// The size of the cache, in answers.
const CACHE_SIZE: u64 = 4_096;
/// The maximum number of queries in flight on one TCP connection to a server. All clients share the
/// connection, so this number must be far above the limit for one client. hickory's default of 32 is below
/// that limit.
const MAX_IN_FLIGHT_PER_CONNECTION: usize = 4_096;

/// The reason why the upstream servers cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// `/etc/resolv.conf` cannot be used.
    #[error("this host's resolver configuration can't be used: {0}; set `dns.upstreams` in node.toml")]
    System(NetError),
    /// The resolver cannot be initialized.
    #[error("create the resolver for upstream DNS servers")]
    Setup(#[source] NetError),
}

/// The tasks that ask servers. Each returns the index of its server, and the result.
type Queries = JoinSet<(usize, Result<Message, NetError>)>;

/// Upstream servers and their cached answers.
pub(super) struct Servers {
    servers: Vec<Arc<Server>>,
    /// Queries that no client waits for any more. Their late answers show that a silent server is back.
    unanswered: Mutex<Queries>,
    cache: ResponseCache,
}

/// A single upstream server.
///
/// Each pool contains only this server. With several servers, hickory's pool fails as soon as one of them
/// refuses the query or a second one sends a truncated answer.
struct Server {
    /// For queries with EDNS.
    pool: NameServerPool<TokioRuntimeProvider>,
    /// For queries without EDNS. A pool sends equal queries only once, even if just one of them has EDNS.
    pool_without_edns: NameServerPool<TokioRuntimeProvider>,
    request_options: DnsRequestOptions,
    /// Whether the server has exceeded [`PATIENCE`], and has not responded since. It is still asked in its turn, but the
    /// answer of a later server does not wait for it.
    is_silent: AtomicBool,
    has_answered_edns: AtomicBool,
    /// Until this time of [`clock::monotonic_ms`], queries are sent without EDNS.
    without_edns_until_ms: AtomicU64,
}

/// The addresses of upstream servers, which resolve public names.
#[derive(Clone)]
pub struct Upstream {
    servers: Vec<NameServerConfig>,
    context: Arc<PoolContext>,
    /// Whether the addresses are those of `/etc/resolv.conf`.
    pub(crate) is_of_system: bool,
}

impl fmt::Debug for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Upstream")
    }
}

impl Upstream {
    /// Uses these servers.
    pub fn new(servers: &[SocketAddr]) -> Result<Self, UpstreamError> {
        let server = |address: &SocketAddr| {
            let mut server = NameServerConfig::udp_and_tcp(address.ip());
            for connection in &mut server.connections {
                connection.port = address.port();
            }
            server
        };
        Self::from_configs(servers.iter().map(server).collect(), false)
    }

    /// Uses the servers in this host's `/etc/resolv.conf`. The DNS actor follows changes of the file.
    pub fn system() -> Result<Self, UpstreamError> {
        let (config, _) = hickory_resolver::system_conf::read_system_conf().map_err(UpstreamError::System)?;
        Self::from_configs(config.name_servers, true)
    }

    fn from_configs(servers: Vec<NameServerConfig>, is_of_system: bool) -> Result<Self, UpstreamError> {
        let mut options = ResolverOpts::default();
        options.timeout = TIMEOUT;
        options.attempts = 1;
        options.edns0 = true;
        options.max_active_requests = MAX_IN_FLIGHT_PER_CONNECTION;
        let context = Arc::new(PoolContext::new(options, TlsConfig::new().map_err(UpstreamError::Setup)?));
        Ok(Self { servers, context, is_of_system })
    }

    /// The addresses, separated by spaces.
    pub(crate) fn addresses(&self) -> String {
        self.servers.iter().map(|server| server.ip.to_string()).collect::<Vec<_>>().join(" ")
    }
}

impl Servers {
    /// The servers of `upstream`, with an empty cache.
    pub(super) fn new(Upstream { servers, context, .. }: &Upstream) -> Self {
        let mut request_options = DnsRequestOptions::default();
        request_options.edns_payload_len = context.options.edns_payload_len;
        let cache = ResponseCache::new(CACHE_SIZE, TtlConfig::from_opts(&context.options));
        let pool = |config: NameServerConfig| {
            NameServerPool::from_config([config], Arc::clone(context), TokioRuntimeProvider::default())
        };
        let server = |config: NameServerConfig| {
            Arc::new(Server {
                pool: pool(config.clone()),
                pool_without_edns: pool(config),
                request_options,
                is_silent: AtomicBool::new(false),
                has_answered_edns: AtomicBool::new(false),
                without_edns_until_ms: AtomicU64::new(0),
            })
        };
        let servers = servers.iter().cloned().map(server).collect();
        Self { servers, unanswered: Mutex::default(), cache }
    }

    /// Returns the name and the records of the answer, CNAMEs included. `delay` is an injected fault, which
    /// postpones answers that are not cached.
    ///
    /// # Errors
    /// [`NetError`], also when the name has no such record.
    pub(super) async fn lookup(
        &self,
        name: Name,
        record_type: RecordType,
        delay: Duration,
    ) -> Result<(Name, Vec<Record>), NetError> {
        let query = Query::query(name.clone(), record_type);
        let message = match self.cache.get(&query, clock::now()) {
            Some(cached) => cached?,
            None => {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                self.ask(query).await?
            }
        };
        Ok((name, message.answers))
    }

    async fn ask(&self, query: Query) -> Result<Message, NetError> {
        let response = self.ask_in_turn(&query).await;
        if is_answer(&response) {
            self.cache.insert(query, response.clone(), clock::now());
        }
        response
    }

    /// Asks the servers in their order (`resolv.conf(5)`), and returns the answer of the first one that has one in time.
    /// The next server is asked as soon as one fails, or after [`NEXT_SERVER_DELAY`] without an answer.
    async fn ask_in_turn(&self, query: &Query) -> Result<Message, NetError> {
        let mut queries = Queries::new();
        // The servers that were asked and have no result yet, by index, with the end of their time.
        let mut awaited = BTreeMap::new();
        let mut answers = BTreeMap::new();
        let mut unasked = self.servers.iter().cloned().enumerate();
        let mut failure = Err(NetError::NoConnections);
        loop {
            let now = Instant::now();
            let mut wake_at = now + NEXT_SERVER_DELAY;
            for (index, _) in awaited.extract_if(.., |_: &usize, deadline| *deadline <= now) {
                self.servers[index].is_silent.store(true, Ordering::Relaxed);
            }
            if let Some(best) = answers.first_entry() {
                let index = *best.key();
                let mut earlier = awaited.range(..index);
                match earlier.find(|(index, _)| !self.servers[**index].is_silent.load(Ordering::Relaxed)) {
                    Some((_, deadline)) => wake_at = *deadline,
                    None if index == 0 => return best.remove(),
                    None => {
                        self.keep_unanswered(queries);
                        return with_spare_ttl(best.remove());
                    }
                }
            } else if let Some((index, server)) = unasked.next() {
                let query = query.clone();
                queries.spawn(async move { (index, server.ask(&query).await) });
                awaited.insert(index, now + PATIENCE);
            }
            match timeout_at(wake_at, queries.join_next()).await {
                Ok(Some(Ok((index, response)))) => {
                    awaited.remove(&index);
                    if is_answer(&response) {
                        answers.insert(index, response);
                    } else {
                        failure = response;
                    }
                }
                Ok(None) => return failure,
                // The asked servers are slow, or the task of one has panicked.
                Err(_) | Ok(Some(Err(_))) => {}
            }
        }
    }

    /// Lets the queries of one lookup at a time run to their end. Each holds a socket.
    fn keep_unanswered(&self, queries: Queries) {
        let mut kept = self.unanswered.lock().unwrap_or_else(PoisonError::into_inner);
        while kept.try_join_next().is_some() {}
        if kept.is_empty() {
            *kept = queries;
        }
    }
}

/// Limits the time for which this node and its clients cache an answer to [`SPARE_TTL`].
fn with_spare_ttl(mut answer: Result<Message, NetError>) -> Result<Message, NetError> {
    match &mut answer {
        Ok(message) => message.answers.iter_mut().for_each(|record| record.ttl = record.ttl.min(SPARE_TTL)),
        Err(NetError::Dns(DnsError::NoRecordsFound(missing))) => {
            missing.negative_ttl = missing.negative_ttl.map(|ttl| ttl.min(SPARE_TTL));
        }
        Err(_) => {}
    }
    answer
}

/// Whether a server has answered the query, possibly that there is no such record. After any other result,
/// such as REFUSED, another server may have the answer.
fn is_answer(response: &Result<Message, NetError>) -> bool {
    matches!(response, Ok(_) | Err(NetError::Dns(DnsError::NoRecordsFound(_))))
}

impl Server {
    /// Asks with EDNS, and without it if the server does not support EDNS (RFC 6891, section 7).
    async fn ask(&self, query: &Query) -> Result<Message, NetError> {
        if clock::monotonic_ms() < self.without_edns_until_ms.load(Ordering::Relaxed) {
            return self.send(query, false).await;
        }
        let has_answered_edns = self.has_answered_edns.load(Ordering::Relaxed);
        let limit = if has_answered_edns { TIMEOUT } else { EDNS_TIMEOUT };
        let response = timeout(limit, self.send(query, true)).await.unwrap_or(Err(NetError::Timeout));
        // hickory ignores a FORMERR without the question, so a server that sends one seems silent.
        let lacks_edns = matches!(
            response,
            Err(NetError::Timeout
                | NetError::Dns(DnsError::ResponseCode(ResponseCode::FormErr | ResponseCode::NotImp)))
        );
        if !lacks_edns {
            if is_from_server(&response) {
                self.has_answered_edns.store(true, Ordering::Relaxed);
            }
            return response;
        }
        let response = self.send(query, false).await;
        if is_from_server(&response) {
            self.without_edns_until_ms.store(clock::monotonic_ms() + WITHOUT_EDNS_MS, Ordering::Relaxed);
        }
        response
    }

    async fn send(&self, query: &Query, use_edns: bool) -> Result<Message, NetError> {
        let mut options = self.request_options;
        options.use_edns = use_edns;
        let pool = if use_edns { &self.pool } else { &self.pool_without_edns };
        let response = pool.lookup(query.clone(), options).first_answer().await;
        let response = response.map(|response| response.into_message());
        if is_from_server(&response) {
            self.is_silent.store(false, Ordering::Relaxed);
        }
        response
    }
}

/// Whether the server has responded, with any code.
fn is_from_server(response: &Result<Message, NetError>) -> bool {
    matches!(response, Ok(_) | Err(NetError::Dns(_)))
}
