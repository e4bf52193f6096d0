//! A bounded store of the newest traces, with lookup by trace id and request id.
//!
//! An app can send spans with any ids. They never replace other spans, and the limits hold for each organization apart.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skein_api_types::trace::{TraceFilter, TraceSummary};
use skein_model::attr;
use skein_model::event::TraceKind;
use tokio::sync::watch;
use tokio::time::Instant;

use super::convert::Received;
use super::view::{Viewer, has_all_requests};
use crate::trace::{SpanJson, TraceJson};

/// A trace counts as complete when its spans form one tree ([`TraceJson::is_connected`]) and no span was added for this
/// time. Each node exports its spans every 200 ms, and those of apps take twice that.
const COMPLETE_AFTER: Duration = Duration::from_millis(500);
/// A span counts once more for each of so many bytes.
const BYTES_PER_SPAN: usize = 2 << 10;
/// The traces in a list, unless the caller names a number.
const DEFAULT_LISTED: usize = 20;

/// The limits of the store. The oldest traces of the largest group are removed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreLimits {
    pub traces: usize,
    /// The maximum number of spans of all traces.
    pub spans: usize,
    /// The maximum number of spans that Skein, or the apps of one organization, have in a trace. Further spans are
    /// counted and dropped.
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

/// Whose spans they are. A flood of one group does not displace the few traces of another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Events,
    Queries,
    Requests,
    /// The spans that the apps of an organization have sent.
    Apps(Option<String>),
}

impl Group {
    fn of(span: &SpanJson) -> Self {
        if span.sent_by.is_some() {
            Self::Apps(span.org.clone())
        } else if span.attributes.contains_key(attr::EVENT) {
            Self::Events
        } else if span.text(attr::KIND) == Some(TraceKind::Dns.as_str()) {
            Self::Queries
        } else {
            Self::Requests
        }
    }
}

/// The traces in which a group has spans.
#[derive(Debug, Default)]
struct GroupTraces {
    oldest_first: VecDeque<String>,
    weight: usize,
}

#[derive(Debug, Default)]
struct Traces {
    by_id: BTreeMap<String, StoredTrace>,
    /// The trace id for each request id.
    by_request: BTreeMap<String, String>,
    groups: BTreeMap<Group, GroupTraces>,
}

#[derive(Debug)]
struct StoredTrace {
    trace: TraceJson,
    /// The weight of each group's spans.
    weights: BTreeMap<Group, usize>,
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

    /// The newest traces that match, the newest first.
    pub fn list(&self, viewer: &Viewer, filter: &TraceFilter) -> Vec<TraceSummary> {
        let mut listed: Vec<TraceSummary> = self.with(|traces| {
            traces.by_id.values().filter_map(|stored| viewer.summary(&stored.trace, filter)).collect()
        });
        listed.sort_by_key(|summary| std::cmp::Reverse(summary.start_unix_ns));
        listed.truncate(filter.limit.unwrap_or(DEFAULT_LISTED));
        listed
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
                (stored.trace.is_connected() && has_all_requests(&stored.trace))
                    .then(|| stored.changed + COMPLETE_AFTER)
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
        let Received { trace_id: id, span, bytes } = received;
        let group = Group::of(&span);
        let stored = self.by_id.entry(id.clone()).or_insert_with(|| StoredTrace {
            trace: TraceJson { trace_id: id.clone(), ..TraceJson::default() },
            weights: BTreeMap::new(),
            changed: now,
        });
        stored.changed = now;
        let holdings = self.groups.entry(group.clone()).or_default();
        let weight = stored.weights.entry(group.clone()).or_insert_with(|| {
            holdings.oldest_first.push_back(id.clone());
            0
        });
        // An exporter repeats a batch if it received no response.
        if stored.trace.spans.iter().any(|known| known.span_id == span.span_id && Group::of(known) == group) {
            return;
        }
        if *weight >= limits.spans_per_trace {
            stored.trace.dropped_spans += 1;
            return;
        }
        *weight += 1 + bytes / BYTES_PER_SPAN;
        holdings.weight += 1 + bytes / BYTES_PER_SPAN;
        if let Some(request) = span.text(attr::REQUEST_ID)
            && !stored.trace.request_ids.iter().any(|known| known == request)
        {
            stored.trace.request_ids.push(request.to_owned());
            self.by_request.insert(request.to_owned(), id);
        }
        stored.trace.spans.push(span);
    }

    fn shrink(&mut self, limits: &StoreLimits) {
        loop {
            let has_too_many_traces = self.by_id.len() > limits.traces;
            if !has_too_many_traces
                && self.groups.values().map(|holdings| holdings.weight).sum::<usize>() <= limits.spans
            {
                return;
            }
            let size = |holdings: &GroupTraces| {
                if has_too_many_traces { holdings.oldest_first.len() } else { holdings.weight }
            };
            let Some((group, holdings)) = self.groups.iter_mut().max_by_key(|(_, holdings)| size(holdings))
            else {
                return;
            };
            let Some(id) = holdings.oldest_first.pop_front() else { return };
            let Some(stored) = self.by_id.get_mut(&id) else { continue };
            holdings.weight -= stored.weights.remove(group).unwrap_or(0);
            stored.trace.spans.retain(|span| Group::of(span) != *group);
            if *group == Group::Requests || stored.weights.is_empty() {
                for request in stored.trace.request_ids.drain(..) {
                    if self.by_request.get(&request) == Some(&id) {
                        self.by_request.remove(&request);
                    }
                }
            }
            if stored.weights.is_empty() {
                self.by_id.remove(&id);
            }
        }
    }
}
