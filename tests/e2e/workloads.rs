//! One quick case of each verdict on a history, and `skein chaos explore`, with an app that keeps its data in memory.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::process::{ChildGuard, alive, run, signal};
use crate::support::{eventually, run_with_load};

const HEAD: &str = "title = 'Notes'\nduration = '6s'\ncluster = { regions = ['iad'], isolation = 'portable' }
    app = [{ config = 'fly.toml', command = 'python3 notes.py' }]\n";
const LOGIN: &str = "setup = { request = 'POST /login user{client}', save = { token = 'user.token' } }
    headers = { Authorization = '{token}' }";
const SESSIONS: &str = "expect = { read_your_writes = true, monotonic_reads = true, max_staleness = '0s'";

fn workload(name: &str, rest: &str) -> String {
    format!("[[workload]]\nname = '{name}'\nsettle = '1s'\ntimeout = '20s'\n{LOGIN}\n{rest}\n")
}

fn set(name: &str, rest: &str) -> String {
    workload(name, &format!("kind = 'set'\nwrite = 'POST /{name} {{value}}'\n{rest}"))
}

fn register(name: &str) -> String {
    workload(
        name,
        &format!(
            "kind = 'register'\nkeys = 1\nwrite = 'PUT /{name}/{{key}} {{value}}'\nread = 'GET /{name}/{{key}}'\n{SESSIONS}, linearizable = true }}"
        ),
    )
}

fn chaos(environment: &TestEnvironment, scenario: &str, args: &str) -> Command {
    let directory = environment.path().join("app");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("notes.py"), include_str!("workloads/notes.py")).unwrap();
    fs::write(
        directory.join("fly.toml"),
        "app = 'notes'\n[http_service]\nauto_start_machines = false\n[[restart]]\npolicy = 'always'",
    )
    .unwrap();
    fs::write(directory.join("notes.toml"), format!("{HEAD}{scenario}")).unwrap();
    let mut command = environment.command();
    command.current_dir(environment.path()).arg("chaos").args(args.split(' '));
    command
}

/// The record of a run, and its page.
fn judged(scenario: &[String]) -> (Value, String) {
    run_with_load();
    let environment = TestEnvironment::new();
    let result = run(
        &mut chaos(&environment, &scenario.concat(), "run app/notes.toml --seed 1 --json --report a.html"),
        COMMAND_TIMEOUT,
    );
    let record = serde_json::from_str::<Value>(&result.stdout).expect(&result.stderr)["runs"][0].take();
    assert!(record.is_object(), "{result:#?}");
    assert_eq!(result.status.success(), broken(&record).is_empty(), "{}", result.stderr);
    (record, fs::read_to_string(environment.path().join("a.html")).unwrap())
}

fn broken(record: &Value) -> Vec<String> {
    let findings =
        record["verdicts"]["survived"].as_array().unwrap().iter().filter(|finding| finding["held"] == false);
    findings
        .map(|finding| {
            format!("{}: {}", json_string(&finding["expected"]), json_string(&finding["observed"]))
        })
        .collect()
}

#[track_caller]
fn assert_broken(record: &Value, beginnings: &[&str]) {
    let broken = broken(record);
    let are_same = broken.len() == beginnings.len()
        && broken.iter().zip(beginnings).all(|(line, start)| line.starts_with(start));
    assert!(are_same, "{broken:#?}");
}

fn has_write(workload: &Value, condition: impl Fn(&Value) -> bool) -> bool {
    workload["history"]
        .as_array()
        .unwrap()
        .iter()
        .any(|operation| operation["action"] == "write" && condition(operation))
}

#[test]
fn correct_app_is_blamed_for_no_unknown_write_and_none_that_the_proxy_repeats() {
    require!("python3");
    let (record, page) = judged(&[
        set("unsure", &format!("read = 'GET /unsure/{{id}}'\n{SESSIONS} }}")),
        workload("dropping", "kind = 'set'\nwrite = 'PUT /dropping/{value} {value}'\nlist = 'GET /dropping'"),
        register("right"),
    ]);
    assert_broken(&record, &[]);
    assert!(
        has_write(&record["workloads"][0], |write| write["status"] == 500 && write["outcome"] == "unknown")
    );
    assert!(
        has_write(&record["workloads"][1], |write| write["repeated"] == true && write["outcome"] == "done")
    );
    assert!(!has_write(&record["workloads"][2], |write| write["repeated"] == true));
    assert!(page.contains("right: staleness of reads"));
}

#[test]
fn each_anomaly_breaks_its_own_expectation_and_has_a_proof() {
    require!("python3");
    let (record, page) = judged(&[
        set("losing", "read = 'GET /losing/{id}'"),
        set("doubling", "list = 'GET /doubling'"),
        set("slow", "list = 'GET /slow'\nexpect.answered_within = '200ms'"),
        register("stale").replace("linearizable", "no_lost_writes = false, linearizable"),
    ]);
    assert_broken(
        &record,
        &[
            "losing: no acknowledged write is lost",
            "doubling: no write is applied twice",
            "slow: the app answers within 200 ms",
            "stale: a client reads its own writes",
            "stale: a client never goes back",
            "stale: reads are stale for at most",
            "stale: each key is linearizable",
        ],
    );
    assert_eq!(page.matches("class=\"proof\"").count(), 7);
    assert!(
        page.contains("more than once") && page.contains(" in iad, trace ") && page.contains("Trace: client")
    );
}

#[test]
fn workload_that_can_not_write_ends_the_run_with_the_cause_and_the_log() {
    require!("python3");
    let environment = TestEnvironment::new();
    let scenario = set("refusing", "list = 'GET /refusing'");

    let result = run(&mut chaos(&environment, &scenario, "run app/notes.toml"), COMMAND_TIMEOUT);

    assert_eq!(result.status.code(), Some(3), "{result:#?}");
    for part in
        ["acknowledged none", "POST /refusing", "403 \"log in first\"", "`setup`", "POST /refusing HTTP/1.1"]
    {
        assert!(result.stderr.contains(part), "{part}: {}", result.stderr);
    }
}

#[test]
fn region_that_a_step_has_stopped_need_not_answer_and_that_is_no_pass() {
    require!("python3");
    let (record, _) = judged(&[
        set("right", "list = 'GET /right'"),
        "[[step]]\nat = '3s'\nrun = 'machines stop notes'".to_owned(),
    ]);

    assert_eq!(record["workloads"][0]["exempt"], serde_json::json!(["iad"]));
    assert_broken(&record, &["right: each region reads everything after healing: no region is left"]);
}

#[test]
fn write_that_reaches_no_machine_is_certainly_not_done() {
    require!("python3");
    let (record, _) = judged(&[
        set("right", "list = 'GET /right'"),
        "[[step]]\nat = '3s'\nrun = 'machines cordon notes'".to_owned(),
    ]);
    assert_broken(
        &record,
        &[
            "right: each region reads everything after healing: 0 of 1 final reads succeeded; those in iad kept failing",
            "right: each region takes writes again",
        ],
    );
    assert!(
        has_write(&record["workloads"][0], |write| write["status"] == 503 && write["outcome"] == "not_done")
    );
}

#[test]
fn explore_shrinks_a_failure_to_a_file_that_fails_again() {
    require!("python3");
    run_with_load();
    let environment = TestEnvironment::new();
    let scenario = set("right", "list = 'GET /right'").replace("settle = '1s'", "settle = '4s'");
    let args = "explore app/notes.toml --faults machines --seed 1 --repeats 1 --output small.toml --json";
    let result = run(&mut chaos(&environment, &scenario, args), COMMAND_TIMEOUT * 3);
    assert_eq!(result.status.code(), Some(1), "{}", result.stderr);
    let failure = &serde_json::from_str::<Value>(&result.stdout).unwrap()["failure"];
    assert_eq!(failure["faults"], serde_json::json!(["crash notes iad"]), "{}", result.stderr);
    assert_eq!(failure["failed_repeats"], 1, "{}", result.stderr);
    let again = run(&mut chaos(&environment, &scenario, "run small.toml --seed 1"), COMMAND_TIMEOUT);
    assert!(again.stdout.contains("✗ right: no acknowledged write is lost"), "{again:#?}");
}

#[test]
fn interrupted_shrinking_leaves_the_smallest_file_so_far_and_no_cluster() {
    require!("python3");
    let environment = TestEnvironment::new();
    let args = "explore app/notes.toml --faults machines --seed 1";
    let running = ChildGuard::start(&mut chaos(&environment, &set("right", "list = 'GET /right'"), args));
    let file = environment.path().join("app/notes-failing.toml");
    eventually("a run has failed", COMMAND_TIMEOUT, || fs::metadata(&file));
    signal(running.pid(), "INT");
    eventually("the command has ended", COMMAND_TIMEOUT, || {
        if alive(running.pid()) { Err("it runs") } else { Ok(()) }
    });
    assert!(fs::read_to_string(file).unwrap().contains("crash notes iad"));
    assert_eq!(fs::read_dir(environment.path().join("state")).unwrap().count(), 0);
}
