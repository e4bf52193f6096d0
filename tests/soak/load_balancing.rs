//! Slow requests are spread evenly over two running Machines below their soft limit, and no further Machine
//! is started.

use std::sync::Mutex;
use std::time::Duration;

use serde_json::json;

use crate::scale;
use crate::servers::Servers;
use crate::support::{Cluster, Request, TIMEOUT, eventually, now};

/// The number of Machines, and how many of them run.
const MACHINES: usize = 8;
const RUNNING: usize = 2;
const SOFT_LIMIT: usize = 20;
/// The average number of requests in flight, less than the soft limits of two Machines together.
const AVERAGE_IN_FLIGHT: f64 = 30.0;
const HOLD: Duration = Duration::from_millis(500);
/// The measured seconds at scale 1, after the warm-up.
const SECONDS: f64 = 10.0;
const WARM_UP: f64 = 5.0;
/// The maximum ratio between the average requests in flight of the two Machines, in each second.
const MAX_RATIO: f64 = 1.5;

#[test]
fn requests_are_spread_evenly_below_the_soft_limit() {
    let seconds = (SECONDS * scale()).ceil();
    let cluster = Cluster::up(&["--regions", "iad:2", "--no-demo", "--trace-sample", "0"]);
    let servers = Servers::start(MACHINES, HOLD);
    let settings = json!({
        "autostart": true, "autostop": "off",
        "concurrency": {"type": "requests", "soft_limit": SOFT_LIMIT, "hard_limit": 35},
    });
    let ids = servers.deploy(&cluster, "held", "iad", &settings);
    let stopped: Vec<&str> = ids[RUNNING..].iter().map(String::as_str).collect();
    cluster.skein(&[&["machines", "stop"], &stopped[..]].concat()).expect_success();
    let edges: Vec<_> =
        cluster.node_names().iter().map(|node| cluster.dedicated_endpoint("held", node)).collect();
    for edge in &edges {
        eventually("each edge knows the app", TIMEOUT, || match Request::get(*edge, "/").send() {
            Ok(reply) if reply.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    let before: Vec<usize> = servers.counts().iter().map(|count| count.total()).collect();

    let interval = HOLD.div_f64(AVERAGE_IN_FLIGHT);
    let all = ((WARM_UP + seconds) / interval.as_secs_f64()) as u32;
    let failed = Mutex::new(Vec::new());
    // For each second: the number of samples, and the sum of the requests in flight of each Machine.
    let mut samples = vec![(0u32, [0usize; RUNNING]); (WARM_UP + seconds) as usize];
    std::thread::scope(|scope| {
        let began = now();
        for number in 0..all {
            // The load does not wait for earlier responses.
            std::thread::sleep((began + interval * number).saturating_duration_since(now()));
            let edge = edges[number as usize % edges.len()];
            let failed = &failed;
            scope.spawn(move || match Request::get(edge, "/").send() {
                Ok(reply) if reply.status == 200 => {}
                other => failed.lock().unwrap().push(format!("{other:?}")),
            });
            let second = now().saturating_duration_since(began).as_secs() as usize;
            if let Some((sample_count, sums)) = samples.get_mut(second) {
                *sample_count += 1;
                sums.iter_mut().zip(servers.counts()).for_each(|(sum, count)| *sum += count.now());
            }
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{} of {all} failed: {:#?}", failed.len(), failed.first());
    let mut worst: f64 = 1.0;
    for (second, (sample_count, sums)) in
        samples.iter().enumerate().filter(|(_, (sample_count, _))| *sample_count > 0)
    {
        let [one, other] = sums.map(|sum| sum as f64 / f64::from(*sample_count));
        let ratio = one.max(other) / one.min(other);
        eprintln!("load balancing: second {second}: {one:.1} and {other:.1} in flight, ratio {ratio:.2}");
        if second >= WARM_UP as usize {
            worst = worst.max(ratio);
        }
    }
    let maxima: Vec<usize> = servers.counts().iter().map(|count| count.maximum()).collect();
    eprintln!(
        "load balancing: {all} requests, the worst ratio of a second is {worst:.2}, at most {maxima:?} in flight"
    );
    assert!(worst <= MAX_RATIO, "{worst:.2}");
    assert!(maxima[..RUNNING].iter().all(|maximum| *maximum > 1), "both Machines got requests: {maxima:?}");
    if maxima[..RUNNING].iter().all(|maximum| *maximum >= SOFT_LIMIT) {
        eprintln!(
            "load balancing: this host is so slow that both reached their soft limit, so a third may start"
        );
        return;
    }
    for (count, before) in servers.counts().iter().zip(before).skip(RUNNING) {
        assert_eq!(count.total(), before, "a stopped Machine gets no requests");
    }
    let machines = cluster.machines("held");
    let state_of = |id: &str| machines.iter().find(|machine| machine["id"] == *id).unwrap()["state"].clone();
    assert!(stopped.iter().all(|id| state_of(id) == "stopped"), "no third Machine was started: {machines:?}");
}
