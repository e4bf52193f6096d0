//! The nodes of a large cluster connect on demand.

use crate::support::{Cluster, Request, run_alone};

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
