//! Tests of nodes with many clients or Machines and a low limit of file descriptors.

use std::fs;
use std::net::{SocketAddr, TcpStream};

use serde_json::json;

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::node::Node;
use crate::support::process::pids_with_env;
use crate::support::{Request, TIMEOUT, eventually};

/// Returns the value of a metric without labels.
fn metric(node: &Node, name: &str) -> u64 {
    let metrics = Request::new("GET", node.api, "/metrics").expect_success().text();
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("{name} is not in {metrics}"))
}

#[test]
fn node_out_of_file_descriptors_keeps_its_machines_running() {
    let mut environment = TestEnvironment::new();
    environment.open_files_limit = Some(256);
    let directory = environment.path().join("node");
    fs::create_dir(&directory).unwrap();
    let node = Node::start(&environment, &directory, "bootstrap = true");
    assert_eq!(metric(&node, "process_max_fds"), 256);
    node.call_as_operator("POST", "/v1/apps", json!({"app_name": "busy", "org_slug": "personal"}));
    node.call_as_operator("POST", "/v1/apps/busy/ip_assignments", json!({"type": "shared_v4"}));
    let service =
        json!({"protocol": "tcp", "internal_port": 8080, "ports": [{"port": 80, "handlers": ["http"]}]});
    let config = json!({"config": {"image": "skein/hello", "services": [service]}});
    let machine = node.call_as_operator("POST", "/v1/apps/busy/machines", config.clone());
    let id = json_string(&machine["id"]);
    let endpoints = node.call_as_operator("POST", "/skein/v1/endpoints", json!({"app": "busy"}));
    let edge: SocketAddr = json_string(&endpoints[0]["connect"]).parse().unwrap();
    let get = || Request::new("GET", edge, "/").header("host", "busy.localhost").send();
    eventually("the app answers", TIMEOUT, || match get() {
        Ok(reply) if reply.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let pids = pids_with_env("FLY_MACHINE_ID", &id);

    // Given: more client connections than the node has file descriptors. Clients can use 192 of the 256.
    let clients: Vec<TcpStream> = (0..300).map(|_| TcpStream::connect(edge).unwrap()).collect();
    eventually("clients use all descriptors that they may use", TIMEOUT, || {
        match metric(&node, "process_open_fds") {
            count @ 0..192 => Err(count),
            _ => Ok(()),
        }
    });

    // Then: the API answers, and the running Machine keeps running. A new Machine is refused with the reason,
    // or created if enough descriptors are left for it.
    let created =
        node.call(&node.operator, "POST", "/v1/apps/busy/machines").body(config.to_string()).reply();
    let output = created.text();
    assert!(created.status == 200 || (created.status == 503 && output.contains("LimitNOFILE")), "{output}");
    assert!(metric(&node, "process_open_fds") < 256);
    assert_eq!(pids_with_env("FLY_MACHINE_ID", &id), pids);

    drop(clients);
    eventually("clients are served again", TIMEOUT, || match get() {
        Ok(reply) if reply.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(pids_with_env("FLY_MACHINE_ID", &id), pids);
}

#[test]
fn machine_uses_few_node_descriptors_and_has_the_default_limit() {
    let environment = TestEnvironment::new();
    let directory = environment.path().join("node");
    fs::create_dir(&directory).unwrap();
    let node = Node::start(&environment, &directory, "bootstrap = true");
    node.call_as_operator("POST", "/v1/apps", json!({"app_name": "many", "org_slug": "personal"}));
    let start = || {
        let machine = node.call_as_operator(
            "POST",
            "/v1/apps/many/machines",
            json!({"config": {"image": "skein/hello"}}),
        );
        let id = json_string(&machine["id"]);
        eventually("the Machine runs", TIMEOUT, || {
            pids_with_env("FLY_MACHINE_ID", &id).pop().ok_or("no process")
        })
    };
    let pid = start();
    let before = metric(&node, "process_open_fds");
    for _ in 0..10 {
        start();
    }
    let per_machine = (metric(&node, "process_open_fds") - before) / 10;
    assert!(per_machine < 12, "descriptors for a Machine: {per_machine}");

    let soft_limit = |pid: u32| {
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
        let line = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
        line.split_whitespace().nth(3).unwrap().to_owned()
    };
    assert_eq!(
        soft_limit(pid),
        soft_limit(std::process::id()),
        "the Machine has the soft limit of the process that started the node, not the node's own"
    );

    // `skein doctor` reports the node's open files.
    let doctor = crate::support::process::run(environment.command().args(["doctor", "--json"]), TIMEOUT)
        .expect_success();
    let doctor: serde_json::Value = serde_json::from_str(&doctor).unwrap();
    let report = doctor["nodes"].as_array().unwrap().iter().find(|report| report["pid"] == node.pid());
    assert!(report.is_some_and(|report| report["open_files"].as_u64() > Some(before)), "{doctor}");
}
