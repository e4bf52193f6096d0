//! A bounded store of the newest traces, with lookup by trace id and request id.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skein_model::attr;
use tokio::sync::watch;
use tokio::time::Instant;

use super::convert::Received;
use crate::trace::TraceJson;

/// A trace counts as complete when its spans form one tree ([`TraceJson::is_connected`]) and no span was added for this
/// time. Each node exports its spans every 200 ms.
const COMPLETE_AFTER: Duration = Duration::from_millis(500);

/// The limits of the store. The oldest traces are removed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreLimits {
    pub traces: usize,
    /// The maximum number of spans of all traces.
    pub spans: usize,
    /// The maximum number of spans of one trace. Further spans are counted and dropped.
    pub spans_per_trace: usize,
}

impl Default for StoreLimits {
    fn default() -> Self {
        Self { traces: 10_000, spans: 60_000, spans_per_trace: 1_000 }
    }
}

/// A handle to the store. Clones share the traces.
#[derive(Debug, Clone)]
pub struct Store {
    traces: Arc<Mutex<Traces>>,
    limits: StoreLimits,
    added: Arc<watch::Sender<u64>>,
}

#[derive(Debug, Default)]
struct Traces {
    by_id: BTreeMap<String, StoredTrace>,
    /// The trace id for each request id.
    by_request: BTreeMap<String, String>,
    /// The ids of the traces, the oldest first.
    oldest_first: VecDeque<String>,
    spans: usize,
}

#[derive(Debug)]
struct StoredTrace {
    trace: TraceJson,
    changed: Instant,
}

impl Store {
    pub(crate) fn new(limits: StoreLimits) -> Self {
        let added = Arc::new(watch::Sender::new(0));
        Self { traces: Arc::new(Mutex::new(Traces::default())), limits, added }
    }

    pub fn limits(&self) -> StoreLimits {
        self.limits
    }

    fn with<T>(&self, f: impl FnOnce(&mut Traces) -> T) -> T {
        let mut guard = self.traces.lock().unwrap_or_else(PoisonError::into_inner);
        f(&mut guard)
    }

    pub(super) fn add(&self, spans: Vec<Received>) {
        if spans.is_empty() {
            return;
        }
        let now = Instant::now();
        self.with(|traces| {
            for received in spans {
                traces.add(received, &self.limits, now);
            }
            traces.shrink(&self.limits);
        });
        self.added.send_modify(|count| *count += 1);
    }

    /// Returns the spans collected so far for a trace id or request id.
    pub fn get(&self, id: &str) -> Option<TraceJson> {
        self.with(|traces| traces.find(id).map(|stored| stored.trace.clone()))
    }

    /// Waits until the trace is complete and returns it. After `timeout`, returns the spans collected so
    /// far, if any.
    pub async fn wait_until_complete(&self, id: &str, timeout: Duration) -> Option<TraceJson> {
        let deadline = Instant::now() + timeout;
        let mut added = self.added.subscribe();
        loop {
            added.borrow_and_update();
            let complete_at = self.with(|traces| {
                let stored = traces.find(id)?;
                stored.trace.is_connected().then(|| stored.changed + COMPLETE_AFTER)
            });
            let next = complete_at.unwrap_or(deadline).min(deadline);
            if Instant::now() >= next {
                return self.get(id);
            }
            // Wakes when spans are added or when it is time to check again.
            let _added_or_late = tokio::time::timeout_at(next, added.changed()).await;
        }
    }
}

impl Traces {
    fn find(&self, id: &str) -> Option<&StoredTrace> {
        let id = self.by_request.get(id).map_or(id, String::as_str);
        self.by_id.get(id)
    }

    fn add(&mut self, received: Received, limits: &StoreLimits, now: Instant) {
        let Received { trace_id: id, span } = received;
        let stored = self.by_id.entry(id.clone()).or_insert_with(|| {
            self.oldest_first.push_back(id.clone());
            StoredTrace { trace: TraceJson { trace_id: id.clone(), ..TraceJson::default() }, changed: now }
        });
        stored.changed = now;
        if let Some(request) = span.attributes.get(attr::REQUEST_ID).and_then(|value| value.as_str())
            && !stored.trace.request_ids.iter().any(|known| known == request)
            && stored.trace.request_ids.len() < limits.spans_per_trace
        {
            stored.trace.request_ids.push(request.to_owned());
            self.by_request.insert(request.to_owned(), id);
        }
        let spans = &mut stored.trace.spans;
        // An exporter repeats a batch if it received no response.
        if let Some(existing) = spans.iter_mut().find(|known| known.span_id == span.span_id) {
            *existing = span;
        } else if spans.len() < limits.spans_per_trace {
            spans.push(span);
            self.spans += 1;
        } else {
            stored.trace.dropped_spans += 1;
        }
    }

    fn shrink(&mut self, limits: &StoreLimits) {
        while self.by_id.len() > limits.traces || self.spans > limits.spans {
            let Some(id) = self.oldest_first.pop_front() else { return };
            let Some(StoredTrace { trace, .. }) = self.by_id.remove(&id) else { continue };
            self.spans -= trace.spans.len();
            for request in trace.request_ids {
                if self.by_request.get(&request) == Some(&id) {
                    self.by_request.remove(&request);
                }
            }
        }
    }
}
