//! Many simultaneous requests for stopped Machines. The edges must start no more Machines than the load
//! needs, no request may fail, and none may wait much longer than a start takes. The same requests to running
//! Machines serve as the baseline.

use std::net::SocketAddr;
use std::sync::{Barrier, Mutex};

use crate::support::cluster::{SKEIN, json_string};
use crate::support::{Cluster, Request, TIMEOUT, eventually, now};
use crate::{explain, scale};

const MACHINES: usize = 5;
/// The number of requests at scale 1, for all edges together. At most four times as many are sent.
const REQUESTS: f64 = 250.0;
/// The duration of each request, long enough that all are in flight together.
const HOLD_MS: u64 = 2_000;
/// The minimum time until an app listens, in seconds.
const BOOT_SECONDS: u32 = 5;
/// The share by which the waiting time may exceed the slowest start.
const MAX_EXTRA_WAIT: f64 = 0.2;

#[test]
fn request_burst_starts_no_more_machines_than_needed() {
    // It compares two times, and other tests that keep the disk busy would lengthen only one of them.
    crate::support::run_alone();
    let requests = (REQUESTS * scale().min(4.0)).ceil() as usize;
    // The load needs three Machines.
    let soft = requests * 2 / 5;
    let cluster = Cluster::up(&["--regions", "iad:5", "--no-demo", "--trace-sample", "0"]);
    let config = cluster.environment.path().join("fly.toml");
    // Autostop is off, so only the requests and the test start or stop Machines.
    let toml = format!(
        "app = \"herd\"\nprimary_region = \"iad\"\n[http_service]\n\
         [http_service.concurrency]\ntype = \"requests\"\nsoft_limit = {soft}\n"
    );
    std::fs::write(&config, toml).unwrap();
    let regions = ["iad"; MACHINES].join(",");
    let command = format!("sleep {BOOT_SECONDS}; exec {SKEIN} hello");
    let config = config.to_str().unwrap();
    cluster
        .skein(&["deploy", "-c", config, "--regions", &regions, "--", "sh", "-c", &command])
        .expect_success();
    let ids: Vec<String> =
        cluster.machines("herd").iter().map(|machine| json_string(&machine["id"])).collect();
    assert_eq!(ids.len(), MACHINES);
    let edges: Vec<SocketAddr> =
        cluster.node_names().iter().map(|node| cluster.dedicated_endpoint("herd", node)).collect();
    for edge in &edges {
        eventually("each edge knows the app", TIMEOUT, || match Request::get(*edge, "/").send() {
            Ok(reply) if reply.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    let needed = requests.div_ceil(soft).min(MACHINES);
    let mut running_p99 = 0.0;
    for running in [MACHINES, 1, 0] {
        let mut stop = vec!["machines", "stop"];
        stop.extend(ids[running..].iter().map(String::as_str));
        if running < MACHINES {
            cluster.skein(&stop).expect_success();
        }
        let before = start_count(&cluster);
        let waits = send_burst(&cluster, &edges, requests);
        let at = |share: f64| &waits[((waits.len() as f64 * share) as usize).min(waits.len() - 1)];
        let quantile = |share: f64| at(share).ms;
        let started = start_count(&cluster) - before;
        let machines = cluster.machines("herd");
        let slowest = machines.iter().filter_map(|machine| machine["start_ms"].as_f64()).fold(0.0, f64::max);
        eprintln!(
            "autostart burst: {requests} requests with {running} of {MACHINES} Machines running: {started} started, {needed} needed in all; beyond their {HOLD_MS} ms p50 {:.0} ms, p99 {:.0} ms, slowest {:.0} ms; the slowest start {slowest:.0} ms",
            quantile(0.5),
            quantile(0.99),
            quantile(1.0),
        );
        if running == MACHINES {
            assert_eq!(started, 0);
            running_p99 = quantile(0.99);
            continue;
        }
        assert!(started + running <= needed, "{started} started beside {running}, {needed} needed");
        assert!(started + running > 0);
        assert!(slowest >= f64::from(BOOT_SECONDS) * 1e3, "the requests waited for a start");
        let max_wait = running_p99 + slowest * (1.0 + MAX_EXTRA_WAIT);
        assert!(
            quantile(0.99) <= max_wait,
            "p99 is {:.0} ms, above {max_wait:.0} ms:\n{}",
            quantile(0.99),
            cluster.skein(&["explain", &at(0.99).request_id]).stdout
        );
    }
}

/// Returns how often the proxy has started one of the app's Machines.
fn start_count(cluster: &Cluster) -> usize {
    let machines = cluster.machines("herd");
    let events = machines.iter().flat_map(|machine| machine["events"].as_array().unwrap());
    events.filter(|event| event["source"] == "proxy" && event["status"] == "starting").count()
}

/// How long a request took beyond [`HOLD_MS`].
struct Wait {
    ms: f64,
    request_id: String,
}

/// Sends all requests at once. Returns their waits, the shortest first.
fn send_burst(cluster: &Cluster, edges: &[SocketAddr], requests: usize) -> Vec<Wait> {
    let ready = Barrier::new(requests);
    let waits = Mutex::new(Vec::new());
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for number in 0..requests {
            let edge = edges[number % edges.len()];
            let ready = &ready;
            let waits = &waits;
            let failed = &failed;
            scope.spawn(move || {
                ready.wait();
                let sent_at = now();
                let request = Request::get(edge, &format!("/slow?ms={HOLD_MS}")).timeout(TIMEOUT * 4);
                match request.send() {
                    Ok(reply) if reply.status == 200 => {
                        let ms = now().saturating_duration_since(sent_at).as_secs_f64() * 1e3;
                        let request_id = reply.header("fly-request-id").unwrap().to_owned();
                        waits.lock().unwrap().push(Wait { ms: ms - HOLD_MS as f64, request_id });
                    }
                    Ok(reply) => failed.lock().unwrap().push(reply.text()),
                    Err(error) => failed.lock().unwrap().push(error.to_string()),
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    if let Some(one) = failed.first() {
        panic!("{} of {requests} failed, such as {}", failed.len(), explain(cluster, one));
    }
    let mut waits = waits.into_inner().unwrap();
    waits.sort_by(|a, b| a.ms.total_cmp(&b.ms));
    waits
}
