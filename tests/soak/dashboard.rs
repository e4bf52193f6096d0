//! The dashboard stays open under a steady load. Its memory, and that of the cluster, must not grow.
//!
//! `just soak 90 dashboard` runs for half an hour.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

use crate::browser::Browser;
use crate::load::{Load, Traffic, rate};
use crate::scale;
use crate::support::cluster::json_string;
use crate::support::process::memory;
use crate::support::{Cluster, TIMEOUT, eventually, skipped};

/// Requests per second, for all edges together.
const RATE: f64 = 300.0;
/// The time under load at scale 1.
const SECONDS: f64 = 20.0;
/// The maximum numbers of requests and of seconds of traffic that the page keeps (`store.js`).
const MAX_REQUESTS: u64 = 500;
const MAX_SECONDS: u64 = 5;
/// The number of clients that watch at the same time.
const STREAMS: usize = 50;
/// The maximum memory that a client may need in all nodes together, in bytes.
const MAX_STREAM_BYTES: u64 = 1 << 20;
const MIB: f64 = 1024.0 * 1024.0;

/// The resources that the page and the cluster use. All memory is in bytes.
#[derive(Debug)]
struct Usage {
    heap: f64,
    elements: f64,
    listeners: f64,
    launcher: u64,
    nodes: Vec<u64>,
}

impl Usage {
    fn measure(browser: &Browser, cluster: &Cluster) -> Self {
        let metrics = metrics(browser);
        let metric = |name| metric(&metrics, name);
        let resident = |pid| memory(pid).resident;
        Self {
            heap: metric("JSHeapUsedSize"),
            elements: metric("Nodes"),
            listeners: metric("JSEventListeners"),
            launcher: resident(cluster.launcher_pid()),
            nodes: cluster.node_names().iter().map(|node| resident(cluster.pid(node))).collect(),
        }
    }

    fn print(&self, when: &str) {
        let Self { heap, elements, listeners, launcher, nodes } = self;
        let mib = |bytes: &u64| (*bytes as f64 / MIB).round();
        let nodes: Vec<f64> = nodes.iter().map(mib).collect();
        eprintln!(
            "dashboard: {when}: {:.1} MiB of JavaScript, {elements} DOM nodes, {listeners} listeners; resident: \
             launcher {} MiB, nodes {nodes:?} MiB",
            heap / MIB,
            mib(launcher)
        );
    }
}

/// Returns the page's metrics after all garbage has been collected.
fn metrics(browser: &Browser) -> Value {
    browser.devtools("HeapProfiler.collectGarbage", json!({}));
    browser.devtools("Performance.enable", json!({}));
    browser.devtools("Performance.getMetrics", json!({}))
}

fn metric(metrics: &Value, name: &str) -> f64 {
    let mut all = metrics["metrics"].as_array().unwrap().iter();
    all.find(|metric| metric["name"] == name).unwrap()["value"].as_f64().unwrap()
}

#[test]
fn open_page_needs_no_more_memory_with_time() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("the dashboard under load", &reason),
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--trace-sample", "0.01"]);
    let edges: Vec<SocketAddr> =
        cluster.node_names().iter().map(|node| cluster.dedicated_endpoint("hello", node)).collect();
    browser.open(&json_string(&cluster.up_output["dashboard"]));
    browser.wait_for("#connection", "Live");
    let load = Load::start(&edges, rate(&edges, RATE), Traffic::Repeatable);
    let count = "return import('/dashboard/store.js').then(({ store }) => store.requests.length)";
    eventually("the page keeps as many requests as it can", TIMEOUT * 4, || {
        match browser.run(count).as_u64() {
            Some(MAX_REQUESTS..) => Ok(()),
            other => Err(other),
        }
    });
    let before = Usage::measure(&browser, &cluster);
    before.print("at the start");
    let round = Duration::from_secs_f64(SECONDS * scale() / 4.0);
    for view in ["apps", "faults", "requests", "map"] {
        browser.click(&format!("[data-view={view}]"));
        std::thread::sleep(round);
    }
    let after = Usage::measure(&browser, &cluster);
    after.print("at the end");
    let results = load.stop();
    eprintln!("dashboard: {} requests in {:.0} s", results.answered, 4.0 * round.as_secs_f64());
    browser.wait_for("#connection", "Live");
    assert!(after.heap < before.heap * 1.5 + 4.0 * MIB, "{before:?}, {after:?}");
    // Each view that was opened keeps its elements.
    assert!(after.elements < before.elements * 2.0 + 3_000.0, "{before:?}, {after:?}");
}

/// Gives the page the events of a large cluster: 200 nodes, 1,000 apps and 10,000 requests per second.
const SYNTHETIC: &str = r#"
return import("/dashboard/store.js").then(async ({ apply, store }) => {
  const digits = "0123456789ABCDEFGHJKMNPQRSTVWXYZ";
  const ulid = (ms, number) => {
    let text = "";
    for (let rest = ms, i = 0; i < 10; i += 1, rest = Math.floor(rest / 32)) text = digits[rest % 32] + text;
    return text + String(number).padStart(16, "0");
  };
  const table = (count, row) => Object.fromEntries(Array.from({ length: count }, (_, index) => row(index)));
  const regions = [...store.regions.keys()];
  const name = (index) => `app-${index}`;
  const sums = { requests: 10, errors: 0, p50_ms: 2, p95_ms: 9 };
  if (!globalThis.requestCount) {
    globalThis.requestCount = 0;
    apply({
      at_ms: Date.now(),
      nodes: table(200, (index) => [index + 1, { name: `n-${index}`, region: regions[index % regions.length], alive: true }]),
      apps: table(1000, (index) => [name(index), { org: "personal" }]),
      machines: table(3000, (index) => [`m${index}`, { app: name(index % 1000), node: (index % 200) + 1, state: "started", healthy: true, cordoned: false, soft_limit: 20, hard_limit: 25 }]),
    }, false);
  }
  for (let message = 0; message < 40; message += 1) {
    const at = Date.now();
    const requests = Array.from({ length: 60 }, () => {
      const number = (globalThis.requestCount += 1);
      const hops = [{ node: (number % 200) + 1, end: "last" }];
      return { id: `${ulid(at, number)}-iad`, edge: 1, app: name(number % 1000), method: "GET", path: `/${number}`, status: 200, code: null, took_us: 900, machine: `m${number % 3000}`, hops };
    });
    const traffic = { period_ms: 1000, apps: table(300, (index) => [name(index), sums]), nodes: table(200, (index) => [index + 1, sums]), total: { ...sums, requests: 10000 }, in_flight: table(3000, (index) => [`m${index}`, (index + message) % 25]) };
    apply({ at_ms: at, requests, traffic }, false);
    await new Promise((resolve) => requestAnimationFrame(resolve));
  }
  return { requests: store.requests.length, seconds: store.seconds.length };
});
"#;

#[test]
fn page_of_a_large_busy_cluster_keeps_a_bounded_part() {
    crate::support::run_alone();
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("the dashboard of a large cluster", &reason),
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt"]);
    browser.open(&json_string(&cluster.up_output["dashboard"]));
    browser.wait_for("#connection", "Live");
    let rounds = (6.0 * scale()).ceil().max(3.0) as usize;
    let mut measured = Vec::new();
    for _ in 0..rounds {
        let before = metric(&metrics(&browser), "TaskDuration");
        let kept = browser.run(SYNTHETIC);
        let metrics = metrics(&browser);
        assert!(
            kept["requests"].as_u64().unwrap() <= MAX_REQUESTS
                && kept["seconds"].as_u64().unwrap() <= MAX_SECONDS,
            "{kept}"
        );
        let work = metric(&metrics, "TaskDuration") - before;
        measured.push((metric(&metrics, "JSHeapUsedSize") / MIB, metric(&metrics, "Nodes"), work));
    }
    for (round, (heap, elements, work)) in measured.iter().enumerate() {
        eprintln!(
            "dashboard: round {round}: {heap:.1} MiB, {elements} DOM nodes, {work:.2} s for 40 messages"
        );
    }
    // The lists are full after the third round.
    let full = measured[2];
    let last = measured[rounds - 1];
    assert!(last.0 < full.0 * 1.5 && last.1 < full.1 * 1.5, "{measured:?}");
}

#[test]
fn many_clients_can_watch_at_the_same_time() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let edges: Vec<SocketAddr> =
        cluster.node_names().iter().map(|node| cluster.dedicated_endpoint("hello", node)).collect();
    let resident =
        || cluster.node_names().iter().map(|node| memory(cluster.pid(node)).resident).collect::<Vec<_>>();
    let load = Load::start(&edges, rate(&edges, RATE), Traffic::Repeatable);
    let before = resident();
    let mut streams: Vec<_> = (0..STREAMS).map(|_| watch(&cluster)).collect();
    for _ in 0..(8.0 * scale()) as usize {
        streams.iter_mut().for_each(read_traffic);
    }
    let during = resident();
    drop(streams);
    let results = load.stop();
    eprintln!(
        "dashboard: {STREAMS} clients: nodes {before:?} → {during:?} bytes; {} requests, {} failed",
        results.answered,
        results.failed.len()
    );
    assert!(results.failed.is_empty());
    let grown = during.iter().sum::<u64>().saturating_sub(before.iter().sum());
    assert!(grown < STREAMS as u64 * MAX_STREAM_BYTES, "{before:?}, {during:?}");
}

/// Reads until the next sums of the traffic, which come once a second.
fn read_traffic(stream: &mut BufReader<TcpStream>) {
    let mut line = String::new();
    while !line.contains("\"traffic\"") {
        line.clear();
        assert!(stream.read_line(&mut line).unwrap() > 0, "the stream has ended");
    }
}

/// Opens the stream of the dashboard.
fn watch(cluster: &Cluster) -> BufReader<TcpStream> {
    let url = json_string(&cluster.up_output["api"]["url"]);
    let address = url.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let token = json_string(&cluster.up_output["api"]["token"]);
    write!(
        stream,
        "GET /skein/v1/events HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\n\r\n"
    )
    .unwrap();
    BufReader::new(stream)
}
