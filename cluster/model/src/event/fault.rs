//! What a testbed tells its nodes about injected faults, so that they can link events and requests to them.

use serde::{Deserialize, Serialize};

use super::{Dependency, Event, EventKind, Link, Period};
use crate::id::{MachineId, NodeName, NodeNumber};

/// How long after the end of a fault an event may still be its effect, in microseconds.
const AFTEREFFECT_US: u64 = 2_000_000;

/// The body of `PUT /skein/v1/faults/events`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultUpdate {
    /// The active and the latest faults. A fault is listed before it is injected.
    pub faults: Vec<KnownFault>,
    /// The latest events of the testbed, for the dashboard.
    pub events: Vec<Event>,
}

impl FaultUpdate {
    /// Until when a request can meet one of the faults, in microseconds since 1970.
    pub fn affects_requests_until_us(&self) -> u64 {
        let faults = self.faults.iter().filter(|fault| fault.affects_requests);
        faults.map(|fault| fault.reach().until_us).max().unwrap_or(0)
    }
}

/// A fault, from the point of view of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownFault {
    /// Its number in the testbed, which is also that of its [`AppFault`](crate::app_faults::AppFault)s.
    #[serde(default)]
    pub number: u64,
    /// Whether it ends with its injection, as a crash does.
    #[serde(default)]
    pub is_momentary: bool,
    /// To the event of its injection.
    pub link: Link,
    /// The node that has the fault, or the peers to which this node's links have it.
    pub nodes: Vec<NodeName>,
    pub machines: Vec<MachineId>,
    /// Whether it can delay or fail a request.
    pub affects_requests: bool,
    /// In microseconds since 1970.
    pub start_us: u64,
    /// `None` while it is active.
    pub end_us: Option<u64>,
}

impl KnownFault {
    /// The time in which a call to a dependency can meet the fault.
    pub fn reach(&self) -> Period {
        let aftereffect_us = if self.is_momentary { AFTEREFFECT_US } else { 0 };
        Period {
            from_us: self.start_us,
            until_us: self.end_us.unwrap_or(u64::MAX).saturating_add(aftereffect_us),
        }
    }

    /// Whether the fault is one of the dependency, of its node, or of the way there.
    pub fn affects(&self, dependency: &Dependency, name_of: impl Fn(NodeNumber) -> Option<NodeName>) -> bool {
        let is_affected = |(machine, node): &(MachineId, NodeNumber)| {
            self.machines.contains(machine) || name_of(*node).is_some_and(|node| self.nodes.contains(&node))
        };
        let are_all_affected = !dependency.machines.is_empty() && dependency.machines.iter().all(is_affected);
        self.affects_requests && (are_all_affected || dependency.faults.contains(&self.number))
    }

    pub fn was_active(&self, from_us: u64, until_us: u64) -> bool {
        self.start_us <= until_us && self.end_us.is_none_or(|end_us| end_us >= from_us)
    }

    /// Whether the fault may have caused an event at the node `own`.
    pub fn explains(&self, event: &Event, own: &NodeName) -> bool {
        let is_of_peer = event.nodes.iter().any(|node| self.nodes.contains(node));
        let is_of_machine = event.machine.is_some_and(|machine| self.machines.contains(&machine));
        // A fault of a node does not explain why its Machines and releases do what they were told.
        let is_unexpected =
            event.error.is_some() || event.kind == EventKind::NodeChange || event.app.is_none();
        let is_of_own_node = is_unexpected && self.nodes.contains(own);
        (is_of_peer || is_of_machine || is_of_own_node)
            && self.was_active(event.start_us.saturating_sub(AFTEREFFECT_US), event.end_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{SpanId, SpanRef};
    use crate::id::TraceId;

    const ID: SpanRef = SpanRef { trace_id: TraceId(1), span_id: SpanId(1) };

    #[test]
    fn fault_explains_only_events_of_its_place_and_time() {
        let name = |text: &str| text.parse::<NodeName>().unwrap();
        let fault = KnownFault {
            number: 1,
            is_momentary: false,
            link: Link { to: ID, text: "kill iad-1".into() },
            nodes: vec![name("iad-1")],
            machines: Vec::new(),
            affects_requests: true,
            start_us: 10_000_000,
            end_us: Some(20_000_000),
        };
        let explains = |peer, second: u64| {
            let event = Event::new(ID, EventKind::NodeSuspect, "", second * 1_000_000).about(name(peer));
            fault.explains(&event, &name("nrt-1"))
        };
        assert_eq!([9, 10, 21, 23].map(|second| explains("iad-1", second)), [false, true, true, false]);
        assert!(!explains("lhr-1", 15));
    }
}
