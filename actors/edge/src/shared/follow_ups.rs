//! Passes requests that have met an obstacle to the node, which finds the causes, completes their traces, and logs the
//! proxy's errors for the app. The causes may be known only to other nodes, and no request waits for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use skein_clock as clock;
use skein_cluster::metrics::Table;
use skein_model::AppName;
use skein_model::event::{SpanId, SpanRef, TraceKind};
use skein_model::sampling::RateLimit;
use skein_routing::explain::{Obstacles, RequestRecord};
use tokio::sync::mpsc;

use crate::shared::trace::{OpenSpan, Trace};

/// Whatever the sampling, an edge records up to this many failed or retried requests of one app in a second.
const PER_APP: u32 = 10;
/// The same limit for all apps of an edge together.
const PER_EDGE: u32 = 100;
const QUEUE_LENGTH: usize = 2_048;
/// The places in the queue that other requests leave to those.
const RESERVED: usize = 512;

/// A request, TCP connection or UDP flow that has ended.
#[derive(Debug)]
pub struct EndedRequest {
    pub kind: TraceKind,
    pub record: RequestRecord,
    /// In microseconds since 1970.
    pub end_us: u64,
    /// Whether it has failed or was retried, and is within the rates for such requests.
    pub is_reported: bool,
    pub recording: Recording,
}

#[derive(Debug)]
pub enum Recording {
    Sampled(OpenSpan),
    /// Its spans are still to be made, from its record.
    Late {
        id: SpanRef,
        parent: Option<SpanId>,
    },
}

/// Clones share their queue.
#[derive(Debug, Clone)]
pub struct FollowUps(Arc<FollowUpQueue>);

#[derive(Debug)]
struct FollowUpQueue {
    requests: mpsc::Sender<EndedRequest>,
    exports_spans: Arc<AtomicBool>,
    per_app: Table<AppName, RateLimit>,
    per_edge: RateLimit,
    /// Until when an injected fault was active, in microseconds since 1970.
    faults_until_us: AtomicU64,
    passed_on: AtomicU64,
    skipped: AtomicU64,
}

impl FollowUps {
    pub fn new(exports_spans: Arc<AtomicBool>) -> (Self, mpsc::Receiver<EndedRequest>) {
        let (requests, receiver) = mpsc::channel(QUEUE_LENGTH);
        let queue = FollowUpQueue {
            requests,
            exports_spans,
            per_app: Table::default(),
            per_edge: RateLimit::default(),
            faults_until_us: AtomicU64::new(0),
            passed_on: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
        };
        (Self(Arc::new(queue)), receiver)
    }

    /// All traced requests that begin until then are passed on, since a fault can slow one down without any other sign.
    pub fn set_faults_until(&self, until_us: u64) {
        self.0.faults_until_us.store(until_us, Ordering::Relaxed);
    }

    pub fn passed_on(&self) -> u64 {
        self.0.passed_on.load(Ordering::Relaxed)
    }

    /// The requests that were not passed on, because of the rates or a full queue.
    pub fn skipped(&self) -> u64 {
        self.0.skipped.load(Ordering::Relaxed)
    }

    /// Forgets the rates of the apps for which `keep` is false.
    pub(crate) fn retain_apps(&self, keep: impl Fn(&AppName) -> bool) {
        self.0.per_app.retain(keep);
    }

    /// Gives the record a trace if the request gets one only now.
    #[cold]
    pub(crate) fn offer(&self, kind: TraceKind, record: &mut RequestRecord, trace: &Trace) {
        let Some(app) = &record.app else { return };
        let queue = &*self.0;
        let now_ms = clock::monotonic_ms();
        let end_us = skein_events::now_us();
        let has_failed = record.has_failed_attempt();
        let is_reported = has_failed
            && queue.per_app.of(app).take(PER_APP, now_ms)
            && queue.per_edge.take(PER_EDGE, now_ms);
        let had_fault =
            queue.faults_until_us.load(Ordering::Relaxed) > end_us.saturating_sub(record.ended.took_us);
        if !has_failed && !had_fault && Obstacles::of(record).is_clear() {
            return;
        }
        let is_admitted = is_reported || (trace.is_sampled() && queue.requests.capacity() > RESERVED);
        let Some(Ok(place)) = is_admitted.then(|| queue.requests.try_reserve()) else {
            queue.skipped.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let recording = match trace {
            Trace::Sampled(span) => Recording::Sampled(OpenSpan(span.clone())),
            Trace::Untraced(_) => {
                let parent = trace.client_span();
                let mut id = skein_events::new_id();
                id.trace_id = parent.map_or(id.trace_id, |parent| parent.trace_id);
                record.trace_id = queue.exports_spans.load(Ordering::Relaxed).then_some(id.trace_id);
                Recording::Late { id, parent: parent.map(|parent| parent.span_id) }
            }
        };
        queue.passed_on.fetch_add(1, Ordering::Relaxed);
        place.send(EndedRequest { kind, record: record.clone(), end_us, is_reported, recording });
    }
}

#[cfg(test)]
mod tests {
    use skein_routing::explain::RequestOutcome;

    use super::*;

    fn record(app: &str, code: Option<&'static str>) -> RequestRecord {
        RequestRecord {
            request_id: "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad".parse().unwrap(),
            trace_id: None,
            begun_ms: 0,
            edge: None,
            app: Some(app.parse().unwrap()),
            org_id: None,
            method: "GET".into(),
            path: "/".into(),
            steps: Default::default(),
            steps_left_out: 0,
            ended: RequestOutcome { code: code.map(Into::into), ..RequestOutcome::default() },
            causes: Vec::new(),
        }
    }

    #[test]
    fn failures_of_one_app_are_limited_and_leave_room_for_another() {
        let (follow_ups, passed_on) = FollowUps::new(Arc::new(true.into()));
        let gets_trace = |mut record: RequestRecord| {
            follow_ups.offer(TraceKind::Request, &mut record, &Trace::Untraced(None));
            record.trace_id.is_some()
        };
        assert!(!gets_trace(record("loud", None)));

        let traced = (0..1_000).filter(|_| gets_trace(record("loud", Some("PR01")))).count();

        // The loop may reach into further seconds.
        assert!((PER_APP as usize..PER_EDGE as usize).contains(&traced), "{traced}");
        assert_eq!((passed_on.len(), follow_ups.skipped()), (traced, 1_000 - traced as u64));
        assert!(gets_trace(record("quiet", Some("PR01"))));
    }
}
