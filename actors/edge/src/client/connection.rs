//! The state that the requests of a client's connection share: its addresses, counters and timeouts.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use skein_routing::headers::SharedHeaders;
use tokio::sync::Notify;

use crate::client::tls::TlsSession;
use crate::proxy::hosts;
use crate::proxy::state::ProxyState;
use crate::shared::client_addresses::ClientAddresses;
use crate::shared::client_timeouts::{ClientTimeouts, Limits, Phase, TimedConnection};
use crate::shared::drain::DrainGuard;
use crate::shared::flush_signal::FlushSignal;
use crate::shared::interim::InterimResponses;
use crate::shared::metrics::{AppCounters, ClientConnection};

/// The shared state of a client's connection.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) state: Arc<ProxyState>,
    pub(crate) addresses: ClientAddresses,
    /// The result of the TLS handshake; `None` without TLS.
    pub(crate) session: Option<TlsSession>,
    pub(crate) guard: DrainGuard,
    /// Notified when a response over HTTP/2 is the last of its connection. The connection then ends.
    pub(crate) last_response: Notify,
    pub(crate) timeouts: ClientTimeouts,
    pub(crate) flush_signal: FlushSignal,
    pub(crate) interim: Arc<InterimResponses>,
    upgraded: AtomicBool,
    is_idle: AtomicBool,
    /// Whether a head repeated `Content-Length`.
    repeats_length: AtomicBool,
    /// The app of the TLS handshake, or without TLS that of the first request. Its counters include the
    /// connection's bytes.
    app: OnceLock<ClientConnection>,
    received: AtomicU64,
    sent: AtomicU64,
}

impl Connection {
    pub(crate) fn new(
        state: Arc<ProxyState>,
        addresses: ClientAddresses,
        session: Option<TlsSession>,
        guard: DrainGuard,
    ) -> Arc<Self> {
        // A TLS client that sends no request counts as well.
        let app = session.map(|session| ClientConnection::new(&state.metrics.app(session.app)));
        Arc::new(Self {
            state,
            addresses,
            session,
            guard,
            last_response: Notify::new(),
            timeouts: ClientTimeouts::default(),
            flush_signal: FlushSignal::default(),
            interim: Arc::default(),
            upgraded: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            repeats_length: AtomicBool::new(false),
            app: app.map_or_else(OnceLock::new, OnceLock::from),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
        })
    }

    /// The properties of the connection that are added to the headers of its requests. An idle connection does not keep them.
    pub(crate) fn shared_headers(&self) -> SharedHeaders {
        SharedHeaders::new(self.addresses.client, self.addresses.public, self.state.config.region)
    }

    /// Applies the app's timeouts before the first request, if the public address belongs to one app.
    pub(crate) fn apply_app_timeouts(&self) {
        let cluster_view = self.state.reader.load();
        let app = cluster_view.cluster_store.app_of_address(self.addresses.public.ip());
        let app = app.and_then(|app| cluster_view.apps.get(&app));
        if let Some((_, settings)) = app.and_then(|app| hosts::service(app, self.addresses.public.port())) {
            self.timeouts.set_app_limits(settings.http_options.as_ref());
        }
    }

    pub(crate) fn limits(&self, limits_heads: bool) -> Limits {
        let config = &self.state.config;
        Limits {
            idle: config.keep_alive,
            head: limits_heads.then_some(config.head_timeout),
            body: config.body_timeout,
            write: config.write_timeout,
        }
    }

    /// Records the app of a request. Without TLS, the connection counts for the app of its first request.
    pub(crate) fn set_app(&self, app: &Arc<AppCounters>) {
        self.app.get_or_init(|| ClientConnection::new(app));
    }

    /// Records that the client exceeded a timeout.
    pub(crate) fn on_timeout(&self, phase: Phase) {
        let ClientAddresses { client, public, .. } = self.addresses;
        if phase == Phase::Idle {
            tracing::debug!(%client, %public, "connection unused for too long");
        } else {
            self.state.metrics.slow.fetch_add(1, Ordering::Relaxed);
            tracing::info!(%client, %public, waited_for = ?phase, "connection of a slow client closed");
        }
    }

    /// Adds the bytes since the last call to the app's counters.
    pub(crate) fn flush_counters(&self) {
        if let Some(client) = self.app.get() {
            let received = self.received.swap(0, Ordering::Relaxed);
            let sent = self.sent.swap(0, Ordering::Relaxed);
            client.app().record_bytes(received, sent);
        }
    }

    /// Records that the connection is upgraded after the current response.
    pub(crate) fn mark_upgraded(&self) {
        self.upgraded.store(true, Ordering::Relaxed);
    }

    /// Whether the connection was upgraded, so that the client's next bytes are not HTTP.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.upgraded.load(Ordering::Relaxed)
    }

    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.is_idle.store(is_idle, Ordering::Relaxed);
    }

    /// Whether hyper holds nothing of an HTTP/1 connection that a new instance would lack.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Relaxed)
    }

    /// Records a head that repeated `Content-Length`.
    pub(crate) fn note_repeated_length(&self) {
        self.repeats_length.store(true, Ordering::Relaxed);
    }

    /// Whether a head repeated `Content-Length`.
    pub(crate) fn repeats_length(&self) -> bool {
        self.repeats_length.load(Ordering::Relaxed)
    }

    /// Records a client that sent malformed data.
    pub(crate) fn on_malformed(&self, error: &dyn std::fmt::Display, fault: Option<h2::Reason>) {
        let ClientAddresses { client, public, .. } = self.addresses;
        let repeats_length = self.repeats_length();
        self.state.metrics.malformed.fetch_add(1, Ordering::Relaxed);
        tracing::info!(%client, %public, %error, ?fault, repeats_length, "malformed request refused");
    }

    /// Records a read: the number of bytes, or 0 if none were available.
    pub(crate) fn record_read(&self, bytes: usize) {
        if bytes > 0 {
            self.received.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        self.timeouts.record_read(bytes);
    }

    /// Records a write; `None` if it is blocked.
    pub(crate) fn record_write(&self, bytes: Option<usize>) {
        self.timeouts.record_write(bytes.is_some());
        self.sent.fetch_add(bytes.unwrap_or(0) as u64, Ordering::Relaxed);
    }
}

impl TimedConnection for Connection {
    fn timeouts(&self) -> &ClientTimeouts {
        &self.timeouts
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.flush_counters();
    }
}
