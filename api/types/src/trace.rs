//! The JSON types of the traces that a testbed collects.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The collected spans of one trace.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct TraceJson {
    /// The trace id: 32 hexadecimal digits.
    pub trace_id: String,
    /// The ids of the requests in the trace (`Fly-Request-Id`).
    pub request_ids: Vec<String>,
    /// The spans in the order of their arrival.
    pub spans: Vec<SpanJson>,
    /// The number of spans that were dropped because of the limit.
    #[serde(default)]
    pub dropped_spans: u64,
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct SpanJson {
    /// The span id: 16 hexadecimal digits.
    pub span_id: String,
    /// The id of the parent span, or `null` for a root.
    pub parent_span_id: Option<String>,
    pub name: String,
    /// `internal`, `server`, `client`, `producer` or `consumer`.
    pub kind: String,
    /// The resource attribute `service.name`.
    pub service: String,
    /// The resource attribute `service.instance.id`. For Skein this is the node's name.
    pub instance: Option<String>,
    /// The resource attribute `cloud.region`.
    pub region: Option<String>,
    /// The start time in nanoseconds since the Unix epoch.
    pub start_unix_ns: u64,
    /// The end time in nanoseconds since the Unix epoch.
    pub end_unix_ns: u64,
    /// The message of the error status, or `null` if there was no error.
    pub error: Option<String>,
    pub attributes: BTreeMap<String, Value>,
    #[serde(default)]
    pub events: Vec<EventJson>,
    /// The organization that may see the span, as far as it says so itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub org: Option<String>,
    /// The app that has sent the span; `None` for the spans of Skein.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_by: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkJson>,
}

impl SpanJson {
    /// The value of an attribute, if that is a string.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.attributes.get(key)?.as_str()
    }
}

/// A link from a span to another one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinkJson {
    pub trace_id: String,
    pub span_id: String,
    /// What the other span has to do with this one, if Skein has made the link.
    pub cause: Option<String>,
}

/// A trace in a list.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TraceSummary {
    pub trace_id: String,
    /// A [`TraceKind`](skein_model::event::TraceKind).
    pub kind: String,
    pub app: Option<String>,
    /// What its first span is about, such as `GET /cart 200`.
    pub title: String,
    pub start_unix_ns: u64,
    pub duration_ns: u64,
    /// Whether one of its spans has failed.
    pub failed: bool,
    /// The causes that its first span links to.
    pub causes: Vec<String>,
}

/// The parameters of `GET /skein/v1/testbed/traces`, which returns the newest traces that match all of them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TraceFilter {
    pub app: Option<String>,
    pub kind: Option<String>,
    /// Only traces with a span that has failed.
    pub failed: bool,
    pub min_ms: u64,
    /// Also the traces that apps have made of their health checks.
    pub checks: bool,
    pub limit: Option<usize>,
}

/// An event during a span.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct EventJson {
    pub name: String,
    /// The time in nanoseconds since the Unix epoch.
    pub unix_ns: u64,
    #[serde(default)]
    pub attributes: BTreeMap<String, Value>,
}

impl TraceJson {
    /// Whether the spans form one tree: they have exactly one root, or, if a client started the trace, exactly one
    /// parent that is missing.
    pub fn is_connected(&self) -> bool {
        let known: BTreeSet<&str> = self.spans.iter().map(|span| span.span_id.as_str()).collect();
        let mut roots = 0;
        let mut unknown = BTreeSet::new();
        for span in &self.spans {
            match &span.parent_span_id {
                None => roots += 1,
                Some(parent) if !known.contains(parent.as_str()) => drop(unknown.insert(parent)),
                Some(_) => {}
            }
        }
        roots + unknown.len() == 1
    }
}
