//! Tests of the queue and of the order in which it serves.

use std::sync::LazyLock;

use proptest::prelude::*;
use ulid::Ulid;

use super::*;

static NOW: LazyLock<Instant> = LazyLock::new(skein_testing::instant);

const WEB: ServiceKey = (AppId(Ulid(1)), 80);

fn only(id: u64) -> MachineFilter {
    MachineFilter { machine: Some(MachineId::from_bits(id)), ..MachineFilter::default() }
}

fn queues() -> Queues<&'static str> {
    Queues::new(Bounds { service: 3, all: 4 })
}

#[test]
fn requests_try_in_the_order_of_arrival() {
    let mut queues = queues();
    let first = queues.join(WEB, MachineFilter::default(), *NOW, "first").unwrap();
    let second = queues.join(WEB, MachineFilter::default(), *NOW, "second").unwrap();
    assert!(queues.is_first(WEB, first) && !queues.is_first(WEB, second));
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::Next("first"));
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::Next("second"), "a second slot became free");
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::NoWaiter, "both requests are trying");
    queues.keep_waiting(WEB, first, MachineFilter::default());
    queues.keep_waiting(WEB, second, MachineFilter::default());
    assert_eq!(
        queues.on_free_slot(WEB, |_| true),
        HintResult::Next("first"),
        "the request kept its position"
    );
    assert_eq!(queues.leave(WEB, first), Some("second"), "there may be more free slots");
    assert!(queues.is_first(WEB, second));
    assert_eq!((queues.leave(WEB, second), queues.is_empty()), (None, true));
    assert_eq!(queues.leave(WEB, second), None, "a ticket that left is not returned again");
}

#[test]
fn request_that_joins_late_keeps_the_place_of_its_arrival() {
    let mut queues = queues();
    queues.join(WEB, MachineFilter::default(), *NOW + POLL_INTERVAL, "later").unwrap();
    let refused = queues.join(WEB, MachineFilter::default(), *NOW, "refused from afar").unwrap();
    assert!(queues.is_first(WEB, refused));
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::Next("refused from afar"));
}

#[test]
fn request_that_tries_after_a_departure_is_not_overtaken() {
    let mut queues = queues();
    let [first, second, _] = ["first", "second", "third"]
        .map(|name| queues.join(WEB, MachineFilter::default(), *NOW, name).unwrap());
    assert_eq!(queues.leave(WEB, first), Some("second"));
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::AlreadyPolling);
    assert_eq!(queues.keep_waiting(WEB, second, MachineFilter::default()), Some("second"));
}

#[test]
fn hint_that_arrives_during_a_poll_belongs_to_the_polling_request() {
    let mut queues = queues();
    let first = queues.join(WEB, MachineFilter::default(), *NOW, "first").unwrap();
    queues.begin_poll(WEB, first);
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::NoWaiter, "the only request is polling");
    queues.join(WEB, MachineFilter::default(), *NOW, "second").unwrap();
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::AlreadyPolling);
    assert_eq!(
        queues.keep_waiting(WEB, first, MachineFilter::default()),
        Some("first"),
        "the poll may have been too early"
    );
    assert_eq!(queues.keep_waiting(WEB, first, MachineFilter::default()), None, "a hint is used once");
    queues.begin_poll(WEB, first);
    assert_eq!(queues.on_free_slot(WEB, |_| true), HintResult::AlreadyPolling);
    assert_eq!(
        queues.on_free_slot(WEB, |_| true),
        HintResult::Next("second"),
        "a second hint goes to the next request"
    );
}

#[test]
fn request_with_more_free_slots_wakes_the_next_of_the_same_filter() {
    let mut queues = queues();
    let first = queues.join(WEB, MachineFilter::default(), *NOW, "first").unwrap();
    queues.join(WEB, only(7), *NOW, "other").unwrap();
    queues.join(WEB, MachineFilter::default(), *NOW, "second").unwrap();
    queues.begin_poll(WEB, first);
    assert_eq!(queues.on_more_slots(WEB, first), Some("second"));
    assert_eq!(queues.on_more_slots(WEB, first), None, "the next request is already trying");
    queues.keep_waiting(WEB, first, MachineFilter::default());
    let second = (first.0, first.1 + 2);
    assert_eq!(
        queues.on_more_slots(WEB, second),
        None,
        "requests without a free slot do not wake each other forever"
    );
    queues.keep_waiting(WEB, second, MachineFilter::default());
    assert_eq!(queues.on_more_slots(WEB, second), None);
    queues.leave(WEB, first);
    assert_eq!(queues.on_more_slots(WEB, first), None, "the request has left the queue");
}

/// A distant Machine was restarted, and all requests tried too early. Without parallel tries, each
/// request would take one more round trip.
#[test]
fn admission_wakes_requests_that_tried_too_early() {
    let mut queues = queues();
    let tickets = ["first", "second", "third"]
        .map(|name| queues.join(WEB, MachineFilter::default(), *NOW, name).unwrap());
    queues.begin_poll(WEB, tickets[0]);
    assert_eq!(queues.on_more_slots(WEB, tickets[0]), Some("second"));
    assert_eq!(queues.on_more_slots(WEB, tickets[1]), Some("third"));
    for ticket in tickets {
        assert_eq!(queues.keep_waiting(WEB, ticket, MachineFilter::default()), None);
    }
    queues.begin_poll(WEB, tickets[0]);
    assert_eq!(queues.on_more_slots(WEB, tickets[0]), None, "no request found a free slot");
    assert_eq!(queues.leave(WEB, tickets[0]), Some("second"));
    assert_eq!(queues.on_more_slots(WEB, tickets[1]), Some("third"), "a request was admitted since");
}

#[test]
fn new_request_waits_only_behind_requests_with_the_same_filter() {
    let mut queues = queues();
    queues.join(WEB, only(7), *NOW, "one machine").unwrap();
    assert!(queues.has_waiting(WEB, &only(7)));
    assert!(
        !queues.has_waiting(WEB, &MachineFilter::default()),
        "a full Machine blocks only requests for it"
    );
    assert!(!queues.has_waiting((WEB.0, 443), &only(7)));
    let regions = MachineFilter { regions: vec!["eu".into()], ..MachineFilter::default() };
    let eu = |name: &str, region: RegionCode| name == "eu" && region.as_str() == "lhr";
    let takes = |filter: &MachineFilter, region: &str| {
        filter.takes(MachineId::from_bits(1), region.parse().unwrap(), eu)
    };
    assert!(takes(&regions, "lhr") && !takes(&regions, "nrt"));
    assert!(!takes(&only(7), "lhr") && takes(&MachineFilter::default(), "nrt"));
}

#[test]
fn request_that_excludes_a_machine_does_not_block_others_from_it() {
    let one = MachineId::from_bits(1);
    let two = MachineId::from_bits(2);
    let constraint = Constraint { exclude: vec![two, one], ..Constraint::default() };
    let elsewhere = MachineFilter::new(&constraint, &[two]);
    assert_eq!(
        elsewhere,
        MachineFilter { excluded: vec![one], ..MachineFilter::default() },
        "a Machine that was full can be tried again"
    );
    let mut queues = queues();
    queues.join(WEB, elsewhere, *NOW, "elsewhere").unwrap();
    assert!(!queues.has_waiting(WEB, &MachineFilter::default()));
    queues.join(WEB, MachineFilter::default(), *NOW, "any").unwrap();
    let at =
        |machine| move |filter: &MachineFilter| filter.takes(machine, "iad".parse().unwrap(), |_, _| false);
    assert_eq!(queues.on_free_slot(WEB, at(one)), HintResult::Next("any"));
    assert_eq!(queues.on_free_slot(WEB, at(two)), HintResult::Next("elsewhere"));
}

#[test]
fn changed_filter_wakes_the_next_request_with_the_former_filter() {
    let mut queues = queues();
    let first = queues.join(WEB, MachineFilter::default(), *NOW, "first").unwrap();
    let second = queues.join(WEB, MachineFilter::default(), *NOW, "second").unwrap();
    queues.begin_poll(WEB, first);
    assert!(!queues.begin_poll(WEB, second), "an earlier request has the same filter");
    let excluded = MachineFilter { excluded: vec![MachineId::from_bits(1)], ..MachineFilter::default() };
    assert_eq!(queues.keep_waiting(WEB, first, excluded.clone()), Some("second"));
    assert!(queues.is_first(WEB, first) && queues.is_first(WEB, second), "each is the first of its filter");
    assert!(queues.has_waiting(WEB, &excluded) && queues.has_waiting(WEB, &MachineFilter::default()));
    queues.leave(WEB, second);
    assert!(!queues.has_waiting(WEB, &MachineFilter::default()));
}

#[test]
fn queue_is_bounded_for_each_service_and_in_total() {
    let mut queues = queues();
    let tickets: Vec<_> =
        (0..3).map(|_| queues.join(WEB, MachineFilter::default(), *NOW, "web").unwrap()).collect();
    assert_eq!(queues.join(WEB, MachineFilter::default(), *NOW, "more"), Err(QueueFull));
    queues.join((WEB.0, 443), MachineFilter::default(), *NOW, "tls").unwrap();
    assert_eq!(
        queues.join((WEB.0, 8080), MachineFilter::default(), *NOW, "more"),
        Err(QueueFull),
        "the limit for all queues is reached"
    );
    assert_eq!((queues.ports(WEB.0), queues.ports(AppId(Ulid(2)))), (vec![80, 443], vec![]));
    queues.leave(WEB, tickets[1]);
    assert!(queues.join((WEB.0, 8080), MachineFilter::default(), *NOW, "now").is_ok());
}

#[derive(Debug, Clone)]
enum Step {
    Join(u8),
    BeginPoll(usize),
    FreeSlot,
    KeepWaiting(usize, u8),
    Leave(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (0u8..3).prop_map(Step::Join),
        (0usize..8).prop_map(Step::BeginPoll),
        Just(Step::FreeSlot),
        (0usize..8, 0u8..3).prop_map(|(i, n)| Step::KeepWaiting(i, n)),
        (0usize..8).prop_map(Step::Leave),
    ]
}

/// A waiting request in the model. Its waker is its ticket.
#[derive(Debug, Clone, Copy)]
struct ModelWaiter {
    ticket: Ticket,
    filter: u8,
    trying: bool,
    is_polling: bool,
    is_hinted: bool,
}

fn idle_waiter(ticket: Ticket, filter: u8) -> ModelWaiter {
    ModelWaiter { ticket, filter, trying: false, is_polling: false, is_hinted: false }
}

/// The model of `wake`: the first idle request with this filter, in the order of arrival.
fn next_idle(model: &mut [ModelWaiter], filter: Option<u8>) -> Option<Ticket> {
    let next = model
        .iter_mut()
        .find(|waiter| !waiter.trying && filter.is_none_or(|filter| filter == waiter.filter))?;
    next.trying = true;
    Some(next.ticket)
}

proptest! {
    #[test]
    fn each_filter_is_served_in_order_of_arrival(steps in proptest::collection::vec(step(), 0..60)) {
        let mut queues: Queues<Ticket> = Queues::new(Bounds { service: 6, all: 6 });
        let mut model: Vec<ModelWaiter> = Vec::new();
        let filter = |n: u8| if n == 0 { MachineFilter::default() } else { only(n.into()) };
        for step in steps {
            match step {
                Step::Join(n) => {
                    let joined = queues.join(WEB, filter(n), *NOW, (*NOW, queues.joined));
                    prop_assert_eq!(joined.is_ok(), model.len() < 6);
                    model.extend(joined.ok().map(|ticket| idle_waiter(ticket, n)));
                }
                Step::BeginPoll(i) => if let Some(&ModelWaiter { ticket, filter, .. }) = model.get(i) {
                    let first = model.iter().find(|waiter| waiter.filter == filter).map(|waiter| waiter.ticket);
                    prop_assert_eq!(queues.begin_poll(WEB, ticket), first == Some(ticket));
                    if first == Some(ticket) {
                        (model[i].trying, model[i].is_polling) = (true, true);
                    }
                },
                Step::FreeSlot => {
                    let idle = model.iter().position(|waiter| !waiter.trying);
                    let polling = model[..idle.unwrap_or(0)].iter_mut().find(|waiter| waiter.is_polling);
                    let expected = if let Some(polling) = polling {
                        polling.is_polling = false;
polling.is_hinted = true;
                        HintResult::AlreadyPolling
                    } else {
                        next_idle(&mut model, None).map_or(HintResult::NoWaiter, HintResult::Next)
                    };
                    prop_assert_eq!(queues.on_free_slot(WEB, |_| true), expected);
                }
                Step::KeepWaiting(i, n) => if let Some(waiter) = model.get_mut(i) {
                    let ModelWaiter { ticket, filter: former_filter, is_hinted, .. } = *waiter;
                    *waiter = idle_waiter(ticket, n);
                    let woken = if former_filter != n || is_hinted { next_idle(&mut model, Some(former_filter)) } else { None };
                    prop_assert_eq!(queues.keep_waiting(WEB, ticket, filter(n)), woken);
                },
                Step::Leave(i) => if i < model.len() {
                    let ModelWaiter { ticket, filter, .. } = model.remove(i);
                    let next = next_idle(&mut model, Some(filter));
                    model.iter_mut().for_each(|waiter| waiter.is_polling |= Some(waiter.ticket) == next);
                    prop_assert_eq!(queues.leave(WEB, ticket), next);
                },
            }
            prop_assert_eq!(queues.len(), model.len());
            for n in 0..3 {
                let first = model.iter().find(|waiter| waiter.filter == n).map(|waiter| waiter.ticket);
                prop_assert_eq!(queues.has_waiting(WEB, &filter(n)), first.is_some());
                for waiter in model.iter().filter(|waiter| waiter.filter == n) {
                    prop_assert_eq!(queues.is_first(WEB, waiter.ticket), Some(waiter.ticket) == first);
                }
            }
        }
    }
}
