//! Links lead from a request to what was in its way, and from there to the fault.

use std::fs;

use serde_json::Value;

use super::{deploy, id_of, inject, up};
use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::collector::{Collector, Item};
use crate::support::{Cluster, Request, TIMEOUT, eventually};

/// Sends requests for lhr to iad until one links to an event of one of the `kinds` that links to the fault.
#[track_caller]
fn follow(cluster: &Cluster, collector: &Collector, kinds: &[&str], fault: &str) -> Item {
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    eventually(fault, TIMEOUT * 2, || {
        let id = id_of(&Request::get(edge, "/").header("fly-prefer-region", "lhr").reply());
        let request = collector.request(&id);
        let events = collector.linked(&request);
        let leads_to_fault = |event: &Item| {
            kinds.contains(&&*event.name)
                && collector.linked(event).iter().any(|cause| cause.is_event("fault injection", fault))
        };
        if events.iter().any(leads_to_fault) { Ok(request) } else { Err(events) }
    })
}

#[test]
fn request_around_a_killed_node_leads_to_the_fault() {
    let (cluster, collector) = up(&["--regions", "iad,lhr,nrt"]);
    inject(&cluster, "kill lhr-1");
    let request = follow(&cluster, &collector, &["node suspect", "node dead"], "kill lhr-1");
    let words = cluster.skein(&["explain", request.get("skein.request.id")]).expect_success();
    assert!(words.contains("cause: the edge could not reach a node: lhr-1"), "{words}");
    assert!(words.contains("after the fault `kill lhr-1`"), "{words}");

    let witnesses = ["iad-1", "nrt-1"];
    let deaths =
        witnesses.map(|node| collector.event("node dead", &format!("lhr-1 is dead, as {node} learns")));
    cluster.skein(&["chaos", "heal"]).expect_success();
    for (node, death) in witnesses.into_iter().zip(deaths) {
        let absence = collector.event("node absence", &format!("lhr-1 is back for {node}"));
        assert_eq!(
            (absence.trace.as_str(), absence.get("service.instance.id")),
            (death.trace.as_str(), node)
        );
    }
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let request = collector.request(&id_of(&Request::get(edge, "/").expect_success()));
    assert_eq!(request.links, [""; 0], "a request that met nothing has no cause");
}

#[test]
fn request_around_a_cut_link_leads_to_the_fault() {
    let (cluster, collector) = up(&["--regions", "iad,lhr,nrt"]);
    Request::get(cluster.dedicated_endpoint("hello", "iad-1"), "/")
        .header("fly-force-region", "lhr")
        .expect_success();
    collector.span("the span that goes to a node", |span| {
        span.name == "backhaul" && span.get("peer.service") == "lhr-1"
    });
    inject(&cluster, "partition iad lhr");
    let request = follow(&cluster, &collector, &["node suspect", "node dead"], "partition iad lhr");
    assert!(request.get("skein.cause").contains("the fault `partition iad lhr`"), "{request:?}");
    collector.span("the span that goes to the app", |span| {
        span.trace == request.trace && span.get("peer.service") == "hello"
    });
    let tree = cluster.skein(&["trace", &request.trace]).expect_success();
    assert!(tree.contains("cause: ") && tree.contains("the fault `partition iad lhr`"), "{tree}");
    let faults = cluster.skein_json(&["traces", "--kind", "Fault", "--json"]);
    assert_eq!(faults.as_array().unwrap().len(), 1, "{faults}");
    assert_eq!(faults[0]["title"], "Injected: partition iad lhr");
}

#[test]
fn request_that_a_crash_has_hit_leads_to_the_fault_whatever_the_sampling() {
    let (cluster, collector) = up(&["--regions", "iad,lhr", "--trace-sample", "0"]);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let plain = Request::get(edge, "/").expect_success();
    assert_eq!(plain.json()["headers"].get("traceparent"), None, "the app decides about its own tracing");

    let machine = cluster.machines_in("hello", "lhr").remove(0);
    let slow = Request::post(edge, "/slow?ms=60000", "").header("fly-force-instance-id", &machine);
    let slow = std::thread::spawn(move || slow.reply());
    eventually("the Machine has the request", TIMEOUT, || {
        let load = cluster.metric_sum("lhr-1", "fly_app_concurrency");
        if load > 0.0 { Ok(()) } else { Err(load) }
    });
    inject(&cluster, "crash hello lhr");
    let reply = slow.join().unwrap();
    assert_eq!(reply.status, 502, "{reply:?}");
    let request = collector.request(&id_of(&reply));
    assert!(request.failed && request.get("skein.request.unsampled") == "true", "{request:?}");
    let events = collector.linked(&request);
    let exit = events.iter().find(|event| event.is_event("machine exit", "has exited by signal 9"));
    let faults = collector.linked(exit.unwrap_or_else(|| panic!("{events:?}")));
    assert!(faults.iter().any(|fault| fault.is_event("fault injection", "crash hello lhr")), "{faults:?}");
    assert!(collector.spans().iter().all(|span| span.get("skein.request.id") != id_of(&plain)));

    let code = format!("[{}] POST /slow", reply.header("skein-error").unwrap());
    assert_eq!(collector.log(&code).trace, request.trace);
    let log = cluster.skein(&["logs", "-a", "hello"]).expect_success();
    for (author, words) in
        [("proxy[", code.as_str()), (&format!("runner[{machine}]"), "has exited by signal 9")]
    {
        assert!(log.lines().any(|line| line.contains(author) && line.contains(words)), "{log}");
    }
    for own in [["--no-events"], ["--json"]] {
        let log = cluster.skein(&[&["logs", "-a", "hello"], &own[..]].concat()).expect_success();
        assert!(!log.contains("has exited") && !log.contains(&code), "{log}");
    }
    let failed = cluster.skein_json(&["traces", "--errors", "--kind", "request", "-a", "hello", "--json"]);
    assert_eq!((failed.as_array().unwrap().len(), &failed[0]["trace_id"]), (1, &Value::from(request.trace)));
    for filter in [["--slower-than", "1h"], ["--app", "other"]] {
        assert_eq!(cluster.skein_json(&["traces", filter[0], filter[1], "--json"]), serde_json::json!([]));
    }
}

#[test]
fn cold_start_has_no_failed_span_and_links_to_the_start() {
    require!("python3");
    let (cluster, collector) = up(&["--regions", "iad,lhr", "--no-demo"]);
    let late = ["--", "sh", "-c", "sleep 0.5; exec python3 -m http.server -b 127.0.0.1 $PORT"];
    let machine = deploy(&cluster, "sleepy", "[http_service]\nauto_start_machines = true\n", &late);
    for node in ["iad-1", "lhr-1"] {
        cluster.skein(&["machines", "stop", &machine]).expect_success();
        cluster.api("POST", "/skein/v1/barrier").expect_success();
        let request = collector.request(&id_of(&cluster.get("sleepy", node, "/")));
        let causes = collector.linked(&request);
        let start = causes.iter().find(|cause| cause.is_event("machine start", "(autostart, for a request)"));
        let start = start.unwrap_or_else(|| panic!("{causes:?}"));
        for part in ["machine process", "machine readiness"] {
            assert_eq!(collector.child(start, part).get("skein.machine.id"), machine);
        }
        let mut failed = collector.spans();
        failed.retain(|span| span.failed && [&request.trace, &start.trace].contains(&&span.trace));
        assert!(failed.is_empty(), "{failed:#?}");
    }
}

#[test]
fn scenario_is_a_trace_and_its_failed_expectation_leads_to_a_request() {
    let environment = TestEnvironment::new();
    let collector = Collector::start();
    let file = environment.path().join("scenario.toml");
    // The first request is the example. It stays in iad, because a killed node loses the spans that it has not sent.
    let scenario = "title = \"Errors\"\nduration = \"4s\"\n\
                    cluster = { regions = [\"iad\", \"lhr\"], latency = \"none\", isolation = \"portable\" }\n\
                    [[load]]\nrate = \"10/s\"\nfrom = [\"iad\"]\npath = \"/status/500\"\n\
                    [[fault]]\nat = \"1s\"\nfor = \"2s\"\ninject = \"kill lhr-1\"\n";
    fs::write(&file, scenario).unwrap();
    let result =
        environment.run(&["chaos", "run", file.to_str().unwrap(), "--otlp", &collector.url, "--json"]);
    assert_eq!(result.status.code(), Some(1), "{result:#?}");
    let report: Value = serde_json::from_str(&result.stdout).unwrap();

    let scenario = collector.event("scenario", "an expectation has failed");
    assert_eq!(json_string(&report["runs"][0]["traces"]["scenario"]), scenario.trace);
    let step = collector.child(&scenario, "scenario step");
    assert!(
        collector.linked(&step).iter().any(|cause| cause.is_event("fault injection", "kill lhr-1")),
        "{step:?}"
    );
    let verdict = collector.span("a failed verdict", |span| span.name == "verdict" && !span.links.is_empty());
    assert!(verdict.failed && verdict.parent == scenario.id, "{verdict:?}");
    let example = collector.linked(&verdict).remove(0);
    assert_eq!(example.get("url.path"), "/status/500");
    assert!(result.stdout.contains(&format!("trace {}", example.trace)), "{}", result.stdout);
}
