//! `fly-admin` (npm), a client of the Machines API, creates an app and Machines and changes their states.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::install::node_project;
use crate::support::cluster::json_string;
use crate::support::process::run;
use crate::support::{Cluster, Request, TIMEOUT, eventually, skipped};

#[test]
fn fly_admin_manages_apps_and_machines() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let directory = cluster.environment.path().join("fly-admin");
    if let Err(reason) = node_project("tests/acceptance/fly-admin", &directory) {
        return skipped("fly-admin", &reason);
    }
    let call = |step: &str| -> Value {
        let mut command = Command::new("node");
        command.args(["check.mjs", step]).current_dir(&directory);
        command.env("API_URL", json_string(&cluster.up_output["api"]["url"]));
        command.env("API_TOKEN", json_string(&cluster.up_output["api"]["token"]));
        let out = run(&mut command, Duration::from_secs(120)).expect_success();
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{step}: {error}: {out}"))
    };

    let created = call("create");
    let first = json_string(&created["first"]);
    let second = json_string(&created["second"]);
    assert_eq!(created["states"], serde_json::json!(["started", "started"]), "{created}");
    assert_eq!(created["lease"], true, "{created}");
    assert!(
        created["events"].as_array().is_some_and(|events| events.iter().any(|kind| kind == "start")),
        "{created}"
    );

    cluster.skein(&["ips", "allocate-v6", "-a", "crew"]).expect_success();
    let edge = cluster.dedicated_endpoint("crew", "iad-1");
    let machine = || Request::get(edge, "/").expect_success().field("machine");
    eventually("the first Machine is nearest", TIMEOUT, || {
        if machine() == first { Ok(()) } else { Err(machine()) }
    });

    call("cordon");
    eventually("requests go to the Machine that is not cordoned", TIMEOUT, || {
        if machine() == second { Ok(()) } else { Err(machine()) }
    });
    for _ in 0..20 {
        assert_eq!(machine(), second, "a cordoned Machine gets no new request");
    }
    call("uncordon");
    eventually("the uncordoned Machine is used again", TIMEOUT, || {
        if machine() == first { Ok(()) } else { Err(machine()) }
    });

    let cycled = call("cycle");
    assert_eq!(cycled["states"], serde_json::json!(["stopped", "started"]), "{cycled}");
    let destroyed = call("destroy");
    assert_eq!(destroyed["left"], 0, "{destroyed}");
    assert_eq!(destroyed["app"], "404", "{destroyed}");
    assert!(fs::exists(directory.join("state.json")).unwrap());
}
