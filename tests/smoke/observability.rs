//! Traces, explanations, metrics and the dashboard.

use crate::clusters::three_regions;
use crate::support::{Request, TIMEOUT, eventually};

#[test]
fn replayed_request_has_an_explanation_a_trace_across_both_nodes_and_a_metric() {
    let cluster = three_regions();
    let reply = Request::post(cluster.dedicated_endpoint("hello", "nrt-1"), "/", "a write").expect_success();
    let id = reply.header("fly-request-id").unwrap();

    let explanation = cluster.skein(&["explain", id]).expect_success();

    assert!(explanation.contains(r#"replay 1 to region="iad""#), "{explanation}");
    eventually("the trace has the spans of both nodes", TIMEOUT, || {
        let trace = cluster.skein(&["trace", id]);
        if trace.stdout.contains("nrt-1") && trace.stdout.contains("iad-1") { Ok(()) } else { Err(trace) }
    });
    assert!(cluster.metric_sum("nrt-1", "skein_edge_replays_count") >= 1.0);
}

#[test]
fn dashboard_is_served() {
    let page = three_regions().api("GET", "/dashboard/").expect_success();
    assert!(page.text().contains("<title>Skein"), "{}", page.text());
}
