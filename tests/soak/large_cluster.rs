//! The nodes of a large cluster connect on demand.

use std::time::Duration;

use crate::support::cluster::json_string;
use crate::support::{Cluster, Request, TIMEOUT, eventually, run_alone};

/// Whom a node meets during the launch depends on the order of the joins, so the test counts the connections of one that
/// returns to a settled cluster.
const RETURNING: &str = "lhr-6";
/// How far a node that does not vote gives way among the 26 nodes of this test, in steps of `nice`.
const LOWERED_BY: i32 = 9;

#[test]
fn node_that_returns_to_a_large_cluster_connects_to_few_others_and_reaches_a_machine_on_any() {
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad:20,lhr:6", "--no-demo"]);
    let voters = eventually("five nodes in both regions vote", TIMEOUT, || {
        let list = cluster.skein(&["node", "list"]).expect_success();
        let rows = list.lines().filter(|row| row.contains("voter") || row.contains("leader"));
        let voters = Vec::from_iter(rows.filter_map(|row| row.split(' ').next()).map(str::to_owned));
        let is_spread = voters.len() == 5 && voters.iter().any(|name| name.starts_with("lhr"));
        if is_spread { Ok(voters) } else { Err(voters) }
    });
    for voter in voters {
        assert_eq!(niceness(&cluster, &voter), niceness(&cluster, "iad-1"), "{voter}");
    }
    assert_eq!(niceness(&cluster, "iad-4"), (niceness(&cluster, "iad-1") + LOWERED_BY).min(19));

    kill_and_heal(&cluster);

    let connections = connections_of(&cluster, RETURNING);
    assert!((1..25).contains(&connections), "{connections} connections");

    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("fly.toml");
    let text = "app = \"far\"\n[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\n";
    std::fs::write(&config, text).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad"]).expect_success();

    let reply = Request::get(cluster.dedicated_endpoint("far", RETURNING), "/").expect_success();
    assert_eq!(reply.json()["region"], "iad");
}

#[test]
fn new_configuration_reaches_all_nodes_of_a_large_cluster_without_a_connection_from_each_to_its_owner() {
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad:20,lhr:6", "--no-demo"]);
    cluster.skein(&["apps", "create", "far"]).expect_success();
    for _ in 0..6 {
        cluster.skein(&["machine", "run", "-a", "far", "-r", "lhr", "skein/hello"]).expect_success();
    }
    let machine = cluster.machines("far").into_iter().find(|machine| machine["node"] == RETURNING).unwrap();
    kill_and_heal(&cluster);

    let id = json_string(&machine["id"]);
    cluster.skein(&["machine", "update", &id, "-a", "far", "-m", "colour=crimson"]).expect_success();

    // A list of Machines would connect to their nodes, so the test reads each node's cache of configurations.
    for node in cluster.node_names() {
        eventually("the node has the new configuration", TIMEOUT, || {
            let cache = std::fs::read(cluster.data_dir(&node).join("configs.redb")).unwrap();
            if String::from_utf8_lossy(&cache).contains("crimson") { Ok(()) } else { Err(&node) }
        });
    }
    let connections = connections_of(&cluster, RETURNING);
    assert!((1..20).contains(&connections), "{connections} connections");
}

#[test]
fn node_returns_to_a_large_cluster_whose_first_node_has_a_full_disk() {
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad:20,lhr:6", "--no-demo"]);
    cluster.skein(&["chaos", "inject", "disk", "iad-1", "full"]).expect_success();
    eventually("iad-1 has noticed its disk", TIMEOUT, || {
        let created = cluster.skein(&["apps", "create", "shop"]);
        if created.stderr.contains("its disk is full") { Ok(()) } else { Err(created) }
    });
    assert_returns_after_a_restart(&cluster);
}

#[test]
fn node_returns_to_a_large_cluster_whose_first_node_has_a_cut_and_a_lossy_link() {
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad:20,lhr:6", "--no-demo"]);
    cluster.skein(&["chaos", "inject", "partition", "iad-1", "iad-9"]).expect_success();
    cluster.skein(&["chaos", "inject", "loss", "iad-1", RETURNING, "20%"]).expect_success();
    assert_returns_after_a_restart(&cluster);
}

fn assert_returns_after_a_restart(cluster: &Cluster) {
    cluster.skein(&["chaos", "inject", "restart", RETURNING]).expect_success();

    let nodes = cluster.api_at("lhr-1", "GET", "/skein/v1/nodes").expect_success().json();
    let node = nodes.as_array().unwrap().iter().find(|node| node["name"] == RETURNING).unwrap();
    assert!(node["alive"] == true && node["draining"] == false, "{node}");
}

fn kill_and_heal(cluster: &Cluster) {
    cluster.skein(&["chaos", "inject", "kill", RETURNING]).expect_success();
    wait_until_all_see(cluster, "its death", false);
    cluster.skein(&["chaos", "heal"]).expect_success();
    wait_until_all_see(cluster, "its return", true);
}

fn connections_of(cluster: &Cluster, node: &str) -> usize {
    let page = cluster.metrics_page(node);
    let links = page.lines().filter(|line| line.starts_with("skein_backhaul_sent_packets{"));
    links.filter(|line| !line.ends_with(" 0")).count()
}

fn niceness(cluster: &Cluster, node: &str) -> i32 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", cluster.pid(node))).unwrap();
    stat.rsplit_once(") ").unwrap().1.split(' ').nth(16).unwrap().parse().unwrap()
}

fn wait_until_all_see(cluster: &Cluster, description: &str, is_alive: bool) {
    for observer in cluster.node_names().iter().filter(|name| *name != RETURNING) {
        eventually(description, Duration::from_secs(60), || {
            let nodes = cluster.api_at(observer, "GET", "/skein/v1/nodes").expect_success().json();
            let node = nodes.as_array().unwrap().iter().find(|node| node["name"] == RETURNING).unwrap();
            if node["alive"] == is_alive && (!is_alive || node["suspect"] == false) {
                Ok(())
            } else {
                Err(format!("{observer}: {node}"))
            }
        });
    }
}
