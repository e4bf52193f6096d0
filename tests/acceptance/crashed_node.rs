//! `wrk` sends requests through two edges while the node that answers them is killed.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use skein_clock::unix_us;

use crate::support::process::{ChildGuard, program};
use crate::support::{Cluster, Request, TIMEOUT, eventually, skipped};

const LOAD_SECONDS: u64 = 8;
/// The number of connections of each `wrk`, which limits the requests in flight.
const CONNECTIONS: u64 = 16;

/// The results of one `wrk` process.
#[derive(Debug, Default)]
struct WrkResults {
    /// Failed requests: wall clock in microseconds, status, and the proxy's error code.
    failed: Vec<(u64, u16, String)>,
    /// Answers by region: the region, their number, and the wall clock of the last one in microseconds.
    answered: Vec<(String, u64, u64)>,
    /// Socket errors: connect, read, write, timeout.
    sockets: [u64; 4],
    requests: u64,
    /// The longest response time, in microseconds.
    slowest: u64,
}

#[test]
fn requests_fail_for_at_most_one_second_after_a_node_is_killed() {
    crate::support::run_alone();
    let Some(wrk) = program("wrk") else { return skipped("wrk", "wrk is not installed") };
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "0"]);
    let edges = ["iad-1", "nrt-1"].map(|node| cluster.dedicated_endpoint("hello", node));
    for edge in edges {
        eventually("the node in lhr serves", TIMEOUT, || {
            let reply = Request::get(edge, "/").header("fly-prefer-region", "lhr").expect_success();
            if reply.field("region") == "lhr" { Ok(()) } else { Err(reply.field("region")) }
        });
    }
    let mut loads: Vec<(ChildGuard, std::path::PathBuf)> = Vec::new();
    for (index, edge) in edges.into_iter().enumerate() {
        let out = cluster.environment.path().join(format!("wrk-{index}.txt"));
        loads.push((load(&wrk, edge, &out), out));
    }
    eventually("half of the load is over", TIMEOUT, || {
        let running_for = running_time(loads[0].0.pid());
        if running_for > Duration::from_secs(LOAD_SECONDS / 2) { Ok(()) } else { Err(running_for) }
    });
    cluster.kill("lhr-1");
    let killed_us = unix_us();

    for ((mut load, out), node) in loads.into_iter().zip(["iad-1", "nrt-1"]) {
        let status = eventually("wrk ends", TIMEOUT, || load.0.try_wait().unwrap().ok_or("still running"));
        let text = std::fs::read_to_string(&out).unwrap();
        assert!(status.success(), "{text}");
        let results = parse(&text);
        eprintln!("{}", report(&results, killed_us));
        let lhr = results.answered.iter().find(|(region, _, _)| region == "lhr");
        assert!(
            lhr.is_some_and(|(_, count, _)| *count > 100),
            "the node in lhr served requests: {results:?}"
        );
        assert!(lhr.is_some_and(|(_, _, last)| *last < killed_us + 1_000_000), "{results:?}");
        let others = results.answered.iter().filter(|(region, _, last)| region != "lhr" && *last > killed_us);
        assert!(others.count() > 0, "other regions answer after the kill: {results:?}");
        let late: Vec<_> = results.failed.iter().filter(|(at, _, _)| *at > killed_us + 1_000_000).collect();
        assert!(late.is_empty(), "failed more than a second after the kill: {late:?}");
        let unexplained: Vec<_> = results.failed.iter().filter(|(_, _, code)| code == "none").collect();
        assert!(unexplained.is_empty(), "failures without the proxy's code: {unexplained:?}");
        // A response that has started when its Machine dies cannot be retried. The edge closes the
        // connection, so that the client does not mistake the part for the whole response, and counts it.
        let [connect, read, write, timeout] = results.sockets;
        assert_eq!([connect, write, timeout], [0; 3], "{results:?}");
        let truncated = cluster.metric_sum(node, "skein_edge_cut_off_count{") as u64;
        assert!(
            read <= truncated && read <= CONNECTIONS,
            "{read} broken connections, {truncated} counted: {results:?}"
        );
    }
}

fn load(wrk: &Path, edge: SocketAddr, out: &Path) -> ChildGuard {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/acceptance/load/record.lua");
    let file = std::fs::File::create(out).unwrap();
    let mut command = Command::new(wrk);
    command.args([
        "-t1",
        &format!("-c{CONNECTIONS}"),
        &format!("-d{LOAD_SECONDS}s"),
        "--timeout",
        "10s",
        "--latency",
        "-s",
        script,
    ]);
    command.args(["-H", "fly-prefer-region: lhr", &format!("http://{edge}/")]);
    ChildGuard::start(command.stdin(Stdio::null()).stdout(file).stderr(Stdio::null()))
}

/// Returns how long a process has been running.
fn running_time(pid: u32) -> Duration {
    let ticks = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .ok()
        .and_then(|stat| stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse::<u64>().ok());
    let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
    let uptime: f64 = uptime.split(' ').next().unwrap().parse().unwrap();
    // The kernel reports the start time in hundredths of a second since boot.
    Duration::from_secs_f64((uptime - ticks.map_or(0.0, |ticks| ticks as f64 / 100.0)).max(0.0))
}

fn parse(text: &str) -> WrkResults {
    let mut results = WrkResults::default();
    for line in text.lines() {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let number = |index: usize| words.get(index).and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
        match words.first().copied() {
            Some("failed") => {
                results.failed.push((
                    number(1),
                    number(2) as u16,
                    words.get(3).unwrap_or(&"none").to_string(),
                ));
            }
            Some("answered") => results.answered.push((words[1].to_owned(), number(2), number(3))),
            Some("sockets") => results.sockets = [number(1), number(2), number(3), number(4)],
            Some("requests") if words.len() > 5 => {
                (results.requests, results.slowest) = (number(1), number(5))
            }
            _ => {}
        }
    }
    results
}

/// Formats the results for the test's output.
fn report(results: &WrkResults, killed: u64) -> String {
    let mut codes = std::collections::BTreeMap::<&str, usize>::new();
    for (_, _, code) in &results.failed {
        *codes.entry(code).or_default() += 1;
    }
    let last = results.failed.iter().map(|(at, _, _)| at.saturating_sub(killed) / 1000).max();
    format!(
        "{} requests, {} failed {codes:?}, the last {last:?} ms after the kill; slowest {} ms",
        results.requests,
        results.failed.len(),
        results.slowest / 1000
    )
}
