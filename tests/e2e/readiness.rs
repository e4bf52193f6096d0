//! Tests of `/ready`, which tells a load balancer whether to send clients to a node.

use crate::support::cluster::json_string;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

#[test]
fn node_is_not_ready_while_it_drains_or_its_view_is_stale() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let api = json_string(&cluster.node("iad-1")["api"]).trim_start_matches("http://").parse().unwrap();
    let until_answer = |status: u16, words: &str| {
        eventually("/ready changes", TIMEOUT, || {
            let reply = Request::get(api, "/ready").reply();
            if reply.status == status && reply.text().contains(words) { Ok(()) } else { Err(reply) }
        });
    };
    until_answer(200, "true");

    cluster.skein(&["node", "drain", "iad-1"]).expect_success();
    until_answer(503, "drains");
    cluster.skein(&["node", "undrain", "iad-1"]).expect_success();
    until_answer(200, "true");

    cluster.skein(&["chaos", "inject", "freeze", "iad-1"]).expect_success();
    let created = cluster.api("POST", "/v1/apps").body(r#"{"name":"shop","org_slug":"personal"}"#).reply();
    assert_eq!(created.status, 201);
    until_answer(503, "not updated");
    assert_eq!(cluster.metric_sum("iad-1", "skein_view_stale"), 1.0);
    assert_eq!(cluster.get("hello", "iad-1", "/").status, 200, "the last view is still used");
    cluster.skein(&["chaos", "heal", "all"]).expect_success();
    until_answer(200, "true");
}
