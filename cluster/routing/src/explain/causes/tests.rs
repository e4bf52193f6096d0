use skein_model::TraceId;
use skein_model::code::ErrorCode;
use skein_model::event::{SpanId, SpanRef};
use skein_model::machine::MachineState;

use super::*;
use crate::explain::{Failed, MachineFacts, Queued, Relayed, RequestOutcome};
use crate::retry::Failure;

const REGIONS: [&str; 3] = ["nrt", "lhr", "iad"];
const SECOND: u64 = 1_000_000;

/// Node `n` has Machine `n`, and is further from the edge, which is node 0, than the nodes before it.
fn verdict(n: usize, verdict: Verdict) -> MachineVerdict {
    let facts = MachineFacts { rtt_us: n as u32 * 100_000, load: 0, soft: 20, hard: None, age_ms: 0 };
    MachineVerdict {
        machine: MachineId::from_bits(n as u64),
        node: NodeNumber(n as u32),
        region: REGIONS[n].parse().unwrap(),
        verdict,
        facts: Some(facts),
        is_preferred: false,
    }
}

fn decided(machines: &[MachineVerdict]) -> RecordedStep {
    let machines = machines.iter().copied().collect();
    RecordedStep::Decided(DecisionRecord {
        is_hedge: false,
        at_us: 0,
        candidates: 1,
        reason: None,
        code: None,
        by: None,
        machines,
        more: 0,
    })
}

fn event(kind: EventKind, text: &str, start_s: u64, end_s: u64) -> Event {
    let id = SpanRef { trace_id: TraceId(start_s.into()), span_id: SpanId(text.len() as u64) };
    Event::new(id, kind, text, end_s * SECOND).since(start_s * SECOND)
}

fn name(n: usize) -> NodeName {
    format!("{}-1", REGIONS[n]).parse().unwrap()
}

fn fault(n: usize) -> KnownFault {
    let link = event(EventKind::FaultInjection, "the fault `f`", 1, 1).link();
    KnownFault {
        number: 1,
        is_momentary: false,
        link,
        nodes: vec![name(n)],
        machines: Vec::new(),
        affects_requests: true,
        start_us: SECOND,
        end_us: None,
    }
}

/// The causes of a request in the hundredth second.
fn causes(steps: Vec<RecordedStep>, events: &[Event], faults: &[KnownFault]) -> Vec<String> {
    causes_with_dependencies(steps, events, faults, &[])
}

fn causes_with_dependencies(
    steps: Vec<RecordedStep>,
    events: &[Event],
    faults: &[KnownFault],
    dependency_faults: &[&DependencyFault],
) -> Vec<String> {
    let record = RequestRecord {
        request_id: "01JNRQ9VVKJ7HZFMJWJB3M3RYN-nrt".parse().unwrap(),
        trace_id: None,
        begun_ms: 0,
        edge: None,
        app: None,
        org_id: None,
        method: "GET".into(),
        path: "/".into(),
        steps: steps.into(),
        steps_left_out: 0,
        ended: RequestOutcome::default(),
        causes: Vec::new(),
    };
    let name_of = |node: NodeNumber| Some(name(node.0 as usize));
    let events: &[&Event] = &Vec::from_iter(events);
    let evidence = Evidence {
        start_us: 100 * SECOND,
        end_us: 101 * SECOND,
        events,
        faults,
        dependency_faults,
        edge: NodeNumber(0),
        name_of: &name_of,
    };
    Obstacles::of(&record).causes(&evidence).into_iter().map(|cause| cause.text).collect()
}

#[test]
fn dead_node_is_a_cause_only_if_the_request_would_have_gone_there() {
    let dead = |n| verdict(n, Verdict::Worse(NotChosenReason::Dead));
    let events = [1, 2].map(|n| event(EventKind::NodeDead, "dead", 50 + n as u64, 60).about(name(n)));
    let count = |machines: [MachineVerdict; 2]| causes(vec![decided(&machines)], &events, &[]).len();
    assert_eq!(count([verdict(2, Verdict::Chosen), dead(1)]), 1);
    assert_eq!(count([verdict(0, Verdict::Chosen), dead(2)]), 0);
    assert_eq!(count([verdict(0, Verdict::Chosen), MachineVerdict { is_preferred: true, ..dead(2) }]), 1);
}

#[test]
fn relayed_request_names_the_absence_and_its_fault_once() {
    let relayed = Relayed { at_us: 0, machine: MachineId::from_bits(2), via: NodeNumber(1), via_name: None };
    let steps = vec![decided(&[verdict(2, Verdict::Chosen)]), RecordedStep::Relayed(relayed)];
    let earlier = event(EventKind::NodeAbsence, "back", 10, 20).about(name(2));
    let suspect = Event {
        links: vec![fault(2).link],
        ..event(EventKind::NodeSuspect, "silent", 90, 90).about(name(2))
    };
    assert_eq!(
        causes(steps, &[earlier, suspect], &[fault(2)]),
        ["the edge could not reach a node: silent, after the fault `f`"]
    );
}

#[test]
fn fault_without_an_event_is_a_cause_if_it_is_on_the_way() {
    let steps = || vec![decided(&[verdict(2, Verdict::Chosen)])];
    assert_eq!(causes(steps(), &[], &[fault(2)]), ["the request met the fault `f`"]);
    let healed = KnownFault { end_us: Some(99 * SECOND), ..fault(2) };
    assert_eq!(causes(steps(), &[], &[fault(1), healed]), [""; 0]);
}

#[test]
fn exit_is_a_cause_until_the_machine_has_recovered() {
    let machine = MachineId::from_bits(0);
    let failed = Failed {
        at_us: 0,
        took_us: 0,
        machine,
        region: REGIONS[0].parse().unwrap(),
        failure: Failure::Broken { code: ErrorCode::PU02, reached_app: true },
        code: ErrorCode::PU02,
        load: None,
        stale: false,
        is_reserved: false,
    };
    let steps = || vec![decided(&[verdict(0, Verdict::Chosen)]), RecordedStep::Failed(failed)];
    let exit = event(EventKind::MachineExit, "exit", 80, 80).of_machine(machine);
    assert_eq!(causes(steps(), std::slice::from_ref(&exit), &[]), ["an attempt failed: exit"]);
    let start = event(EventKind::MachineStart, "ready", 81, 82).of_machine(machine);
    assert_eq!(causes(steps(), &[exit, start], &[]), [""; 0]);
}

#[test]
fn cold_start_names_the_start_and_not_the_stop_before_it() {
    let machine = MachineId::from_bits(0);
    let queued = Queued { at_us: 0, took_us: 0, turns: 1, turn: true, start: None, failed_attempts: None };
    let steps = vec![
        decided(&[verdict(0, Verdict::PassedOver(PassedOver::NotStarted(MachineState::Stopped)))]),
        RecordedStep::Queued(queued),
        decided(&[verdict(0, Verdict::Chosen)]),
    ];
    let events = [
        event(EventKind::MachineStart, "long ago", 10, 11),
        event(EventKind::MachineStop, "stopped", 99, 100),
        event(EventKind::MachineStart, "ready", 100, 101),
    ];
    assert_eq!(
        causes(steps, &events.map(|event| event.of_machine(machine)), &[]),
        ["the request waited for a start: ready"]
    );
}

#[test]
fn absence_that_has_ended_is_told_as_an_absence() {
    let steps = vec![decided(&[verdict(2, Verdict::Worse(NotChosenReason::Suspect))])];
    let absence = event(EventKind::NodeAbsence, "iad-1 is back", 99, 104).about(name(2));
    assert_eq!(
        causes(steps, &[absence], &[]),
        ["the edge could not reach a node: iad-1 did not answer nrt-1 for 5.0 s"]
    );
}

#[test]
fn fault_before_a_dependency_is_a_cause_only_if_the_machine_used_it_meanwhile() {
    let causes = |machine, from_s, until_s| {
        let used = DependencyFault {
            machine: MachineId::from_bits(machine),
            org: skein_model::OrgId(1.into()),
            dependency: "db".parse().ok(),
            fault: fault(2).link,
            is_momentary: false,
            periods: vec![Period { from_us: from_s * SECOND, until_us: until_s * SECOND }],
        };
        causes_with_dependencies(vec![decided(&[verdict(0, Verdict::Chosen)])], &[], &[fault(2)], &[&used])
    };
    assert_eq!(causes(0, 99, 102), ["during the request, its Machine used db under the fault `f`"]);
    assert_eq!([causes(0, 98, 99), causes(0, 102, 103), causes(1, 99, 102)].concat(), [""; 0]);
}
