//! Tests of the invariants and of the counts, which are about the cluster.

use skein_faults::node_metrics::MachineTraffic;
use skein_model::NodeName;

use super::*;
use crate::run::traffic::Explained;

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
fn processes_are_not_compared_on_nodes_between_which_a_machine_has_moved() {
    let mut observed = Observed::new("");
    let mut moved = healthy_cluster(1_000);
    moved.nodes.values_mut().flatten().for_each(|report| report.machines[2].node = NodeNumber(1));
    observed.state.on_observation(moved);
    assert_eq!(observed.state.nodes_with_same_machine_count(), ["lhr-1".parse().unwrap()]);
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
fn restart_between_two_observations_counts_as_a_start() {
    let mut observed = Observed::new("[expect]\nmachines_started = 0\n");
    observed.request(100, None);
    let mut restarted = healthy_cluster(250);
    restarted.nodes.values_mut().flatten().for_each(|report| report.machines[0].changed_ms = 2);
    observed.state.on_observation(restarted);
    assert_eq!(broken(&observed.end()), ["at most 0 Machines are started: 1"]);
}
