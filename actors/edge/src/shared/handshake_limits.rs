//! Limits the rate of TLS handshakes per client and per server name.

use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use skein_clock as clock;
use skein_model::AppId;
use skein_model::tls::limit::{Buckets, client_key};

/// The maximum number of clients, or names, that are tracked at the same time: about 3 MB of memory for clients, and
/// more for names.
const MAX_TRACKED: usize = 65_536;

/// The token buckets of an edge. A lock is held for one lookup.
#[derive(Debug)]
pub(crate) struct HandshakeLimits {
    clients: Mutex<Buckets<Ipv6Addr>>,
    /// Contains only server names that belong to an app.
    names: Mutex<Buckets<(AppId, String)>>,
    /// The second in which the last refusal was logged, counted from 1; 0 if none was logged.
    last_logged: AtomicU64,
    began: Instant,
}

impl HandshakeLimits {
    /// Creates the limits, in handshakes per second for each client and for each name.
    pub(crate) fn new(per_client: NonZeroU32, per_name: NonZeroU32) -> Self {
        Self {
            clients: Mutex::new(Buckets::new(per_client, MAX_TRACKED)),
            names: Mutex::new(Buckets::new(per_name, MAX_TRACKED)),
            last_logged: AtomicU64::new(0),
            began: clock::now(),
        }
    }

    /// Counts a handshake of a client. Returns whether it may start.
    pub(crate) fn allow_client(&self, address: IpAddr) -> bool {
        take(&self.clients, client_key(address), self.now_ns())
    }

    /// Counts a handshake for a server name. Returns whether it may start.
    pub(crate) fn allow_name(&self, app: AppId, name: &str) -> bool {
        take(&self.names, (app, name.to_owned()), self.now_ns())
    }

    /// Whether to log a refusal. At most one per second is logged, so that a flood does not fill the disk.
    pub(crate) fn should_log(&self) -> bool {
        let second = self.now_ns() / 1_000_000_000 + 1;
        self.last_logged.swap(second, Ordering::Relaxed) != second
    }

    fn now_ns(&self) -> u64 {
        u64::try_from((clock::now() - self.began).as_nanos()).unwrap_or(u64::MAX)
    }
}

/// Takes a token from the key's bucket. Returns false if the bucket is empty.
fn take<K: Ord>(buckets: &Mutex<Buckets<K>>, key: K, now_ns: u64) -> bool {
    let mut buckets = buckets.lock().unwrap_or_else(PoisonError::into_inner);
    // `now_ns` may be older than the time of the last call, since another thread may have read the clock later
    // and taken the lock first.
    buckets.take(key, now_ns)
}
