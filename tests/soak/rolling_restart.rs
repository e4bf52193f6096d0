//! Nodes and Machines restart one after the other under load.

use std::net::SocketAddr;

use crate::load::{Load, Traffic, rate};
use crate::scale;
use crate::support::{Cluster, now};

/// Requests per second, for all edges together.
const RATE: f64 = 500.0;
/// The number of node restarts at scale 1.
const ROUNDS: f64 = 5.0;

#[test]
fn no_request_fails_while_nodes_and_machines_restart_one_after_the_other() {
    let rounds = (ROUNDS * scale()).ceil() as usize;
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "0"]);
    let nodes = cluster.node_names();
    let machines: Vec<String> =
        ["iad", "lhr", "nrt"].iter().map(|region| cluster.machines_in("hello", region)[0].clone()).collect();
    let edges: Vec<SocketAddr> = nodes.iter().map(|node| cluster.dedicated_endpoint("hello", node)).collect();
    let rate = rate(&edges, RATE);
    let began = now();
    let load = Load::start(&edges, rate, Traffic::All);
    for round in 0..rounds {
        let index = round % nodes.len();
        let node = &nodes[round % nodes.len()];
        load.phase(format!("round {round}, {node} drains"));
        load.withdraw(index);
        cluster.skein(&["node", "drain", node]).expect_success();
        load.phase(format!("round {round}, {node} restarts"));
        cluster.skein(&["node", "restart", node]).expect_success();
        load.announce(index);
        let machine = &machines[(round + 1) % machines.len()];
        load.phase(format!("round {round}, Machine {machine} restarts"));
        cluster.skein(&["machines", "restart", machine]).expect_success();
        let elapsed_s = now().saturating_duration_since(began).as_secs_f64();
        eprintln!(
            "rolling restart: round {} of {rounds} at {elapsed_s:.1} s, {} failed",
            round + 1,
            load.failed()
        );
    }
    let results = load.stop();
    let elapsed_s = now().saturating_duration_since(began).as_secs_f64();
    eprintln!(
        "rolling restart: {rounds} nodes and {rounds} Machines restarted in {elapsed_s:.1} s; {} requests at {rate:.0}/s, {} delayed, {} failed",
        results.answered,
        results.delayed,
        results.failed.len()
    );
    eprintln!(
        "rolling restart: {} connections opened, {} closed by `Connection: close`, {} found closed, {} requests retried",
        results.opened, results.closed_by_header, results.found_closed, results.retried
    );
    eprintln!(
        "rolling restart: {} WebSockets opened, {} closed with 1012, {} messages echoed",
        results.web_sockets, results.restarted, results.echoed
    );
    let [p50, p99, p999, slowest] = [0.5, 0.99, 0.999, 1.0].map(|share| results.quantile(share));
    eprintln!(
        "rolling restart: p50 {p50:.1} ms, p99 {p99:.1} ms, p99.9 {p999:.1} ms, slowest {slowest:.1} ms"
    );
    let first: Vec<_> = results.failed.iter().take(20).collect();
    assert!(first.is_empty(), "{} requests failed, the first of them: {first:#?}", results.failed.len());
    assert!(results.restarted >= rounds as u64, "drained edges close their WebSockets");
    assert!(results.closed_by_header >= rounds as u64, "drained edges announce the end of their connections");
}
