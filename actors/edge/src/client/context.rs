//! Records each request exactly once in the access log, the metrics and the data of `skein explain`. The
//! record is written when [`RequestContext`] is dropped, so cancelled requests are included.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http::header::{HOST, USER_AGENT};
use http::{HeaderValue, Method, Uri, request};
use skein_clock as clock;
use skein_model::code::ErrorCode;
use skein_model::event::TraceKind;
use skein_model::{AppName, OrgId, RequestId, attr};
use skein_routing::explain::{MAX_PATH, MAX_TEXT, RequestOutcome, RequestRecord, bounded, method};
use skein_routing::routing::Routing;

use crate::client::connection::Connection;
use crate::proxy::state::ProxyState;
use crate::shared::drain::Work;
use crate::shared::metrics::AppCounters;
use crate::shared::trace::Trace;

pub(crate) const TARGET: &str = "skein::access";

/// What only the access log shows of a request.
#[derive(Debug)]
pub(crate) struct ClientHeaders {
    host: Option<String>,
    user_agent: Option<String>,
}

impl ClientHeaders {
    /// `None` while the access log is off.
    pub(crate) fn for_access_log(parts: &request::Parts) -> Option<Box<Self>> {
        if !tracing::event_enabled!(target: TARGET, tracing::Level::DEBUG) {
            return None;
        }
        let authority = parts.uri.authority().map(|authority| bounded(authority.as_str(), MAX_TEXT).into());
        let host = authority.or_else(|| parts.headers.get(HOST).map(header_text));
        Some(Box::new(Self { host, user_agent: parts.headers.get(USER_AGENT).map(header_text) }))
    }
}

/// The beginning of a value, which need not be UTF-8.
pub(crate) fn header_text(value: &HeaderValue) -> String {
    bounded(&String::from_utf8_lossy(value.as_bytes()), MAX_TEXT).into()
}

/// The data of one request for the access log, the metrics and `skein explain`.
#[derive(Debug)]
pub(crate) struct RequestContext {
    pub(crate) started: Instant,
    pub(crate) connection: Arc<Connection>,
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) client_headers: Option<Box<ClientHeaders>>,
    pub(crate) id: RequestId,
    pub(crate) app: Option<(AppName, Arc<AppCounters>)>,
    /// The app's organization.
    pub(crate) org: Option<OrgId>,
    /// The status of the response; `None` until there is one.
    pub(crate) status: Option<u16>,
    /// The code of the proxy's own error.
    pub(crate) code: Option<&'static str>,
    pub(crate) error_text: Option<Box<str>>,
    /// The routing decisions; `None` if the proxy responds itself without routing the request.
    pub(crate) routing: Option<Routing<ProxyState>>,
    /// Bytes of the response's body that were sent.
    pub(crate) sent: u64,
    pub(crate) link_wait: Duration,
    /// Whether the response was sent completely.
    pub(crate) complete: bool,
    pub(crate) trace: Trace,
    /// `None` once the response is a lasting stream.
    pub(crate) work: Option<Work>,
    /// The mark of the replay cache when the request arrived. An instruction in the response is not cached if it
    /// was invalidated after this mark.
    pub(crate) replay_cache_mark: u64,
}

impl RequestContext {
    /// Records an error for which the proxy generates the response.
    pub(crate) fn fail(&mut self, code: &'static str, text: &str) {
        self.code = Some(code);
        self.error_text = Some(bounded(text, MAX_TEXT));
    }

    /// Records that the app's `idle_timeout` ended the response after it had begun.
    pub(crate) fn on_idle_timeout(&mut self) {
        self.code = Some("idle-timeout");
        self.connection.state.metrics.idle.fetch_add(1, Ordering::Relaxed);
    }

    /// The record of the request for `skein explain`.
    fn take_record(&mut self, took: Duration) -> RequestRecord {
        let target = self.routing.as_ref().and_then(Routing::target);
        let steps = self.routing.as_mut().map(Routing::take_steps).unwrap_or_default();
        let (steps, steps_left_out) = steps.end();
        RequestRecord {
            request_id: self.id,
            trace_id: self.trace.id(),
            begun_ms: self.id.ulid.timestamp_ms(),
            edge: None,
            app: self.app.take().map(|(name, _)| name),
            org_id: self.org,
            method: method(&self.method),
            path: bounded(self.uri.path(), MAX_PATH),
            steps,
            steps_left_out,
            causes: Vec::new(),
            ended: RequestOutcome {
                status: self.status,
                code: self.code.map(Cow::Borrowed),
                why: self.error_text.take(),
                machine: target.map(|(machine, _)| machine),
                took_us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
                link_wait_us: u32::try_from(self.link_wait.as_micros()).unwrap_or(u32::MAX),
                sent: self.sent,
                complete: self.complete,
            },
        }
    }
}

impl Drop for RequestContext {
    fn drop(&mut self) {
        let took = clock::now().saturating_duration_since(self.started);
        let routing = self.routing.as_ref();
        let target = routing.and_then(Routing::target);
        let queued = routing.and_then(Routing::time_in_queues);
        if let Some((_, counters)) = &self.app {
            if let Some(queued) = queued {
                counters.record_queue_time(queued);
            }
            if let Some(status) = self.status {
                counters.record_response(status, took);
            }
        }
        if self.status.is_some() && !self.complete {
            self.connection.state.metrics.incomplete_responses.fetch_add(1, Ordering::Relaxed);
        }
        self.connection.flush_counters();
        self.connection.timeouts.end_request();
        if let Some(status) = self.status {
            self.trace.set(attr::STATUS, || i64::from(status));
        }
        if let Some(code) = self.code {
            self.trace.set(attr::ERROR_CODE, || code);
        }
        match (self.status, self.complete) {
            (Some(status), _) if status >= 500 && self.trace.is_sampled() => {
                self.trace.fail(self.code.unwrap_or(&status.to_string()));
            }
            (Some(_), true) => {}
            (Some(_) | None, _) => self.trace.fail("cut_off"),
        }
        let headers = self.client_headers.as_deref();
        let path = self.uri.path();
        // Only the access log has the whole path, whose length any client chooses.
        let path = if headers.is_some() { path } else { &path[..path.floor_char_boundary(MAX_PATH)] };
        // Errors of the proxy and incomplete responses are logged at INFO, all other requests at DEBUG.
        macro_rules! line {
            ($level:ident) => {
                tracing::$level!(
                    target: TARGET,
                    request = &*self.id.to_string(),
                    app = self.app.as_ref().map(|(name, _)| name.as_str()),
                    method = &self.method.as_str()[..self.method.as_str().len().min(MAX_TEXT)],
                    host = headers.and_then(|headers| headers.host.as_deref()),
                    path,
                    status = self.status,
                    code = self.code,
                    machine = target.map(|(machine, _)| tracing::field::display(machine)),
                    node = target.map(|(_, node)| node.0),
                    attempts = routing.map_or(0, Routing::attempts),
                    last = routing.and_then(Routing::last_failure).map(ErrorCode::as_str),
                    replays = routing.map_or(0, Routing::replays),
                    queued_ms = queued.map(|queued| queued.as_secs_f64() * 1e3),
                    bytes = self.sent,
                    complete = self.complete,
                    ms = took.as_secs_f64() * 1e3,
                    client = %self.connection.addresses.client,
                    public = %self.connection.addresses.public,
                    user_agent = headers.and_then(|headers| headers.user_agent.as_deref()),
                    "request"
                )
            };
        }
        if self.code.is_some() || !self.complete {
            line!(info)
        } else {
            line!(debug)
        }
        let mut record = self.take_record(took);
        self.connection.state.follow_up(
            TraceKind::Request,
            self.connection.addresses.client,
            &mut record,
            &self.trace,
        );
        self.connection.state.request_records.insert(record);
    }
}
