//! The state of a run. Each observation is applied by a synchronous function, which returns the entries of the
//! time line that follow from it. The tasks that observe are in the other files of this directory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skein_faults::observation::{Observation, changes, started_machines};
use skein_faults::units::seconds;
use skein_faults::{ActiveJson, Fault, confirm};
use skein_model::code::ErrorCode;
use skein_model::invariants::{Verdict, Violation};
use skein_model::machine::MachineState;
use skein_model::{AppName, MachineId, NodeName, RegionCode, invariants};
use skein_testbed::{NodeSpec, TestbedError};

use super::counts::MetricRises;
use super::lost_nodes::LostNodes;
use super::step::StepResult;
use super::traffic::{Explained, FailureRef, Finished, TrafficLog, millis};
use crate::record::{
    Agreement, Confirmation, FaultRecord, LoadRecord, StartRecord, StepRecord, TimelineEntry,
    TimelineEntryKind, Traffic, ViolationRecord,
};
use crate::scenario::{Load, Scenario, Step, StepRole};

/// How long the nodes are observed after the load while they disagree, to find out when they agree again.
const LONGEST_DISAGREEMENT: Duration = Duration::from_secs(20);

/// The observations of a run so far.
#[derive(Debug)]
pub(super) struct RunState {
    nodes: Vec<NodeSpec>,
    agree_within: Duration,
    /// The most nodes that others may consider dead; `None` means any number.
    most_lost_nodes: Option<u32>,
    lost_nodes: LostNodes,
    hard_limits: BTreeMap<MachineId, Option<u32>>,
    apps: Vec<AppName>,
    /// The answers of their Machines in each second, by region.
    answers: BTreeMap<String, Vec<u64>>,
    last_observation: Option<Observation>,
    /// The number of Machines that ran on each node at the first observation.
    machines_at_start: BTreeMap<NodeName, usize>,
    active: BTreeMap<usize, InjectedFault>,
    /// The faults that are over and not confirmed. The nodes keep their counts for the private network, and a fault that
    /// is over at once, such as a crash, shows only afterwards.
    over: BTreeMap<usize, InjectedFault>,
    /// When the last fault was healed, while no fault is active and the nodes may still disagree.
    healed: Option<Duration>,
    last_difference: Option<String>,
    pub(super) metric_rises: MetricRises,
    pub(super) traffic: TrafficLog,
    traffic_of_loads: Vec<TrafficLog>,
    /// The region of each Machine that was seen.
    pub(super) regions: BTreeMap<MachineId, RegionCode>,
    pub(super) timeline: Vec<TimelineEntry>,
    pub(super) faults: Vec<FaultRecord>,
    pub(super) steps: Vec<StepRecord>,
    pub(super) starts: Vec<StartRecord>,
    pub(super) agreements: Vec<Agreement>,
    pub(super) violations: Vec<ViolationRecord>,
}

/// A fault that can still be confirmed.
#[derive(Debug)]
struct InjectedFault {
    /// Its id in the testbed, once that has accepted it.
    id: Option<String>,
    fault: Fault,
    /// The last observation before its injection.
    before: Observation,
}

impl RunState {
    pub(super) fn new(
        nodes: Vec<NodeSpec>,
        scenario: &Scenario,
        hard_limits: BTreeMap<MachineId, Option<u32>>,
        apps: Vec<AppName>,
    ) -> Self {
        Self {
            nodes,
            agree_within: scenario.expect.agree_within,
            most_lost_nodes: scenario.expect.lost_nodes,
            lost_nodes: LostNodes::default(),
            hard_limits,
            apps,
            answers: BTreeMap::new(),
            last_observation: None,
            machines_at_start: BTreeMap::new(),
            active: BTreeMap::new(),
            over: BTreeMap::new(),
            healed: None,
            last_difference: None,
            metric_rises: MetricRises::default(),
            traffic: TrafficLog::default(),
            traffic_of_loads: scenario.loads.iter().map(|_| TrafficLog::default()).collect(),
            regions: BTreeMap::new(),
            timeline: Vec::new(),
            faults: Vec::new(),
            steps: Vec::new(),
            starts: Vec::new(),
            agreements: Vec::new(),
            violations: Vec::new(),
        }
    }

    /// Applies the reports of all nodes.
    pub(super) fn on_observation(&mut self, observation: Observation) -> Vec<TimelineEntry> {
        let begin = self.timeline.len();
        let at_ms = millis(observation.at);
        self.regions.extend(observation.machines().into_iter().map(|(id, machine)| (id, machine.region)));
        self.metric_rises.on_observation(&observation);
        let lost_nodes = self.lost_nodes.on_observation(&observation);
        let Some(before) = self.last_observation.take() else {
            self.machines_at_start = running_machines(&observation);
            self.last_observation = Some(observation);
            return Vec::new();
        };
        for (id, traffic) in observation.nodes.values().flatten().flat_map(|report| &report.metrics.machines)
        {
            let hard = self.hard_limits.get(id).copied().flatten();
            self.check(observation.at, invariants::within_hard_limit(*id, traffic.in_flight, hard));
        }
        for (machine, region) in started_machines(&before, &observation) {
            self.starts.push(StartRecord { at_ms, machine, region });
        }
        for text in changes(&before, &observation) {
            self.note(observation.at, TimelineEntryKind::Seen, text);
        }
        self.add_new_nodes(&observation);
        let mut confirmed = Vec::new();
        for (index, active) in self.active.iter().chain(&self.over) {
            let Some(record) = self.faults.get_mut(*index).filter(|record| record.seen.is_none()) else {
                continue;
            };
            let seen = confirm::confirm(&active.fault, &self.nodes, [&active.before, &before], &observation)
                .filter(|_| record.healed_ms.is_none() || active.fault.is_momentary())
                .or_else(|| {
                    confirm::confirm_in_private_network(&active.fault, active.id.as_ref()?, &observation)
                });
            if let Some(text) = seen {
                record.seen =
                    Some(Confirmation { after_ms: at_ms.saturating_sub(record.at_ms), text: text.clone() });
                confirmed.push(format!("confirmed: {text}"));
            }
        }
        self.over.retain(|index, _| self.faults[*index].seen.is_none());
        for text in confirmed {
            self.note(observation.at, TimelineEntryKind::Seen, text);
        }
        self.check(observation.at, self.check_lost_nodes(&lost_nodes));
        self.count_answers(&before, &observation);
        self.compare_views(&observation);
        self.last_observation = Some(observation);
        self.timeline[begin..].to_vec()
    }

    /// Notes the nodes that a step has added.
    fn add_new_nodes(&mut self, observation: &Observation) {
        for name in observation.nodes.keys() {
            if self.nodes.iter().all(|node| node.name != *name)
                && let Some(own) = observation.peer(name.as_str(), name.as_str())
            {
                self.nodes.push(NodeSpec { name: name.clone(), region: own.region });
            }
        }
    }

    /// Checks that others consider no more nodes dead than the scenario expects.
    fn check_lost_nodes(&self, lost: &BTreeSet<NodeName>) -> Verdict {
        let Some(most) = self.most_lost_nodes else { return Ok(()) };
        let lost: Vec<&str> = lost.iter().map(NodeName::as_str).collect();
        invariants::ensure(lost.len() <= most as usize, "no other node is considered dead", || {
            format!("{}, and {most} were expected", lost.join(", "))
        })
    }

    /// Adds the answers between two observations. A counter that is lower than before has begun again with its node.
    fn count_answers(&mut self, before: &Observation, now: &Observation) {
        let second = now.at.as_secs() as usize;
        for (name, report) in &now.nodes {
            let old = before.nodes.get(name).and_then(Option::as_ref).map(|report| &report.metrics.machines);
            for (id, traffic) in report.iter().flat_map(|report| &report.metrics.machines) {
                if !self.apps.iter().any(|app| app.as_str() == traffic.app) {
                    continue;
                }
                // The metric of a Machine appears with its first answers.
                let old = old.map_or(traffic.answers.count, |machines| {
                    machines.get(id).map_or(0, |old| old.answers.count)
                });
                let count = traffic.answers.count;
                let added = count.checked_sub(old).unwrap_or(count);
                let seconds = self.answers.entry(traffic.region.clone()).or_default();
                seconds.resize(seconds.len().max(second + 1), 0);
                seconds[second] += added;
            }
        }
    }

    /// After a healing, records when all nodes have the same view again.
    fn compare_views(&mut self, observation: &Observation) {
        let Some(healed) = self.healed.filter(|healed| observation.at > *healed) else { return };
        match observation.check_agreement() {
            Ok(()) => {
                let at = observation.ended_at();
                let after = at - healed;
                self.end_agreement(Some(after));
                self.note(
                    at,
                    TimelineEntryKind::Recovered,
                    format!("all nodes agree, {} after healing", seconds(millis(after))),
                );
            }
            Err(violation) => self.last_difference = Some(violation.seen),
        }
    }

    fn end_agreement(&mut self, after: Option<Duration>) {
        let Some(healed) = self.healed.take() else { return };
        let difference = self.last_difference.take();
        self.agreements.push(Agreement {
            healed_ms: millis(healed),
            after_ms: after.map(millis),
            difference,
        });
    }

    /// The nodes on which as many Machines run as at the start.
    pub(super) fn nodes_with_same_machine_count(&self) -> Vec<NodeName> {
        let now = self.last_observation.as_ref().map(running_machines).unwrap_or_default();
        let same = now.into_iter().filter(|(node, count)| self.machines_at_start.get(node) == Some(count));
        same.map(|(node, _)| node).collect()
    }

    /// Whether the nodes still have to agree after the last healing, and still have time for it.
    pub(super) fn awaits_agreement(&self, at: Duration, end_of_load: Duration) -> bool {
        let deadline =
            |healed: Duration| (healed + self.agree_within).max(end_of_load + LONGEST_DISAGREEMENT);
        self.healed.is_some_and(|healed| at <= deadline(healed))
    }

    /// Whether an active fault is not confirmed yet, or the nodes have not agreed since the last healing.
    pub(super) fn awaits_news(&self) -> bool {
        self.healed.is_some() || self.active.keys().any(|index| self.faults[*index].seen.is_none())
    }

    /// Begins the injection of a fault. Returns its index.
    pub(super) fn on_inject(
        &mut self,
        at: Duration,
        fault: &Fault,
        lasts: Option<Duration>,
    ) -> (usize, TimelineEntry) {
        // The nodes had no chance to agree before this fault, unless their time was up.
        match self.healed {
            Some(healed) if at < healed + self.agree_within => {
                self.healed = None;
                self.last_difference = None;
            }
            Some(_) => self.end_agreement(None),
            None => {}
        }
        let index = self.faults.len();
        let text = fault.to_string();
        self.on_disturbance(at, &text);
        self.active.insert(
            index,
            InjectedFault {
                id: None,
                fault: fault.clone(),
                before: self.last_observation.clone().unwrap_or_default(),
            },
        );
        let lasts = lasts.map(|lasts| format!(", for {}", seconds(millis(lasts)))).unwrap_or_default();
        let entry = self.note(at, TimelineEntryKind::Fault, format!("{text}{lasts}"));
        self.faults.push(FaultRecord { text, at_ms: millis(at), ..FaultRecord::default() });
        (index, entry)
    }

    /// Notes what the testbed has made of a fault.
    pub(super) fn on_accepted(
        &mut self,
        index: usize,
        at: Duration,
        accepted: &ActiveJson,
    ) -> Option<TimelineEntry> {
        self.active.get_mut(&index)?.id = Some(accepted.id.clone());
        let record = self.faults.get_mut(index)?;
        record.span = accepted.span;
        let is_tested = |machine: &MachineId| self.hard_limits.contains_key(machine);
        let is_of_other_app = !accepted.machines.is_empty() && !accepted.machines.iter().any(is_tested);
        record.of_dependency = is_of_other_app || accepted.fault.is_between_apps(&self.nodes);
        record.warning.clone_from(&accepted.warning);
        record.injected_as = (accepted.text != record.text).then(|| accepted.text.clone());
        let text = match &accepted.warning {
            Some(warning) => format!("warning: `{}` may have no effect: {warning}", accepted.text),
            None => format!("that is: {}", record.injected_as.as_ref()?),
        };
        Some(self.note(at, TimelineEntryKind::Seen, text))
    }

    /// Applies the answer to an injection, which has the node that a word such as `leader` stands for.
    pub(super) fn on_injected(
        &mut self,
        index: usize,
        at: Duration,
        result: Result<Fault, String>,
    ) -> Option<TimelineEntry> {
        match result {
            Ok(fault) => {
                if let Some(active) = self.active.get_mut(&index) {
                    active.fault = fault;
                }
                None
            }
            Err(error) => {
                self.check(at, self.check_copy_was_refused(&error));
                Some(self.on_fault_error(index, at, "inject", error))
            }
        }
    }

    /// The fault `clone` reports a copy that runs as an error of its injection, but it is a failure of Skein.
    fn check_copy_was_refused(&self, error: &str) -> Verdict {
        let copy_runs =
            |node: &NodeSpec| TestbedError::CopyRuns { node: node.name.clone() }.to_string() == error;
        invariants::ensure(!self.nodes.iter().any(copy_runs), "a copy of a node is refused", || {
            error.to_owned()
        })
    }

    /// Applies the result of a healing. Faults that are over at once are healed when they are done.
    pub(super) fn on_healed(
        &mut self,
        index: usize,
        at: Duration,
        result: Result<(), String>,
    ) -> Option<TimelineEntry> {
        if let Err(error) = result {
            if let Some(record) = self.faults.get_mut(index) {
                record.healing_failed = true;
            }
            return Some(self.on_fault_error(index, at, "heal", error));
        }
        let active = self.active.remove(&index)?;
        if let Some(record) = self.faults.get_mut(index) {
            record.healed_ms = Some(millis(at));
        }
        let text =
            format!("{}: {}", if active.fault.is_momentary() { "done" } else { "healed" }, active.fault);
        self.over.insert(index, active);
        self.on_disturbance(at, &text);
        self.await_agreement(at);
        Some(self.note(at, TimelineEntryKind::Healed, text))
    }

    /// The nodes have to agree once no fault is active.
    fn await_agreement(&mut self, at: Duration) {
        if self.active.is_empty() {
            self.healed = Some(at);
        }
    }

    fn on_fault_error(&mut self, index: usize, at: Duration, verb: &str, error: String) -> TimelineEntry {
        self.active.remove(&index);
        self.await_agreement(at);
        let text = format!("could not {verb} it: {error}");
        if let Some(record) = self.faults.get_mut(index) {
            record.error = Some(text.clone());
        }
        self.note(at, TimelineEntryKind::Broken, text)
    }

    /// Begins a command. Returns its index.
    pub(super) fn on_step(&mut self, at: Duration, step: &Step) -> (usize, TimelineEntry) {
        let text = step.to_string();
        let fails_with = step.fails_with.clone();
        let within_ms = step.within.map(millis);
        if step.role == StepRole::Step {
            self.on_disturbance(at, &text);
        }
        let entry = self.note(at, TimelineEntryKind::Fault, text.clone());
        self.steps.push(StepRecord {
            text,
            at_ms: millis(at),
            role: step.role,
            fails_with,
            within_ms,
            ..StepRecord::default()
        });
        (self.steps.len() - 1, entry)
    }

    /// Applies the result of a command.
    pub(super) fn on_step_ended(
        &mut self,
        index: usize,
        at: Duration,
        result: StepResult,
    ) -> Option<TimelineEntry> {
        let record = self.steps.get_mut(index)?;
        record.ended_ms = Some(millis(at));
        record.error = result.problem;
        record.output = result.output;
        record.killed = result.is_killed;
        let (kind, text) = match (&record.error, &record.fails_with) {
            (None, None) => (TimelineEntryKind::Healed, format!("done: {}", record.text)),
            (None, Some(words)) => (TimelineEntryKind::Healed, format!("refused: {}: {words}", record.text)),
            (Some(error), None) => (TimelineEntryKind::Broken, format!("{} failed: {error}", record.text)),
            (Some(error), Some(_)) => {
                (TimelineEntryKind::Broken, format!("{} was not refused as expected: {error}", record.text))
            }
        };
        if record.role == StepRole::Step {
            self.on_disturbance(at, &text);
        }
        Some(self.note(at, kind, text))
    }

    /// Applies a finished request. Returns a reference if the request should be explained.
    pub(super) fn on_request(&mut self, finished: Finished) -> Option<FailureRef> {
        if let Some(answering) = &finished.answering_app {
            let request = finished.request_id.as_deref().unwrap_or("without an id");
            let delivered = invariants::delivered_to_its_app(
                request,
                finished.app.as_str(),
                "a Machine",
                answering.as_str(),
            );
            self.check(finished.due + finished.took, delivered);
        }
        if let Some(of_load) = self.traffic_of_loads.get_mut(finished.load) {
            if let Some(region) = finished.machine.and_then(|machine| self.regions.get(&machine)) {
                of_load.on_served(&finished, *region);
            }
            // Only the sum keeps the ids of writes.
            of_load.on_request(Finished { is_write: false, ..finished.clone() });
        }
        self.traffic.on_request(finished)
    }

    fn on_disturbance(&mut self, at: Duration, text: &str) {
        for traffic in self.traffic_of_loads.iter_mut().chain([&mut self.traffic]) {
            traffic.on_disturbance(at, text.to_owned());
        }
    }

    /// Applies the explanation of a failed request.
    pub(super) fn on_explained(&mut self, at: Duration, request: FailureRef, explained: Explained) {
        // The proxy's other errors, such as `unknown-host`, have codes in words.
        if request
            .code
            .as_deref()
            .is_some_and(|code| ErrorCode::ALL.iter().any(|known| known.as_str() == code))
        {
            let id = request.request_id.as_deref().unwrap_or_default();
            let known = explained.code.as_deref();
            if !explained.edge_is_lost {
                self.check(at, invariants::error_is_explained(id, request.code.as_deref(), known));
            }
        }
        self.traffic.on_explained(&request, explained.lines);
    }

    /// Records an invariant that did not hold. Repetitions are only counted.
    pub(super) fn check(&mut self, at: Duration, verdict: Verdict) {
        let Err(Violation { invariant, seen }) = verdict else { return };
        if let Some(known) = self.violations.iter_mut().find(|known| known.invariant == invariant) {
            known.times += 1;
            return;
        }
        self.note(at, TimelineEntryKind::Broken, format!("{invariant}: {seen}"));
        let invariant = invariant.to_owned();
        let explanation = Vec::new();
        self.violations.push(ViolationRecord { at_ms: millis(at), invariant, seen, times: 1, explanation });
    }

    fn note(&mut self, at: Duration, kind: TimelineEntryKind, text: String) -> TimelineEntry {
        let entry = TimelineEntry { at_ms: millis(at), kind, text };
        self.timeline.push(entry.clone());
        entry
    }

    /// Ends the observation. Returns the summary of all requests, and that of each load. `length` is how long the
    /// load has lasted.
    pub(super) fn end(&mut self, scenario: &Scenario, length: Duration) -> (Traffic, Vec<LoadRecord>) {
        self.end_agreement(None);
        let record = |(index, (load, traffic)): (usize, (&Load, TrafficLog))| LoadRecord {
            key: load.order.name.clone().unwrap_or_else(|| (index + 1).to_string()),
            name: load
                .order
                .name
                .clone()
                .unwrap_or_else(|| format!("load {} ({} {})", index + 1, load.method, load.path)),
            writes: !load.is_safe(),
            expect: load.expect.clone(),
            traffic: traffic.into_traffic(length, &load.expect),
        };
        let loads: Vec<LoadRecord> =
            scenario.loads.iter().zip(self.traffic_of_loads.drain(..)).enumerate().map(record).collect();
        let traffic = Traffic {
            answers: std::mem::take(&mut self.answers),
            failing_at_end: loads.iter().find_map(|load| load.traffic.failing_at_end.clone()),
            ..std::mem::take(&mut self.traffic).into_traffic(length, &scenario.expect)
        };
        (traffic, loads)
    }
}

/// The number of started Machines on each node that has answered.
fn running_machines(observation: &Observation) -> BTreeMap<NodeName, usize> {
    let machines = observation.machines();
    let counts = observation.nodes.keys().filter_map(|name| {
        let number = observation.peer(name.as_str(), name.as_str())?.number;
        let own = machines.values().filter(|machine| machine.node == number);
        Some((name.clone(), own.filter(|machine| machine.state == MachineState::Started).count()))
    });
    counts.collect()
}
