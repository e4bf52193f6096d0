//! The events of a testbed's faults and scenarios. They are exported, and the nodes are told about them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::Serialize;
use skein_events::{Event, EventKind, SpanRef};
use skein_model::event::{FaultUpdate, KnownFault, Link};
use skein_model::{MachineId, NodeName};
use skein_testbed::NodeSpec;

use crate::fault::Fault;
use crate::place;

/// The events that are kept.
const MAX_EVENTS: usize = 200;
/// The latest events, and the latest faults that are over, which the nodes are told about.
const MAX_NEWS: usize = 50;
const INJECTED: &str = "Injected: ";
const HEALED: &str = "Healed: ";

/// Sends an event to the collectors, without waiting.
pub type Export = Arc<dyn Fn(&Event) + Send + Sync>;

pub(crate) struct History {
    export: Export,
    events: VecDeque<Event>,
    /// By the numbers of the faults.
    faults: BTreeMap<u64, TracedFault>,
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("History").field("faults", &self.faults).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct TracedFault {
    fault: Fault,
    machines: Vec<MachineId>,
    /// The event of its injection.
    id: SpanRef,
    start_us: u64,
    end_us: Option<u64>,
}

/// A fault that was injected or healed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct FaultEventJson {
    /// The time since the event, in milliseconds.
    ago_ms: u64,
    /// The fault as it is written on the command line, such as `pause iad-1`.
    text: String,
    /// Whether the fault was healed, not injected.
    healed: bool,
}

impl History {
    pub(crate) fn new(export: Export) -> Self {
        Self { export, events: VecDeque::new(), faults: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, event: Event) {
        (self.export)(&event);
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    /// A fault is about to be injected. Returns the span of that.
    pub(crate) fn begin(
        &mut self,
        number: u64,
        fault: Fault,
        machines: Vec<MachineId>,
        now_us: u64,
    ) -> SpanRef {
        let over: Vec<u64> = self
            .faults
            .iter()
            .filter(|(_, fault)| fault.end_us.is_some())
            .map(|(number, _)| *number)
            .collect();
        over.iter().rev().skip(MAX_NEWS).for_each(|number| drop(self.faults.remove(number)));
        let id = skein_events::new_id();
        self.faults.insert(number, TracedFault { fault, machines, id, start_us: now_us, end_us: None });
        id
    }

    /// The fault is in effect, or else could not be injected. The injection may have completed a name in it.
    pub(crate) fn on_injected(&mut self, number: u64, fault: &Fault, error: Option<String>, now_us: u64) {
        let Some(traced) = self.faults.get_mut(&number) else { return };
        traced.fault.clone_from(fault);
        let prefix = if error.is_some() { "Not injected: " } else { INJECTED };
        let event = Event::new(
            traced.id,
            EventKind::FaultInjection,
            format_args!("{prefix}{}", traced.fault),
            now_us,
        );
        let event = event.since(traced.start_us).with_error(error);
        if event.error.is_some() || traced.fault.is_momentary() {
            traced.end_us = Some(now_us);
        }
        self.add(event);
    }

    /// The fault is over, by healing or in another way.
    pub(crate) fn on_ended(&mut self, number: u64, now_us: u64) {
        let Some(traced) = self.faults.get_mut(&number).filter(|traced| traced.end_us.is_none()) else {
            return;
        };
        traced.end_us = Some(now_us);
        let event = Event::new(
            skein_events::new_id(),
            EventKind::Fault,
            format_args!("{HEALED}{}", traced.fault),
            now_us,
        );
        let event = event.child_of(traced.id).since(traced.start_us);
        self.add(event);
    }

    /// What each of the nodes has to know.
    pub(crate) fn news(&self, nodes: &[NodeSpec]) -> Vec<FaultUpdate> {
        let listed = self.events.iter().rev().filter(|event| event.kind.is_listed()).take(MAX_NEWS);
        let mut news =
            vec![FaultUpdate { faults: Vec::new(), events: listed.cloned().collect() }; nodes.len()];
        for (number, traced) in &self.faults {
            for (news, nodes) in news.iter_mut().zip(affected_nodes(&traced.fault, nodes)) {
                news.faults.push(KnownFault {
                    number: *number,
                    is_momentary: traced.fault.is_momentary(),
                    link: Link { to: traced.id, text: format!("the fault `{}`", traced.fault) },
                    nodes,
                    machines: traced.machines.clone(),
                    affects_requests: traced.fault.family().affects_requests(),
                    start_us: traced.start_us,
                    end_us: traced.end_us,
                });
            }
        }
        news
    }

    /// When faults were injected and healed, the oldest first.
    pub(crate) fn list(&self, now_us: u64) -> Vec<FaultEventJson> {
        let json = |event: &Event| {
            let healed = event.kind == EventKind::Fault;
            let text = event.text.strip_prefix(if healed { HEALED } else { INJECTED })?.to_owned();
            Some(FaultEventJson { ago_ms: now_us.saturating_sub(event.end_us) / 1_000, text, healed })
        };
        self.events.iter().filter_map(json).collect()
    }
}

/// For each node: the node that has the fault, or the peers to which its links have it, in either direction.
fn affected_nodes(fault: &Fault, nodes: &[NodeSpec]) -> Vec<Vec<NodeName>> {
    if let Some(peers) = fault.family().affected_peers(nodes) {
        return peers;
    }

    let names = || place::words(fault.node().unwrap_or_default());
    let own = nodes.iter().filter(|node| names().any(|name| name == node.name.as_str()));
    vec![own.map(|node| node.name.clone()).collect(); nodes.len()]
}

#[cfg(test)]
mod tests {
    use skein_model::region::Regions;

    use super::*;

    fn history() -> History {
        History::new(Arc::new(|_| {}))
    }

    #[test]
    fn fault_is_one_trace_and_each_node_learns_its_part() {
        let nodes = skein_testbed::by_regions("iad,lhr,nrt", &Regions::default()).unwrap();
        let mut history = history();
        let fault: Fault = "partition iad nrt --one-way".parse().unwrap();
        let id = history.begin(1, fault.clone(), Vec::new(), 1_000);
        let peers =
            |news: FaultUpdate| news.faults[0].nodes.iter().map(ToString::to_string).collect::<String>();
        assert_eq!(history.news(&nodes).into_iter().map(peers).collect::<Vec<_>>(), ["nrt-1", "", "iad-1"]);

        history.on_injected(1, &fault, None, 2_000);
        history.on_ended(1, 9_000);
        history.on_ended(1, 10_000);

        let spans: Vec<_> =
            history.events.iter().map(|event| (event.id.trace_id, event.start_us, event.end_us)).collect();
        assert_eq!(spans, [(id.trace_id, 1_000, 2_000), (id.trace_id, 1_000, 9_000)]);
        let listed: Vec<_> =
            history.list(12_000).into_iter().map(|event| (event.ago_ms, event.healed)).collect();
        assert_eq!(listed, [(10, false), (3, true)]);
    }

    #[test]
    fn history_keeps_the_active_faults_and_the_latest_of_the_others() {
        let nodes = skein_testbed::by_regions("iad", &Regions::default()).unwrap();
        let mut history = history();
        history.begin(0, "pause iad-1".parse().unwrap(), Vec::new(), 0);
        for number in 1..500 {
            let fault: Fault = "restart iad-1".parse().unwrap();
            history.begin(number, fault.clone(), Vec::new(), number);
            history.on_injected(number, &fault, None, number);
        }
        let news = history.news(&nodes).remove(0);
        assert_eq!(
            (news.faults.len(), news.faults[0].end_us, news.events.len()),
            (MAX_NEWS + 2, None, MAX_NEWS)
        );
        assert_eq!(history.list(500).len(), MAX_EVENTS);
    }
}
