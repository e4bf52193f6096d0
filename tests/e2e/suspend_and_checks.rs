//! Tests of suspended Machines and of health checks.

use std::fs;

use serde_json::{Value, json};

use crate::support::cluster::json_string;
use crate::support::process::pids_with_env;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

/// Returns whether the kernel has stopped the process (state `T`).
fn is_stopped(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit_once(')').unwrap().1.trim_start().starts_with('T')
}

#[test]
fn suspended_machine_gets_no_requests_and_resumes_with_its_memory() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    // The service has no health check, so the Machine still gets requests after it reports itself as
    // unhealthy. Autostart is off, so requests do not resume the suspended Machine.
    let toml = "app = \"kept\"\nprimary_region = \"iad\"\n[build]\nimage = \"skein/hello\"\n[http_service]\n\
                auto_start_machines = false\n";
    fs::write(&config, toml).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad,lhr"]).expect_success();
    let id = cluster.machines_in("kept", "iad")[0].clone();
    let edge = cluster.dedicated_endpoint("kept", "iad-1");
    let state = || -> String {
        let machines = cluster.machines("kept");
        json_string(&machines.iter().find(|machine| machine["id"] == id.as_str()).unwrap()["state"])
    };
    let health = || Request::get(edge, "/health").reply();
    assert_eq!(health().status, 200);
    // Only the process's memory holds this state.
    Request::post(edge, "/health?fail=true", "").reply();
    assert_eq!(health().status, 500);
    let processes = pids_with_env("FLY_MACHINE_ID", &id);
    assert!(!processes.is_empty());

    cluster.skein(&["machines", "suspend", &id]).expect_success();
    assert_eq!(state(), "suspended", "the command returns when the state is reached");
    assert!(processes.iter().all(|pid| is_stopped(*pid)), "{processes:?}");
    let wait = cluster.api("GET", &format!("/v1/apps/kept/machines/{id}/wait?state=suspended&timeout=5"));
    assert_eq!(wait.expect_success().field("state"), "suspended");
    // The kernel still accepts connections for the suspended process, and the edge must not take them for an
    // answer.
    eventually("requests go elsewhere", TIMEOUT, || match Request::get(edge, "/").send() {
        Ok(reply) if reply.status == 200 && reply.field("region") == "lhr" => Ok(()),
        other => Err(format!("{other:?}")),
    });

    cluster.skein(&["machines", "start", &id]).expect_success();
    assert_eq!(state(), "started");
    assert_eq!(pids_with_env("FLY_MACHINE_ID", &id), processes, "the same processes");
    eventually("the resumed Machine still has its memory", TIMEOUT, || match health().status {
        500 => Ok(()),
        other => Err(other),
    });
    let machine = cluster.api("GET", &format!("/v1/apps/kept/machines/{id}")).expect_success().json();
    assert!(machine["start_ms"].as_u64() > Some(0) && machine["resume_ms"].as_u64() > Some(0), "{machine}");

    // A stop discards the suspended state.
    cluster.skein(&["machines", "suspend", &id]).expect_success();
    cluster.skein(&["machines", "stop", &id]).expect_success();
    assert!(pids_with_env("FLY_MACHINE_ID", &id).is_empty());
    let output = cluster.skein(&["machines", "suspend", &id]).refused();
    assert!(output.contains("unable to suspend machine from current state: 'stopped'"), "{output}");
    cluster.skein(&["machines", "start", &id]).expect_success();
    eventually("the restarted Machine has lost its memory", TIMEOUT, || match health() {
        reply if reply.status == 200 => Ok(()),
        reply => Err(reply.status),
    });
}

#[test]
fn all_checks_are_listed_and_service_checks_affect_routing() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let toml = r#"
app = "checked"
primary_region = "iad"
[build]
image = "skein/hello"
[http_service]
[[http_service.checks]]
path = "/health"
interval = "1s"
grace_period = "1s"
[checks.never]
type = "tcp"
port = 9
interval = "2s"
"#;
    fs::write(&config, toml).unwrap();
    // The app is not deployed with `skein deploy`, which would wait for the check that never passes.
    cluster.skein(&["apps", "create", "checked"]).expect_success();
    cluster.skein(&["ips", "allocate-v6", "-a", "checked"]).expect_success();
    let show_config = ["config", "show", "-c", config.to_str().unwrap(), "--machine", "app", "--json"];
    let machine = cluster.skein_json(&show_config);
    for region in ["iad", "lhr"] {
        let body = json!({ "region": region, "config": machine }).to_string();
        let create = cluster.api("POST", "/v1/apps/checked/machines");
        create.header("content-type", "application/json").body(body).expect_success();
    }
    let listed = || cluster.skein_json(&["checks", "list", "-a", "checked", "--json"]);
    let statuses = || -> Vec<[String; 3]> {
        let list = listed();
        let row_of = |check: &Value| ["region", "name", "status"].map(|key| json_string(&check[key]));
        let mut rows: Vec<_> = list.as_array().unwrap().iter().map(row_of).collect();
        rows.sort();
        rows
    };
    let expected = |iad_status: &str| {
        let row = |region: &str, name: &str, status: &str| [region, name, status].map(str::to_owned);
        vec![
            row("iad", "never", "critical"),
            row("iad", "servicecheck-00-http-8080", iad_status),
            row("lhr", "never", "critical"),
            row("lhr", "servicecheck-00-http-8080", "passing"),
        ]
    };
    let wait_for_checks = |iad_status: &str| {
        eventually("the checks of both nodes", TIMEOUT, || {
            let now = statuses();
            if now == expected(iad_status) { Ok(()) } else { Err(now) }
        });
    };
    wait_for_checks("passing");
    let edge = cluster.dedicated_endpoint("checked", "iad-1");
    let wait_for_region = |region: &str| {
        eventually("the expected region answers", TIMEOUT, || match Request::get(edge, "/").send() {
            Ok(reply) if reply.status == 200 && reply.field("region") == region => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    // A top-level check does not affect routing; a check of a service does.
    wait_for_region("iad");
    Request::post(edge, "/health?fail=true", "").reply();
    wait_for_checks("critical");
    wait_for_region("lhr");
    let list = listed();
    let failing = list.as_array().unwrap().iter().find(|check| check["status"] == "critical").unwrap();
    assert!(
        !json_string(&failing["output"]).is_empty() && json_string(&failing["updated_at"]).ends_with('Z'),
        "{failing}"
    );
    let output = cluster.skein(&["checks", "list"]).expect_success();
    assert!(output.contains("STATUS") && output.contains("servicecheck-00-http-8080"), "{output}");
    let machines = cluster.machines("checked");
    assert!(machines.iter().all(|machine| machine["state"] == "started"), "never restarted: {machines:?}");
}
