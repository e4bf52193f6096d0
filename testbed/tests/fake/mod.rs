//! A replacement for a node: a process that implements only the part of the API that the launcher and fault
//! injection use.
//!
//! The binary is a script that runs this test binary again, with the test that calls [`serve`].

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use axum::extract::{Path as Segment, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use skein_testbed::{Home, Latency, LaunchOptions, Progress, Testbed, TestbedError, by_regions};

/// The environment variable with the path of the replacement's configuration.
const CONFIG: &str = "SKEIN_FAKE_NODE_CONFIG";
/// The operator's token of all test clusters.
pub(crate) const TOKEN: &str = "skt_fake";

/// Returns a binary that supports `node run --config FILE`. It runs the test `entry` of this test binary.
pub(crate) fn program(dir: &Path, entry: &str) -> PathBuf {
    let test_binary = std::env::current_exe().unwrap();
    script(
        dir,
        &format!(
            "{CONFIG}=\"$4\" exec '{}' --exact {entry} --nocapture --test-threads=1",
            test_binary.display()
        ),
    )
}

/// Creates a program from a shell script.
pub(crate) fn script(dir: &Path, text: &str) -> PathBuf {
    let path = dir.join("program");
    // Another process writes the file. If this process had the file open for writing while another test
    // forks, the file could not be executed ("text file busy").
    let mut shell = std::process::Command::new("/bin/sh");
    shell.args(["-c", "cat > \"$0\" && chmod 700 \"$0\""]).arg(&path);
    let mut shell = shell.stdin(std::process::Stdio::piped()).spawn().unwrap();
    writeln!(shell.stdin.take().unwrap(), "#!/bin/sh\n{text}").unwrap();
    assert!(shell.wait().unwrap().success());
    path
}

/// Launches a testbed of `program` in the directory `dir`.
pub(crate) async fn launch(dir: &Path, program: &Path, regions: &str) -> Result<Testbed, TestbedError> {
    Testbed::launch(&Home::new(dir.join("state")), options(program, regions), Progress::new(|_| {})).await
}

pub(crate) fn options(program: &Path, regions: &str) -> LaunchOptions {
    LaunchOptions {
        prepare: |_| {},
        name: "default".parse().unwrap(),
        nodes: by_regions(regions, &skein_model::region::Regions::default()).unwrap(),
        exe: program.to_owned(),
        upgrade_from: None,
        latency: Latency::None,
        isolation: skein_model::isolation::Isolation::Portable,
        trace_sample: None,
        otlp: Vec::new(),
        access_log: false,
        acme: skein_testbed::AcmeOptions::default(),
        registry_mirrors: Default::default(),
        egress_addresses: Vec::new(),
        log: None,
        holds_latency: false,
        web_ports: [None; 2],
        authority: None,
        resume: None,
    }
}

#[derive(Clone)]
struct Fake {
    dir: PathBuf,
    links: Arc<Mutex<Value>>,
    faults: Arc<Mutex<Value>>,
}

impl Fake {
    fn check_accepts(&self) -> Result<(), StatusCode> {
        if self.dir.join(REFUSING).exists() { Err(StatusCode::SERVICE_UNAVAILABLE) } else { Ok(()) }
    }
}

/// The Machine of the app `hello` that each test cluster has, on its second node.
pub(crate) const MACHINE: &str = "0123456789abcd";

/// Runs the HTTP server if this process replaces a node, until standard input ends. In the test run itself,
/// returns at once.
pub(crate) fn serve() {
    let Some(config) = std::env::var_os(CONFIG).map(PathBuf::from) else { return };
    std::thread::spawn(|| {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).unwrap();
        std::process::exit(0);
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(node(&config));
}

/// The file that marks a node as draining, for the other nodes as well.
const DRAINING: &str = "draining";

/// The file in a node's data directory that makes the node refuse clients and link rules, and fail to finish a drain.
pub(crate) const REFUSING: &str = "refusing";

/// The content that replaces the certificate of the cluster's CA.
pub(crate) const AUTHORITY: &str = "the authority's certificate";

async fn node(config: &Path) {
    let dir = config.parent().unwrap().to_owned();
    let text = std::fs::read_to_string(config).unwrap();
    let value = |key: &str| {
        let line = text.lines().find(|line| line.starts_with(&format!("{key} = "))).unwrap();
        line.split('"').nth(1).unwrap().to_owned()
    };
    let fake = Fake { dir: dir.clone(), links: Arc::default(), faults: Arc::default() };
    let name = json!(value("name"));
    let router = Router::new()
        .route("/ready", get(async |State(fake): State<Fake>| fake.check_accepts()))
        .route("/skein/v1/endpoints", post(async || Json(name)))
        .route("/skein/v1/nodes", get(nodes))
        .route("/skein/v1/nodes/{name}/{verb}", post(change_node))
        .route("/skein/v1/join_tokens", post(async || Json(json!({ "token": "skein1.00" }))))
        .route("/skein/v1/authority", get(async || Json(json!({ "pem": AUTHORITY }))))
        .route("/skein/v1/barrier", post(async || Json(json!({ "ok": true }))))
        .route("/skein/v1/links", get(links).put(set_links))
        .route("/skein/v1/faults", get(faults_of).put(set_faults))
        .route("/skein/v1/machines", get(machines))
        .route("/v1/apps/hello/machines/{id}/signal", post(crash))
        .route("/v1/echo", post(async |body: String| body))
        .with_state(fake);
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let api = format!("http://{}", listener.local_addr().unwrap());
    if text.contains("bootstrap = true") {
        std::fs::write(dir.join("operator.token"), format!("{TOKEN}\n")).unwrap();
    }
    let bound = json!({
        "name": value("name"), "region": value("region"), "pid": std::process::id(), "api": api,
        "metrics": format!("{api}/metrics"), "dns": null, "wireguard": null, "data_dir": dir,
    });
    std::fs::write(dir.join("bound.tmp"), bound.to_string()).unwrap();
    std::fs::rename(dir.join("bound.tmp"), dir.join("bound.json")).unwrap();
    axum::serve(listener, router).await.unwrap();
}

/// Returns every node that has reported its addresses.
async fn nodes(State(fake): State<Fake>, headers: HeaderMap) -> Json<Value> {
    assert_eq!(headers["authorization"], format!("Bearer {TOKEN}"));
    let siblings = std::fs::read_dir(fake.dir.parent().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    let bound = siblings
        .filter_map(|dir| Some((std::fs::read(dir.join("bound.json")).ok()?, dir.join(DRAINING).exists())));
    let node = |(bytes, draining): (Vec<u8>, bool)| {
        let bound: Value = serde_json::from_slice(&bytes).unwrap();
        let is_first = bound["name"] == "iad-1";
        json!({
            "number": if is_first { 1 } else { 2 }, "name": bound["name"], "region": bound["region"], "alive": true,
            "draining": draining, "suspect": false, "registry": if is_first { "leader" } else { "voter" },
            "machines": 0, "rtt_ms": 0.0,
            "api": bound["api"].as_str().unwrap().trim_start_matches("http://"),
        })
    };
    Json(bound.map(node).collect())
}

async fn change_node(
    State(fake): State<Fake>,
    Segment((_, verb)): Segment<(String, String)>,
) -> Result<Json<Value>, StatusCode> {
    let file = fake.dir.join(DRAINING);
    if verb == "drain" {
        std::fs::write(file, "").unwrap();
        fake.check_accepts()?;
    } else if file.exists() {
        std::fs::remove_file(file).unwrap();
    }
    Ok(Json(json!({ "ok": true })))
}

async fn machines() -> Json<Value> {
    Json(json!([{
        "id": MACHINE, "app": "hello", "node": 2, "region": "lhr", "state": "started", "healthy": true,
        "cordoned": false, "changed_ms": 0, "seen_ms": 0, "configured": true,
    }]))
}

/// Replaces the faults by the signal, so that a test sees it.
async fn crash(State(fake): State<Fake>, Json(signal): Json<Value>) -> Json<Value> {
    set_faults(State(fake), Json(signal)).await
}

async fn faults_of(State(fake): State<Fake>) -> Json<Value> {
    Json(fake.faults.lock().unwrap().clone())
}

async fn set_faults(State(fake): State<Fake>, Json(faults): Json<Value>) -> Json<Value> {
    *fake.faults.lock().unwrap() = faults;
    Json(json!({ "ok": true }))
}

async fn links(State(fake): State<Fake>) -> Json<Value> {
    Json(fake.links.lock().unwrap().clone())
}

async fn set_links(State(fake): State<Fake>, Json(links): Json<Value>) -> Result<Json<Value>, StatusCode> {
    fake.check_accepts()?;
    *fake.links.lock().unwrap() = links;
    Ok(Json(json!({ "ok": true })))
}
