//! Tests that a replayed request makes one trace, with the right parent for each span, from the edge through
//! the other node to the Machine. The trace is checked in Skein's own collector and in `rotel`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::install::python_package;
use crate::support::cluster::{TestEnvironment, json_string, local_address_for_dedicated_ipv6};
use crate::support::process::{ChildGuard, run};
use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually, skipped};

/// The trace id in the trace context that the client sends.
const TRACE: &str = "5b8efff798038103d269b633813fc60c";
/// The id of the client's span.
const CALLER: &str = "eee19b7ec3c1b174";

/// A span from either collector.
#[derive(Debug, Clone)]
struct Span {
    id: String,
    parent: Option<String>,
    kind: String,
    node: String,
    machine: Option<String>,
}

/// Sends a write to `edge`, with a trace context of the client, that is replayed to the primary region.
fn send_replayed_request(edge: SocketAddr) -> Reply {
    let caller = format!("00-{TRACE}-{CALLER}-01");
    let reply = Request::post(edge, "/", "traced").header("traceparent", &caller).expect_success();
    assert_eq!(reply.field("region"), "iad");
    reply
}

/// Asserts that the spans form one trace: from the edge in Tokyo to its local Machine, and, after the replay,
/// to the Machine in the primary region.
#[track_caller]
fn assert_single_trace(spans: &[Span], reply: &Reply, edge: &str, worker: &str, replica: &str) {
    let by_id: BTreeMap<&str, &Span> = spans.iter().map(|span| (span.id.as_str(), span)).collect();
    let path = |span: &Span| {
        let mut path = vec![span.clone()];
        while let Some(parent) = path.last().and_then(|s| by_id.get(s.parent.as_deref()?)) {
            assert!(path.len() <= spans.len(), "the spans form a cycle: {path:?}");
            path.push((*parent).clone());
        }
        path
    };
    let roots: Vec<&Span> = spans
        .iter()
        .filter(|span| !span.parent.as_deref().is_some_and(|parent| by_id.contains_key(parent)))
        .collect();
    assert_eq!(roots.len(), 1, "one root, so one trace: {spans:#?}");
    let root = roots[0];
    assert_eq!((root.node.as_str(), root.kind.as_str()), (edge, "server"));
    assert_eq!(root.parent.as_deref(), Some(CALLER), "the client's span is the parent");

    let at_edge = spans.iter().find(|s| s.machine.as_deref() == Some(replica) && s.kind == "client");
    let at_edge = at_edge.unwrap_or_else(|| panic!("the Machine that asked for the replay: {spans:#?}"));
    assert_eq!(at_edge.node, edge);

    // The `traceparent` that the app received names the span of the request to the Machine that answered.
    let traceparent = json_string(&reply.json()["headers"]["traceparent"]);
    let parts: Vec<&str> = traceparent.split('-').collect();
    assert_eq!(parts[1], TRACE, "{traceparent}");
    let last = by_id.get(parts[2]).unwrap_or_else(|| panic!("{traceparent} is not among {spans:#?}"));
    assert_eq!((last.node.as_str(), last.kind.as_str()), (worker, "client"));
    assert_eq!(last.machine.as_deref(), Some(reply.field("machine").as_str()));

    let kinds: Vec<(String, String)> = path(last).into_iter().map(|span| (span.node, span.kind)).collect();
    let server = kinds.iter().position(|step| *step == (worker.into(), "server".into()));
    let client = kinds.iter().position(|step| *step == (edge.into(), "client".into()));
    assert!(
        server.is_some() && client > server,
        "worker's server span below the edge's client span: {kinds:?}"
    );
}

#[test]
fn builtin_collector_has_one_trace_for_a_replayed_request() {
    let cluster = Cluster::up(&["--regions", "iad,nrt", "--trace-sample", "1"]);
    let replica = cluster.machines_in("hello", "nrt")[0].clone();
    let reply = send_replayed_request(cluster.dedicated_endpoint("hello", "nrt-1"));
    let request_id = reply.header("fly-request-id").unwrap().to_owned();
    let spans = eventually("the spans arrive", TIMEOUT, || {
        let result = cluster.skein(&["trace", &request_id, "--json"]);
        let trace: Value = serde_json::from_str(&result.stdout).map_err(|_| result.stderr)?;
        assert_eq!(trace["trace_id"], TRACE);
        let spans: Vec<Span> = trace["spans"].as_array().unwrap().iter().map(skein_span).collect();
        let traceparent = json_string(&reply.json()["headers"]["traceparent"]);
        if spans.iter().any(|span| traceparent.contains(&span.id)) {
            Ok(spans)
        } else {
            Err(trace.to_string())
        }
    });
    assert_single_trace(&spans, &reply, "nrt-1", "iad-1", &replica);

    let output = cluster.skein(&["trace", TRACE]).expect_success();
    for word in ["nrt-1", "iad-1", "ms", " 409 "] {
        assert!(output.contains(word), "{output}");
    }
    assert!(!output.contains("error") && !output.contains("failed"), "a replay is not a failure: {output}");
    cluster.skein(&["trace", "00000000000000000000000000000001"]).refused();
}

fn skein_span(span: &Value) -> Span {
    let optional = |value: &Value| value.as_str().map(str::to_owned);
    Span {
        id: json_string(&span["span_id"]),
        parent: optional(&span["parent_span_id"]),
        kind: json_string(&span["kind"]),
        node: optional(&span["instance"]).unwrap_or_default(),
        machine: optional(&span["attributes"]["skein.machine.id"]),
    }
}

#[test]
fn external_collector_has_one_trace_for_a_replayed_request() {
    let environment = TestEnvironment::new();
    let module = match python_package("rotel==0.0.1a15", "rotel", &environment.path().join("venv")) {
        Ok(module) => module,
        Err(reason) => return skipped("rotel", &reason),
    };
    let [grpc, http] = [(); 2].map(|()| skein_testing::unused_address().port());
    let log = environment.path().join("rotel.txt");
    let mut rotel = Command::new(module.join("rotel-agent"));
    rotel.args([
        "start",
        "--exporter",
        "blackhole",
        "--debug-log",
        "traces",
        "--debug-log-verbosity",
        "detailed",
    ]);
    rotel.args(["--otlp-grpc-endpoint", &format!("127.0.0.1:{grpc}")]);
    rotel.args(["--otlp-http-endpoint", &format!("127.0.0.1:{http}")]);
    rotel.arg("--pid-file").arg(environment.path().join("rotel.pid"));
    rotel.arg("--log-file").arg(environment.path().join("rotel.log"));
    let out = File::create(&log).unwrap();
    let _rotel = ChildGuard::start(rotel.stdin(Stdio::null()).stdout(out.try_clone().unwrap()).stderr(out));

    let nodes = Nodes::start(&environment, grpc);
    let replica = nodes.machine_in("nrt");
    let reply = send_replayed_request(nodes.endpoint("nrt-1"));
    let traceparent = json_string(&reply.json()["headers"]["traceparent"]);
    let last = traceparent.split('-').nth(2).unwrap().to_owned();
    let spans = eventually("the spans arrive", TIMEOUT, || {
        let spans = rotel_spans(&fs::read_to_string(&log).unwrap());
        let is_complete = spans.iter().any(|span| span.id == last)
            && spans.iter().any(|s| s.parent.as_deref() == Some(CALLER));
        if is_complete { Ok(spans) } else { Err(spans) }
    });
    assert_single_trace(&spans, &reply, "nrt-1", "iad-1", &replica);
}

/// Parses the spans that rotel logged.
fn rotel_spans(log: &str) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    let mut node = String::new();
    let mut trace = String::new();
    for line in log.lines() {
        let value = |key: &str| {
            let rest = line.trim().strip_prefix(key)?.trim().strip_prefix(':')?;
            Some(rest.trim().to_owned())
        };
        let attribute = |key: &str| {
            let rest = line.trim().strip_prefix("-> ")?.strip_prefix(key)?.strip_prefix(": Str(")?;
            Some(rest.trim_end_matches(')').to_owned())
        };
        if let Some(name) = attribute("service.instance.id") {
            node = name;
        } else if let Some(id) = value("Trace ID") {
            trace = id;
        } else if let Some(parent) = value("Parent ID") {
            let parent = Some(parent).filter(|parent| !parent.is_empty());
            let id = String::new();
            let kind = String::new();
            spans.push(Span { id, parent, kind, node: node.clone(), machine: None });
        } else if let Some(span) = spans.last_mut() {
            if let Some(id) = value("ID") {
                span.id = if trace == TRACE { id } else { String::new() };
            } else if let Some(kind) = value("Kind") {
                span.kind = kind.trim_start_matches("SPAN_KIND_").to_lowercase();
            } else if let Some(machine) = attribute("skein.machine.id") {
                span.machine = Some(machine);
            }
        }
    }
    spans.retain(|span| !span.id.is_empty());
    spans
}

/// Two nodes that are started separately, as on two servers.
struct Nodes<'a> {
    environment: &'a TestEnvironment,
    url: String,
    token: String,
    _processes: Vec<ChildGuard>,
}

impl<'a> Nodes<'a> {
    fn start(environment: &'a TestEnvironment, otlp: u16) -> Self {
        let common = format!("otlp = \"http://127.0.0.1:{otlp}\"\ntrace_sample = 1.0\nadopt_grace_ms = 0\n");
        let first = environment.path().join("iad-1");
        let process = node(environment, &first, "iad-1", "iad", &format!("{common}bootstrap = true\n"));
        let url = wait_for_api(&first);
        let token = fs::read_to_string(first.join("operator.token")).unwrap().trim().to_owned();
        let mut nodes = Self { environment, url, token, _processes: vec![process] };
        let join = nodes.skein(&["node", "token"]);
        let second = environment.path().join("nrt-1");
        let process =
            node(environment, &second, "nrt-1", "nrt", &format!("{common}join = \"{}\"\n", join.trim()));
        nodes._processes.push(process);
        wait_for_api(&second);
        // The second node serves as soon as it has joined. The first node learns of it by gossip.
        eventually("the first node knows of the second", TIMEOUT, || {
            let list = nodes.skein(&["node", "list", "--json"]);
            let known: Vec<Value> = serde_json::from_str(&list).unwrap();
            if known.iter().any(|node| node["name"] == "nrt-1" && node["alive"] == true) {
                Ok(())
            } else {
                Err(list)
            }
        });
        let config = environment.path().join("fly.toml");
        let toml =
            "app = \"hello\"\nprimary_region = \"iad\"\n[build]\nimage = \"skein/hello\"\n[http_service]\n";
        fs::write(&config, toml).unwrap();
        nodes.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad,nrt"]);
        nodes
    }

    #[track_caller]
    fn skein(&self, args: &[&str]) -> String {
        let mut command = self.environment.command();
        command.args(args).env("SKEIN_API_URL", &self.url).env("SKEIN_API_TOKEN", &self.token);
        run(&mut command, crate::support::cluster::COMMAND_TIMEOUT).expect_success()
    }

    fn machine_in(&self, region: &str) -> String {
        let list: Value =
            serde_json::from_str(&self.skein(&["machines", "list", "-a", "hello", "--json"])).unwrap();
        let found = list.as_array().unwrap().iter().find(|machine| machine["region"] == region);
        json_string(&found.unwrap_or_else(|| panic!("{list}"))["id"])
    }

    fn endpoint(&self, node: &str) -> SocketAddr {
        let out = self.skein(&["endpoint", "hello", "--node", node, "--json"]);
        local_address_for_dedicated_ipv6(&serde_json::from_str(&out).unwrap())
    }
}

/// Starts `skein node run` with a new configuration file.
fn node(
    environment: &TestEnvironment,
    directory: &Path,
    name: &str,
    region: &str,
    settings: &str,
) -> ChildGuard {
    fs::create_dir(directory).unwrap();
    let file = directory.join("node.toml");
    let toml = format!(
        "name = \"{name}\"\nregion = \"{region}\"\ndata_dir = \"{}\"\n{settings}",
        directory.display()
    );
    fs::write(&file, toml).unwrap();
    let log = File::create(directory.join("log.txt")).unwrap();
    let mut command = environment.command();
    command.args(["node", "run", "--config"]).arg(file).current_dir("/");
    ChildGuard::start(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log))
}

/// Waits until a node serves its API, and returns the API's address.
fn wait_for_api(directory: &Path) -> String {
    eventually("the node serves its API", TIMEOUT, || {
        let bound = fs::read_to_string(directory.join("bound.json"));
        let log = || fs::read_to_string(directory.join("log.txt")).unwrap_or_default();
        let bound: Value = serde_json::from_str(&bound.map_err(|_| log())?).map_err(|_| log())?;
        Ok::<_, String>(json_string(&bound["api"]))
    })
}
