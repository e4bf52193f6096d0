//! The plan, the parallel jobs and the reports of `skein chaos explore`.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::process::{ChildGuard, alive, pids_with_env, run, signal};
use crate::support::{eventually, run_alone, run_with_load};

/// Two members, of which London takes over after 2 s of silence, and drops its writes when Virginia is back.
const STANDBY: &str = "title = 'A standby takes over'
    cluster = { regions = ['iad', 'lhr'], latency = 'none' }
    app = [{ config = 'fly.toml' }]
    workload = [{ kind = 'set', write = 'POST / {value}', list = 'GET /', timeout = '2s', settle = '2s' }]";
/// The sample app, whose requests may fail.
const SAMPLE: &str = "title = 'The sample app'
    cluster = { regions = ['iad'], isolation = 'netns' }
    expect = { failed_percent = 100, agree_within = '60s' }
    load = [{ rate = '10/s' }]\n";

fn explore(environment: &TestEnvironment, scenario: &str, options: &str) -> Command {
    let directory = environment.path().join("app");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("standby.py"), include_str!("workloads/standby.py")).unwrap();
    let config = "app = 'notes'\nprocesses.app = 'python3 standby.py'
        http_service = { internal_port = 8080, processes = ['app'] }";
    fs::write(directory.join("fly.toml"), config).unwrap();
    fs::write(directory.join("test.toml"), scenario).unwrap();

    let mut command = environment.command();
    command.current_dir(directory).args(["chaos", "explore", "test.toml"]).args(options.split(' '));
    command
}

fn searched(command: &mut Command, exit_code: i32) -> Value {
    let result = run(command.arg("--json"), COMMAND_TIMEOUT * 3);
    assert_eq!(result.status.code(), Some(exit_code), "{}", result.stderr);
    serde_json::from_str(&result.stdout).unwrap()
}

fn rows(search: &Value) -> Vec<String> {
    let row = |row: &Value| format!("{}: {}", json_string(&row["fault"]), json_string(&row["status"]));
    search["plan"].as_array().unwrap().iter().map(row).collect()
}

fn clusters(environment: &TestEnvironment) -> Vec<String> {
    let entries = fs::read_dir(environment.path().join("state")).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn plan_finds_what_a_failover_loses_and_each_report_says_so() {
    require!(root);
    require!("python3");
    // The search has six rounds. On a busy host each takes minutes, and makes too few writes to lose one reliably.
    run_alone();
    let environment = TestEnvironment::new();
    let options = "--member-faults 6s --faults links,deploy --for 1s --repeats 1 --jobs 2 \
        --report a.xml --report a.html --report a.md";

    let search = searched(&mut explore(&environment, STANDBY, options), 1);

    assert_eq!(search["failure"]["id"], "workload.set.no_lost_writes");
    assert_eq!(search["failure"]["faults"].as_array().unwrap().len(), 1, "{search}");
    let rows = rows(&search);
    assert_eq!(rows.iter().filter(|row| row.ends_with("everyone for 6s: failed")).count(), 1, "{rows:?}");
    assert_eq!(rows[2], "deploy notes: not_tried");
    assert_eq!(search["jobs_reason"], Value::Null);
    for report in ["a.xml", "a.html", "a.md"] {
        let text = fs::read_to_string(environment.path().join("app").join(report)).unwrap();
        for words in
            ["isolate notes in lhr", "no acknowledged write is lost", "The rest of the plan would take"]
        {
            assert!(text.contains(words), "{report} lacks {words}: {text}");
        }
    }
    assert_eq!(clusters(&environment), [""; 0]);
}

#[test]
fn search_goes_on_after_a_failure_without_faults_and_alone_if_a_run_changes_the_project() {
    require!(root);
    let environment = TestEnvironment::new();
    let scenario = format!("{SAMPLE}check = [{{ shell = 'echo >> runs.txt; false' }}]");

    let search = searched(&mut explore(&environment, &scenario, "--faults deploy --repeats 1"), 1);

    assert_eq!(search["failure"]["faults"], json!([]));
    assert_eq!(rows(&search), ["deploy hello: passed"]);
    assert_eq!(search["jobs"], 1);
    assert!(json_string(&search["jobs_reason"]).ends_with("runs.txt"), "{}", search["jobs_reason"]);
}

#[test]
fn no_job_leaves_its_cluster_behind_after_ctrl_c_or_sigkill() {
    require!(root);
    run_with_load();
    for name in ["INT", "KILL"] {
        let environment = TestEnvironment::new();
        let state = environment.path().join("state").display().to_string();
        let running = ChildGuard::start(&mut explore(&environment, SAMPLE, "--faults hang --jobs 2"));
        eventually("two clusters run", COMMAND_TIMEOUT, || {
            let names = clusters(&environment);
            if names.len() >= 2 { Ok(()) } else { Err(names) }
        });
        assert!(pids_with_env("SKEIN_HOME", &state).len() >= 3);

        signal(running.pid(), name);

        eventually("no process and no cluster is left", COMMAND_TIMEOUT, || {
            let pids =
                Vec::from_iter(pids_with_env("SKEIN_HOME", &state).into_iter().filter(|pid| alive(*pid)));
            let names = clusters(&environment);
            if pids.is_empty() && names.is_empty() { Ok(()) } else { Err((pids, names)) }
        });
    }
}

#[test]
fn job_that_can_not_start_is_an_error_and_no_pass() {
    require!(root);
    let environment = TestEnvironment::new();
    let scenario = format!("{SAMPLE}ready = [{{ shell = 'mkdir only-once', within = '1s' }}]");

    let search = searched(&mut explore(&environment, &scenario, "--faults deploy --report a.xml"), 3);

    assert_eq!(search["errors"].as_array().unwrap().len(), 3, "{search}");
    assert_eq!(rows(&search), ["deploy hello: not_tried"]);
    let report = fs::read_to_string(environment.path().join("app/a.xml")).unwrap();
    assert!(report.contains("<error message=\"a schedule could not be run in 3 attempts"), "{report}");
}

#[test]
fn wrong_option_is_refused_before_anything_starts() {
    let environment = TestEnvironment::new();
    for (options, words) in [
        ("--jobs 0", "from 1 to 64"),
        ("--member-faults 0s", "from 1s to 1h"),
        ("--no-plan --random 0", "nothing to try"),
        ("--faults disks", "deploys"),
    ] {
        let result = run(&mut explore(&environment, SAMPLE, options), COMMAND_TIMEOUT);
        assert!(result.status.code() == Some(3) && result.stderr.contains(words), "{result:#?}");
    }
}
