//! An app answers every request with a replay to a region that has failed. The retries must stay within their
//! budget, the requests must fail fast, and other apps must not be affected.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http_body_util::Full;
use hyper::Response;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::connection::{Connection, RequestError};
use crate::load::{Load, Traffic, rate};
use crate::scale;
use crate::servers::Servers;
use crate::support::{Cluster, Request, TIMEOUT, eventually, now};

/// Requests per second, for both edges together.
const RATE: f64 = 2_000.0;
/// The duration in seconds at scale 1.
const SECONDS: f64 = 4.0;
/// Requests per second of another app during the test.
const OTHER_APP_RATE: f64 = 20.0;
/// The retries that an app may cause, as a share of its requests.
const RETRY_BUDGET: f64 = 0.2;
/// The retries that are allowed in addition to [`RETRY_BUDGET`]. Each of the two edges may send ten retries,
/// each to another node and back, and four probes per second through a node until that node counts as dead.
const RETRY_ALLOWANCE: f64 = 80.0;
/// The minimum share of requests with the expected answer. A busy host may drop some connections.
const MIN_EXPECTED_SHARE: f64 = 0.9;

#[test]
fn replays_to_a_dead_region_stay_within_the_retry_budget() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "0"]);
    let far = Servers::start(1, Duration::ZERO);
    far.deploy(&cluster, "far", "lhr", &json!({}));
    let sources = Servers::with_handler(2, Duration::ZERO, |request| {
        if request.headers().contains_key("fly-replay-failed") {
            return Response::builder().status(418).body(Full::default()).unwrap();
        }
        let fallback = if request.uri().path() == "/fallback" { ";fallback=force_self" } else { "" };
        let instruction = format!("app=far;region=lhr{fallback}");
        Response::builder().header("fly-replay", instruction).body(Full::default()).unwrap()
    });
    sources.deploy(&cluster, "stormy", "iad", &json!({}));
    let nodes = ["iad-1", "nrt-1"];
    let edges = nodes.map(|node| cluster.dedicated_endpoint("stormy", node));
    for edge in edges {
        eventually("replays arrive", TIMEOUT, || match Request::get(edge, "/").send() {
            Ok(reply) if reply.text() == "done\n" => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    let other_app = cluster.dedicated_endpoint("hello", "iad-1");
    // The rate is measured without latency between regions. A replayed request costs as much as two requests.
    let rate = rate(&[other_app], 2.0 * RATE) / 2.0;
    cluster.skein(&["chaos", "inject", "kill", "lhr-1"]).expect_success();
    // With a fallback, the app receives each request twice.
    for (path, each) in [("/", 1), ("/fallback", 2)] {
        let rate = rate / each as f64;
        let app_requests = || sources.counts().iter().map(|count| count.total()).sum::<usize>();
        let retries =
            || nodes.map(|node| cluster.metric_sum(node, "skein_edge_retries_count")).iter().sum::<f64>();
        let before = (app_requests(), retries());
        let others = Load::start(&[other_app], OTHER_APP_RATE, Traffic::Repeatable);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let results = runtime.block_on(send_replayed_requests(edges, path, rate, SECONDS * scale()));
        let others = others.stop();
        let app_requests = app_requests() - before.0;
        let retries = retries() - before.1;
        let requests = results.response_times_ms.len();
        eprintln!(
            "failed region: {requests} requests to {path} at {rate:.0}/s, at most {} in flight: {:?}; p50 {:.0} ms, p99 {:.0} ms; the app got {app_requests} requests; {retries} retries; another app's p99 {:.0} ms",
            results.max_in_flight,
            results.answers,
            results.quantile(0.5),
            results.quantile(0.99),
            others.quantile(0.99),
        );
        let expected = if path == "/" { "502 pu03" } else { "418" };
        let answered = results.answers.get(expected).copied().unwrap_or_default();
        assert!(answered as f64 >= requests as f64 * MIN_EXPECTED_SHARE, "{:?}", results.answers);
        let max_retries = requests as f64 * RETRY_BUDGET + RETRY_ALLOWANCE;
        assert!(
            app_requests as f64 <= (each * requests) as f64 + max_retries,
            "the app got {app_requests} requests for {requests} of its clients"
        );
        assert!(retries <= max_retries, "{retries} retries of {requests} requests");
        assert!(others.failed.is_empty(), "{:#?}", others.failed);
    }
}

#[derive(Debug, Default)]
struct ReplayResults {
    /// The number of answers by status and `skein-error`.
    answers: BTreeMap<String, usize>,
    /// Response times in milliseconds, sorted.
    response_times_ms: Vec<f64>,
    max_in_flight: usize,
}

impl ReplayResults {
    fn record(&mut self, answer: Result<(String, Duration), RequestError>) {
        let (answer, response_time) = answer.unwrap_or_else(|broken| (format!("{broken:?}"), Duration::ZERO));
        *self.answers.entry(answer).or_default() += 1;
        self.response_times_ms.push(response_time.as_secs_f64() * 1e3);
    }

    fn quantile(&self, share: f64) -> f64 {
        self.response_times_ms
            [((self.response_times_ms.len() as f64 * share) as usize).min(self.response_times_ms.len() - 1)]
    }
}

/// An edge's address and the idle connections to it.
struct Edge(SocketAddr, Mutex<Vec<Connection>>);

impl Edge {
    /// Sends a request. Returns its status with `skein-error`, and the response time.
    async fn ask(&self, path: &str, number: u64) -> Result<(String, Duration), RequestError> {
        let sent_at = now();
        let idle = self.1.lock().unwrap().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => Connection::open(self.0).await.map_err(RequestError::Reset)?,
        };
        let answer = connection.send_get(path, number).await?;
        let response_time = now().saturating_duration_since(sent_at);
        if !answer.is_last() {
            self.1.lock().unwrap().push(connection);
        }
        let code = answer.header("skein-error").map(|code| format!(" {code}"));
        Ok((format!("{}{}", answer.status(), code.unwrap_or_default()), response_time))
    }
}

/// Sends requests at a fixed rate, without waiting for earlier responses.
async fn send_replayed_requests(
    edges: [SocketAddr; 2],
    path: &'static str,
    rate: f64,
    seconds: f64,
) -> ReplayResults {
    let edges = Arc::new(edges.map(|edge| Edge(edge, Mutex::default())));
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / rate));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut results = ReplayResults::default();
    let mut requests = JoinSet::new();
    for number in 0..(rate * seconds) as usize {
        ticks.tick().await;
        while let Some(answer) = requests.try_join_next() {
            results.record(answer.unwrap());
        }
        let edges = Arc::clone(&edges);
        requests.spawn(async move { edges[number % edges.len()].ask(path, number as u64).await });
        results.max_in_flight = results.max_in_flight.max(requests.len());
    }
    while let Some(answer) = requests.join_next().await {
        results.record(answer.unwrap());
    }
    results.response_times_ms.sort_by(f64::total_cmp);
    results
}
