use clap::Parser;
use fly_toml::Format;
use skein_api_client::CallError;
use skein_api_types::{ApiJson, ClusterJson, EndpointJson, OtlpJson, RunningNodeJson};
use skein_app_config::{load, machine_config};

use super::daemon::Order;
use super::{Plan, UpArgs, demo, report};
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

fn plan(line: &[&str]) -> anyhow::Result<Plan> {
    let UpArgs { options, command, .. } = parse(line).unwrap();
    let dir = skein_testbed::Home::new("/nonexistent").cluster(&"default".parse().unwrap());
    Plan::new(&Order { options, command, ends_with_parent: false }, &dir)
}

fn write(directory: &tempfile::TempDir, name: &str, text: &str) -> String {
    let path = directory.path().join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn default_is_three_regions() {
    let nodes = plan(&[]).unwrap().nodes;
    assert_eq!(nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>(), ["iad-1", "lhr-1", "nrt-1"]);
}

#[test]
fn scenario_gives_the_apps_and_the_nodes_unless_an_option_names_others() {
    let directory = tempfile::tempdir().unwrap();
    write(&directory, "db.toml", "app = 'db'\nhttp_service.internal_port = 80\nskein.addresses = 'private'");
    write(&directory, "web.toml", "app = 'web'\nhttp_service.internal_port = 80");
    let apps = "app = [{ config = 'db.toml' }, { config = 'web.toml' }]";
    let scenario =
        write(&directory, "a.toml", &format!("title = 'A'\ncluster.regions = ['fra:2', 'syd']\n{apps}"));
    let nodes = |plan: Plan| Vec::from_iter(plan.nodes.iter().map(|node| node.name.to_string()));

    let named = plan(&[&scenario]).unwrap();

    assert_eq!(Vec::from_iter(named.apps.iter().map(|app| app.name.as_str())), ["db", "web"]);
    assert_eq!(named.front_app.as_ref().unwrap().as_str(), "web");
    assert!(named.needs_namespaces.as_ref().unwrap().ends_with("db.toml"));
    assert_eq!(nodes(named), ["fra-1", "fra-2", "syd-1"]);
    assert_eq!(nodes(plan(&["-c", &scenario, "--regions", "iad"]).unwrap()), ["iad-1"]);
    let empty = write(&directory, "b.toml", "title = 'B'");
    assert!(plan(&[&empty]).err().unwrap().to_string().contains("describes no app"));
}

#[test]
fn invalid_arguments_are_refused_with_the_next_step() {
    let error = |line: &[&str]| format!("{:#}", plan(line).err().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let [one, same, other] = [("a", "shop"), ("b", "shop"), ("c", "api")]
        .map(|(file, app)| write(&directory, file, &format!("app = {app:?}")));
    assert!(error(&["-c", &one, "-c", &same]).contains("are both the app shop"));
    assert!(error(&["-c", &one, "-c", &other, "--", "node"]).contains("[processes]"));
    assert!(error(&["-c", &one, "--secrets", "api=.env"]).contains("no file of -c has the app api"));
    assert!(error(&["-c", &one, "--secrets", "/nonexistent/.env"]).contains("/nonexistent/.env"));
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
    let directory = tempfile::tempdir().unwrap();
    let file = write(&directory, "fly.toml", "app = 'shop'\nprimary_region = 'nrt'");
    let warning = |regions| {
        let plan = plan(&["-c", &file, "--regions", regions]).unwrap();
        plan.apps[0].warning(&plan.nodes)
    };
    assert_eq!(warning("lhr,nrt"), None);
    assert!(
        warning("lhr,iad").is_some_and(|message| message.contains("fly.toml") && message.contains("nrt"))
    );
}

#[test]
fn sample_app_has_the_expected_configuration() {
    let loaded = load(demo::sample_app_toml("lhr".parse().unwrap()), Format::Toml);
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
        apps: Default::default(),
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
