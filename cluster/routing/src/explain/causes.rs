//! Finds the events and faults that were in the way of a request.

use std::collections::{BTreeMap, BTreeSet};

use skein_model::event::{DependencyFault, Event, EventKind, KnownFault, Link, Period};
use skein_model::id::{MachineId, NodeName, NodeNumber};

use super::{DecisionRecord, MachineVerdict, NotChosenReason, RecordedStep, RequestRecord, Verdict};
use crate::balance::PassedOver;

/// How much later than its effect on a request an event may be noticed, in microseconds.
const NOTICE_US: u64 = 300_000;
/// How long an edge may avoid a Machine or node that has recovered, in microseconds.
const RECOVERY_US: u64 = 1_000_000;
const MAX_CAUSES: usize = 8;

/// What the record of a request says about its way.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Obstacles {
    /// The node of each Machine that a decision lists.
    places: BTreeMap<MachineId, NodeNumber>,
    /// The Machines to which the request was sent, and the nodes that relayed it.
    tried: BTreeSet<MachineId>,
    relays: BTreeSet<NodeNumber>,
    /// The Machines at which an attempt has failed.
    failed: BTreeSet<MachineId>,
    /// The Machines that would have got the request if they had been well.
    avoided: BTreeSet<MachineId>,
    /// The Machines that were reached only through another node.
    relayed: BTreeSet<MachineId>,
    has_waited: bool,
}

/// What the edge has learned about the time of a request.
pub struct Evidence<'a> {
    /// The time of the request, in microseconds since 1970.
    pub start_us: u64,
    pub end_us: u64,
    /// The absences of peers, and the events of the [`Obstacles::machines`].
    pub events: &'a [&'a Event],
    pub faults: &'a [KnownFault],
    /// Those of the [`Obstacles::tried_machines`].
    pub dependency_faults: &'a [&'a DependencyFault],
    pub edge: NodeNumber,
    pub name_of: &'a dyn Fn(NodeNumber) -> Option<NodeName>,
}

impl Obstacles {
    pub fn of(record: &RequestRecord) -> Self {
        let mut obstacles = Self::default();
        for step in &record.steps {
            match step {
                RecordedStep::Decided(decided) => obstacles.add_decision(decided, record),
                RecordedStep::Failed(failed) => _ = obstacles.failed.insert(failed.machine),
                RecordedStep::Relayed(relayed) => {
                    obstacles.relayed.insert(relayed.machine);
                    obstacles.relays.insert(relayed.via);
                }
                RecordedStep::Queued(queued) => {
                    obstacles.has_waited = true;
                    obstacles.failed.extend(queued.failed_attempts.map(|attempts| attempts.machine));
                }
                RecordedStep::Replayed(_)
                | RecordedStep::NotReplayed(_)
                | RecordedStep::PreferredUnavailable(_)
                | RecordedStep::FellBack(_)
                | RecordedStep::Cached(_) => {}
            }
        }
        obstacles
    }

    fn add_decision(&mut self, decided: &DecisionRecord, record: &RequestRecord) {
        let chosen = decided.machines.iter().find(|machine| machine.verdict == Verdict::Chosen);
        self.tried.extend(chosen.map(|chosen| chosen.machine));
        for machine in &decided.machines {
            self.places.insert(machine.machine, machine.node);
            let is_at_edge = machine.region == record.request_id.region;
            if is_unwell(machine.verdict)
                && chosen.is_none_or(|chosen| is_at_edge || is_as_good(machine, chosen))
            {
                self.avoided.insert(machine.machine);
            }
        }
    }

    /// Whether nothing but a fault can have been in the way.
    pub fn is_clear(&self) -> bool {
        !self.has_waited && self.failed.is_empty() && self.avoided.is_empty() && self.relayed.is_empty()
    }

    /// The Machines whose events matter, with their nodes.
    pub fn machines(&self) -> impl Iterator<Item = (MachineId, NodeNumber)> {
        let awaited = self.tried.iter().filter(|_| self.has_waited);
        let machines = self.failed.iter().chain(&self.avoided).chain(awaited);
        machines.filter_map(|machine| Some((*machine, *self.places.get(machine)?)))
    }

    /// The Machines to which the request was sent, with their nodes.
    pub fn tried_machines(&self) -> impl Iterator<Item = (MachineId, NodeNumber)> {
        self.tried.iter().filter_map(|machine| Some((*machine, *self.places.get(machine)?)))
    }

    /// The causes, each with a sentence about the request.
    pub fn causes(&self, evidence: &Evidence<'_>) -> Vec<Link> {
        let name_of = |machine| (evidence.name_of)(*self.places.get(machine)?);
        let mut found: Vec<(&str, &Event)> = Vec::new();
        for machine in self.failed.iter().chain(&self.relayed).chain(&self.avoided) {
            let absence = name_of(machine).and_then(|node| evidence.absence(&node));
            found.extend(absence.map(|event| ("the edge could not reach a node", event)));
            let has_failed = self.failed.contains(machine);
            let lead = if has_failed { "an attempt failed" } else { "a Machine could not take the request" };
            found.extend(evidence.breakdown(*machine, has_failed).map(|event| (lead, event)));
        }
        if self.has_waited {
            let awaited = if self.tried.is_empty() { &self.avoided } else { &self.tried };
            let starts = awaited.iter().filter_map(|machine| evidence.start(*machine));
            found.extend(starts.map(|event| ("the request waited for a start", event)));
        }

        let machines = || self.tried.iter().chain(&self.avoided);
        let others = self.relays.iter().chain([&evidence.edge]).filter_map(|node| (evidence.name_of)(*node));
        let nodes: Vec<NodeName> = machines().filter_map(name_of).chain(others).collect();
        let is_unexplained = |fault: &&KnownFault| {
            let is_on_the_way = fault.nodes.iter().any(|node| nodes.contains(node))
                || machines().any(|machine| fault.machines.contains(machine));
            let is_named = found.iter().any(|(_, event)| event.links.contains(&fault.link));
            fault.affects_requests
                && fault.was_active(evidence.start_us, evidence.end_us)
                && is_on_the_way
                && !is_named
        };
        let faults = evidence.faults.iter().filter(is_unexplained);
        let faults = faults
            .map(|fault| Link { to: fault.link.to, text: format!("the request met {}", fault.link.text) });
        let time = Period { from_us: evidence.start_us, until_us: evidence.end_us };
        let of_dependencies = evidence.dependency_faults.iter().filter(|fault| {
            self.tried.contains(&fault.machine)
                && fault.periods.iter().any(|used| used.intersection(time).is_some())
        });
        let faults = faults.chain(of_dependencies.map(|fault| fault.cause()));
        let mut seen = BTreeSet::new();
        let causes = found.iter().map(|(lead, event)| evidence.sentence(lead, event)).chain(faults);
        causes.filter(|cause| seen.insert(cause.to)).take(MAX_CAUSES).collect()
    }
}

fn is_unwell(verdict: Verdict) -> bool {
    matches!(
        verdict,
        Verdict::Worse(NotChosenReason::Dead | NotChosenReason::Suspect | NotChosenReason::Unresponsive)
            | Verdict::PassedOver(PassedOver::NotStarted(_) | PassedOver::Unhealthy | PassedOver::Draining)
    )
}

/// Whether the place of a Machine suits the request at least as well as that of the chosen one.
fn is_as_good(machine: &MachineVerdict, chosen: &MachineVerdict) -> bool {
    let is_nearer = machine.facts.zip(chosen.facts).is_some_and(|(own, chosen)| own.rtt_us <= chosen.rtt_us);
    machine.is_preferred || machine.region == chosen.region || is_nearer
}

impl Evidence<'_> {
    fn sentence(&self, lead: &str, event: &Event) -> Link {
        let causes: Vec<&str> = event.links.iter().map(|link| link.text.as_str()).collect();
        let after =
            if causes.is_empty() { String::new() } else { format!(", after {}", causes.join(" and ")) };
        let what = match (event.kind, event.nodes.first(), (self.name_of)(self.edge)) {
            // The event's own text tells how the absence has ended.
            (EventKind::NodeAbsence, Some(node), Some(edge)) => {
                let seconds = event.end_us.saturating_sub(event.start_us) as f64 / 1e6;
                format!("{node} did not answer {edge} for {seconds:.1} s")
            }
            _ => event.text.clone(),
        };
        Link { to: event.id, text: format!("{lead}: {what}{after}") }
    }

    /// The events that had begun when the request ended.
    fn begun(&self) -> impl Iterator<Item = &Event> {
        self.events.iter().copied().filter(|event| event.start_us <= self.end_us + NOTICE_US)
    }

    fn absence(&self, node: &NodeName) -> Option<&Event> {
        let lasted = |event: &&Event| {
            matches!(event.kind, EventKind::NodeSuspect | EventKind::NodeDead)
                || (event.kind == EventKind::NodeAbsence && event.end_us + RECOVERY_US >= self.start_us)
        };
        // An absence that lasts is known by its latest event, which may be later than the request.
        let is_in_time =
            |event: &&Event| event.kind == EventKind::NodeDead || event.start_us <= self.end_us + NOTICE_US;
        let of_node = self.events.iter().copied().filter(|event| event.nodes.contains(node));
        of_node.filter(lasted).filter(is_in_time).min_by_key(|event| event.start_us)
    }

    /// The event by which a Machine was down. A stop that was ordered counts only for a request that ran into it.
    fn breakdown(&self, machine: MachineId, was_tried: bool) -> Option<&Event> {
        let of_machine = || self.begun().filter(move |event| event.machine == Some(machine));
        let has_verdict =
            |event: &Event| matches!(event.kind, EventKind::MachineStart | EventKind::MachineCheck);
        let is_down = |event: &&Event| {
            matches!(event.kind, EventKind::MachineExit | EventKind::MachineStop)
                || (has_verdict(event) && event.error.is_some())
        };
        let down = of_machine().filter(is_down).max_by_key(|event| event.end_us)?;
        let is_recovery = |event: &Event| {
            has_verdict(event)
                && event.error.is_none()
                && (down.end_us..self.start_us.saturating_sub(RECOVERY_US)).contains(&event.end_us)
        };
        let is_relevant =
            down.kind != EventKind::MachineStop || (was_tried && down.end_us + RECOVERY_US >= self.start_us);
        (is_relevant && !of_machine().any(is_recovery)).then_some(down)
    }

    fn start(&self, machine: MachineId) -> Option<&Event> {
        let starts = self
            .begun()
            .filter(|event| event.kind == EventKind::MachineStart && event.machine == Some(machine));
        starts.filter(|event| event.end_us + NOTICE_US >= self.start_us).max_by_key(|event| event.end_us)
    }
}

#[cfg(test)]
mod tests;
