//! The ids of spans, and links to them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{AppId, TraceId};

/// The id of a span (W3C Trace Context): 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SpanId(pub u64);

impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<SpanId> for String {
    fn from(id: SpanId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for SpanId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}

/// A span, with its trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SpanRef {
    pub trace_id: TraceId,
    pub span_id: SpanId,
}

impl SpanRef {
    /// The span of a release. Every node arrives at the same ids, so one that continues the release continues its trace.
    pub fn of_release(app: AppId, number: u32) -> Self {
        let mixed = (u64::from(number) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let trace = app.0.0 ^ (u128::from(mixed) << 64 | u128::from(mixed));
        Self { trace_id: TraceId(trace.max(1)), span_id: SpanId(mixed) }
    }
}

/// A link to the event that has caused something.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    #[serde(flatten)]
    pub to: SpanRef,
    /// The cause, as a part of a sentence.
    pub text: String,
}

impl Link {
    /// The texts of all links in one; `None` without any.
    pub fn summary(links: &[Self]) -> Option<String> {
        links.iter().map(|link| link.text.clone()).reduce(|all, text| format!("{all}; {text}"))
    }
}
