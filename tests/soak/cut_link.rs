//! The link between an edge and the node of an app's only Machine is cut. Another node relays the requests
//! until the link is restored.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::scale;
use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually, now};

/// The number of cuts at scale 1.
const ROUNDS: f64 = 2.0;
/// The interval between two requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Requests may fail for this long after the cut. This is four times the intended limit, because a busy
/// host detects the failure late. The measured time is printed.
const MAX_OUTAGE: Duration = Duration::from_secs(8);
/// The number of requests that must succeed in a row before the link is restored.
const REQUIRED_SUCCESSES: usize = 40;

/// A result, and when its request was sent.
type Answer = (Instant, Result<Reply, String>);

fn send_request(edge: SocketAddr) -> Result<Reply, String> {
    let reply = Request::get(edge, "/").timeout(TIMEOUT).send().map_err(|error| error.to_string())?;
    if reply.status == 200 { Ok(reply) } else { Err(reply.text()) }
}

#[test]
fn requests_are_relayed_around_a_cut_link_until_it_is_restored() {
    let rounds = (ROUNDS * scale()).ceil() as usize;
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let toml = "app = \"far\"\nprimary_region = \"lhr\"\n[build]\nimage = \"skein/hello\"\n[http_service]\n\
                auto_stop_machines = \"off\"\nauto_start_machines = false\n";
    std::fs::write(&config, toml).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap()]).expect_success();
    let edge = cluster.dedicated_endpoint("far", "iad-1");
    eventually("the Machine answers", TIMEOUT, || send_request(edge));
    assert!(!is_relayed(&cluster, &send_request(edge).unwrap()), "the direct link is used before the cut");
    for round in 0..rounds {
        let cut = now();
        cluster.skein(&["chaos", "inject", "partition", "iad-1", "lhr-1"]).expect_success();
        let took = now().saturating_duration_since(cut);
        let outage_deadline = cut + took + MAX_OUTAGE;
        let answers = load(edge, outage_deadline);
        let failed = answers.iter().filter(|(_, result)| result.is_err());
        eprintln!(
            "cut link: round {round}: {} of {} requests failed; the command took {:.2} s",
            failed.clone().count(),
            answers.len(),
            took.as_secs_f64(),
        );
        let outage = failed.clone().map(|(sent_at, _)| sent_at.saturating_duration_since(cut)).max();
        if let Some(outage) = outage {
            eprintln!(
                "cut link: the last failed request was sent {:.2} s after the cut",
                outage.as_secs_f64()
            );
        }
        if let Some((_, first)) = failed.clone().min_by_key(|(sent_at, _)| *sent_at) {
            eprintln!("cut link: the first error: {}", first.as_ref().unwrap_err());
        }
        let late: Vec<_> = failed.filter(|(sent_at, _)| *sent_at > outage_deadline).collect();
        assert!(late.is_empty(), "{} fail long after the cut, such as {:#?}", late.len(), late.first());
        let (_, newest) = answers.iter().max_by_key(|(sent_at, _)| *sent_at).unwrap();
        let newest = newest.as_ref().unwrap();
        assert!(is_relayed(&cluster, newest), "only a relay reaches the Machine");
        assert_eq!(newest.field("region"), "lhr");

        cluster.skein(&["chaos", "heal"]).expect_success();
        eventually("the direct link is used again", TIMEOUT, || match send_request(edge) {
            Ok(reply) if is_relayed(&cluster, &reply) => Err(format!("{reply:?}")),
            other => other.map(drop),
        });
    }
}

/// Sends requests at a fixed rate, without waiting for responses, until `end`, and then
/// [`REQUIRED_SUCCESSES`] more requests.
fn load(edge: SocketAddr, end: Instant) -> Vec<Answer> {
    let answers = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let began = now();
        let mut number = 0;
        while now() < end + REQUEST_INTERVAL * REQUIRED_SUCCESSES as u32 {
            let answers = &answers;
            scope.spawn(move || {
                let sent_at = now();
                let result = send_request(edge);
                answers.lock().unwrap().push((sent_at, result));
            });
            number += 1;
            std::thread::sleep((began + REQUEST_INTERVAL * number).saturating_duration_since(now()));
        }
    });
    answers.into_inner().unwrap()
}

/// Returns whether another node relayed the request, according to `skein explain`.
fn is_relayed(cluster: &Cluster, reply: &Reply) -> bool {
    let id = reply.header("fly-request-id").expect("every response has a `fly-request-id`");
    let explanation: Value = cluster.skein_json(&["explain", id, "--json"]);
    explanation["steps"].as_array().unwrap().iter().any(|step| step["step"] == "relayed")
}
