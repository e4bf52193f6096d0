//! The plan and the reports of `skein chaos explore`.

use std::fs;

use serde_json::Value;

use crate::support::cluster::TestEnvironment;
use crate::support::run_alone;
use crate::support::search::{clusters, explore, rows, searched};

/// Two members, of which London takes over after 2 s of silence, and drops its writes when Virginia is back.
const STANDBY: &str = "title = 'A standby takes over'
    cluster = { regions = ['iad', 'lhr'], latency = 'none' }
    app = [{ config = 'fly.toml' }]
    workload = [{ kind = 'set', write = 'POST / {value}', list = 'GET /', timeout = '2s', settle = '2s' }]";

fn write_app(environment: &TestEnvironment) {
    let directory = environment.path().join("app");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("standby.py"), include_str!("../e2e/workloads/standby.py")).unwrap();
    let config = "app = 'notes'\nprocesses.app = 'python3 standby.py'
        http_service = { internal_port = 8080, processes = ['app'] }";
    fs::write(directory.join("fly.toml"), config).unwrap();
}

#[test]
fn plan_finds_what_a_failover_loses_and_each_report_says_so() {
    require!(root);
    require!("python3");
    // The search has six rounds. On a busy host each takes minutes, and makes too few writes to lose one reliably.
    run_alone();
    let environment = TestEnvironment::new();
    write_app(&environment);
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
