//! Tests of the expectations about requests.

use skein_faults::node_metrics::{DurationTotal, MachineTraffic};

use super::*;
use crate::run::traffic::Explained;

#[test]
fn failed_request_is_explained_in_the_verdict() {
    let mut observed = Observed::new(&format!("{KILL}[expect]\nrecovered_within = \"1s\"\n"));
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [without("nrt-1", 3_750)]);
    observed.state.on_observation(healthy_cluster(8_500));
    let failed = observed.request(4_500, Some(("503 PR01 from the proxy", Some("PR01")))).unwrap();
    let lines = vec!["request 01M: GET / for the app hello".to_owned()];
    let explained = Explained { lines, code: Some("PR01".into()), edge_is_lost: false };
    observed.state.on_explained(at(4_600), failed, explained);
    let record = observed.end();
    assert_eq!(record.verdicts.outcome(), Outcome::Failed);
    assert_eq!(
        broken(&record),
        [
            "no request fails: 1 of 2 (50.00 %)",
            "requests succeed again 1.0 s after each change: the last failed 1.5 s after `kill nrt-1`",
        ]
    );
    let evidence = record.verdicts.survived[1].evidence.join("\n");
    assert!(evidence.contains("1 × 503 PR01") && evidence.contains("  request 01M: GET /"), "{evidence}");
}

#[test]
fn expected_failures_are_within_their_limits() {
    let expect = "[expect]\nfailed_percent = 50\nerror_codes = [\"PR04\"]\np99 = \"5ms\"\n";
    let mut observed = Observed::new(expect);
    observed.request(1_000, None);
    observed.request(1_100, Some(("503 PR04 from the proxy", Some("PR04"))));
    let record = observed.end();
    assert_eq!(
        broken(&record),
        ["99 of 100 requests are answered within 5 ms: within 10 ms, without the 1 of 2 that failed"]
    );
    let mut observed = Observed::new(expect);
    observed.request(1_100, Some(("500 from the app", None)));
    let broken = broken(&observed.end());
    assert_eq!(broken[0], "requests are answered: none of 1");
    assert!(broken.iter().any(|line| line.starts_with("requests fail only with PR04: 500")), "{broken:?}");
}

#[test]
fn answers_are_counted_by_region_also_after_a_restart_of_the_node() {
    let mut observed = Observed::new("[expect]\nserved_from = [\"iad\"]\n");
    observed.request(1_000, None);
    for (at_ms, answers) in [(500, 100), (1_000, 103), (2_000, 2)] {
        let mut observation = healthy_cluster(at_ms);
        let report = observation.nodes.values_mut().next().unwrap().as_mut().unwrap();
        let answers = DurationTotal { count: answers, sum_s: 0.0 };
        let traffic = MachineTraffic { app: "hello".into(), region: "lhr".into(), answers, in_flight: 0 };
        report.metrics.machines.insert(MachineId::from_bits(2), traffic);
        observed.state.on_observation(observation);
    }
    let record = observed.end();
    assert_eq!(record.traffic.answers["lhr"], [100, 3, 2]);
    assert_eq!(broken(&record), ["only Machines in iad answer: lhr 105"]);
}

#[test]
fn second_without_requests_is_part_of_the_result() {
    let mut observed = Observed::new("duration = \"4s\"\n");
    observed.request(100, None);
    observed.request(3_100, None);
    let seconds = observed.end().traffic.seconds;
    assert_eq!(seconds.iter().map(|second| second.sent).collect::<Vec<_>>(), [1, 0, 0, 1]);
}

/// A request of the load with this index that ends with `status`.
fn answered(load: usize, due_ms: u64, took_ms: u64, status: u16) -> Finished {
    let result = if status < 400 {
        Ok(())
    } else {
        Err(Problem { text: format!("{status} from the app"), code: None })
    };
    Finished {
        load,
        due: at(due_ms),
        took: at(took_ms),
        status: Some(status),
        result,
        ..acknowledged_write("hello", "a")
    }
}

fn judged(scenario: &str, requests: impl IntoIterator<Item = Finished>) -> RunRecord {
    let mut observed = Observed::new(scenario);
    requests.into_iter().for_each(|request| drop(observed.state.on_request(request)));
    observed.end()
}

#[test]
fn failures_that_one_load_allows_are_not_allowed_for_another() {
    let loads =
        "[[load]]\nrate = '1/s'\nexpect.statuses = [200, '5XX']\n[[load]]\nname = 'cart'\nrate = '1/s'\n";
    assert_eq!(broken(&judged(loads, [answered(0, 0, 5, 503), answered(1, 0, 5, 200)])), [""; 0]);
    assert_eq!(
        broken(&judged(loads, [answered(0, 0, 5, 200), answered(0, 0, 5, 404), answered(1, 0, 5, 503)])),
        [
            "load 1 (GET /): each request is answered with 200, 5xx: 1 × 200, 1 × 404",
            "cart: no request fails: 1 of 1 (100.00 %)"
        ]
    );
}

#[test]
fn each_failed_expectation_names_a_request_that_breaks_it() {
    let scenario = "[[load]]\nrate = '1/s'\nexpect = { p50 = '20ms', p99.9 = '50ms', served_from = ['iad'] }\n\
                    [expect]\nrecovered_within = '2s'\n[[expect.count]]\nlog = 'a'\nat_least = 1\n";
    let from_london = Finished { machine: Some(MachineId::from_bits(2)), ..answered(0, 200, 5, 200) };
    let failures = [answered(0, 1_000, 900, 500), answered(0, 4_000, 5, 500)];
    let requests = [answered(0, 100, 5, 200), from_london, answered(0, 6_000, 80, 200)];
    let record = judged(scenario, failures.into_iter().chain(requests));
    let failed = record.verdicts.survived.iter().filter(|finding| !finding.held);
    let times: Vec<Option<u64>> = failed.map(|finding| Some(finding.request.as_ref()?.at_ms)).collect();
    assert_eq!(times, [Some(1_000), Some(4_000), Some(6_000), Some(200), None], "{:#?}", broken(&record));
}

#[test]
fn latency_and_recovery_do_not_hold_for_lack_of_evidence() {
    let scenario = "[expect]\nfailed_percent = 100\np99 = '1s'\nrecovered_within = '1m'\n";
    let record = judged(scenario, [answered(0, 9_000, 5, 500)]);
    let broken = broken(&record);
    assert!(broken[1].ends_with("they still failed when the load ended"), "{broken:?}");
    assert!(broken[2].ends_with("none of 1 succeeded"), "{broken:?}");
    assert_eq!(record.verdicts.not_checked, ["writes: not checked; no load sends any"]);
}
