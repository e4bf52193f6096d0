//! Tests of the choice of the Machine that answers a request.

use crate::support::cluster::json_string;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

#[test]
fn requests_go_to_the_nearest_region_with_a_started_machine() {
    let cluster = Cluster::up(&["--regions", "iad:2,lhr,nrt", "--latency", "real"]);
    assert_eq!(cluster.node_names(), ["iad-1", "iad-2", "lhr-1", "nrt-1"]);
    for node in cluster.node_names() {
        let region = &node[..3];
        let reply = cluster.get("hello", &node, "/");
        assert_eq!(reply.field("region"), region, "the edge {node} answers from its own region");
        assert_eq!(reply.field("edge_region"), region);
        assert_eq!(reply.field("app"), "hello");
        assert!(reply.header("fly-request-id").is_some_and(|id| id.ends_with(&format!("-{region}"))));
        assert_eq!(reply.header("fly-request-id"), Some(reply.field("request_id").as_str()));
    }

    // By distance: London is nearer to Virginia than to Tokyo, and Tokyo is nearer to London than to
    // Virginia.
    for (stopped, nearest) in [("lhr", "iad"), ("nrt", "lhr")] {
        let id = &cluster.machines_in("hello", stopped)[0];
        cluster.skein(&["machines", "stop", id]).expect_success();
        let endpoint = cluster.dedicated_endpoint("hello", &format!("{stopped}-1"));
        let answer = || Request::get(endpoint, "/").expect_success().field("region");
        eventually("the edge knows that the Machine has stopped", TIMEOUT, || expect(answer(), nearest));
        cluster.skein(&["machines", "start", id]).expect_success();
        eventually("the Machine in the edge's region answers again", TIMEOUT, || expect(answer(), stopped));
    }
}

fn expect(response: String, expected: &str) -> Result<(), String> {
    if response == expected { Ok(()) } else { Err(response) }
}

/// `--otlp` adds a second collector; here it belongs to another cluster.
#[test]
fn traces_are_also_sent_to_the_otlp_collector() {
    let other_cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let url = json_string(&other_cluster.up_output["otlp"]["grpc"]);
    let cluster = Cluster::up(&["--regions", "iad", "--trace-sample", "1", "--otlp", &url]);
    let reply = cluster.get("hello", "iad-1", "/");
    let request = reply.header("fly-request-id").unwrap();
    for collector in [&cluster, &other_cluster] {
        let trace = collector.skein_json(&["trace", request, "--json"]);
        assert!(!trace["spans"].as_array().unwrap().is_empty(), "{trace}");
    }
}
