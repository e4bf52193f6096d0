//! The counters of the edge. The module [`report`] renders them for Prometheus.

mod report;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use skein_api_types::activity::Sums;
use skein_cluster::metrics::{Durations, Table};
use skein_model::AppId;
use skein_model::code::ErrorCode;
use skein_routing::budget::RetryBudget;

use crate::shared::proxy_header_error::ProxyHeaderError;

/// The number of series of `fly_edge_tls_handshake_errors` from which on further server names are left out. With a
/// wildcard certificate, clients choose the names.
const MAX_NAMED_SERIES: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct AppCounters {
    /// The time from a request's head to the end of its response, by status.
    responses: Table<u16, Durations>,
    /// The time in the queue, for requests that were queued.
    queued: Durations,
    /// The duration of successful TLS handshakes, by TLS version.
    handshakes: Table<&'static str, Durations>,
    /// Limits the retries of the app's requests.
    pub(crate) retry_budget: RetryBudget,
    connects: AtomicU64,
    disconnects: AtomicU64,
    data_in: AtomicU64,
    data_out: AtomicU64,
}

impl AppCounters {
    /// Records a response to a client, complete or not.
    pub(crate) fn record_response(&self, status: u16, took: Duration) {
        self.responses.of(&status).add(took);
    }

    /// Records the waiting time of a request that has left the queue, for a Machine or with an error.
    pub(crate) fn record_queue_time(&self, waited: Duration) {
        self.queued.add(waited);
    }

    /// Records a successful TLS handshake.
    pub(crate) fn record_handshake(&self, version: &'static str, took: Duration) {
        self.handshakes.of(&version).add(took);
    }

    /// Records bytes from and to a client.
    pub(crate) fn record_bytes(&self, received: u64, sent: u64) {
        self.data_in.fetch_add(received, Ordering::Relaxed);
        self.data_out.fetch_add(sent, Ordering::Relaxed);
    }
}

/// Counts a client connection of an app: as connected when this value is created, and as disconnected when it
/// is dropped.
#[derive(Debug)]
pub(crate) struct ClientConnection(Arc<AppCounters>);

impl ClientConnection {
    pub(crate) fn new(app: &Arc<AppCounters>) -> Self {
        app.connects.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(app))
    }

    pub(crate) fn app(&self) -> &AppCounters {
        &self.0
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        self.0.disconnects.fetch_add(1, Ordering::Relaxed);
    }
}

/// Failed TLS handshakes, by the index of their code in [`HANDSHAKE_ERRORS`] and by the server name that the
/// client sent, if that belongs to an app.
#[derive(Debug, Default)]
pub(crate) struct HandshakeErrors(Table<(usize, Option<ServerName>), AtomicU64>);

/// The server name of a client's hello, with the app that it leads to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServerName {
    pub(crate) app: AppId,
    pub(crate) name: String,
}

/// The codes of failed TLS handshakes.
const HANDSHAKE_ERRORS: [ErrorCode; 8] = [
    ErrorCode::PT04,
    ErrorCode::PT01,
    ErrorCode::PT02,
    ErrorCode::PT03,
    ErrorCode::PT08,
    ErrorCode::PT05,
    ErrorCode::PT06,
    ErrorCode::PT07,
];

impl HandshakeErrors {
    /// Counts a failed handshake. Codes that are not in the list count as PT04.
    pub(crate) fn add(&self, code: ErrorCode, server_name: Option<&ServerName>) {
        let code = HANDSHAKE_ERRORS.iter().position(|listed| *listed == code).unwrap_or(0);
        let key = (code, server_name.cloned());
        let known = self.0.all();
        let has_room = known.len() < MAX_NAMED_SERIES || known.contains_key(&key);
        let key = if has_room { key } else { (code, None) };
        self.0.of(&key).fetch_add(1, Ordering::Relaxed);
    }
}

/// Connections from load balancers that were closed because of their PROXY header, by reason.
#[derive(Debug, Default)]
pub(crate) struct ProxyHeaderErrors([AtomicU64; ProxyHeaderError::ALL.len()]);

impl ProxyHeaderErrors {
    pub(crate) fn counter(&self, error: ProxyHeaderError) -> &AtomicU64 {
        &self.0[ProxyHeaderError::ALL.iter().position(|listed| *listed == error).unwrap_or_default()]
    }
}

/// All counters of an edge.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    apps: Table<AppId, AppCounters>,
    /// Connections that were closed at once: no service has the port, or the edge has too many connections or
    /// too few file descriptors.
    pub(crate) closed_at_once: AtomicU64,
    /// Connections that ended because the client sent malformed HTTP.
    pub(crate) malformed: AtomicU64,
    /// Connections that were closed because the client was slow. Connections that were closed between two requests
    /// do not count.
    pub(crate) slow: AtomicU64,
    /// Attempts after a failure or refusal.
    pub(crate) retries: AtomicU64,
    /// Requests that were not retried because the retry budget was spent.
    pub(crate) retry_budget_spent: AtomicU64,
    /// Attempts that went through a relay node.
    pub(crate) relayed: AtomicU64,
    /// Responses that ended before the client had received them completely.
    pub(crate) incomplete_responses: AtomicU64,
    /// Requests and connections that were ended by the app's `idle_timeout`.
    pub(crate) idle: AtomicU64,
    /// Replay instructions that were followed.
    pub(crate) replays: AtomicU64,
    /// Replay instructions that were not followed.
    pub(crate) replays_not_followed: AtomicU64,
    /// Requests that returned to the first Machine after a failed replay.
    pub(crate) fallbacks: AtomicU64,
    /// Requests whose preferred Machine was not available.
    pub(crate) preferred_missed: AtomicU64,
    pub(crate) starts_wanted: AtomicU64,
    pub(crate) tls: HandshakeErrors,
    /// Connections from load balancers that were closed because of their PROXY header.
    pub(crate) proxy_header_errors: ProxyHeaderErrors,
    /// TLS handshakes that resumed a session.
    pub(crate) resumed: AtomicU64,
}

impl Metrics {
    pub(crate) fn count_closed_at_once(&self) {
        self.closed_at_once.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn app(&self, app: AppId) -> Arc<AppCounters> {
        self.apps.of(&app)
    }

    /// Forgets the counters of the apps for which `keep` is false.
    pub(crate) fn retain_apps(&self, keep: impl Fn(AppId) -> bool) {
        self.apps.retain(|app| keep(*app));
        self.tls.0.retain(|(_, server_name)| server_name.as_ref().is_none_or(|name| keep(name.app)));
    }

    /// The responses of each app since the start of the node.
    pub(crate) fn sums(&self) -> Vec<(AppId, Sums)> {
        let sums = |app: &AppCounters| {
            let mut sums = Sums::default();
            for (status, durations) in app.responses.all().iter() {
                let latencies = durations.counts();
                let errors = if *status >= 500 { latencies.iter().sum() } else { 0 };
                sums.add(&Sums { errors, latencies });
            }
            sums
        };
        self.apps.all().iter().map(|(app, counters)| (*app, sums(counters))).collect()
    }
}
