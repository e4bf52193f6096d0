//! Tests of the state of a run and of its verdicts, with observations that the tests make up.

mod faults;
mod invariants;
mod requests;
mod steps;
mod writes;

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_types::{NodeJson, SeenMachineJson};
use skein_faults::node_metrics::NodeMetrics;
use skein_faults::observation::{NodeReport, Observation};
use skein_model::region::Regions;
use skein_model::{MachineId, NodeNumber};

use super::state::RunState;
use super::traffic::Finished;
use crate::client::Problem;
use crate::record::{Finding, Outcome, RunRecord, Verdicts, WorkloadRecord};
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
        group: None,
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

/// A POST that the app has confirmed.
/// The findings about a workload in a run without faults.
pub(super) fn findings_of(workload: WorkloadRecord) -> Vec<Finding> {
    let record = RunRecord { workloads: vec![workload], ..Observed::new("").end() };
    judge(&record).survived.into_iter().filter(|finding| finding.id.starts_with("workload.")).collect()
}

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
