//! Tests of the records of requests: their steps, text, storage and size.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use proptest::prelude::*;
use skein_model::cluster_view::MachineView;
use skein_model::code::ErrorCode;
use skein_model::id::{MachineId, NodeNumber, RequestId, TraceId};
use skein_model::load::Limits;
use skein_model::machine::MachineState;
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_model::wire::RefuseReason;
use skein_testing as testing;
use ulid::Ulid;

use super::*;
use crate::autostop::wake::StartTarget;
use crate::balance::{self, Candidate, Constraint, PassedOver, Pick, PickReason};
use crate::replay::fallback::Reason;
use crate::replay::{Form, Replay};
use crate::retry::Failure;

fn view(id: u64, region: &str) -> Arc<MachineView> {
    Arc::new(MachineView {
        record: Arc::new(testing::record(id)),
        node: NodeNumber(id as u32),
        region: region.parse().unwrap(),
        config: None,
        config_before: None,
        seen_ms: 0,
        state_ms: 0,
        health_ms: 0,
        unhealthy_restarts: 0,
    })
}

fn candidate(machine: &Arc<MachineView>, rtt_ms: u64, load: u32) -> Candidate<'_> {
    Candidate {
        machine,
        service: 0,
        limits: Limits::new(Some(20), Some(25)),
        load,
        rtt: Duration::from_millis(rtt_ms),
        suspect: false,
        alive: true,
        is_leaving: false,
        is_ejected: false,
        silent: false,
        age: Duration::ZERO,
    }
}

fn request_record(number: u128, steps: Steps) -> RequestRecord {
    let (steps, steps_left_out) = steps.end();
    RequestRecord {
        request_id: RequestId { ulid: Ulid(number), region: "iad".parse().unwrap() },
        trace_id: None,
        begun_ms: 0,
        edge: None,
        app: Some("hello".parse().unwrap()),
        org_id: Some(testing::ORG),
        method: method(&Method::GET),
        path: "/".into(),
        steps,
        steps_left_out,
        causes: Vec::new(),
        ended: RequestOutcome {
            status: Some(200),
            machine: Some(MachineId::from_bits(1)),
            complete: true,
            ..RequestOutcome::default()
        },
    }
}

/// Makes a decision among `verdicts` as the edge does. Returns the recorded steps and the chosen Machine.
fn decide(
    verdicts: &[balance::Verdict<'_>],
    constraint: &Constraint,
    seed: u64,
) -> (Steps, Option<MachineId>) {
    let regions = Regions::default();
    let usable: Vec<_> = verdicts.iter().filter_map(|(_, verdict)| verdict.as_ref().ok().copied()).collect();
    let pick = balance::pick(&usable, constraint, &regions, &mut Seed::new(seed));
    let mut steps = Steps::default();
    steps.at(Duration::ZERO).decided(verdicts, pick.as_ref().ok_or(ErrorCode::PR01), constraint, &regions);
    (steps, pick.map(|pick| pick.candidate.machine.record.id))
}

fn decision_of(steps: &Steps) -> &DecisionRecord {
    let Some(RecordedStep::Decided(decided)) = steps.steps.last() else { panic!("{steps:?}") };
    decided
}

fn verdict(steps: &Steps, id: u64) -> Verdict {
    decision_of(steps).machines.iter().find(|judged| judged.machine.bits() == id).unwrap().verdict
}

#[test]
fn every_machine_that_was_not_chosen_has_a_reason() {
    let regions = ["iad", "iad", "iad", "iad", "iad", "lhr", "lhr", "iad", "iad", "iad"];
    let views: Vec<_> = (1..).zip(regions).map(|(id, region)| view(id, region)).collect();
    let usable = |id: usize, rtt, load| candidate(&views[id - 1], rtt, load);
    let verdicts: Vec<balance::Verdict<'_>> = vec![
        (&views[0], Ok(usable(1, 1, 3))),
        (&views[1], Ok(usable(2, 1, 4))),
        (&views[2], Ok(usable(3, 1, 20))),
        (&views[3], Ok(usable(4, 1, 25))),
        (&views[4], Ok(usable(5, 7, 0))),
        (&views[5], Ok(usable(6, 76, 0))),
        (&views[6], Err(PassedOver::Cordoned)),
        (&views[7], Ok(Candidate { suspect: true, ..usable(8, 0, 0) })),
        (&views[8], Ok(Candidate { age: Duration::from_secs(6), ..usable(9, 0, 0) })),
        (&views[9], Ok(Candidate { alive: false, ..usable(10, 0, 0) })),
    ];
    let (steps, chosen) = decide(&verdicts, &Constraint::default(), 1);
    assert_eq!(chosen, Some(MachineId::from_bits(1)));
    let decided = decision_of(&steps);
    assert_eq!((decided.candidates, decided.reason, decided.more), (9, Some(PickReason::Nearest), 0));
    assert_eq!(decided.machines[0].verdict, Verdict::Chosen);
    assert_eq!(decided.machines.last().unwrap().verdict, Verdict::PassedOver(PassedOver::Cordoned));
    let why = [
        (2, NotChosenReason::MoreLoaded),
        (3, NotChosenReason::AboveSoft),
        (4, NotChosenReason::Full),
        (5, NotChosenReason::Further),
        (6, NotChosenReason::Further),
        (8, NotChosenReason::Suspect),
        (9, NotChosenReason::Old),
        (10, NotChosenReason::Dead),
    ];
    for (id, worse) in why {
        assert_eq!(verdict(&steps, id), Verdict::Worse(worse), "{id}");
    }
    let facts = decided.machines[0].facts.unwrap();
    assert_eq!((facts.rtt_us, facts.load, facts.soft, facts.hard, facts.age_ms), (1_000, 3, 20, Some(25), 0));
    assert_eq!(
        steps.passed_over(),
        "1 more loaded, 1 at its soft limit, 1 at its hard limit, 2 further away, 1 its node does not respond, \
         1 its data is outdated, 1 its node is dead, 1 cordoned"
    );
}

#[test]
fn failed_attempts_are_one_wait_until_a_replay() {
    let machine = view(1, "iad");
    let verdicts = [(&machine, Ok(candidate(&machine, 0, 25)))];
    let (mut steps, _) = decide(&verdicts, &Constraint::default(), 1);
    let ms = Duration::from_millis;
    let regions = Regions::default();
    let full = Failure::Refused(RefuseReason::Full);
    for turn in 1..=300 {
        steps.at(ms(turn)).queued(ms(1), true, None);
        let pick = Pick { candidate: candidate(&machine, 0, 25), reason: PickReason::Only };
        steps.at(ms(turn)).decided(&verdicts, Ok(&pick), &Constraint::default(), &regions);
        steps.at(ms(turn)).failed(&machine, full, Some(25), false, ms(0));
    }
    let [
        RecordedStep::Decided(_),
        RecordedStep::Queued(queued),
        RecordedStep::Decided(last),
        RecordedStep::Failed(_),
    ] = &steps.steps[..]
    else {
        panic!("{steps:#?}")
    };
    // The last attempt keeps its own step. The attempts before it are summed up.
    let failed_attempts =
        Some(FailedAttempts { times: 299, machine: machine.record.id, failure: full, is_reserved: false });
    assert_eq!(
        (*queued, last.at_us),
        (
            Queued { at_us: 300_000, took_us: 300_000, turns: 300, turn: true, start: None, failed_attempts },
            300_000
        )
    );
    assert_eq!((steps.listed, steps.left_out), (2, 0));
    steps.at(ms(400)).replay_requested(
        &machine,
        1,
        Ok((&Replay { elsewhere: true, ..Replay::default() }, Form::Header)),
    );
    let region = StartTarget::Region("iad".parse().unwrap());
    steps.at(ms(500)).queued(ms(100), false, Some(Awaited::new(region, true)));
    let waits = steps.steps.iter().filter(|step| matches!(step, RecordedStep::Queued(_)));
    assert_eq!(waits.count(), 2);
    let text = lines(&request_record(1, steps), "");
    assert_eq!(text[3], "  2. waited 300 ms for room");
    let failed_attempts =
        format!("     299 attempts meanwhile, the last at {}: at its hard limit", machine.record.id);
    assert_eq!(text[4], failed_attempts);
    let wait = "  6. waited 100 ms for a Machine in iad to start, and gave up at the time limit";
    assert_eq!(text[8], wait);
}

/// The text must not say "at its hard limit" next to a load below the limit.
#[test]
fn refusal_with_a_reserved_slot_is_not_reported_as_hard_limit() {
    let machine = view(1, "iad");
    let ms = Duration::from_millis;
    let verdicts = [(&machine, Ok(candidate(&machine, 0, 0)))];
    let (mut steps, _) = decide(&verdicts, &Constraint::default(), 1);
    let full = Failure::Refused(RefuseReason::Full);
    steps.at(ms(1)).failed(&machine, full, Some(24), false, ms(1));
    steps.at(ms(1)).failed(&machine, full, Some(25), false, ms(1));
    let text = lines(&request_record(1, steps), "");
    let reserved = "the free slot is reserved for another edge, whose turn it is";
    assert_eq!(
        text[3],
        format!("  2. {} (iad) refused: {reserved} (24 in flight) (PR04, after 1.0 ms)", machine.record.id)
    );
    assert!(text[4].contains("at its hard limit (25 in flight)"), "{}", text[4]);
}

/// Round trips count as equal if they differ by at most 5 ms from the shortest one, not from that of the
/// chosen Machine.
#[test]
fn distance_is_measured_from_the_shortest_round_trip() {
    let views = [view(1, "iad"), view(2, "iad"), view(3, "iad")];
    let verdicts: Vec<balance::Verdict<'_>> = vec![
        (&views[0], Ok(candidate(&views[0], 0, 5))),
        (&views[1], Ok(candidate(&views[1], 4, 1))),
        (&views[2], Ok(candidate(&views[2], 6, 1))),
    ];
    let (steps, chosen) = decide(&verdicts, &Constraint::default(), 1);
    assert_eq!(chosen, Some(MachineId::from_bits(2)));
    assert_eq!(verdict(&steps, 1), Verdict::Worse(NotChosenReason::MoreLoaded));
    assert_eq!(verdict(&steps, 3), Verdict::Worse(NotChosenReason::Further));
}

#[test]
fn machine_outside_the_requested_or_preferred_region_has_that_reason() {
    let views = [view(1, "iad"), view(2, "lhr"), view(3, "lhr")];
    let verdicts: Vec<balance::Verdict<'_>> =
        views.iter().map(|view| (view, Ok(candidate(view, view.record.id.bits(), 0)))).collect();
    let required = Constraint { regions: vec!["nrt".into(), "eu".into()], ..Constraint::default() };
    let preferred = Constraint { prefer: vec!["lhr".into()], ..Constraint::default() };
    for constraint in [required, preferred] {
        let (steps, chosen) = decide(&verdicts, &constraint, 1);
        assert_ne!(chosen, Some(MachineId::from_bits(1)));
        assert_eq!(verdict(&steps, 1), Verdict::Worse(NotChosenReason::Elsewhere), "{constraint:?}");
    }
    let nowhere = Constraint { regions: vec!["nrt".into()], ..Constraint::default() };
    let (steps, chosen) = decide(&verdicts, &nowhere, 1);
    let decided = decision_of(&steps);
    assert_eq!((chosen, decided.code, decided.reason), (None, Some(ErrorCode::PR01), None));
    assert!(
        decided.machines.iter().all(|judged| judged.verdict == Verdict::Worse(NotChosenReason::Elsewhere))
    );
}

#[test]
fn machine_in_an_earlier_preferred_region_has_the_reason_why_that_region_was_skipped() {
    let views = [view(1, "iad"), view(2, "nrt"), view(3, "nrt"), view(4, "lhr")];
    let verdicts: Vec<balance::Verdict<'_>> = vec![
        (&views[0], Ok(candidate(&views[0], 1, 0))),
        (&views[1], Ok(candidate(&views[1], 150, 25))),
        (&views[2], Ok(Candidate { suspect: true, ..candidate(&views[2], 150, 0) })),
        (&views[3], Ok(candidate(&views[3], 76, 0))),
    ];
    let prefer = Constraint { prefer: vec!["nrt".into(), "lhr".into()], ..Constraint::default() };
    let (steps, chosen) = decide(&verdicts, &prefer, 1);
    assert_eq!(chosen, Some(MachineId::from_bits(4)));
    assert_eq!(verdict(&steps, 1), Verdict::Worse(NotChosenReason::Elsewhere));
    assert_eq!(verdict(&steps, 2), Verdict::Worse(NotChosenReason::Full));
    assert_eq!(verdict(&steps, 3), Verdict::Worse(NotChosenReason::Suspect));
}

#[test]
fn record_text_has_all_steps_in_order() {
    let near = view(1, "iad");
    let far = view(2, "lhr");
    let verdicts = [
        (&near, Ok(candidate(&near, 0, 2))),
        (&far, Ok(Candidate { age: Duration::from_millis(1_500), ..candidate(&far, 76, 0) })),
    ];
    let (mut steps, _) = decide(&verdicts, &Constraint::default(), 1);
    let full = Failure::Refused(RefuseReason::Full);
    steps.at(Duration::from_millis(12)).failed(&near, full, Some(25), false, Duration::from_micros(1_200));
    steps.at(Duration::from_millis(12)).queued(Duration::from_millis(11), true, None);
    let again = [(&near, Err(PassedOver::Tried)), (&far, Ok(candidate(&far, 76, 0)))];
    let regions = Regions::default();
    let pick = Pick { candidate: candidate(&far, 76, 0), reason: PickReason::Only };
    steps.at(Duration::from_millis(12)).decided(&again, Ok(&pick), &Constraint::default(), &regions);
    let replay = Replay { instance: Some("x".into()), state: Some("secret".into()), ..Replay::default() };
    steps.at(Duration::from_millis(90)).replay_requested(&far, 1, Ok((&replay, Form::Json)));
    steps.at(Duration::from_millis(99)).replay_requested(&far, 2, Err((ErrorCode::PA03, Some("no"))));
    steps.at(Duration::from_millis(99)).preferred_unavailable("x");
    let took = Duration::from_millis(7);
    let id = near.record.id;
    steps.at(Duration::from_millis(99)).returned_to_origin(id, Reason::Timeout, ErrorCode::PR04, took);
    let mut record = request_record(7, steps);
    record.edge = Some("iad-1".parse().unwrap());
    record.trace_id = Some(TraceId(10));
    record.ended = RequestOutcome {
        link_wait_us: 900,
        status: Some(502),
        code: Some("PA03".into()),
        why: Some("the instruction is not valid".into()),
        machine: Some(far.record.id),
        took_us: 99_000,
        sent: 80,
        complete: true,
    };
    assert!(record.is_notable());
    let text = lines(&record, "1970-01-01T00:00:00Z");
    let expected = [
        "request 00000000000000000000000007-iad: GET / for the app hello",
        "at the edge iad-1 (iad), 1970-01-01T00:00:00Z, trace 0000000000000000000000000000000a",
        "  1. of 2 Machines, chose 00000000000001 (iad, 0 ms away, 2 in flight, soft limit 20, hard limit 25): nearest",
        "     not 00000000000002 (lhr, 76 ms away, 0 in flight, soft limit 20, hard limit 25, as of 1500 ms ago): further away",
        "  2. 00000000000001 (iad) refused: at its hard limit (25 in flight) (PR04, after 1.2 ms)",
        "  3. waited 11 ms for room",
        "  4. of 2 Machines, chose 00000000000002 (lhr, 76 ms away, 0 in flight, soft limit 20, hard limit 25): the only one that can take the request",
        "     not 00000000000001 (iad): already tried",
        "  5. 00000000000002 (lhr) answered after 90 ms: replay 1 to instance=x (in JSON)",
        "  6. 00000000000002 (lhr) answered a replay that is not followed (PA03): no",
        "  7. x, which was preferred, is not available: another Machine is used",
        "  8. the replay failed (PR04, timeout) after 7.0 ms: back to 00000000000001, which asked for it",
        "  9. the edge itself answered 502 PA03 (80 bytes in 99 ms): the instruction is not valid",
    ];
    assert_eq!(text, expected);
    let json = serde_json::to_string(&record).unwrap();
    assert!(!json.contains("secret"), "{json}");
    assert_eq!(serde_json::from_str::<RequestRecord>(&json).unwrap(), record);
    let value: serde_json::Value = serde_json::from_str(&json).unwrap();
    let steps = &value["steps"];
    assert_eq!(
        (&steps[1]["step"], &steps[1]["failure"]["refused"], &steps[1]["code"]),
        (&"failed".into(), &"full".into(), &"PR04".into())
    );
    assert_eq!(steps[0]["machines"][1]["verdict"]["worse"], "further");
    assert_eq!(steps[3]["machines"][1]["verdict"]["passed_over"], "tried");
}

#[test]
fn record_text_describes_replay_cache_events() {
    let mut steps = Steps::default();
    let of = "/api/* by header Authorization";
    for (what, of, more) in [
        (CacheEvent::Bypassed, of, ""),
        (CacheEvent::TargetUnavailable, "/x/*", "PR02"),
        (CacheEvent::Invalidated, "", ""),
        (CacheEvent::NotInvalidated, "", "the instruction goes to another app"),
        (CacheEvent::Cached, of, "for 60 s"),
        (CacheEvent::NotCached, "", "9 seconds are below the minimum of 10"),
    ] {
        steps.at(Duration::ZERO).cached(what, of, more);
    }
    let record = request_record(1, steps);
    assert_eq!(
        serde_json::from_str::<RequestRecord>(&serde_json::to_string(&record).unwrap()).unwrap(),
        record
    );
    assert_eq!(
        lines(&record, "")[2..8],
        [
            "  1. the client bypassed the replay cache of /api/* by header Authorization",
            "  2. the cached replay of /x/* led to no Machine (PR02) and was removed",
            "  3. the cached replays of such requests were removed at all edges",
            "  4. the cached replays of such requests were kept: the instruction goes to another app",
            "  5. the replay was cached for /api/* by header Authorization, for 60 s",
            "  6. the replay was not cached: 9 seconds are below the minimum of 10",
        ]
    );
}

#[test]
fn record_text_describes_disconnects_and_truncated_responses() {
    let end = |ended: RequestOutcome| {
        lines(&RequestRecord { ended, ..request_record(1, Steps::default()) }, "").pop().unwrap()
    };
    let disconnected = RequestOutcome { took_us: 5_000_000, ..RequestOutcome::default() };
    assert_eq!(end(disconnected), "  1. the client disconnected after 5000 ms, before the response began");
    let truncated = RequestOutcome {
        status: Some(200),
        machine: Some(MachineId::from_bits(1)),
        sent: 9,
        ..RequestOutcome::default()
    };
    let delayed = end(RequestOutcome { link_wait_us: 310_000, ..truncated.clone() });
    assert!(delayed.contains("310 ms of this went into waiting for the link"), "{delayed}");
    let timed_out = RequestOutcome { code: Some("idle-timeout".into()), ..truncated.clone() };
    assert_eq!(end(truncated), "  1. 00000000000001 answered 200 (9 bytes in 0 ms, cut off)");
    assert_eq!(end(timed_out), "  1. 00000000000001 answered 200 idle-timeout (9 bytes in 0 ms, cut off)");
}

#[test]
fn id_is_parsed_as_a_request_id_or_a_trace_id() {
    let request = "01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad";
    assert!(matches!(request.parse(), Ok(RequestRef::Request(_))));
    let trace = "0af7651916cd43dd8448eb211c80319c";
    assert!(matches!(trace.parse(), Ok(RequestRef::Trace(_))));
    for text in [request, trace] {
        assert_eq!(text.parse::<RequestRef>().unwrap().to_string(), text);
    }
    let long = "a".repeat(10_000);
    for bad in
        ["", "hello", "01JNRQ9VVKJ7HZFMJWJB3M3RYN", "01jnrq9vvkj7hzfmjwjb3m3ryn-iad", &"0".repeat(32), &long]
    {
        let error = bad.parse::<RequestRef>().unwrap_err().to_string();
        assert!(error.len() < 300, "{error}");
    }
}

#[test]
fn newest_records_are_kept_and_failures_longer_than_successes() {
    let store = RequestRecords::new(8);
    assert_eq!(store.limits(), (8, 2));
    let id = |number| RequestRef::Request(request_record(number, Steps::default()).request_id);
    let failed = |number| {
        let ended =
            RequestOutcome { status: Some(503), code: Some("PR01".into()), ..RequestOutcome::default() };
        RequestRecord { ended, trace_id: Some(TraceId(5)), ..request_record(number, Steps::default()) }
    };
    store.insert(failed(1));
    store.insert(failed(2));
    for number in 10..110 {
        store.insert(request_record(number, Steps::default()));
    }
    let found: Vec<u128> = (0..120).filter(|number| store.find(id(*number)).is_some()).collect();
    assert_eq!(found, [&[1, 2][..], &(102..110).collect::<Vec<_>>()].concat());
    assert_eq!(
        store.find(RequestRef::Trace(TraceId(5))).unwrap().request_id.ulid,
        Ulid(2),
        "the newest request of the trace"
    );
    assert_eq!(store.find(RequestRef::Trace(TraceId(6))), None);
    store.insert(failed(3));
    assert!(store.find(id(1)).is_none() && store.find(id(2)).is_some());
}

#[test]
fn sample_has_every_new_record_if_there_are_few() {
    let store = RequestRecords::new(100);
    let insert = |numbers: std::ops::Range<u128>| {
        numbers.for_each(|number| store.insert(request_record(number, Steps::default())));
    };
    let numbers = |records: Vec<RequestRecord>| -> Vec<u128> {
        records.iter().map(|record| record.request_id.ulid.0).collect()
    };
    insert(0..30);
    assert_eq!(numbers(store.newest(3, |record| record.request_id.ulid.0 % 10 == 0)), [20, 10, 0]);
    let mut cursor = store.end();
    insert(30..34);
    assert_eq!(numbers(store.sample(&mut cursor, 16)), [30, 31, 32, 33]);
    assert_eq!(numbers(store.sample(&mut cursor, 16)), []);
    insert(100..1_100);
    assert_eq!(numbers(store.sample(&mut cursor, 4)), [1_024, 1_049, 1_074, 1_099]);
}

#[test]
fn sample_leaves_out_an_old_record_whose_slot_was_locked() {
    let store = RequestRecords::new(4);
    let insert = |number| store.insert(request_record(number, Steps::default()));
    (1..=4).for_each(insert);
    let mut cursor = store.end();
    // The closure runs while the reader holds the slot, here that of the oldest record.
    let oldest = store.newest(1, |record| {
        let is_oldest = record.request_id.ulid == Ulid(1);
        if is_oldest {
            insert(5);
        }
        is_oldest
    });
    assert_eq!(oldest.len(), 1);
    let sample = store.sample(&mut cursor, 16);
    assert_eq!(sample.iter().map(|record| record.request_id.ulid).collect::<Vec<_>>(), [Ulid(5)]);
}

/// Requests that follow a cached replay are frequent and mostly successful. They must not count as notable.
#[test]
fn decision_names_the_replay_cache_entry_that_it_followed() {
    let views = [view(1, "iad")];
    let verdicts: Vec<balance::Verdict<'_>> =
        views.iter().map(|view| (view, Ok(candidate(view, 1, 0)))).collect();
    let pick = Pick { candidate: candidate(&views[0], 1, 0), reason: PickReason::Only };
    let mut steps = Steps::default();
    steps
        .at(Duration::ZERO)
        .replayed_from_cache(&Arc::new(CachedReplay::new("/x/*", &"app=target".repeat(50))));
    for _ in 0..2 {
        let constraint = Constraint::default();
        let regions = Regions::default();
        steps.at(Duration::ZERO).decided(&verdicts, Ok(&pick), &constraint, &regions);
        let cache_lines =
            lines(&request_record(1, steps.clone()), "").into_iter().filter(|line| line.contains("cache"));
        let cache_lines: Vec<String> = cache_lines.collect();
        let truncated = &"app=target".repeat(50)[..MAX_TEXT / 2];
        assert_eq!(
            cache_lines,
            [format!("     by the replay cache of /x/*: to {truncated}")],
            "only the first decision"
        );
        assert_eq!(request_record(1, steps.clone()).is_notable(), steps.steps.len() > 1);
    }
}

#[test]
fn record_with_a_client_error_is_not_notable() {
    let ended =
        RequestOutcome { status: Some(404), code: Some("unknown-host".into()), ..RequestOutcome::default() };
    assert!(!RequestRecord { ended, ..request_record(1, Steps::default()) }.is_notable());
}

#[test]
fn threads_store_and_find_records_concurrently() {
    let store = RequestRecords::new(16);
    std::thread::scope(|scope| {
        for thread in 0..4u128 {
            let store = &store;
            scope.spawn(move || {
                for number in 0..500 {
                    store.insert(request_record(thread * 1_000 + number, Steps::default()));
                    let request_ref =
                        RequestRef::Request(request_record(number, Steps::default()).request_id);
                    if let Some(found) = store.find(request_ref) {
                        assert!(request_ref.matches(&found));
                    }
                }
            });
        }
    });
    let last = request_record(9_999, Steps::default());
    store.insert(last.clone());
    assert_eq!(store.find(RequestRef::Request(last.request_id)), Some(last));
}

/// The memory that a record takes, in bytes.
fn bytes(record: &RequestRecord) -> usize {
    let heap_bytes = |step: &RecordedStep| match step {
        RecordedStep::Decided(decided) if decided.machines.spilled() => {
            decided.machines.capacity() * size_of::<MachineVerdict>()
        }
        RecordedStep::Decided(_) => 0,
        RecordedStep::Failed(_)
        | RecordedStep::Queued(_)
        | RecordedStep::Relayed(_)
        | RecordedStep::FellBack(_) => 0,
        RecordedStep::PreferredUnavailable(unavailable) => unavailable.machine.len(),
        RecordedStep::Cached(cached) => cached.of.len() + cached.more.len(),
        RecordedStep::Replayed(replayed) => replayed.to.len(),
        RecordedStep::NotReplayed(refused) => refused.why.as_deref().map_or(0, str::len),
    };
    size_of::<RequestRecord>()
        + record.path.len()
        + record.ended.why.as_deref().map_or(0, str::len)
        + if record.steps.spilled() { record.steps.capacity() * size_of::<RecordedStep>() } else { 0 }
        + record.steps.iter().map(heap_bytes).sum::<usize>()
}

#[test]
fn record_of_an_ordinary_request_takes_little_memory() {
    assert!(size_of::<MachineVerdict>() <= 48, "{}", size_of::<MachineVerdict>());
    assert!(size_of::<RecordedStep>() <= 104, "{}", size_of::<RecordedStep>());
    assert!(size_of::<RequestRecord>() <= 416, "{}", size_of::<RequestRecord>());
    let views = [view(1, "iad"), view(2, "lhr"), view(3, "nrt")];
    let verdicts: Vec<balance::Verdict<'_>> =
        views.iter().map(|view| (view, Ok(candidate(view, 1, 0)))).collect();
    let (steps, _) = decide(&verdicts, &Constraint::default(), 1);
    let size = bytes(&request_record(1, steps));
    assert!(size <= 560, "{size}");
}

/// Generates the properties of Machines: the index of the region, half the round trip in milliseconds, the load, and
/// the kind of verdict.
fn machines() -> impl Strategy<Value = Vec<(u8, u8, u8, u8)>> {
    proptest::collection::vec((0u8..3, 0u8..5, prop_oneof![0u8..3, 0u8..30], 0u8..12), 1..12)
}

/// Tests have fewer Machines than this. Some cases have more than a decision lists.
const MAX_MACHINES: usize = 90;

proptest! {
    /// Exactly the Machines that another random seed could choose are recorded as ties.
    #[test]
    fn machines_recorded_as_ties_are_those_a_random_choice_can_pick(
        machines in machines(), prefer in 0u8..4, seed: u64
    ) {
        let regions = ["iad", "lhr", "nrt"];
        let views: Vec<_> = (1..).zip(&machines).map(|(id, m)| view(id, regions[usize::from(m.0)])).collect();
        let verdicts: Vec<balance::Verdict<'_>> = views.iter().zip(&machines).map(|(view, (_, rtt, load, kind))| {
            let usable = candidate(view, u64::from(*rtt) * 2, u32::from(*load));
            let verdict = match kind {
                0 => Err(PassedOver::NotStarted(MachineState::Stopped)),
                1 => Ok(Candidate { suspect: true, ..usable }),
                2 => Ok(Candidate { alive: false, ..usable }),
                3 => Ok(Candidate { age: Duration::from_secs(9), ..usable }),
                4 => Ok(Candidate { is_ejected: true, ..usable }),
                _ => Ok(usable),
            };
            (view, verdict)
        }).collect();
        let constraint = match prefer {
            0 => Constraint { prefer: vec!["lhr".into(), "nrt".into()], ..Constraint::default() },
            1 => Constraint { regions: vec!["nrt".into(), "eu".into()], ..Constraint::default() },
            _ => Constraint::default(),
        };
        let (steps, chosen) = decide(&verdicts, &constraint, seed);
        let is_tied = |judged: &&MachineVerdict| {
            matches!(judged.verdict, Verdict::Chosen | Verdict::Worse(NotChosenReason::Tie))
        };
        let mut tied: Vec<_> = decision_of(&steps).machines.iter().filter(is_tied).map(|j| j.machine).collect();
        let mut picked: Vec<_> =
            (0..200).filter_map(|offset| decide(&verdicts, &constraint, seed.wrapping_add(offset)).1).collect();
        tied.sort();
        picked.sort();
        picked.dedup();
        prop_assert_eq!(chosen.is_some(), !tied.is_empty());
        prop_assert_eq!(tied, picked);
        prop_assert_eq!(decision_of(&steps).machines.len(), machines.len());
    }

    /// The size of a record has a bound for any number of retries and any length of the apps' responses.
    #[test]
    fn size_of_a_record_is_bounded(
        steps in proptest::collection::vec(0u8..9, 0..400),
        only_kind in proptest::option::of(0u8..9),
        machine_count in 1usize..MAX_MACHINES,
    ) {
        let views: Vec<_> = (0..machine_count as u64).map(|id| view(id, "iad")).collect();
        let verdicts: Vec<balance::Verdict<'_>> =
            views.iter().map(|view| (view, Ok(candidate(view, 1, u32::MAX)))).collect();
        let regions = Regions::default();
        let pick = Pick { candidate: candidate(&views[0], 1, 0), reason: PickReason::SeemsFull };
        let mut recorded = Steps::default();
        let long = "\u{1}é".repeat(5_000);
        for step in &steps {
            let log = recorded.at(Duration::MAX);
            match only_kind.unwrap_or(*step) {
                0 => log.decided(&verdicts, Ok(&pick), &Constraint::default(), &regions),
                1 => log.decided(&verdicts, Err(ErrorCode::PR01), &Constraint::default(), &regions),
                2 => log.failed(&views[0], Failure::Refused(RefuseReason::Full), Some(u32::MAX), true, Duration::MAX),
                3 => log.queued(Duration::MAX, true, None),
                4 => log.replay_requested(&views[0], u32::MAX, Ok((&Replay { app: Some(long.clone()), ..Replay::default() }, Form::Json))),
                5 => log.preferred_unavailable(&long),
                7 => log.cached(CacheEvent::NotCached, &long, &long),
                6 => log.returned_to_origin(views[0].record.id, Reason::RetriesExhausted, ErrorCode::PR01, Duration::MAX),
                _ => log.replay_requested(&views[0], 1, Err((ErrorCode::PA03, Some(&long)))),
            }
        }
        prop_assert!(recorded.passed_over().len() <= 300);
        let mut record = request_record(1, recorded);
        record.path = bounded(&long, MAX_PATH);
        record.ended.why = Some(bounded(&long, MAX_TEXT));
        let waited = record.steps.iter().any(|step| matches!(step, RecordedStep::Queued(_)));
        prop_assert!(waited || record.steps.len() + record.steps_left_out as usize == steps.len());
        prop_assert!(record.steps.len() <= MAX_STEPS);
        prop_assert!(bytes(&record) <= MAX_BYTES, "{} bytes", bytes(&record));
        let json = serde_json::to_string(&record).unwrap();
        prop_assert!(json.len() <= MAX_JSON, "{} bytes", json.len());
        for step in &record.steps {
            if let RecordedStep::Decided(decided) = step {
                prop_assert_eq!(decided.machines.len() + decided.more as usize, machine_count);
            }
        }
        prop_assert!(lines(&record, "").len() <= 4 + MAX_STEPS * 3 + MAX_LISTED_IN_ALL);
    }

    #[test]
    fn text_is_truncated_at_a_character_boundary(text in ".{0,40}", max_bytes in 0usize..60) {
        let prefix = bounded(&text, max_bytes);
        prop_assert!(text.starts_with(&*prefix) && prefix.len() <= max_bytes);
        prop_assert!(prefix.len() + 4 > max_bytes || *prefix == *text, "a character has at most 4 bytes");
    }
}

#[test]
fn trace_leads_to_the_request_that_has_waited_for_the_others() {
    let records = RequestRecords::new(16);
    // The begin in milliseconds, and the duration in microseconds.
    for (number, begun_ms, took_us) in [(1, 10, 90_000), (2, 500, 3_000), (3, 501, 2_500)] {
        let ended = RequestOutcome { took_us, ..RequestOutcome::default() };
        records.insert(RequestRecord {
            trace_id: Some(TraceId(5)),
            begun_ms,
            ended,
            ..request_record(number, Steps::default())
        });
    }
    assert_eq!(records.find(RequestRef::Trace(TraceId(5))).unwrap().begun_ms, 500);
}
