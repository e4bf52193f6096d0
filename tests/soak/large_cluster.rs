//! The nodes of a large cluster connect on demand.

use std::time::Duration;

use crate::support::{Cluster, Request, eventually, run_alone};

#[test]
fn node_of_a_large_cluster_connects_to_few_others_and_reaches_a_machine_on_any() {
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad:20,lhr:6", "--no-demo"]);
    let connections = || {
        let page = cluster.metrics_page("lhr-6");
        let links = page.lines().filter(|line| line.starts_with("skein_backhaul_sent_packets{"));
        links.filter(|line| !line.ends_with(" 0")).count()
    };
    let before = connections();
    assert!((6..25).contains(&before), "{before} connections");

    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("fly.toml");
    let text = "app = \"far\"\n[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\n";
    std::fs::write(&config, text).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad"]).expect_success();

    let reply = Request::get(cluster.dedicated_endpoint("far", "lhr-6"), "/").expect_success();
    assert_eq!(reply.json()["region"], "iad");
}

#[test]
fn killed_node_of_a_large_cluster_is_found_dead_and_comes_back() {
    run_alone();
    let cluster = Cluster::up(&["--regions", "iad:20,lhr:6", "--no-demo"]);
    let niceness = |node| {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", cluster.pid(node))).unwrap();
        stat.rsplit_once(") ").unwrap().1.split(' ').nth(16).unwrap().parse::<i32>().unwrap()
    };
    let until_seen = |description, is_alive: bool| {
        eventually(description, Duration::from_secs(60), || {
            let nodes = cluster.api("GET", "/skein/v1/nodes").expect_success().json();
            let node = nodes.as_array().unwrap().iter().find(|node| node["name"] == "lhr-6").unwrap().clone();
            if node["alive"] == is_alive && (!is_alive || node["suspect"] == false) {
                Ok(())
            } else {
                Err(node)
            }
        });
    };

    cluster.skein(&["chaos", "inject", "kill", "lhr-6"]).expect_success();
    until_seen("its death", false);
    cluster.skein(&["chaos", "heal"]).expect_success();
    until_seen("its return", true);

    assert_eq!(niceness("iad-3"), niceness("iad-1"));
    assert_eq!(niceness("iad-4"), (niceness("iad-1") + 10).min(19));
}
