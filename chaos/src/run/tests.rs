//! Tests of the state of a run and of its verdicts, with observations that the tests make up.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_types::{NodeJson, SeenMachineJson};
use skein_model::region::Regions;
use skein_model::{MachineId, NodeName, NodeNumber};
use tokio::task::JoinSet;

use super::checks::check_writes;
use super::client::Endpoint;
use super::state::RunState;
use super::step::StepResult;
use super::target::Targets;
use super::traffic::{Explained, Finished, Problem, TrafficLog};
use crate::node_metrics::{DurationTotal, MachineTraffic, NodeMetrics};
use crate::observation::{NodeReport, Observation};
use crate::record::{Outcome, RunRecord, Verdicts, Writes};
use crate::scenario::{Counted, ExpectedCount, Scenario, parse};
use crate::verdict::judge;

const NODES: &str = "iad,lhr,nrt";

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// What all nodes report when nothing is broken.
fn healthy_cluster(at_ms: u64) -> Observation {
    let nodes = skein_testbed::by_regions(NODES, &Regions::default()).unwrap();
    let peers: Vec<NodeJson> = nodes
        .iter()
        .zip(1..)
        .map(|(node, number)| NodeJson {
            number: NodeNumber(number),
            name: node.name.clone(),
            region: node.region,
            alive: true,
            draining: false,
            suspect: false,
            registry: "voter".into(),
            trouble: None,
            disk: None,
            room: None,
            edge: None,
            build: Default::default(),
            machines: 1,
            rtt_ms: 10.0,
            api_tls: None,
            api: "127.0.0.1:1".parse().unwrap(),
        })
        .collect();
    let machine = |node: &NodeJson| SeenMachineJson {
        id: MachineId::from_bits(node.number.0.into()),
        app: Some("hello".parse().unwrap()),
        node: node.number,
        region: node.region,
        state: skein_model::machine::MachineState::Started,
        healthy: true,
        cordoned: false,
        changed_ms: 1,
        seen_ms: 1,
        configured: true,
        external: false,
        network: None,
    };
    let machines: Vec<SeenMachineJson> = peers.iter().map(machine).collect();
    let report = NodeReport {
        pid: 1,
        peers: peers.clone(),
        machines,
        metrics: NodeMetrics::default(),
        read_at: at(at_ms),
    };
    Observation {
        at: at(at_ms),
        nodes: peers.iter().map(|peer| (peer.name.clone(), Some(report.clone()))).collect(),
    }
}

/// The same, while `node` does not answer anybody.
fn without(node: &str, at_ms: u64) -> Observation {
    let mut observation = healthy_cluster(at_ms);
    for (name, report) in &mut observation.nodes {
        match report {
            Some(report) if name.as_str() != node => {
                report
                    .peers
                    .iter_mut()
                    .filter(|peer| peer.name.as_str() == node)
                    .for_each(|peer| peer.suspect = true);
            }
            other => *other = None,
        }
    }
    observation
}

struct Observed {
    state: RunState,
    scenario: Scenario,
}

impl Observed {
    fn new(rest: &str) -> Self {
        let scenario = parse(&format!("title = \"A test\"\n{rest}")).unwrap();
        let limits = BTreeMap::from([(MachineId::from_bits(1), Some(10))]);
        let apps = vec!["hello".parse().unwrap()];
        let mut state = RunState::new(scenario.cluster.nodes.clone(), &scenario, limits, apps);
        state.on_observation(healthy_cluster(0));
        Self { state, scenario }
    }

    fn request(
        &mut self,
        due_ms: u64,
        problem: Option<(&str, Option<&str>)>,
    ) -> Option<super::traffic::FailureRef> {
        self.state.on_request(Finished {
            load: 0,
            status: problem.map_or(Some(200), |(text, _)| text[..3].parse().ok()),
            machine: None,
            app: "hello".parse().unwrap(),
            request: "GET /".into(),
            is_write: false,
            from: "lhr".parse().unwrap(),
            due: at(due_ms),
            took: at(10),
            attempts: 1,
            request_id: Some("01M".into()),
            answering_app: Some("hello".into()),
            result: match problem {
                None => Ok(()),
                Some((text, code)) => Err(Problem { text: text.into(), code: code.map(str::to_owned) }),
            },
        })
    }

    fn fault(&mut self, from_ms: u64, to_ms: u64, observations: impl IntoIterator<Item = Observation>) {
        let fault = self.scenario.faults[0].clone();
        let (index, _) = self.state.on_inject(at(from_ms), &fault.fault, fault.lasts);
        self.state.on_injected(index, at(from_ms), Ok(fault.fault));
        observations.into_iter().for_each(|observation| drop(self.state.on_observation(observation)));
        self.state.on_healed(index, at(to_ms), Ok(()));
    }

    fn end(mut self) -> RunRecord {
        let (traffic, loads) = self.state.end(&self.scenario, self.scenario.duration);
        let count = |expected: &ExpectedCount| match &expected.counted {
            Counted::Metric(name) => self.state.metric_rises.of(name),
            Counted::Log(_) => Some(0),
        };
        let counts = self.scenario.expect.counts.iter().map(count).collect();
        let mut record = RunRecord {
            scenario: "test".into(),
            title: self.scenario.title,
            seed: 1,
            repeat: "skein chaos run test --seed 1".into(),
            began: String::new(),
            nodes: Vec::new(),
            length_ms: 1,
            expect: self.scenario.expect,
            timeline: self.state.timeline,
            faults: self.state.faults,
            steps: self.state.steps,
            traffic,
            loads,
            workloads: Vec::new(),
            starts: self.state.starts,
            agreements: self.state.agreements,
            writes: None,
            counts,
            violations: self.state.violations,
            logs: None,
            traces: Default::default(),
            verdicts: Verdicts::default(),
        };
        record.verdicts = judge(&record);
        // The verdict depends on the record alone, also after it was stored.
        let stored: RunRecord = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
        assert_eq!(judge(&stored), record.verdicts);
        record
    }
}

fn broken(record: &RunRecord) -> Vec<String> {
    let all = record.verdicts.happened.iter().chain(&record.verdicts.survived);
    all.filter(|finding| !finding.held)
        .map(|finding| format!("{}: {}", finding.expected, finding.observed))
        .collect()
}

const KILL: &str = "[[fault]]\nat = \"3s\"\nfor = \"5s\"\ninject = \"kill nrt-1\"\n";

#[test]
fn run_survives_if_the_fault_was_seen_and_all_requests_succeed() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [without("nrt-1", 3_750)]);
    observed.state.on_observation(healthy_cluster(8_500));
    let record = observed.end();
    assert_eq!((record.verdicts.outcome(), broken(&record)), (Outcome::Survived, vec![]));
    let confirmation = record.faults[0].seen.clone().unwrap();
    assert_eq!(
        (confirmation.after_ms, confirmation.text.as_str()),
        (750, "iad-1, lhr-1 got no answer from nrt-1")
    );
    assert_eq!(record.agreements[0].after_ms, Some(500));
}

#[test]
fn fault_without_an_effect_is_not_confirmed() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [healthy_cluster(4_000)]);
    observed.state.on_observation(healthy_cluster(8_500));
    let record = observed.end();
    assert_eq!(record.verdicts.outcome(), Outcome::NotConfirmed);
    assert!(broken(&record)[0].starts_with("kill nrt-1 at 3.0 s: no node"), "{:?}", broken(&record));
}

#[test]
fn fault_that_is_over_at_once_is_confirmed_afterwards() {
    let mut observed = Observed::new("[[fault]]\nat = \"3s\"\ninject = \"crash hello lhr\"\n");
    observed.request(1_000, None);
    observed.fault(3_000, 3_010, []);
    let mut observation = healthy_cluster(3_250);
    let machines = observation.nodes.values_mut().flatten().flat_map(|report| &mut report.machines);
    machines.filter(|machine| machine.region.as_str() == "lhr").for_each(|machine| machine.changed_ms = 2);
    observed.state.on_observation(observation);
    observed.state.on_observation(healthy_cluster(3_500));
    let record = observed.end();
    assert_eq!(record.verdicts.outcome(), Outcome::Survived, "{:?}", broken(&record));
}

#[test]
fn copy_of_a_node_that_runs_fails_the_run() {
    let outcome = |error: &str| {
        let mut observed = Observed::new("");
        observed.request(1_000, None);
        let (index, _) = observed.state.on_inject(at(2_000), &"clone lhr-1".parse().unwrap(), None);
        observed.state.on_injected(index, at(3_000), Err(error.into()));
        observed.state.on_observation(healthy_cluster(3_500));
        observed.end().verdicts.outcome()
    };
    assert_eq!(outcome("a copy of node lhr-1 started beside the original, and was killed"), Outcome::Failed);
    assert_eq!(outcome("copy the files of lhr-1: no space left"), Outcome::NotConfirmed);
}

#[test]
fn run_whose_effects_can_not_be_undone_keeps_its_record_and_fails() {
    let mut observed = Observed::new("");
    observed.request(1_000, None);
    let record = observed.end().with_failed_cleanup("destroy the app shop: no answer".into());
    assert_eq!(broken(&record), ["the effects of the scenario are undone: destroy the app shop: no answer"]);
}

#[test]
fn count_outside_its_limits_or_of_an_unknown_metric_fails_the_run() {
    let counts = [
        "metric = 'dials'\nat_most = 6",
        "metric = 'dials'\nat_least = 1\nat_most = 5",
        "metric = 'dails'\nat_most = 5",
        "log = 'expires'\nat_least = 1",
    ];
    let mut observed = Observed::new(&counts.map(|count| format!("[[expect.count]]\n{count}\n")).concat());
    observed.request(1_000, None);
    let mut observation = healthy_cluster(2_000);
    observation
        .nodes
        .values_mut()
        .flatten()
        .for_each(|report| report.metrics = NodeMetrics::read("dials 2\n"));
    observed.state.on_observation(observation);
    assert_eq!(
        broken(&observed.end()),
        [
            "the rise of dials is 1 to 5: 6",
            "the rise of dails is at most 5: no node has this metric",
            "the number of log lines with \"expires\" is at least 1: 0",
        ]
    );
}

#[test]
fn command_that_takes_longer_than_its_limit_fails_the_run() {
    let broken_after = |took_ms: u64| {
        let mut observed = Observed::new("[[step]]\nat = '1s'\nrun = 'deploy hello'\nwithin = '2s'\n");
        observed.request(500, None);
        let (index, _) = observed.state.on_step(at(1_000), &observed.scenario.steps[0]);
        observed.state.on_step_ended(index, at(1_000 + took_ms), Default::default());
        broken(&observed.end())
    };
    assert_eq!(broken_after(2_000), [""; 0]);
    assert_eq!(broken_after(2_500), ["`deploy hello` succeeds within 2.0 s: after 2.5 s"]);
}

#[test]
fn processes_are_not_compared_on_nodes_between_which_a_machine_has_moved() {
    let mut observed = Observed::new("");
    let mut moved = healthy_cluster(1_000);
    moved.nodes.values_mut().flatten().for_each(|report| report.machines[2].node = NodeNumber(1));
    observed.state.on_observation(moved);
    assert_eq!(observed.state.nodes_with_same_machine_count(), ["lhr-1".parse().unwrap()]);
}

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
fn invariants_hold_without_being_listed() {
    let mut observed = Observed::new("");
    observed.request(1_000, None);
    let mut over = healthy_cluster(1_000);
    for report in over.nodes.values_mut().flatten() {
        let traffic = MachineTraffic { in_flight: 11, ..MachineTraffic::default() };
        report.metrics.machines.insert(MachineId::from_bits(1), traffic);
    }
    observed.state.on_observation(over);
    let failed = observed.request(2_000, Some(("503 PR01 from the proxy", Some("PR01")))).unwrap();
    observed.state.on_explained(at(2_100), failed, Explained::default());
    let record = observed.end();
    let names: Vec<&str> = record.violations.iter().map(|violation| violation.invariant.as_str()).collect();
    assert_eq!(names, ["never over hard_limit", "each error of the proxy has a code and an explanation"]);
    assert_eq!(record.violations[0].times, 3);
}

#[test]
fn node_that_starts_and_has_not_heard_from_the_others_does_not_make_them_lost() {
    let mut observed = Observed::new("[expect]\nlost_nodes = 0\n");
    let restarted: NodeName = "nrt-1".parse().unwrap();
    let mut starting = healthy_cluster(1_000);
    let report = starting.nodes.get_mut(&restarted).unwrap().as_mut().unwrap();
    report.pid += 1;
    report.peers.iter_mut().for_each(|peer| peer.alive = false);

    observed.state.on_observation(starting);

    assert_eq!(observed.state.violations, []);
}

#[test]
fn node_that_others_consider_dead_without_need_is_reported() {
    let mut observed = Observed::new("[expect]\nlost_nodes = 0\n");
    observed.request(1_000, None);
    let mut observation = healthy_cluster(1_000);
    observation.nodes.values_mut().flatten().next().unwrap().peers[2].alive = false;
    observed.state.on_observation(observation);
    observed.state.on_observation(without("nrt-1", 2_000));
    let record = observed.end();
    assert_eq!(broken(&record), ["no other node is considered dead: nrt-1, and 0 were expected"]);
    assert_eq!(record.violations[0].times, 1, "a node that does not answer for a moment is not lost");
}

#[test]
fn nodes_that_still_disagree_fail_the_run() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [without("nrt-1", 3_750)]);
    observed.state.on_observation(without("nrt-1", 12_000));
    let record = observed.end();
    assert_eq!(
        broken(&record),
        ["all nodes agree 3.0 s after healing: they still disagreed at the end of the run"]
    );
    assert_eq!(record.agreements[0].difference.as_deref(), Some("nrt-1 does not answer"));
}

#[test]
fn disagreement_until_the_next_fault_is_reported_with_that_fault() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [without("nrt-1", 3_750)]);
    observed.state.on_observation(without("lhr-1", 12_000));
    observed.fault(14_000, 19_000, [without("nrt-1", 14_750)]);
    observed.state.on_observation(healthy_cluster(19_500));
    assert_eq!(
        broken(&observed.end()),
        ["all nodes agree 3.0 s after healing: they still disagreed when `kill nrt-1` began at 14.0 s"]
    );
}

#[test]
fn fault_that_could_not_be_healed_fails_the_run() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    let fault = observed.scenario.faults[0].clone();
    let (index, _) = observed.state.on_inject(at(3_000), &fault.fault, fault.lasts);
    observed.state.on_observation(without("nrt-1", 3_750));
    observed.state.on_healed(index, at(8_000), Err("nrt-1 did not start".into()));
    observed.state.on_observation(without("nrt-1", 12_000));
    let record = observed.end();
    assert_eq!(record.verdicts.outcome(), Outcome::Failed);
    assert_eq!(
        broken(&record),
        [
            "kill nrt-1 at 3.0 s is healed: could not heal it: nrt-1 did not start",
            "all nodes agree 3.0 s after healing: they still disagreed at the end of the run",
        ]
    );
}

#[test]
fn nodes_have_to_agree_after_a_healing_although_another_fault_could_not_be_injected() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    let fault = observed.scenario.faults[0].clone();
    let (killed, _) = observed.state.on_inject(at(3_000), &fault.fault, fault.lasts);
    let (refused, _) = observed.state.on_inject(at(4_000), &fault.fault, fault.lasts);
    observed.state.on_healed(killed, at(8_000), Ok(()));
    observed.state.on_injected(refused, at(9_000), Err("no answer".into()));
    observed.state.on_observation(healthy_cluster(9_500));
    assert_eq!(observed.end().agreements[0].after_ms, Some(500));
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

/// A POST that the app has confirmed.
fn acknowledged_write(app: &str, id: &str) -> Finished {
    Finished {
        load: 0,
        status: Some(200),
        machine: None,
        app: app.parse().unwrap(),
        request: "POST /".into(),
        is_write: true,
        from: "lhr".parse().unwrap(),
        due: at(0),
        took: at(10),
        attempts: 1,
        request_id: Some(id.into()),
        answering_app: None,
        result: Ok(()),
    }
}

#[test]
fn acknowledged_writes_of_two_apps_are_kept_apart() {
    let mut traffic = TrafficLog::default();
    traffic.on_request(acknowledged_write("shop", "a"));
    traffic.on_request(acknowledged_write("blog", "b"));
    assert_eq!(traffic.acknowledged_by(&"shop".parse().unwrap()), ["a".to_owned()].into());
}

/// Checks the writes of a run with these `methods` and acknowledged writes. Each app lists the ids `listed`. Returns
/// the sum of the writes, and what was seen of broken promises.
async fn checked_writes(
    methods: &[(&str, &str)],
    acknowledged: &[(&str, &str)],
    listed: &'static [&'static str],
    expect: &str,
) -> (Option<Writes>, Vec<String>) {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let endpoint = Endpoint {
        address: listener.local_addr().unwrap(),
        host: "hello.localhost".into(),
        tls: None,
        is_sample: true,
        keeps_writes: true,
    };
    let router =
        axum::Router::new().route("/writes", axum::routing::get(move || async move { axum::Json(listed) }));
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await.unwrap() });

    let load = |(app, method): &(&str, &str)| {
        format!("[[load]]\napp = \"{app}\"\nrate = \"1/s\"\nfrom = [\"lhr\"]\nmethod = \"{method}\"\n")
    };
    let Observed { mut state, scenario } =
        Observed::new(&(methods.iter().map(load).collect::<String>() + expect));
    let mut targets = Targets::default();
    for load in &scenario.loads {
        targets.endpoints.insert((load.app.clone(), load.from[0]), endpoint.clone());
        targets.machines.insert(load.app.clone(), vec![MachineId::from_bits(1)]);
    }
    for (app, id) in acknowledged {
        state.on_request(acknowledged_write(app, id));
    }
    let writes =
        check_writes(&mut state, at(9_000), &scenario, &targets, 0, async |_: String| Vec::new()).await;
    (writes, state.violations.into_iter().map(|violation| violation.seen).collect())
}

#[tokio::test]
async fn lost_write_is_found_in_each_app() {
    let apps = [("blog", "POST"), ("shop", "POST")];
    let (writes, seen) = checked_writes(&apps, &[("blog", "a"), ("shop", "b")], &["a"], "").await;
    assert_eq!(writes, Some(Writes { acknowledged: 2, executed: 2, repeated: Vec::new() }));
    assert_eq!(seen.len(), 1, "{seen:?}");
    assert!(seen[0].contains("request b"), "{seen:?}");
}

#[tokio::test]
async fn lost_write_is_found_beside_writes_that_may_be_repeated() {
    let methods = [("shop", "POST"), ("shop", "PUT")];
    let (_, seen) = checked_writes(&methods, &[("shop", "a"), ("shop", "b")], &["a", "put", "put"], "").await;
    assert_eq!(seen.len(), 1, "{seen:?}");
    assert!(seen[0].contains("request b"), "{seen:?}");
}

#[tokio::test]
async fn repeated_write_breaks_a_promise_unless_the_scenario_allows_repetitions() {
    for (most, broken_promises) in [(0, 1), (1, 0)] {
        let expect = format!("[expect]\nrepeated_requests = {most}\n");
        let (writes, seen) =
            checked_writes(&[("shop", "POST")], &[("shop", "a")], &["a", "a"], &expect).await;
        assert_eq!((writes.unwrap().repeated.len(), seen.len()), (1, broken_promises), "{seen:?}");
    }
}

#[test]
fn restart_between_two_observations_counts_as_a_start() {
    let mut observed = Observed::new("[expect]\nmachines_started = 0\n");
    observed.request(100, None);
    let mut restarted = healthy_cluster(250);
    restarted.nodes.values_mut().flatten().for_each(|report| report.machines[0].changed_ms = 2);
    observed.state.on_observation(restarted);
    assert_eq!(broken(&observed.end()), ["at most 0 Machines are started: 1"]);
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

#[test]
fn fault_between_apps_is_confirmed_by_counts_that_are_read_after_its_end() {
    let Observed { mut state, .. } = Observed::new("");
    let fault = "refuse hello outside".parse().unwrap();
    let (index, _) = state.on_inject(at(100), &fault, Some(at(100)));
    let accepted = serde_json::json!({ "id": "f1", "text": "", "fault": fault, "active": true });
    state.on_accepted(index, at(110), &serde_json::from_value(accepted).unwrap());
    state.on_healed(index, at(200), Ok(()));
    let mut observation = healthy_cluster(300);
    let report = observation.nodes.values_mut().flatten().next().unwrap();
    report.metrics.app_faults.entry("f1".into()).or_default().counts.insert("refused".into(), 2);
    state.on_observation(observation);
    assert_eq!(state.faults[index].seen.as_ref().unwrap().text, "iad-1: 2 connections refused");
}

#[test]
fn run_waits_for_the_nodes_as_long_as_they_may_disagree_and_no_longer() {
    let mut observed = Observed::new(
        "expect.agree_within = '60s'\nfault = [{ at = '1s', for = '2s', inject = 'pause lhr-1' }]",
    );
    observed.fault(1_000, 3_000, [without("lhr-1", 2_000)]);
    observed.state.on_observation(without("lhr-1", 62_000));

    assert!(observed.state.awaits_agreement(at(62_000), at(8_000)));
    assert!(!observed.state.awaits_agreement(at(64_000), at(8_000)));
    assert_eq!(observed.end().verdicts.outcome(), Outcome::Failed);
}

#[test]
fn each_expectation_has_an_id_of_its_own_that_does_not_depend_on_times() {
    let ids = |delay_ms: u64| {
        let mut observed = Observed::new(&format!(
            "{KILL}[[load]]\nrate = '1/s'\nexpect.p50 = '1s'\n[[load]]\nname = 'cart'\nrate = '1/s'\nexpect.p99 = '1s'\n\
             [[step]]\nat = '1s'\nrun = 'deploy hello'\n[expect]\nfailed_percent = 1\nlost_nodes = 0\n"
        ));
        for at_ms in [1_000 + delay_ms, 2_000 + delay_ms] {
            observed.state.on_step(at(at_ms), &observed.scenario.steps[0]);
        }
        let mut one_is_dead = healthy_cluster(3_750 + delay_ms);
        one_is_dead.nodes.values_mut().flatten().next().unwrap().peers[2].alive = false;
        observed.fault(3_000 + delay_ms, 8_000, [one_is_dead]);

        let Verdicts { happened, survived, .. } = observed.end().verdicts;
        happened.into_iter().chain(survived).map(|finding| finding.id).collect::<Vec<_>>()
    };

    assert_eq!(
        ids(0),
        [
            "fault.kill nrt-1",
            "requests.answered",
            "requests.failed_percent",
            "load.1.p50",
            "load.cart.p99",
            "step.deploy hello",
            "step.deploy hello#2",
            "agree_within",
            "invariant.lost_nodes",
        ]
    );
    assert_eq!(ids(700), ids(0));
}

#[test]
fn failed_step_shows_the_faults_and_steps_before_it_and_no_later_ones() {
    let steps = "step = [{ at = '1s', run = 'deploy hello' }, { at = '9s', run = 'apps list' }]\n";
    let mut observed = Observed::new(&format!("{steps}{KILL}"));
    let (deploy, _) = observed.state.on_step(at(1_000), &observed.scenario.steps[0]);
    observed.state.on_step_ended(deploy, at(2_000), StepResult::default());
    observed.fault(3_000, 8_000, []);
    let (list, _) = observed.state.on_step(at(9_000), &observed.scenario.steps[1]);
    let failure = StepResult { problem: Some("no answer".into()), ..StepResult::default() };
    observed.state.on_step_ended(list, at(9_500), failure);
    observed.fault(10_000, 11_000, []);

    let findings = observed.end().verdicts.survived;

    let before = |id: &str| &findings.iter().find(|finding| finding.id == id).unwrap().before;
    assert_eq!(
        *before("step.apps list"),
        ["`deploy hello`, from 1.0 s to 2.0 s", "`kill nrt-1`, from 3.0 s to 8.0 s"]
    );
    assert_eq!(*before("step.deploy hello"), [""; 0]);
}

#[test]
fn report_says_what_kill_crash_and_skew_do_not_try() {
    let gaps = |fault: &str, result: Result<(), &str>| {
        let mut observed = Observed::new("");
        let fault: crate::Fault = fault.parse().unwrap();
        let (index, _) = observed.state.on_inject(at(1_000), &fault, None);
        observed.state.on_injected(index, at(1_000), result.map(|()| fault).map_err(str::to_owned));
        observed.end().verdicts.not_checked.join("\n")
    };

    assert!(gaps("kill nrt-1", Ok(())).contains("a loss of power: not checked; `kill` keeps data"));
    assert!(gaps("crash hello", Ok(())).contains("a loss of power: not checked; `crash` keeps data"));
    assert!(gaps("skew nrt-1 +5s", Ok(())).contains("a wrong clock in the app: not checked"));
    for other in [gaps("crash-actor nrt-1 dns", Ok(())), gaps("kill nrt-1", Err("no answer"))] {
        assert!(!other.contains("power") && !other.contains("clock"), "{other}");
    }
}
