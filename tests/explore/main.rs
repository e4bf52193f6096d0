//! The checks of histories against systems whose behaviour is published, and `skein chaos explore` against an app with
//! known bugs. Each test prints its rows to stderr.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]
#![allow(clippy::print_stderr, reason = "the rows are the result")]

#[allow(dead_code, reason = "the acceptance tests use the rest")]
#[path = "../acceptance/install.rs"]
mod install;
#[macro_use]
#[path = "../support/mod.rs"]
mod support;
#[path = "../acceptance/transcript.rs"]
mod transcript;

mod example;
mod plan;
mod readme;
mod systems;

use serde_json::Value;

use crate::example::{Example, print_plan};
use crate::support::cluster::json_string;
use crate::support::{run_alone, run_beside_one_other};

/// The time in which `explore` has to find a bug.
const FINDING_MS: u64 = 5 * 60_000;

impl Example {
    fn with_bug(&self, bug: &str) -> String {
        self.scenario.replace("BUG = \"\"", &format!("BUG = {bug:?}"))
    }
}

#[test]
fn system_postgres_has_stale_reads_only_at_its_replica() {
    const LAG: &str = "[[fault]]\nat = '2s'\nfor = '4s'\ninject = 'partition db@iad db@lhr'";
    let orders = Example::new("orders", "guarantees.toml");
    orders.row(
        "PostgreSQL, reads from a replica",
        &(orders.with_bug("replica-read") + LAG),
        &["its own writes", "stale"],
    );
    orders.row("PostgreSQL, reads from the primary", &(orders.with_bug("") + LAG), &[]);
}

#[test]
fn system_postgres_loses_writes_in_a_failover_unless_it_replicates_synchronously() {
    let orders = Example::new("orders", "failover.toml");
    orders.row("PostgreSQL, asynchronous failover", &orders.scenario, &["is lost"]);
    orders.row("PostgreSQL, synchronous failover", &orders.switched_on(), &[]);
}

#[test]
fn system_etcd_is_linearizable_unless_its_reads_are_serializable() {
    let etcd = Example::new("etcd", "settings.toml");
    etcd.row("etcd, default reads", &etcd.scenario, &[]);
    etcd.row("etcd, serializable reads", &etcd.switched_on(), &["linearizable"]);
}

/// `symptoms` has words of the expectations that the bug can break first.
fn find(bug: &str, symptoms: &[&str]) {
    run_beside_one_other();
    let orders = Example::new("orders", "guarantees.toml");
    let json = orders.chaos("explore --seed 1", &orders.with_bug(bug), 1);
    let failure = &json["failure"];
    let expected = json_string(&failure["expected"]);
    let after_ms = failure["found_after_ms"].as_u64().unwrap();
    eprintln!(
        "{bug}: `{expected}` fails after {} s; shrunk to {}, which failed {} of {} times",
        after_ms / 1_000,
        failure["faults"],
        failure["failed_repeats"],
        failure["repeats"]
    );
    assert!(symptoms.iter().any(|words| expected.contains(words)));
    assert!(
        after_ms <= FINDING_MS
            && failure["faults"].as_array().unwrap().len() <= 2
            && failure["failed_repeats"] != 0
    );
}

/// Explores the sample app with a check that passes if `condition` holds for the number of the run.
fn explore_with_check(condition: &str) -> Value {
    let scenario = format!(
        "title = 'Rare'\ncluster.regions = ['iad', 'lhr']\nexpect.agree_within = '20s'
        [[check]]\nshell = 'echo >> runs; test $(wc -l < runs) {condition}'"
    );
    Example::new("orders", "guarantees.toml").chaos(
        "explore --faults latency --for 1s --repeats 1",
        &scenario,
        1,
    )
}

#[test]
fn failure_that_does_not_repeat_is_sought_with_other_faults() {
    let failure = &explore_with_check("-eq 2")["failure"];
    assert_eq!(failure["faults"].as_array().unwrap().len(), 1, "{failure}");
    assert_eq!([&failure["failed_repeats"], &failure["repeats"]], [1, 1]);
}

#[test]
fn failure_that_never_repeats_is_reported_with_its_run() {
    let json = explore_with_check("-gt 1");
    assert_eq!([&json["runs"], &json["failure"]["failed_repeats"]], [3, 0]);
    let verdicts = json["record"]["verdicts"]["survived"].as_array().unwrap();
    assert!(verdicts.iter().any(|finding| finding["held"] == false), "{verdicts:?}");
}

#[test]
fn bug_of_acknowledging_before_the_commit_is_found() {
    find("early-ack", &["is lost", "its own writes"]);
}

#[test]
fn bug_of_retrying_a_write_is_found() {
    find("blind-retry", &["applied twice"]);
}

#[test]
fn bug_of_having_no_timeout_is_found() {
    find("no-timeout", &["answers within"]);
}

#[test]
fn bug_of_reading_from_a_replica_is_found() {
    find("replica-read", &["its own writes", "stale"]);
}

#[test]
fn bug_of_never_reconnecting_is_found() {
    find("no-reconnect", &["after healing"]);
}

/// The seconds under faults per minute, from the start of the first random schedule to the end of the last.
fn pace_of_random_schedules(json: &Value) -> (usize, u64) {
    let trials = json["trials"].as_array().unwrap().iter();
    let random = Vec::from_iter(trials.filter(|trial| trial["purpose"] == "random"));
    let times = |key| random.iter().map(move |trial| trial[key].as_u64().unwrap());
    let end_ms = times("began_ms").zip(times("took_ms")).map(|(began, took)| began + took).max().unwrap();
    (random.len(), times("under_faults_ms").sum::<u64>() * 60 / (end_ms - times("began_ms").min().unwrap()))
}

#[test]
fn app_without_bugs_survives_the_whole_plan_and_20_random_schedules() {
    run_alone();
    let orders = Example::new("orders", "guarantees.toml");

    let json = orders.chaos("explore --seed 1 --random 20", &orders.scenario, 0);

    let plan = print_plan("no bug", &json);
    let (schedules, pace) = pace_of_random_schedules(&json);
    eprintln!(
        "no bug: {} jobs, {} of {} faults confirmed; {schedules} random schedules with {pace} s under faults per minute",
        json["jobs"], json["faults_confirmed"], json["faults_injected"]
    );
    assert!(plan.iter().all(|row| row["status"] == "passed" || row["status"] == "no_effect"));
    assert!(
        plan.iter().any(|row| row["fault"] == "partition iad everyone for 45s" && row["status"] == "passed")
    );
    assert!(schedules == 20 && json["jobs"].as_u64() > Some(1), "{}", json["jobs_reason"]);
}
