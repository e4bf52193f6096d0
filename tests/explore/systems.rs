//! Real systems whose default setting breaks a guarantee, and whose safe setting keeps it. Fixed faults show that each
//! does so, and `skein chaos explore` with default options has to come to the same verdict.

use std::fs::{self, File};
use std::time::Duration;

use serde_json::Value;

use crate::example::{Example, TIMEOUT, print_plan};
use crate::support::process::{ChildGuard, signal};
use crate::support::{now, run_alone, run_beside_one_other};

const PARTITION: &str = "[[fault]]\nat = '2s'\nfor = '45s'\ninject = 'partition lhr'";
const CRASH: &str = "[[fault]]\nat = '5s'\ninject = 'crash db'";

fn system(name: &str) -> Example {
    Example::in_directory(&format!("tests/explore/systems/{name}"), "scenario.toml")
}

/// Makes London the first primary, and cuts it off.
fn with_isolated_primary(scenario: &str) -> String {
    scenario.replace("FIRST_PRIMARY = \"\"", "FIRST_PRIMARY = \"lhr\"") + PARTITION
}

/// Checks that a search has broken the expectation `id` in time, and returns its failure.
fn assert_found<'j>(title: &str, json: &'j Value, id: &str, within_s: u64) -> &'j Value {
    print_plan(title, json);
    let failure = &json["failure"];
    let after_ms = failure["found_after_ms"].as_u64().unwrap();
    eprintln!(
        "{title}: {} fails after {} s, with {}; {} repeats failed",
        failure["id"],
        after_ms / 1_000,
        failure["faults"],
        failure["failed_repeats"]
    );
    assert_eq!(failure["id"], id);
    assert!(after_ms <= within_s * 1_000);
    failure
}

fn assert_safe_setting_passes_the_plan(name: &str) {
    let system = system(name);
    let json = system.chaos("explore", &system.switched_on(), 0);
    let plan = print_plan(&format!("{name}, safe"), &json);
    assert!(!plan.is_empty() && plan.iter().all(|row| row["status"] != "not_tried"));
}

/// Interrupts a search when it has written its first failing scenario, and returns its JSON.
fn explore_without_shrinking(system: &Example) -> Value {
    let [stdout, stderr] = ["stdout.log", "stderr.log"].map(|name| system.path("..").join(name));
    let mut command = system.command("explore", &system.scenario);
    command.stdout(File::create(&stdout).unwrap()).stderr(File::create(&stderr).unwrap());
    let mut search = ChildGuard::start(&mut command);
    let messages = || fs::read_to_string(&stderr).unwrap();

    let deadline = now() + TIMEOUT;
    let mut is_interrupted = false;
    let status = loop {
        if let Some(status) = search.0.try_wait().unwrap() {
            break status;
        }
        assert!(now() < deadline, "the search does not end: {}", messages());
        if !is_interrupted && system.path("test-failing.toml").exists() {
            signal(search.pid(), "INT");
            is_interrupted = true;
        }
        std::thread::sleep(Duration::from_millis(200));
    };

    assert_eq!((is_interrupted, status.code()), (true, Some(3)), "{}", messages());
    serde_json::from_str(&fs::read_to_string(stdout).unwrap()).unwrap()
}

#[test]
fn sentinel_loses_writes_in_a_partition() {
    let sentinel = system("sentinel");
    sentinel.row("Sentinel, asynchronous", &with_isolated_primary(&sentinel.scenario), &["is lost"]);
}

#[test]
fn sentinel_with_wait_keeps_writes_in_a_partition() {
    let sentinel = system("sentinel");
    sentinel.row("Sentinel, WAIT for all replicas", &with_isolated_primary(&sentinel.switched_on()), &[]);
}

#[test]
fn search_finds_the_loss_of_sentinel_and_shrinks_it_to_one_fault() {
    run_alone();
    let sentinel = system("sentinel");
    let json = sentinel.chaos("explore", &sentinel.scenario, 1);

    let failure = assert_found("sentinel", &json, "workload.notes.no_lost_writes", 240);
    assert_eq!(failure["faults"].as_array().unwrap().len(), 1);
    assert!(failure["failed_repeats"].as_u64().unwrap() > 0);
}

#[test]
fn search_passes_sentinel_with_wait() {
    run_alone();
    assert_safe_setting_passes_the_plan("sentinel");
}

#[test]
fn patroni_loses_writes_in_a_partition() {
    let patroni = system("patroni");
    patroni.row("Patroni, asynchronous", &with_isolated_primary(&patroni.scenario), &["is lost"]);
}

#[test]
fn patroni_in_strict_mode_keeps_writes_in_a_partition() {
    let patroni = system("patroni");
    patroni.row("Patroni, strict synchronous mode", &with_isolated_primary(&patroni.switched_on()), &[]);
}

#[test]
fn search_finds_the_loss_of_patroni() {
    run_alone();
    let json = explore_without_shrinking(&system("patroni"));
    assert_found("patroni", &json, "workload.payments.no_lost_writes", 400);
}

#[test]
fn search_passes_patroni_in_strict_mode() {
    run_alone();
    assert_safe_setting_passes_the_plan("patroni");
}

#[test]
fn coupon_is_spent_twice_after_a_select() {
    let coupon = system("coupon");
    coupon.row("coupon, SELECT and then UPDATE", &(coupon.scenario.clone() + CRASH), &["won more than once"]);
}

#[test]
fn coupon_is_spent_once_with_a_conditional_update() {
    let coupon = system("coupon");
    coupon.row("coupon, conditional UPDATE", &(coupon.switched_on() + CRASH), &[]);
}

#[test]
fn search_finds_the_coupon_that_is_spent_twice() {
    run_beside_one_other();
    let coupon = system("coupon");
    let json = coupon.chaos("explore", &coupon.scenario, 1);

    let failure = assert_found("coupon", &json, "workload.coupons.winners", 240);
    assert_eq!(failure["faults"].as_array().unwrap().len(), 0);
}

#[test]
fn search_passes_the_conditional_update() {
    run_beside_one_other();
    assert_safe_setting_passes_the_plan("coupon");
}
