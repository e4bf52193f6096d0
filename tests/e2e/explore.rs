//! The parallel jobs and the errors of `skein chaos explore`. The suite `explore` has the long searches.

use std::fs;

use serde_json::json;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use crate::support::process::{ChildGuard, alive, pids_with_env, run, signal};
use crate::support::search::{clusters, explore, rows, searched};
use crate::support::{eventually, run_with_load};

/// The sample app, whose requests may fail.
const SAMPLE: &str = "title = 'The sample app'
    cluster = { regions = ['iad'], isolation = 'netns' }
    expect = { failed_percent = 100, agree_within = '60s' }
    load = [{ rate = '10/s' }]\n";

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
