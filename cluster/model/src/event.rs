//! Events: what a cluster does, and what happens to it. Each event is a span of a trace, a log record, and for some
//! kinds a line of the dashboard or of an app's log.
//!
//! An event is complete when it is made. A span reaches a collector only at its end, so a condition that lasts, such as
//! a fault, is a trace of several events: one for its beginning, to which others can link at once, and one for its
//! whole time.

mod dependency;
mod fault;
mod kind;
mod link;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::dependency::{Dependency, DependencyFault, Period};
pub use self::fault::{FaultUpdate, KnownFault};
pub use self::kind::{EventKind, TraceKind};
pub use self::link::{Link, SpanId, SpanRef};
use crate::id::{AppId, AppName, MachineId, NodeName, OrgId, OrgSlug};

/// The longest text of an event, in characters.
const MAX_TEXT: usize = 500;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub id: SpanRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<SpanId>,
    pub kind: EventKind,
    /// What happened. It quotes no output of an app, which could contain a secret.
    pub text: String,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// In microseconds since 1970.
    pub start_us: u64,
    pub end_us: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<AppId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineId>,
    /// The other nodes that it is about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<Link>,
}

fn bounded(text: impl fmt::Display) -> String {
    text.to_string().chars().take(MAX_TEXT).collect()
}

impl Event {
    /// An event without a duration, which is the root of its trace.
    pub fn new(id: SpanRef, kind: EventKind, text: impl fmt::Display, at_us: u64) -> Self {
        Self {
            id,
            parent: None,
            kind,
            text: bounded(text),
            error: None,
            start_us: at_us,
            end_us: at_us,
            app: None,
            machine: None,
            nodes: Vec::new(),
            links: Vec::new(),
        }
    }

    #[must_use]
    pub fn child_of(self, parent: SpanRef) -> Self {
        Self { id: SpanRef { trace_id: parent.trace_id, ..self.id }, parent: Some(parent.span_id), ..self }
    }

    #[must_use]
    pub fn since(self, start_us: u64) -> Self {
        Self { start_us: start_us.min(self.end_us), ..self }
    }

    #[must_use]
    pub fn of_app(self, app: AppId) -> Self {
        Self { app: Some(app), ..self }
    }

    #[must_use]
    pub fn of_machine(self, machine: MachineId) -> Self {
        Self { machine: Some(machine), ..self }
    }

    #[must_use]
    pub fn about(mut self, node: NodeName) -> Self {
        self.nodes.push(node);
        self
    }

    /// Marks the event as failed if there is an error.
    #[must_use]
    pub fn with_error(self, error: Option<impl fmt::Display>) -> Self {
        Self { error: error.map(bounded), ..self }
    }

    /// A link to this event.
    pub fn link(&self) -> Link {
        Link { to: self.id, text: self.text.clone() }
    }

    /// The text, and the error if there is one.
    pub fn message(&self) -> String {
        match &self.error {
            Some(error) if !self.text.ends_with(error) => format!("{}: {error}", self.text),
            Some(_) | None => self.text.clone(),
        }
    }
}

/// An app and its organization, as telemetry names them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppLabel {
    pub name: AppName,
    pub org_id: OrgId,
    pub org: OrgSlug,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::TraceId;

    #[test]
    fn event_of_a_later_version_is_read() {
        let id = SpanRef { trace_id: TraceId(7), span_id: SpanId(9) };
        let event = Event::new(id, EventKind::Election, "iad-1 leads", 5);
        let json = serde_json::to_string(&event).unwrap();
        assert_eq!(serde_json::from_str::<Event>(&json).unwrap(), event);
        let later: Event = serde_json::from_str(&json.replace("election", "coronation")).unwrap();
        assert_eq!(later.kind, EventKind::Unknown);
    }

    #[test]
    fn each_release_has_a_trace_of_its_own() {
        let of = |app, number| SpanRef::of_release(AppId(ulid::Ulid(app)), number).trace_id;
        assert_eq!(of(1, 1), of(1, 1));
        assert_ne!(of(1, 1), of(1, 2));
        assert_ne!(of(1, 1), of(2, 1));
    }
}
