//! A Node.js app and a Python app with OpenTelemetry's automatic instrumentation, and no setting for it.

use std::fs;
use std::path::Path;

use crate::browser::Browser;
use crate::dashboard::{open, picture};
use crate::install::{node_project, python_packages, python_program};
use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, allow_all_users};
use crate::support::collector::{Collector, Item};
use crate::support::process::run;
use crate::support::{Cluster, Request, TIMEOUT, eventually, skipped};

const PYTHON_PACKAGES: &[&str] =
    &["flask==3.1.3", "opentelemetry-distro[otlp]==0.67b2", "opentelemetry-instrumentation-flask==0.67b2"];

fn deploy(cluster: &Cluster, directory: &Path, app: &str, variables: &str, args: &[&str]) {
    let config = format!(
        "app = \"{app}\"\nprimary_region = \"iad\"\n[env]\n{variables}\n[http_service]\ninternal_port = 8080\n"
    );
    fs::write(directory.join("fly.toml"), config).unwrap();
    let mut command = cluster.environment.command();
    command.current_dir(directory).args(["--cluster", cluster.name(), "deploy"]).args(args);
    run(&mut command, COMMAND_TIMEOUT).expect_success();
}

#[test]
fn one_trace_runs_through_a_replay_and_a_flycast_call_into_both_apps() {
    require!(root);
    crate::support::run_with_load();
    let environment = TestEnvironment::new();
    let collector = Collector::start();
    let [front, stock, venv] = ["front", "stock", "venv"].map(|name| environment.path().join(name));
    let installed = node_project("tests/acceptance/instrumented", &front)
        .and_then(|()| python_packages(PYTHON_PACKAGES, &venv))
        .and_then(|python| Ok((python, Browser::start()?)));
    let (python, browser) = match installed {
        Ok(installed) => installed,
        Err(reason) => return skipped("instrumented apps", &reason),
    };
    fs::create_dir(&stock).unwrap();
    allow_all_users(&stock);
    python_program("stock.py", &stock);
    let args = [
        "--regions",
        "iad,lhr",
        "--no-demo",
        "--isolation",
        "netns",
        "--latency",
        "real",
        "--otlp",
        &collector.url,
    ];
    let cluster = Cluster::up_in_working_dir(environment, Path::new("/"), &args, &[]);

    let instrument = venv.join("bin/opentelemetry-instrument");
    let args = [
        "--flycast",
        "--regions",
        "iad",
        "--",
        instrument.to_str().unwrap(),
        python.to_str().unwrap(),
        "stock.py",
    ];
    deploy(&cluster, &stock, "stock", "", &args);
    // The other detectors would ask the metadata services of clouds.
    let detectors = "OTEL_NODE_RESOURCE_DETECTORS = \"env,process\"";
    let register = "@opentelemetry/auto-instrumentations-node/register";
    deploy(
        &cluster,
        &front,
        "front",
        detectors,
        &["--regions", "iad,lhr", "--", "node", "--require", register, "front.js"],
    );

    let edge = cluster.dedicated_endpoint("front", "lhr-1");
    let id = write_and_follow(edge, &collector);
    let tree = eventually("the testbed has the spans of both apps", TIMEOUT, || {
        let tree = cluster.skein(&["trace", &id]).expect_success();
        if tree.contains("GET /items/<int:number>") && !tree.contains("missing") {
            Ok(tree)
        } else {
            Err(tree)
        }
    });
    assert!(!tree.contains("failed"), "{tree}");
    open(&browser, &cluster);
    browser.run(&format!("location.hash = '#/requests/{id}'"));
    browser.wait_for("#requests-detail .waterfall", "stock GET /items/<int:number>");
    picture(&browser, "dashboard-app-spans");

    deploy(&cluster, &stock, "stock", "OTEL_EXPORTER_OTLP_PROTOCOL = \"grpc\"", &args);
    write_and_follow(edge, &collector);
}

/// Sends a write that is replayed, and follows the parents from the span of the Python app to that of the edge. Returns
/// the id of the request.
fn write_and_follow(edge: std::net::SocketAddr, collector: &Collector) -> String {
    let reply = Request::post(edge, "/orders", "one").expect_success();
    assert_eq!(reply.text(), "item 7 is in stock");
    let id = reply.header("fly-request-id").unwrap();
    let root = collector.request(id);
    let of_app = |app: &str, region: &str| {
        collector.span(app, |span| {
            span.trace == root.trace && (span.get("service.name"), span.get("cloud.region")) == (app, region)
        })
    };
    let services = |from: Item| {
        let parent = |span: &Item| {
            (span.id != root.id).then(|| collector.span("a parent", |parent| parent.id == span.parent))
        };
        let path = std::iter::successors(Some(from), parent);
        let mut services: Vec<_> = path.map(|span| span.get("service.name").to_owned()).collect();
        services.dedup();
        services
    };
    assert_eq!(services(of_app("stock", "iad")), ["stock", "skein", "front", "skein"]);
    assert_eq!(services(of_app("front", "lhr")), ["front", "skein"], "the Machine that asked for the replay");
    id.to_owned()
}
