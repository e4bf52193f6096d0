//! Nodes of a testbed come and go, and faults name several of them.

use serde_json::Value;

use crate::support::cluster::json_string;
use crate::support::process::alive;
use crate::support::{Cluster, TIMEOUT, eventually};

fn names(nodes: &Value) -> Vec<String> {
    nodes.as_array().unwrap().iter().map(|node| json_string(&node["name"])).collect()
}

#[test]
fn added_node_replaces_the_first_one_also_after_a_resume() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--latency", "real", "--access-log"]);
    let unauthorized = cluster.api("POST", "/skein/v1/testbed/nodes").with_token("skt_wrong");
    assert_eq!(unauthorized.reply().status, 401);
    assert!(cluster.skein(&["node", "add", "--region", "frx"]).refused().contains("frx"));

    let added = cluster.skein_json(&["node", "add", "--region", "syd", "--json"]);
    assert_eq!(added["name"], "syd-1");
    eventually("Sydney is far from Virginia", TIMEOUT, || {
        let nodes = cluster.skein_json(&["node", "list", "--json"]);
        if nodes[2]["rtt_ms"].as_f64() > Some(180.0) { Ok(()) } else { Err(nodes) }
    });
    cluster.skein(&["chaos", "inject", "latency", "iad", "syd", "1ms"]).expect_success();
    cluster.skein(&["node", "drain", "iad-1"]).expect_success();
    assert_eq!(cluster.api("DELETE", "/skein/v1/nodes/iad-1").with_token("skt_wrong").reply().status, 401);
    assert!(alive(cluster.pid("iad-1")));
    cluster.skein(&["node", "remove", "iad-1", "--yes"]).expect_success();
    assert!(!alive(cluster.pid("iad-1")));
    assert_eq!(cluster.skein_json(&["chaos", "list", "--json"])["faults"], serde_json::json!([]));
    assert!(cluster.skein(&["chaos", "inject", "kill", "iad-1"]).refused().contains("lhr-1, syd-1"));

    cluster.skein(&["stop"]).expect_success();
    let resumed = cluster.skein_json(&["up", "--detach", "--json"]);
    assert_eq!(names(&resumed["nodes"]), ["lhr-1", "syd-1"]);
    cluster.get("hello", "syd-1", "/status/200");
    eventually("the new node has the access log", TIMEOUT, || {
        let log = std::fs::read_to_string(format!("{}/node.log", json_string(&added["data_dir"]))).unwrap();
        if log.contains("/status/200") { Ok(()) } else { Err(log) }
    });
    assert_eq!(cluster.skein_json(&["node", "add", "--region", "iad", "--json"])["name"], "iad-2");
}

#[test]
fn fault_takes_a_region_a_list_and_a_random_choice() {
    let cluster = Cluster::up(&["--regions", "iad:2,lhr"]);
    let injected = |fault: &str| {
        let active = cluster.skein_json(&["chaos", "inject", fault, "--seed", "5", "--json"]);
        cluster.skein(&["chaos", "heal"]).expect_success();
        json_string(&active["text"])
    };
    assert_eq!(injected("partition iad-1, lhr iad-2"), "partition iad-1,lhr iad-2");
    assert_eq!(injected("partition iad random"), "partition iad lhr-1");
    for fault in ["pause random", "hang hello@random"] {
        let chosen = injected(fault);
        assert!(!chosen.contains("random") && injected(fault) == chosen, "{chosen}");
    }
    assert!(cluster.skein(&["chaos", "inject", "reset hello hello"]).refused().contains("netns"));

    assert_eq!(injected("kill iad"), "kill iad-1,iad-2");
    assert!(!alive(cluster.pid("iad-1")) && !alive(cluster.pid("iad-2")) && alive(cluster.pid("lhr-1")));
    cluster.skein(&["apps", "create", "after"]).expect_success();
}
