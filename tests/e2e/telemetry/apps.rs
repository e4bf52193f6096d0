//! What Machines send to the receiver of their node: too much, nonsense, and the names of others.

use std::net::SocketAddr;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value::StringValue;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span};
use prost::Message as _;
use skein_clock::unix_ms;

use super::{deploy, id_of, up};
use crate::sixpn::run_in_machine;
use crate::support::cluster::json_string;
use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually};

/// What the variables of a Machine tell its SDK.
struct Sdk {
    receiver: SocketAddr,
    header: (String, String),
}

impl Sdk {
    /// Deploys an app of the organization acme.
    fn of_new_app(cluster: &Cluster) -> (String, Self) {
        cluster.skein(&["orgs", "create", "acme"]).expect_success();
        cluster.skein(&["apps", "create", "shop", "--org", "acme"]).expect_success();
        let machine = deploy(cluster, "shop", "", &["--", "sleep", "1000"]);
        let variable =
            |name: &str| run_in_machine(cluster, &machine, &format!("printf %s $OTEL_EXPORTER_OTLP_{name}"));
        let receiver = variable("ENDPOINT").trim_start_matches("http://").parse().unwrap();
        let header =
            variable("HEADERS").split_once('=').map(|(name, value)| (name.into(), value.into())).unwrap();
        (machine, Self { receiver, header })
    }

    fn post(&self, body: Vec<u8>) -> Request {
        let request = Request::post(self.receiver, "/v1/traces", body);
        request.header("content-type", "application/x-protobuf").header(&self.header.0, &self.header.1)
    }

    fn send(&self, body: Vec<u8>) -> Reply {
        self.post(body).reply()
    }
}

/// A message with one span, which has the `claims` as attributes, as has its resource.
fn message(trace: u128, name: &str, claims: &[(&str, &str)]) -> Vec<u8> {
    let pair = |(key, value): &(&str, &str)| KeyValue {
        key: (*key).to_owned(),
        value: Some(AnyValue { value: Some(StringValue((*value).to_owned())) }),
        ..KeyValue::default()
    };
    let attributes: Vec<KeyValue> = claims.iter().map(pair).collect();
    let span = Span {
        trace_id: trace.to_be_bytes().into(),
        span_id: vec![7; 8],
        name: name.to_owned(),
        start_time_unix_nano: unix_ms() * 1_000_000,
        end_time_unix_nano: unix_ms() * 1_000_000,
        attributes: attributes.clone(),
        ..Span::default()
    };
    let group = ResourceSpans {
        resource: Some(Resource { attributes, ..Resource::default() }),
        scope_spans: vec![ScopeSpans { spans: vec![span], ..ScopeSpans::default() }],
        ..ResourceSpans::default()
    };
    ExportTraceServiceRequest { resource_spans: vec![group] }.encode_to_vec()
}

#[test]
fn app_cannot_speak_for_another_and_an_organization_sees_only_its_own_spans() {
    let (cluster, collector) = up(&["--regions", "iad"]);
    let (machine, sdk) = Sdk::of_new_app(&cluster);
    let foreign = collector.request(&id_of(&cluster.get("hello", "iad-1", "/")));
    let claims = [
        ("service.name", "hello"),
        ("skein.app.name", "hello"),
        ("skein.org", "personal"),
        ("skein.region", "syd"),
    ];
    let forged = message(u128::from_str_radix(&foreign.trace, 16).unwrap(), "forged", &claims);
    assert_eq!(sdk.send(forged.clone()).status, 200);
    let span = collector.span("the span of the app", |span| span.name == "forged");
    let origin = ["service.name", "skein.app.name", "skein.org", "skein.region", "skein.machine.id"];
    assert_eq!(origin.map(|key| span.get(key)), ["shop", "shop", "acme", "iad", &machine]);

    let guess = format!("{}x", &sdk.header.1[..sdk.header.1.len() - 1]);
    let stranger = Sdk { receiver: sdk.receiver, header: (sdk.header.0, guess) };
    assert_eq!(stranger.send(forged).status, 401);

    let token = |org| json_string(&cluster.skein_json(&["tokens", "create", "-o", org, "--json"])["token"]);
    let get = |token: &str, path: &str| {
        cluster.api("GET", &format!("/skein/v1/testbed/traces{path}")).with_token(token).reply()
    };
    let names = |token: &str| {
        eventually("the organization sees a span", TIMEOUT, || {
            let trace = get(token, &format!("/{}", foreign.trace)).json();
            let spans = trace["spans"].as_array().ok_or(trace.clone())?;
            Ok::<_, serde_json::Value>(
                spans.iter().map(|span| json_string(&span["name"])).collect::<Vec<_>>(),
            )
        })
    };
    let acme = token("acme");
    let personal = token("personal");
    assert_eq!(names(&acme), ["forged"]);
    let own = names(&personal);
    assert!(own.contains(&"GET".to_owned()) && !own.contains(&"forged".to_owned()), "{own:?}");
    let other = collector.request(&id_of(&cluster.get("hello", "iad-1", "/")));
    cluster.skein(&["trace", &other.trace]).expect_success();
    assert_eq!(get(&acme, &format!("/{}", other.trace)).status, 404);
    assert!(!get(&acme, "").text().contains("hello") && get(&personal, "").text().contains(&other.trace));
    assert_eq!(get("no-such-token", "").status, 401);
}

#[test]
fn health_checks_are_listed_only_on_request() {
    let (cluster, _collector) = up(&["--regions", "iad", "--no-demo"]);
    let (_, sdk) = Sdk::of_new_app(&cluster);
    for (trace, agent) in (1..).zip([
        ("user_agent.original", "skein-check"),
        ("http.user_agent", "skein-check"),
        ("http.user_agent", "curl"),
    ]) {
        assert_eq!(sdk.send(message(trace, "GET", &[agent])).status, 200);
    }
    let count = |more: &[&str]| {
        cluster
            .skein_json(&[&["traces", "--kind", "other", "--json"], more].concat())
            .as_array()
            .unwrap()
            .len()
    };
    eventually("all are listed", TIMEOUT, || {
        Some(count(&["--checks"])).filter(|count| *count == 3).ok_or(())
    });
    assert_eq!(count(&[]), 1);
}

#[test]
fn bad_messages_a_flood_and_a_stalled_collector_are_counted_and_fail_no_request() {
    crate::support::run_with_load();
    let (cluster, collector) = up(&["--regions", "iad"]);
    let (_, sdk) = Sdk::of_new_app(&cluster);
    let refused = |reason: &str| {
        let page = cluster.metrics_page("iad-1");
        let mut counters = page.lines().filter(|line| line.starts_with("skein_telemetry_refused"));
        assert!(
            counters.any(|line| line.contains("app=\"shop\"") && line.contains(reason)),
            "{reason}: {page}"
        );
    };
    assert_eq!(sdk.send(b"no protocol buffer".to_vec()).status, 400);
    refused("malformed");
    // Each two bytes are an empty resource, which takes far more than that in memory.
    assert_eq!(sdk.send([0x0a, 0].repeat(300_000)).status, 413);
    refused("size");

    collector.stall(true);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let large = message(1, "large", &[("filling", &"x".repeat(900_000))]);
    eventually("the flood is slowed, and the queue overflows", TIMEOUT * 4, || {
        // The node may close the connection before all of a refused message is sent.
        let replies = (0..8).filter_map(|_| sdk.post(large.clone()).send().ok());
        replies.for_each(|reply| assert!([200, 429].contains(&reply.status), "{reply:?}"));
        Request::get(edge, "/").expect_success();
        let page = cluster.metrics_page("iad-1");
        let counters = ["reason=\"rate\"", "skein_telemetry_dropped{signal=\"traces\",reason=\"queue\"}"];
        let counted = counters.map(|counter| page.contains(counter));
        if counted == [true; 2] { Ok(()) } else { Err(counted) }
    });

    let id = id_of(&Request::get(edge, "/").expect_success());
    cluster.skein(&["trace", &id]).expect_success();
    collector.stall(false);
    collector.request(&id_of(&Request::get(edge, "/").expect_success()));
    drop(collector);
    Request::get(edge, "/").expect_success();
}
