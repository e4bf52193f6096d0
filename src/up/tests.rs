use clap::Parser;
use fly_toml::Format;
use skein_api_client::CallError;
use skein_api_types::{ApiJson, ClusterJson, EndpointJson, OtlpJson, RunningNodeJson};
use skein_app_config::{load, machine_config};

use super::{App, UpArgs, daemon, demo, report};
use crate::Ctx;
use crate::open::Web;

#[derive(Debug, Parser)]
struct Line {
    #[command(flatten)]
    args: UpArgs,
}

fn parse(line: &[&str]) -> Result<UpArgs, clap::Error> {
    Line::try_parse_from(std::iter::once("up").chain(line.iter().copied())).map(|line| line.args)
}

#[test]
fn defaults_are_three_regions_real_latency_and_the_sample_app() {
    let args = parse(&[]).unwrap();
    let (nodes, app) = args.check().unwrap();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["iad-1", "lhr-1", "nrt-1"]);
    assert_eq!(app, App::Hello);
    assert_eq!(args.latency, super::Latency::Real);
    assert_eq!(parse(&["--no-demo"]).unwrap().check().unwrap().1, App::None);
}

#[test]
fn invalid_arguments_are_refused_with_the_next_step() {
    let error = |line: &[&str]| format!("{:#}", parse(line).unwrap().check().unwrap_err());
    assert!(error(&["--regions", "iad,lhx"]).contains("lhr"), "near regions are named");
    assert!(error(&["--nodes", "0"]).contains("1 to 200"));
    assert!(error(&["--config", "/nonexistent/fly.toml"]).contains("/nonexistent/fly.toml"));
    for bad in [
        &["--name", "../x"][..],
        &["--nodes", "3", "--regions", "iad"],
        &["--trace-sample", "2"],
        &["--latency", "some"],
        &["--otlp", "a:4317"],
        &["--acme-directory", "http://a/dir"],
        &["--acme-root", "/ca.pem"],
        &["--acme-resolver", "1.1.1.1"],
        &["--", "node", "server.js"],
    ] {
        assert!(parse(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn primary_region_without_a_node_is_only_a_warning() {
    let app = |primary: Option<&str>| App::Own {
        config: "fly.toml".into(),
        command: Vec::new(),
        primary: primary.map(|region| region.parse().unwrap()),
    };
    let nodes = parse(&["--regions", "lhr,iad"]).unwrap().check().unwrap().0;
    assert_eq!(app(Some("iad")).warning(&nodes), None);
    assert_eq!(app(None).warning(&nodes), None);
    assert_eq!(App::Hello.warning(&nodes), None);
    let message = app(Some("nrt")).warning(&nodes).unwrap();
    assert!(message.contains("fly.toml") && message.contains("nrt"), "{message}");
}

#[test]
fn daemon_receives_the_arguments_of_the_parent() {
    for line in [
        &["--detach"][..],
        &["--detach", "--name", "ci", "--nodes", "5", "--latency", "none", "--trace-sample", "0.25"],
        &["--regions", "iad:2,lhr", "--isolation", "portable", "--no-demo"],
        &["--otlp", "http://a:4317", "--otlp", "http://b:4318/v1/traces"],
        &["--acme-directory", "https://a/dir", "--acme-root", "/ca.pem", "--acme-resolver", "[::1]:53"],
        &["--acme-directory", "https://a/dir", "--acme-eab-kid", "k", "--acme-eab-hmac-key", "c2tlaW4"],
        &["--config", "/a/fly.toml", "--detach", "--", "node", "--detach", "server.js"],
    ] {
        let args = parse(line).unwrap();
        let words = daemon::arguments(&args).unwrap();
        let mut parsed = Line::try_parse_from(words).unwrap().args;
        daemon::Secrets::of(&args).add_to(&mut parsed);
        assert_eq!(parsed, UpArgs { detach: false, daemon: true, ..args }, "{line:?}");
    }
}

#[test]
fn arguments_of_the_daemon_contain_no_secrets() {
    let args = parse(&[
        "--acme-directory",
        "https://a/dir",
        "--acme-eab-kid",
        "customer-7",
        "--acme-eab-hmac-key",
        "c2tlaW4",
        "--otlp",
        "https://user:password@b:4318",
    ]);
    let words = daemon::arguments(&args.unwrap()).unwrap();
    for secret in ["c2tlaW4", "password"] {
        assert!(!words.iter().any(|word| word.to_string_lossy().contains(secret)), "{words:?}");
    }
}

#[test]
fn sample_app_has_the_expected_configuration() {
    let nodes = parse(&["--regions", "lhr,iad"]).unwrap().check().unwrap().0;
    let loaded = load(demo::sample_app_toml(&nodes[0]), Format::Toml);
    assert!(loaded.is_valid(), "{:?}", loaded.diagnostics);
    assert!(loaded.diagnostics.is_empty(), "{:?}", loaded.diagnostics);
    let file = loaded.config.unwrap();
    assert_eq!(file.primary_region.as_ref().unwrap().as_str(), "lhr");
    let machine = machine_config(&file, "app").unwrap();
    assert_eq!(machine.image, "skein/hello");
    let ports: Vec<u16> = machine.services[0].ports.iter().map(|port| *port.range().start()).collect();
    assert_eq!(ports, [80, 443]);
}

fn cluster() -> ClusterJson {
    let node = |name: &str| RunningNodeJson {
        name: name.parse().unwrap(),
        region: name[..3].parse().unwrap(),
        pid: 7,
        api: "http://127.0.0.1:1".into(),
        metrics: "http://127.0.0.1:1/metrics".into(),
        dns: None,
        wireguard: None,
        data_dir: "/x".into(),
    };
    ClusterJson {
        name: "ci".into(),
        api: ApiJson { url: "http://127.0.0.1:2".into(), token: "skt_x".into() },
        dashboard: Some("http://127.0.0.1:2/dashboard/#token=skt_x".into()),
        otlp: OtlpJson { grpc: "http://127.0.0.1:3".into(), http: "http://127.0.0.1:4".into() },
        ca: None,
        isolation: "portable".into(),
        nodes: vec![node("iad-1"), node("nrt-1")],
    }
}

#[test]
fn cluster_table_ends_with_example_commands() {
    let endpoint = |node: &str, port: u16| EndpointJson {
        node: node.parse().unwrap(),
        region: node[..3].parse().unwrap(),
        public: "2001:db8::1".parse().unwrap(),
        port: 80,
        connect: ([127, 0, 0, 1], port).into(),
        public_bind: None,
    };
    let endpoints = vec![endpoint("iad-1", 4001), endpoint("nrt-1", 4002)];
    let web = Web { host: "hello.localhost".into(), is_secure: false, endpoints };
    let lines = report::lines(&cluster(), Some(&web), "./target/debug/skein");
    let text = lines.join("\n");
    for expected in [
        "nrt-1  nrt     7        http://127.0.0.1:1  http://hello.localhost:4002/",
        "  http://127.0.0.1:2/dashboard/#token=skt_x",
        "  curl http://hello.localhost:4001/",
        "  curl -X POST http://hello.localhost:4002/",
        "  ./target/debug/skein --cluster ci chaos inject kill nrt-1",
        "  ./target/debug/skein down --name ci",
    ] {
        assert!(text.contains(expected), "{expected:?} is not in\n{text}");
    }
}

#[test]
fn only_an_app_without_a_public_address_has_no_urls_without_a_warning() {
    let refused = |status| CallError::Refused { status, error: String::new(), call: Box::default() };
    let private = anyhow::Error::from(refused(422)).context("find where shop answers");
    assert!(report::is_private(&private));
    assert!(!report::is_private(&refused(503).into()));
    assert!(!report::is_private(&anyhow::anyhow!("read the certificates of SSL_CERT_FILE")));
}

/// The keys of `up --detach --json`.
#[test]
fn json_description_has_the_documented_keys() {
    let json = serde_json::to_value(cluster()).unwrap();
    for key in ["name", "api", "dashboard", "otlp", "ca", "isolation", "nodes"] {
        assert!(json.get(key).is_some(), "{key}");
    }
    assert!(json["ca"].is_null());
    for key in ["name", "region", "pid", "api", "metrics", "dns", "wireguard", "data_dir"] {
        assert!(json["nodes"][0].get(key).is_some(), "{key}");
    }
}

#[tokio::test]
async fn second_up_with_the_same_name_is_an_error() {
    let home = tempfile::tempdir().unwrap();
    let mut ctx = Ctx::default();
    ctx.environment.skein_home = Some(home.path().into());
    let lock = |name: &str| skein_testbed::Home::new(home.path()).cluster(&name.parse().unwrap()).lock();
    let _held = ["default", "ci"].map(|name| lock(name).unwrap());
    for (cluster, line, name) in [
        (None, &["--detach"][..], "default"),
        (Some("ci"), &["--detach"], "ci"),
        (Some("x"), &["--detach", "--name", "ci"], "ci"),
    ] {
        ctx.cluster = cluster.map(str::to_owned);
        let error =
            super::run(parse(line).unwrap(), &ctx, crate::steps::INTERPRETER).await.unwrap_err().to_string();
        let names_next_step =
            error.contains("already running") && error.contains(&format!("skein down --name {name}"));
        assert!(names_next_step, "{cluster:?} {line:?}: {error}");
    }
}
