//! Upstream servers with a cache, built from addresses or from `/etc/resolv.conf`.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle as _, FirstAnswer as _};
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{DnsRequestOptions, Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, Record, RecordType};
use hickory_resolver::{NameServerPool, PoolContext, ResponseCache, TlsConfig, TtlConfig};
use skein_cluster::clock;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The timeout for a query, including the lookups for the targets of CNAMEs. Most clients repeat their query
/// after 5 seconds. Answers that arrived before the timeout are then in the cache.
pub(super) const TIMEOUT: Duration = Duration::from_millis(4_500);
/// The time that a server has for its answer before the next server is asked too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(250);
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
/// The resolver configuration of this computer.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How often [`RESOLV_CONF`] is checked for changes, in milliseconds.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// The reason why the upstream servers cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// `/etc/resolv.conf` cannot be used.
    #[error("this computer's resolver configuration can't be used: {0}; set `dns.upstreams` in node.toml")]
    System(NetError),
    /// The resolver cannot be initialized.
    #[error("create the resolver for upstream DNS servers")]
    Setup(#[source] NetError),
}

/// Upstream servers and their cached answers.
pub(super) struct Servers {
    servers: Vec<Arc<Server>>,
    /// The index of the server that answered last. It is asked first.
    preferred: AtomicUsize,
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
    /// Whether the server has answered a query with EDNS.
    has_answered_edns: AtomicBool,
    /// Until this time of [`clock::monotonic_ms`], queries are sent without EDNS.
    without_edns_until_ms: AtomicU64,
}

impl Servers {
    pub(super) fn from_addresses(servers: &[SocketAddr]) -> Result<Self, UpstreamError> {
        let server = |address: &SocketAddr| {
            let mut server = NameServerConfig::udp_and_tcp(address.ip());
            for connection in &mut server.connections {
                connection.port = address.port();
            }
            server
        };
        Self::from_configs(servers.iter().map(server).collect())
    }

    fn from_resolv_conf() -> Result<Self, UpstreamError> {
        let (config, _) = hickory_resolver::system_conf::read_system_conf().map_err(UpstreamError::System)?;
        Self::from_configs(config.name_servers)
    }

    fn from_configs(servers: Vec<NameServerConfig>) -> Result<Self, UpstreamError> {
        let mut options = ResolverOpts::default();
        options.timeout = TIMEOUT;
        options.attempts = 1;
        options.edns0 = true;
        options.max_active_requests = MAX_IN_FLIGHT_PER_CONNECTION;
        let mut request_options = DnsRequestOptions::default();
        request_options.edns_payload_len = options.edns_payload_len;
        let cache = ResponseCache::new(CACHE_SIZE, TtlConfig::from_opts(&options));
        let context = Arc::new(PoolContext::new(options, TlsConfig::new().map_err(UpstreamError::Setup)?));
        let pool = |config: NameServerConfig| {
            NameServerPool::from_config([config], Arc::clone(&context), TokioRuntimeProvider::default())
        };
        let server = |config: NameServerConfig| {
            Arc::new(Server {
                pool: pool(config.clone()),
                pool_without_edns: pool(config),
                request_options,
                has_answered_edns: AtomicBool::new(false),
                without_edns_until_ms: AtomicU64::new(0),
            })
        };
        let servers = servers.into_iter().map(server).collect();
        Ok(Self { servers, preferred: AtomicUsize::new(0), cache })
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

    /// Asks the servers one after another until one answers. The next server is asked as soon as one fails,
    /// or after [`NEXT_SERVER_DELAY`] without an answer.
    async fn ask_in_turn(&self, query: &Query) -> Result<Message, NetError> {
        let preferred = self.preferred.load(Ordering::Relaxed);
        let mut remaining = (preferred..self.servers.len()).chain(0..preferred);
        let mut asked = JoinSet::new();
        let mut failure = Err(NetError::NoConnections);
        loop {
            if let Some(index) = remaining.next() {
                let (server, query) = (Arc::clone(&self.servers[index]), query.clone());
                asked.spawn(async move { (index, server.ask(&query).await) });
            }
            match timeout(NEXT_SERVER_DELAY, asked.join_next()).await {
                Ok(Some(Ok((index, response)))) => {
                    if is_answer(&response) {
                        self.preferred.store(index, Ordering::Relaxed);
                        return response;
                    }
                    failure = response;
                }
                Ok(None) => return failure,
                // The asked servers are slow, or the task of one has panicked.
                Err(_) | Ok(Some(Err(_))) => {}
            }
        }
    }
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
        response.map(|response| response.into_message())
    }
}

/// Whether the server has responded, with any code.
fn is_from_server(response: &Result<Message, NetError>) -> bool {
    matches!(response, Ok(_) | Err(NetError::Dns(_)))
}

/// The servers of `/etc/resolv.conf`, which changes when this computer joins another network.
pub(super) struct SystemServers {
    current: ArcSwap<Servers>,
    /// The version of the file that `current` was read from.
    version: ArcSwap<FileVersion>,
    checked_ms: AtomicU64,
    /// Whether the last read failed. Of several failures in a row, only the first is logged.
    has_failed: AtomicBool,
}

/// Inode, length and modification time of [`RESOLV_CONF`]. All are 0 while the file does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct FileVersion(u64, u64, i64, i64);

impl FileVersion {
    fn now() -> Self {
        std::fs::metadata(RESOLV_CONF).map_or_else(
            |_| Self::default(),
            |metadata| Self(metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec()),
        )
    }
}

impl SystemServers {
    pub(super) fn load() -> Result<Self, UpstreamError> {
        // The version is read before the content, so that the next check notices a change in between.
        let version = FileVersion::now();
        Ok(Self {
            current: ArcSwap::from_pointee(Servers::from_resolv_conf()?),
            version: ArcSwap::from_pointee(version),
            checked_ms: AtomicU64::new(clock::monotonic_ms()),
            has_failed: AtomicBool::new(false),
        })
    }

    /// The servers that the file names now. The previous ones stay in use while the file cannot be read.
    pub(super) fn current(&self) -> Arc<Servers> {
        let now_ms = clock::monotonic_ms();
        let checked_ms = self.checked_ms.load(Ordering::Relaxed);
        let is_due = now_ms.saturating_sub(checked_ms) >= CHECK_INTERVAL_MS;
        // Of several concurrent callers, only the one that updates the time checks the file.
        let claim_check = || {
            self.checked_ms.compare_exchange(checked_ms, now_ms, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        };
        if is_due && claim_check() {
            self.reload(FileVersion::now(), Servers::from_resolv_conf);
        }
        self.current.load_full()
    }

    /// Reads the servers if the file has another version than the current ones.
    fn reload(&self, version: FileVersion, read: impl FnOnce() -> Result<Servers, UpstreamError>) {
        if **self.version.load() == version {
            self.has_failed.store(false, Ordering::Relaxed);
            return;
        }
        match read() {
            Ok(servers) => {
                tracing::info!("{RESOLV_CONF} has changed; its name servers are now used");
                self.current.store(Arc::new(servers));
                // After a failure the old version remains, so that the next check reads the file again.
                self.version.store(Arc::new(version));
                self.has_failed.store(false, Ordering::Relaxed);
            }
            Err(error) => {
                if !self.has_failed.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "{RESOLV_CONF} has changed but cannot be read; the previous name servers are kept");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn changed_file_is_read_again_after_a_failed_read() {
        let read = || Servers::from_addresses(&[]);
        let system = SystemServers {
            current: ArcSwap::from_pointee(read().unwrap()),
            version: ArcSwap::default(),
            checked_ms: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
        };
        let previous = system.current.load_full();
        let changed = FileVersion(1, 2, 3, 4);
        system.reload(changed, || Err(UpstreamError::System(io::Error::other("unreadable").into())));
        assert!(Arc::ptr_eq(&system.current.load_full(), &previous), "the previous servers stay in use");
        system.reload(changed, read);
        assert!(!Arc::ptr_eq(&system.current.load_full(), &previous), "the file is read again");
        system.reload(changed, || panic!("an unchanged file is not read again"));
    }
}
