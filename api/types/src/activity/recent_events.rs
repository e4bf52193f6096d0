//! The latest events of all nodes, each once.

use std::collections::VecDeque;
use std::sync::Arc;

use skein_model::event::EventKind;

use crate::events::EventRow;

const MAX_EVENTS: usize = 300;
/// Within this time, what other nodes learn of one absence is not listed again, in milliseconds.
const SAME_NEWS_MS: u64 = 3_000;

/// Clones are cheap. Events are numbered in the order in which they were reported.
#[derive(Debug, Clone, Default)]
pub struct RecentEvents {
    events: Arc<VecDeque<(u64, EventRow)>>,
    end: u64,
}

impl RecentEvents {
    pub fn add(&mut self, mut reported: Vec<EventRow>) {
        reported.sort_by_key(|event| event.at_ms);
        for event in reported {
            if self.events.iter().any(|(_, known)| is_same(known, &event)) {
                continue;
            }
            let events = Arc::make_mut(&mut self.events);
            events.insert(events.partition_point(|(_, known)| known.at_ms <= event.at_ms), (self.end, event));
            self.end += 1;
            if events.len() > MAX_EVENTS {
                events.pop_front();
            }
        }
    }

    /// The number of the next event.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The events from a number on, the oldest first.
    pub fn since(&self, number: u64) -> impl Iterator<Item = &EventRow> {
        self.events.iter().filter(move |(own, _)| *own >= number).map(|(_, event)| event)
    }
}

fn is_same(a: &EventRow, b: &EventRow) -> bool {
    let is_of_peer = matches!(a.kind, EventKind::NodeSuspect | EventKind::NodeDead | EventKind::NodeAbsence);
    a.id == b.id
        || (is_of_peer && a.kind == b.kind && a.nodes == b.nodes && a.at_ms.abs_diff(b.at_ms) < SAME_NEWS_MS)
}

#[cfg(test)]
mod tests {
    use skein_model::event::{Event, SpanId, SpanRef};
    use skein_model::{OrgId, TraceId};

    use super::*;
    use crate::activity::{Activity, Scope, View};

    fn row(id: u64, kind: EventKind, at_ms: u64) -> EventRow {
        let event =
            Event::new(SpanRef { trace_id: TraceId(1), span_id: SpanId(id) }, kind, id, at_ms * 1_000);
        EventRow::new(&event.about("iad-1".parse().unwrap()), None)
    }

    #[test]
    fn event_that_several_nodes_report_is_listed_once() {
        let mut recent = RecentEvents::default();
        recent.add(vec![row(1, EventKind::NodeDead, 1_000), row(2, EventKind::FaultInjection, 500)]);
        let end = recent.end();
        recent.add(vec![
            row(3, EventKind::NodeDead, 1_200),
            row(2, EventKind::FaultInjection, 500),
            row(4, EventKind::NodeDead, 9_000),
        ]);

        let texts = |number| recent.since(number).map(|event| event.text.as_str()).collect::<Vec<_>>();
        assert_eq!(texts(0), ["2", "1", "4"]);
        assert_eq!(texts(end), ["4"]);
    }

    #[test]
    fn organization_sees_the_events_of_nodes_and_of_its_own_apps() {
        let [own, other] = [1, 2].map(|id| OrgId(ulid::Ulid(id)));
        let mut activity = Activity::default();
        activity.events.add(vec![
            row(1, EventKind::NodeDead, 1),
            EventRow { org_id: Some(own), ..row(2, EventKind::MachineExit, 2) },
            EventRow { org_id: Some(other), ..row(3, EventKind::MachineExit, 3) },
            row(4, EventKind::FaultInjection, 4),
        ]);
        let texts = |scope| {
            View::new(scope)
                .next(&activity)
                .unwrap()
                .events
                .into_iter()
                .map(|event| event.text)
                .collect::<String>()
        };
        assert_eq!([texts(Scope::Org(own)), texts(Scope::Cluster)], ["12", "1234"]);
    }
}
