//! Tests of nodes whose disk is full for some time.

use std::fs;

use serde_json::json;

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::disk::Disk;
use crate::support::node::Node;
use crate::support::process::pids_with_env;
use crate::support::{TIMEOUT, eventually, skipped};

#[test]
fn node_keeps_running_and_restarts_with_a_full_disk() {
    let environment = TestEnvironment::new();
    let directory = environment.path().join("node");
    let Some(disk) = Disk::new(&directory.join("data"), 16) else {
        return skipped("full disk", "no file system can be mounted");
    };
    let node = Node::start(&environment, &directory, "bootstrap = true");
    node.call_as_operator("POST", "/v1/apps", json!({"app_name": "kept", "org_slug": "personal"}));
    let created =
        node.call_as_operator("POST", "/v1/apps/kept/machines", json!({"config": {"image": "skein/hello"}}));
    let id = json_string(&created["id"]);
    let running = || match pids_with_env("FLY_MACHINE_ID", &id).as_slice() {
        [] => Err("no process"),
        processes => Ok(processes.to_vec()),
    };
    let process = eventually("the Machine runs", TIMEOUT, running);
    disk.fill();

    // Existing apps and Machines keep working. New ones cannot be stored, and the error names the disk.
    let app = |name: &str| json!({"app_name": name, "org_slug": "personal"}).to_string();
    let new_app =
        |node: &Node, name: &str| node.call(&node.operator, "POST", "/v1/apps").body(app(name)).reply();
    let refused = new_app(&node, "too-much");
    assert!(refused.status == 503 && refused.text().contains("disk"), "{}", refused.text());
    let machine = json!({"config": {"image": "skein/hello"}}).to_string();
    let refused = node.call(&node.operator, "POST", "/v1/apps/kept/machines").body(machine).reply();
    assert!(refused.status == 503 && refused.text().contains("disk"), "{}", refused.text());
    assert_eq!(node.call(&node.operator, "GET", "/v1/apps/kept").reply().status, 200);
    assert_eq!(pids_with_env("FLY_MACHINE_ID", &id), process, "the Machine keeps running");

    // The node starts twice on the full disk. The first start uses up the reserved space, so the second has
    // none.
    let mut node = node;
    for _ in 0..2 {
        node.stop();
        disk.fill();
        node = Node::start(&environment, &directory, "");
        assert_eq!(node.call(&node.operator, "GET", "/v1/apps/kept").reply().status, 200);
        eventually("the Machine runs again", TIMEOUT, running);
    }

    disk.make_room();
    eventually("writes work again", TIMEOUT, || {
        let reply = new_app(&node, "later");
        if reply.status == 201 { Ok(()) } else { Err(reply.text()) }
    });
    drop(node);
}

#[test]
fn node_with_full_disk_refuses_tokens_until_its_cluster_store_is_current() {
    let environment = TestEnvironment::new();
    let directory = |region: &str| {
        let directory = environment.path().join(region);
        fs::create_dir_all(&directory).unwrap();
        directory
    };
    let Some(disk) = Disk::new(&directory("lhr").join("data"), 16) else {
        return skipped("full disk of one node", "no file system can be mounted");
    };
    let first = Node::start(&environment, &directory("iad"), "bootstrap = true");
    let join = |region: &str| {
        let token = json_string(
            &first.call_as_operator("POST", "/skein/v1/join_tokens", json!({"uses": 1}))["token"],
        );
        Node::start_in(&environment, &directory(region), region, &format!("join = {token:?}"))
    };
    let full = join("lhr");
    let _third = join("nrt");
    eventually("three nodes vote", TIMEOUT, || {
        let status = first.call_as_operator("GET", "/skein/v1/status", json!(null));
        if status["voters"].as_array().unwrap().len() == 3 { Ok(()) } else { Err(status) }
    });
    let token =
        first.call_as_operator("POST", "/skein/v1/tokens", json!({"org": "personal", "name": "lost"}));
    let id = json_string(&token["id"]);
    let secret = json_string(&token["token"]);
    first.call_as_operator("POST", "/skein/v1/barrier", json!({}));
    let apps = |token: &str| full.call(token, "GET", "/v1/apps?org_slug=personal").reply();
    assert_eq!(apps(&secret).status, 200);

    disk.fill();
    first.call_as_operator("DELETE", &format!("/skein/v1/tokens/{id}"), json!(null));
    eventually("the revoked token is refused", TIMEOUT, || match apps(&secret) {
        reply if reply.status == 503 && reply.text().contains("its disk is full") => Ok(()),
        reply => Err(reply.text()),
    });
    eventually("the other nodes report the full disk", TIMEOUT, || {
        let nodes = first.call_as_operator("GET", "/skein/v1/nodes", json!(null));
        let node = nodes.as_array().unwrap().iter().find(|node| node["name"] == "lhr-1").cloned();
        node.filter(|node| node["trouble"] == "its disk is full").ok_or(nodes)
    });

    disk.make_room();
    eventually("the node has caught up", TIMEOUT, || match apps(&secret) {
        reply if reply.status == 401 => Ok(()),
        reply => Err(reply.text()),
    });
    assert_eq!(apps(&first.operator).status, 200);
    eventually("the other nodes report no problem", TIMEOUT, || {
        let nodes = first.call_as_operator("GET", "/skein/v1/nodes", json!(null));
        if nodes.as_array().unwrap().iter().all(|node| node["trouble"].is_null()) {
            Ok(())
        } else {
            Err(nodes)
        }
    });
    drop(full);
}
