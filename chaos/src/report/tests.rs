use super::*;
use crate::record::{
    Failure, FailureKind, FaultRecord, Finding, LogEntry, NotRun, RunLogs, RunRecord, Second, Traffic,
    ViolationRecord,
};
use crate::verdict::judge;

fn record() -> RunRecord {
    let failure = Failure {
        at_ms: 1_200,
        took_ms: 3.0,
        from: "lhr".parse().unwrap(),
        app: "hello".parse().unwrap(),
        request: "GET /?q=<script>".into(),
        request_id: None,
        explanation: vec!["the first line".into(), "\u{1b}[31mred".into()],
    };
    let kind = FailureKind {
        problem: "500 from the app".into(),
        code: None,
        count: 2,
        first_ms: 1_200,
        last_ms: 1_900,
        examples: vec![failure],
    };
    let second = |sent, failed| Second { sent, failed, p50_ms: 4.0, p99_ms: 9.0 };
    let mut record = RunRecord {
        scenario: "test".into(),
        title: "People <b>write</b> & read".into(),
        seed: 7,
        repeat: "skein chaos run test --seed 7".into(),
        began: "2026-01-01T00:00:00Z".into(),
        nodes: vec!["iad-1".parse().unwrap()],
        length_ms: 2_000,
        expect: Default::default(),
        timeline: Vec::new(),
        faults: vec![FaultRecord {
            span: None,
            injected_as: None,
            warning: None,
            of_dependency: false,
            text: "kill iad-1".into(),
            at_ms: 500,
            healed_ms: Some(1_500),
            seen: None,
            error: None,
            healing_failed: false,
        }],
        steps: Vec::new(),
        loads: Vec::new(),
        workloads: Vec::new(),
        traffic: Traffic {
            sent: 20,
            failed: 2,
            seconds: vec![second(10, 0), second(10, 2)],
            failures: vec![kind],
            ..Traffic::default()
        },
        starts: Vec::new(),
        counts: Vec::new(),
        agreements: Vec::new(),
        writes: None,
        violations: Vec::new(),
        logs: None,
        traces: Default::default(),
        verdicts: Default::default(),
    };
    record.verdicts = judge(&record);
    record
}

#[test]
fn page_is_self_contained_and_shows_texts_as_texts() {
    let page = html(&[record()], &[]);
    assert!(
        page.contains("People &lt;b&gt;write&lt;/b&gt; &amp; read") && !page.contains("<script"),
        "{page}"
    );
    assert!(!page.contains("src=") && !page.contains("http://") && !page.contains("https://"), "{page}");
    assert!(page.contains("skein chaos run test --seed 7") && page.contains("2 × <strong>500 from the app"));
    assert_eq!(page.matches("<rect class=\"fault\"").count(), 2, "each plot shows the fault");
}

#[test]
fn broken_promise_is_shown_with_its_story_and_failed_requests_once() {
    let mut record = record();
    record.violations.push(ViolationRecord {
        at_ms: 1_000,
        invariant: "an acknowledged write is never lost".into(),
        seen: "the write of request 01M is missing".into(),
        times: 3,
        explanation: vec!["request 01M: POST /notes".into(), "  1. to a Machine in lhr".into()],
    });
    record.verdicts = judge(&record);
    let page = html(&[record], &[]);
    assert!(
        page.contains("<pre>first at 1.0 s, 3 times\nrequest 01M: POST /notes\n  1. to a Machine"),
        "{page}"
    );
    assert_eq!(page.matches("the first line").count(), 1, "{page}");
    assert!(page.contains("href=\"#test-failures\"") && page.contains("id=\"test-failures\""), "{page}");
}

#[test]
fn junit_has_a_case_for_each_finding() {
    let xml = junit(&[record()], &[]);
    assert!(xml.starts_with("<?xml version=\"1.0\" encoding=\"UTF-8\"?>"), "{xml}");
    assert!(
        xml.contains("failures=\"2\"")
            && xml.contains("<testcase classname=\"test\" name=\"no request fails\">")
    );
    assert!(!xml.contains('\u{1b}') && xml.contains("repeat it: skein chaos run test --seed 7"), "{xml}");
}

#[test]
fn undecided_expectation_is_an_error_and_no_pass() {
    let mut record = record();
    record.verdicts.happened.clear();
    record.verdicts.survived =
        vec![Finding::undecided("a", "nothing is lost".into(), "the list is capped".into())];
    let runs = [record];

    let xml = junit(&runs, &[]);
    assert_eq!(xml.matches("tests=\"1\" failures=\"0\" errors=\"1\"").count(), 2, "{xml}");
    assert!(xml.contains("<error message=\"can't judge: the list is capped\">"), "{xml}");

    let page = html(&runs, &[]);
    assert!(page.contains(">can't judge</span>") && page.contains(">Can't judge</span>"), "{page}");
    assert!(page.contains("<li class=\"unclear\">nothing is lost"), "{page}");
}

#[test]
fn scenario_that_could_not_be_run_is_an_error() {
    let not_run = [NotRun { scenario: "shop".into(), error: "no write works\n<h1>\u{ffff}\u{0}500".into() }];

    let xml = junit(&[], &not_run);
    assert_eq!(xml.matches("tests=\"1\" failures=\"0\" errors=\"1\"").count(), 2, "{xml}");
    assert!(xml.contains("<error message=\"no write works\">no write works\n&lt;h1&gt;500</error>"), "{xml}");

    for page in [html(&[], &not_run), html(&[record()], &not_run)] {
        assert!(page.contains("could not be run") && page.contains("&lt;h1&gt;500"), "{page}");
    }
}

#[test]
fn failed_request_is_shown_with_the_earlier_fault_and_the_log_as_text() {
    let mut record = record();
    let line = LogEntry { at_ms: 1_201, app: "db".parse().unwrap(), text: "FATAL: <b>\u{ffff}full".into() };
    record.logs = Some(RunLogs { lines: vec![line], gaps: Vec::new() });
    record.verdicts = judge(&record);
    let runs = [record];

    let expected = "before it: `kill iad-1`, from 500 ms to 1.5 s\nthe apps' logs at that time:\n  1.201 s db FATAL: &lt;b&gt;full";
    for report in [html(&runs, &[]), junit(&runs, &[])] {
        assert_eq!(report.matches(expected).count(), 1, "{report}");
    }
}
