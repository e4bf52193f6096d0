//! Tests of `skein explain`, which shows the routing decisions for a request.

use std::io::Read;
use std::net::{SocketAddr, TcpListener};

use serde_json::{Value, json};

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::process::run;
use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually};

fn id(reply: &Reply) -> String {
    reply.header("fly-request-id").unwrap_or_else(|| panic!("no id: {reply:?}")).to_owned()
}

/// Returns the kinds of the recorded steps, in order.
fn steps(explanation: &Value) -> Vec<&str> {
    let steps = explanation["steps"].as_array().unwrap_or_else(|| panic!("{explanation}"));
    steps.iter().map(|step| step["step"].as_str().unwrap()).collect()
}

fn request_explanation(cluster: &Cluster, node: &str, id: &str, token: Option<&str>) -> Reply {
    let to = json_string(&cluster.node(node)["api"]).trim_start_matches("http://").parse().unwrap();
    let request = Request::get(to, &format!("/skein/v1/explain/{id}"));
    match token {
        Some(token) => request.header("authorization", &format!("Bearer {token}")).reply(),
        None => request.reply(),
    }
}

/// The record without the text that the API adds to it.
fn record(reply: &Reply) -> Value {
    let mut record = reply.json();
    let lines = record.as_object_mut().unwrap().remove("lines").expect("the text of the explanation");
    assert!(json_string(&lines[0]).starts_with("request "), "{lines}");
    record
}

#[test]
fn every_node_explains_a_replayed_request() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "1"]);
    let near = cluster.machines_in("hello", "nrt");
    let primary = cluster.machines_in("hello", "iad");
    let reply =
        Request::post(cluster.dedicated_endpoint("hello", "nrt-1"), "/", "what I wrote").expect_success();
    let id = id(&reply);
    let explanation = cluster.skein_json(&["explain", &id, "--json"]);
    assert_eq!(
        (json_string(&explanation["request_id"]), json_string(&explanation["edge"])),
        (id.clone(), "nrt-1".to_owned())
    );
    assert_eq!(
        (json_string(&explanation["app"]), json_string(&explanation["method"])),
        ("hello".to_owned(), "POST".to_owned())
    );
    assert_eq!(steps(&explanation), ["decided", "replayed", "decided"], "{explanation:#}");
    let chosen = |step: usize| &explanation["steps"][step]["machines"][0];
    assert_eq!((&chosen(0)["machine"], &chosen(0)["verdict"]), (&json!(near[0]), &json!("chosen")));
    assert_eq!(explanation["steps"][1]["machine"], json!(near[0]));
    assert_eq!(explanation["steps"][1]["to"], r#"region="iad""#);
    assert_eq!(chosen(2)["machine"], json!(primary[0]));
    assert_eq!(
        (&explanation["ended"]["status"], &explanation["ended"]["machine"]),
        (&json!(200), &json!(primary[0]))
    );

    let token = json_string(&cluster.up_output["api"]["token"]);
    for node in cluster.node_names() {
        assert_eq!(record(&request_explanation(&cluster, &node, &id, Some(&token))), explanation, "{node}");
    }
    cluster.skein(&["chaos", "inject", "partition", "iad", "nrt"]).expect_success();
    let output = eventually("the explanation arrives around the cut link", TIMEOUT, || {
        let reply = request_explanation(&cluster, "iad-1", &id, Some(&token));
        if reply.status == 200 { Ok(record(&reply)) } else { Err(reply) }
    });
    assert_eq!(output, explanation);
    cluster.skein(&["chaos", "heal", "all"]).expect_success();
    let trace = json_string(&explanation["trace_id"]);
    assert_eq!(
        cluster.skein_json(&["explain", &trace, "--json"]),
        explanation,
        "the trace id selects the same request"
    );
    let output = cluster.skein(&["explain", &id]).expect_success();
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines[0], format!("request {id}: POST / for the app hello"), "{output}");
    assert!(lines[1].starts_with("at the edge nrt-1 (nrt), 20") && lines[1].ends_with(&trace), "{output}");
    assert!(lines[2].starts_with(&format!("  1. of 3 Machines, chose {} (nrt, ", near[0])), "{output}");
    for words in ["further away", "replay 1 to region=\"iad\"", "outside the region asked for"] {
        assert!(output.contains(words), "{words}: {output}");
    }
    let last = lines.last().unwrap();
    assert!(last.starts_with(&format!("  4. {} answered 200 (", primary[0])), "{output}");
}

/// Starts a server that reads once and closes each connection without a response.
fn server_without_response() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let close = |stream: std::io::Result<std::net::TcpStream>| {
        // The connection is closed even if the client sent nothing.
        let _read = stream.and_then(|mut stream| stream.read(&mut [0; 4096]));
    };
    // The thread ends with the test process.
    std::thread::spawn(move || listener.incoming().for_each(close));
    address
}

#[test]
fn explanation_of_a_retry_names_the_failed_machine_and_reason() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    cluster.skein(&["apps", "create", "half"]).expect_success();
    let services =
        json!([{"protocol": "tcp", "internal_port": 8080, "ports": [{"port": 80, "handlers": ["http"]}]}]);
    let create = |region: &str, config: Value| {
        let body = json!({"region": region, "config": config}).to_string();
        let call = cluster.api("POST", "/v1/apps/half/machines").header("content-type", "application/json");
        json_string(&call.body(body).expect_success().json()["id"])
    };
    let outside = json!({"skein_external": server_without_response().to_string()});
    let broken = create("lhr", json!({"image": "skein/external", "metadata": outside, "services": services}));
    let working = create("iad", json!({"image": "skein/hello", "services": services}));
    cluster.skein(&["ips", "allocate-v6", "-a", "half"]).expect_success();
    let edge = cluster.dedicated_endpoint("half", "lhr-1");
    let (reply, explanation) = eventually("both Machines are known", TIMEOUT, || {
        let reply = Request::get(edge, "/?y=z").reply();
        let explanation = cluster.skein_json(&["explain", &id(&reply), "--json"]);
        if steps(&explanation) == ["decided", "failed", "decided"] {
            Ok((reply, explanation))
        } else {
            Err(explanation)
        }
    });
    assert_eq!(reply.field("machine"), working);
    let failed = &explanation["steps"][1];
    assert_eq!((&failed["machine"], &failed["code"]), (&json!(broken), &json!("PU02")));
    assert_eq!(failed["failure"], json!({"broken": {"code": "PU02", "reached_app": true}}));
    let second = &explanation["steps"][2]["machines"];
    assert_eq!((&second[0]["machine"], &second[0]["verdict"]), (&json!(working), &json!("chosen")));
    assert_eq!(
        (&second[1]["machine"], &second[1]["verdict"]),
        (&json!(broken), &json!({"passed_over": "tried"}))
    );
    assert_eq!((&explanation["path"], &explanation["ended"]["machine"]), (&json!("/"), &json!(working)));
    assert!(!explanation.to_string().contains("y=z"), "the query string is not stored: {explanation}");

    // The body of a proxy error names the `skein explain` command for the request.
    let refused = Request::post(edge, "/", "once").reply();
    assert_eq!((refused.status, refused.header("skein-error")), (502, Some("PU02")));
    let hint = format!("skein explain {}", id(&refused));
    assert!(refused.text().contains(&hint), "{}", refused.text());
    let args: Vec<&str> = hint.split(' ').skip(1).collect();
    let output = cluster.skein(&args).expect_success();
    for words in [
        format!("{broken} (lhr) failed: "),
        "the app may have seen".into(),
        "the edge itself answered 502 PU02".into(),
    ] {
        assert!(output.contains(&words), "{words}: {output}");
    }
}

#[test]
fn explanation_requires_access_to_the_app() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    cluster.skein(&["orgs", "create", "acme"]).expect_success();
    let other_token =
        json_string(&cluster.skein_json(&["tokens", "create", "-o", "acme", "--json"])["token"]);
    let own_token = json_string(
        &cluster.skein_json(&["tokens", "create", "-o", "personal", "--read-only", "--json"])["token"],
    );
    let request = id(&cluster.get("hello", "lhr-1", "/"));
    let unrouted =
        Request::get(cluster.shared_endpoint("hello", "lhr-1"), "/").header("host", "no.localhost");
    let unrouted = id(&unrouted.reply());
    for request in [&request, &unrouted] {
        cluster.skein(&["explain", request, "--json"]).expect_success();
    }
    for node in cluster.node_names() {
        let status = |id: &str, token: Option<&str>| request_explanation(&cluster, &node, id, token).status;
        assert_eq!(status(&request, None), 401, "{node}");
        assert_eq!(status(&request, Some("skt_nobody")), 401, "{node}");
        assert_eq!(
            status(&request, Some(&other_token)),
            404,
            "{node}: the app belongs to another organization"
        );
        assert_eq!(status(&request, Some(&own_token)), 200, "{node}");
        assert_eq!(
            status(&unrouted, Some(&own_token)),
            404,
            "{node}: the request reached no app of the organization"
        );
    }
    let mut command = cluster.environment.command();
    command
        .env("SKEIN_API_URL", json_string(&cluster.up_output["api"]["url"]))
        .env("SKEIN_API_TOKEN", &other_token);
    let output = run(command.args(["explain", &request]), TIMEOUT).refused();
    assert!(output.contains("no edge has a record of request"), "{output}");
}

#[test]
fn error_says_why_a_request_cannot_be_explained() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let unknown_id = "01JNRQ9VVKJ7HZFMJWJB3M3RYN";
    let explain_error = |id: &str| cluster.skein(&["explain", id]).refused();
    let unknown = explain_error(&format!("{unknown_id}-lhr"));
    for words in
        ["no edge has a record of request", "asked: lhr-1", "newest 4096 requests", "has not ended yet"]
    {
        assert!(unknown.contains(words), "{words}: {unknown}");
    }
    let elsewhere = explain_error(&format!("{unknown_id}-syd"));
    assert!(elsewhere.contains("no node is in syd") && elsewhere.contains("another cluster"), "{elsewhere}");
    let untraced = explain_error("0af7651916cd43dd8448eb211c80319c");
    assert!(untraced.contains("was not traced") && untraced.contains("iad-1, lhr-1"), "{untraced}");
    for bad in ["hello", unknown_id, &format!("{unknown_id}-"), &"0".repeat(32), &"a".repeat(20_000)] {
        let error = explain_error(bad);
        assert!(error.contains("neither a request id") && error.len() < 400, "{error}");
    }
    let token = json_string(&cluster.up_output["api"]["token"]);
    for bad in ["hello", unknown_id, "..", &"a".repeat(5_000)] {
        assert_eq!(request_explanation(&cluster, "iad-1", bad, Some(&token)).status, 400, "{bad}");
    }
    assert_eq!(
        request_explanation(&cluster, "iad-1", &format!("{unknown_id}-lhr?wait_ms=soon"), Some(&token))
            .status,
        400
    );

    let request = id(&cluster.get("hello", "lhr-1", "/"));
    cluster.skein(&["explain", &request]).expect_success();
    cluster.kill("lhr-1");
    let unreachable = explain_error(&request);
    assert!(unreachable.contains("lhr-1") && unreachable.contains("skein status"), "{unreachable}");
    let empty_home = TestEnvironment::new();
    let output = run(empty_home.command().args(["explain", &request]), TIMEOUT).refused();
    assert!(output.contains("skein up"), "{output}");
}
