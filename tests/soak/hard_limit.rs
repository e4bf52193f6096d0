//! Five edges send more requests to one Machine than its hard limit allows. The Machine must never exceed its
//! limit, no request may fail, and queued requests must not be sent to the full Machine repeatedly.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::scale;
use crate::servers::Servers;
use crate::support::{Cluster, Request, TIMEOUT, eventually, now};

const EDGES: usize = 5;
const HARD_LIMIT: usize = 10;
const HOLD: Duration = Duration::from_millis(200);
/// The number of clients of each edge, each with one request in flight: together four times the hard limit.
const CLIENTS: usize = 8;
/// The number of requests of each client at scale 1.
const REQUESTS_PER_CLIENT: f64 = 10.0;
/// The number of requests whose explanation is read.
const EXPLAINED_REQUESTS: usize = 50;
/// The average number of times that the Machine's node may refuse a request because the Machine is full.
const MAX_AVERAGE_REFUSALS: usize = 2;

#[test]
fn machine_filled_by_five_edges_stays_within_its_hard_limit() {
    let requests_per_client = (REQUESTS_PER_CLIENT * scale()).ceil() as usize;
    let cluster = Cluster::up(&["--regions", "iad:5", "--no-demo", "--trace-sample", "0"]);
    let servers = Servers::start(1, HOLD);
    let settings =
        json!({"concurrency": {"type": "requests", "soft_limit": HARD_LIMIT, "hard_limit": HARD_LIMIT}});
    servers.deploy(&cluster, "narrow", "iad", &settings);
    let edges: Vec<_> =
        cluster.node_names().iter().map(|node| cluster.dedicated_endpoint("narrow", node)).collect();
    assert_eq!(edges.len(), EDGES);
    for edge in &edges {
        eventually("each edge knows the Machine", TIMEOUT, || match Request::get(*edge, "/").send() {
            Ok(reply) if reply.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    let count = &servers.counts()[0];
    let failed = Mutex::new(Vec::new());
    let response_times_ms = Mutex::new(Vec::new());
    let ids = Mutex::new(Vec::new());
    let waited = AtomicUsize::new(0);
    let began = now();
    std::thread::scope(|scope| {
        for edge in edges.iter().flat_map(|edge| [*edge; CLIENTS]) {
            let failed = &failed;
            let response_times_ms = &response_times_ms;
            let ids = &ids;
            let waited = &waited;
            scope.spawn(move || {
                for _ in 0..requests_per_client {
                    let sent_at = now();
                    match Request::get(edge, "/").timeout(TIMEOUT * 4).send() {
                        Ok(reply) if reply.status == 200 => {
                            let time = now().saturating_duration_since(sent_at);
                            waited.fetch_add(usize::from(time > 2 * HOLD), Ordering::Relaxed);
                            response_times_ms.lock().unwrap().push(time.as_secs_f64() * 1e3);
                            ids.lock().unwrap().extend(reply.header("fly-request-id").map(str::to_owned));
                        }
                        other => failed.lock().unwrap().push(format!("{other:?}")),
                    }
                }
            });
        }
    });
    let all = EDGES * CLIENTS * requests_per_client;
    let seconds = now().saturating_duration_since(began).as_secs_f64();
    let failed = failed.into_inner().unwrap();
    let mut response_times_ms = response_times_ms.into_inner().unwrap();
    let ids = ids.into_inner().unwrap();
    response_times_ms.sort_by(f64::total_cmp);
    let quantile = |share: f64| {
        response_times_ms
            .get((response_times_ms.len() as f64 * share) as usize)
            .or(response_times_ms.last())
            .copied()
    };
    let capacity = HARD_LIMIT as f64 / HOLD.as_secs_f64();
    eprintln!(
        "hard limit: {all} requests in {seconds:.1} s, {:.0} % of the Machine's capacity; at most {} in flight; p50 {:.0} ms, p99 {:.0} ms; {} waited",
        100.0 * all as f64 / seconds / capacity,
        count.maximum(),
        quantile(0.5).unwrap_or_default(),
        quantile(0.99).unwrap_or_default(),
        waited.load(Ordering::Relaxed),
    );
    assert!(failed.is_empty(), "{} of {all} failed, such as {:#?}", failed.len(), failed.first());
    assert_eq!(count.maximum(), HARD_LIMIT, "the Machine reached its limit and never exceeded it");
    assert!(waited.load(Ordering::Relaxed) > 0, "some requests were queued");
    assert_few_refusals(&cluster, &ids);
}

/// Asserts that the Machine's node did not refuse the newest of these requests too often.
fn assert_few_refusals(cluster: &Cluster, ids: &[String]) {
    let newest: Vec<_> = ids.iter().rev().take(EXPLAINED_REQUESTS).collect();
    let refused = newest.iter().map(|id| {
        let explanation: Value = cluster.skein_json(&["explain", id, "--json"]);
        explanation["steps"].as_array().unwrap().iter().filter(|step| step["step"] == "failed").count()
    });
    let refused: Vec<usize> = refused.collect();
    let sum = refused.iter().sum::<usize>();
    let max = refused.iter().max().unwrap();
    eprintln!("hard limit: {sum} refusals of {} requests, at most {max} of one", refused.len());
    assert!(
        sum <= MAX_AVERAGE_REFUSALS * refused.len(),
        "queued requests wait for a free slot instead of retrying: {refused:?}"
    );
}
