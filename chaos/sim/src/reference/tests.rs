//! Tests that the reference model confirms a cause only for the place and time at which it existed.

use skein_model::code::ErrorCode;
use skein_model::region::Regions;
use skein_model::wire::RefuseReason;
use skein_routing::balance::Constraint;
use skein_routing::queue::MachineFilter;
use skein_routing::retry::Failure;
use skein_routing::routing;
use ulid::Ulid;

use super::*;
use crate::request::{ClientRequest, End, Failed, Progress};

const EDGE: NodeNumber = NodeNumber(1);
const UP: NodeStatus = NodeStatus { runs: true, answers: true, draining: false };
const STARTED: Status = Status { exists: true, started: true, healthy: true, cordoned: false };

fn machine(number: u64) -> MachineId {
    MachineId::from_bits(number)
}

/// Returns a model with one edge and two Machines, on nodes 2 and 3. Each Machine is started and has
/// capacity for one request.
fn reference() -> Reference {
    let mut reference = Reference::default();
    reference.add_app(0, AppId(Ulid(1)));
    for node in 1..=3 {
        reference.set_node(0, NodeNumber(node), UP);
    }
    for number in 2..=3 {
        let region = "ams".parse().unwrap();
        reference.add_machine(machine(number), AppId(Ulid(1)), NodeNumber(number as u32), region, Some(1));
        reference.set_machine(0, machine(number), STARTED);
    }
    reference
}

fn at(second: u64) -> Micros {
    second * SECOND
}

fn failed(number: u64, second: u64, failure: Failure) -> Failed {
    Failed { machine: machine(number), node: NodeNumber(number as u32), via: None, at: at(second), failure }
}

const SILENT: Failure = Failure::Broken { code: ErrorCode::PU03, reached_app: true };
const GONE: Failure = Failure::Refused(RefuseReason::Unknown);

#[test]
fn attempt_fails_only_for_faults_of_its_own_node_or_links() {
    let mut reference = reference();
    reference.set_node(at(60), NodeNumber(2), NodeStatus { answers: false, ..UP });
    reference.set_link(at(60), NodeNumber(3), NodeNumber(2), true);
    let cause = |reference: &Reference, number, second| {
        reference.confirm_attempt_failure(EDGE, &failed(number, second, SILENT), at(99), at(second + 1))
    };
    assert!(cause(&reference, 2, 60).is_ok());
    assert!(cause(&reference, 3, 60).is_err(), "trouble of another node and another link");
    assert!(cause(&reference, 2, 57).is_err(), "the fault came later");
    reference.set_node(at(62), NodeNumber(2), UP);
    assert!(
        cause(&reference, 2, 65).is_ok(),
        "a connection that was cut may break off when it is used again"
    );
    assert!(cause(&reference, 2, 67).is_err());
    reference.set_link(at(70), EDGE, NodeNumber(3), true);
    assert!(cause(&reference, 3, 70).is_ok());
}

#[test]
fn machine_refuses_only_for_its_own_state() {
    let mut reference = reference();
    reference.record_request_start(at(60), machine(2));
    let cause = |reference: &Reference, number, second, reason| {
        let failed = failed(number, second, Failure::Refused(reason));
        reference.confirm_attempt_failure(EDGE, &failed, at(99), at(second + 1)).is_ok()
    };
    assert!(cause(&reference, 2, 60, RefuseReason::Full) && !cause(&reference, 3, 60, RefuseReason::Full));
    reference.record_request_end(at(65), machine(2));
    assert!(!cause(&reference, 2, 66, RefuseReason::Full));
    assert!(!cause(&reference, 2, 66, RefuseReason::Unknown));
    reference.set_machine(at(67), machine(2), Status::default());
    assert!(
        cause(&reference, 2, 66, RefuseReason::Unknown) && cause(&reference, 2, 66, RefuseReason::Stopped)
    );
    assert!(!cause(&reference, 2, 66, RefuseReason::Draining));
}

/// Returns the model's verdict on a request that arrived at second 60 and failed because no Machine was
/// left.
fn end(reference: &Reference, code: ErrorCode, tried: &[Failed]) -> Result<&'static str, String> {
    let app = AppId(Ulid(1));
    let client = ClientRequest { id: 1, app, post: false, takes: 0, instruction: None, deadline: at(80) };
    let exclude = tried.iter().map(|failed| failed.machine).collect();
    let constraint = Constraint { exclude, ..Constraint::default() };
    let progress = Progress {
        failed: tried.to_vec(),
        constraint,
        cause: routing::Cause::NoMachine,
        ..Progress::default()
    };
    reference.confirm_request_failure(
        EDGE,
        End::Code(code),
        &client,
        &progress,
        &Regions::default(),
        (at(60), at(61)),
    )
}

#[test]
fn request_fails_only_when_no_known_machine_is_left() {
    let second = failed(2, 60, GONE);
    let third = failed(3, 60, GONE);
    let mut reference = reference();
    assert!(end(&reference, ErrorCode::PR02, &[second]).is_err(), "the Machine on node 3 was not tried");
    assert!(end(&reference, ErrorCode::PR02, &[second, third]).is_ok());
    assert!(
        end(&reference, ErrorCode::PU03, &[second, third]).is_err(),
        "the attempts reported another code"
    );
    assert!(end(&reference, ErrorCode::PR04, &[second, third]).is_err());
    // Faults elsewhere do not excuse the failure.
    reference.set_link(at(50), NodeNumber(2), NodeNumber(3), true);
    reference.set_node(at(50), NodeNumber(2), NodeStatus { answers: false, ..UP });
    assert!(end(&reference, ErrorCode::PR02, &[second]).is_err());
    // A short stop that the edge must know to be over does not excuse the failure. If the edge has not
    // heard from the Machine's node since the stop, it does.
    reference.set_machine(at(30), machine(3), Status { started: false, ..STARTED });
    reference.set_machine(at(31), machine(3), STARTED);
    assert!(end(&reference, ErrorCode::PR02, &[second]).is_err());
    reference.set_link(at(30), NodeNumber(3), EDGE, true);
    assert!(
        end(&reference, ErrorCode::PR02, &[second]).is_ok(),
        "the edge has received no facts about the Machine since"
    );
}

#[test]
fn knowledge_can_date_from_before_the_last_fault() {
    let spans = |spans: &[(u64, u64)]| spans.iter().map(|(a, b)| (at(*a), at(*b))).collect();
    let since = |all: &[(u64, u64)]| since(spans(all), at(60), FACTS_DELAY);
    assert_eq!(since(&[]), at(59));
    assert_eq!(since(&[(10, 20)]), at(59), "a fault that ended long ago has no effect");
    assert_eq!(since(&[(50, 57)]), at(49));
    assert_eq!(since(&[(50, 57), (40, 48)]), at(39), "the facts could not arrive between the two faults");
    assert_eq!(since(&[(50, 57), (40, 45)]), at(49));
}

fn any_machine() -> (Constraint, MachineFilter) {
    (Constraint::default(), MachineFilter::default())
}

#[test]
fn earlier_waiting_request_is_tried_first() {
    let mut reference = reference();
    let app = AppId(Ulid(1));
    let (constraint, filter) = any_machine();
    let arrived_at = tokio::time::Instant::now().into_std();
    let mut join = |request, edge| {
        reference.queues.record_join(
            at(60),
            edge,
            request,
            app,
            (constraint.clone(), filter.clone(), arrived_at),
        );
    };
    join(1, EDGE);
    join(2, EDGE);
    join(3, NodeNumber(2));
    assert_eq!(reference.queues.waiting(EDGE, app), (2, 2));
    assert_eq!(reference.queues.record_try(EDGE, 2), Some(1), "the first request still waits");
    assert_eq!(
        reference.queues.first_waiting(EDGE, app, &MachineFilter::default()),
        Some(1),
        "a new request must also wait"
    );
    reference.queues.record_wait(at(61), EDGE, 2, MachineFilter::default());
    assert_eq!(
        (reference.queues.record_try(EDGE, 1), reference.queues.record_try(EDGE, 2)),
        (None, None),
        "both are being tried"
    );
    reference.queues.record_wait(at(61), EDGE, 1, MachineFilter::default());
    reference.queues.record_wait(at(61), EDGE, 2, MachineFilter::default());
    let without = Constraint { exclude: vec![machine(2)], ..Constraint::default() };
    reference.queues.record_wait(at(61), EDGE, 1, MachineFilter::new(&without, &[]));
    assert_eq!(reference.queues.record_try(EDGE, 2), None, "the first request now waits for other Machines");
    assert_eq!(reference.queues.record_try(NodeNumber(2), 3), None, "each edge has its own queue");
}

#[test]
fn reserved_slot_is_unavailable_to_others_until_it_expires() {
    let mut reference = reference();
    let id = machine(2);
    let other_edge = NodeNumber(3);
    let take = |reference: &mut Reference, now, edge| {
        reference.record_request_start(now, id);
        reference.record_admission(now, id, edge)
    };
    let first = take(&mut reference, at(60), EDGE);
    assert_eq!((first.free, first.others), (Some(1), 0));
    assert_eq!(reference.record_refusal(at(60), id, other_edge), (0, 0));
    reference.record_request_end(at(61), id);
    reference.record_reservation(at(61), id, other_edge);
    assert_eq!(
        reference.record_refusal(at(61), id, EDGE),
        (1, 1),
        "the slot is free but reserved for the other edge"
    );
    let stolen = take(&mut reference, at(61) + 1, EDGE);
    assert!(stolen.free <= Some(stolen.others), "{stolen:?}");
    reference.record_request_end(at(61) + 2, id);
    let late = take(&mut reference, at(62), EDGE);
    assert_eq!(late.others, 0, "the reservation has expired");
}

#[test]
fn retry_limit_is_ten_or_a_fifth_of_the_requests() {
    let mut reference = reference();
    let app = AppId(Ulid(1));
    for _ in 0..10 {
        let (retries, most) = reference.budgets.record_retry(at(60), EDGE, app);
        assert!(retries <= most && most == 10);
    }
    assert_eq!(reference.budgets.record_retry(at(69), EDGE, app), (11, 10), "the window is ten seconds");
    assert_eq!(reference.budgets.record_retry(at(70), EDGE, app), (2, 10));
    for _ in 0..100 {
        reference.budgets.record_request(at(70), EDGE, app);
    }
    assert_eq!(reference.budgets.record_retry(at(71), EDGE, app), (3, 20));
    assert_eq!(
        reference.budgets.record_retry(at(71), NodeNumber(2), app),
        (1, 10),
        "each edge has its own budget"
    );
}
