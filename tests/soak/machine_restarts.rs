//! Three Machines are stopped, started, restarted, cordoned and killed in turn under load. No repeatable
//! request may fail.

use std::net::SocketAddr;

use crate::load::{Load, Traffic, rate};
use crate::support::process::{pids_with_env, signal};
use crate::support::{Cluster, TIMEOUT, eventually, now};
use crate::{explain, scale};

/// Requests per second, for all edges together.
const RATE: f64 = 500.0;
/// The number of rounds at scale 1. Each round includes every operation.
const ROUNDS: f64 = 5.0;

#[test]
fn no_request_fails_while_machines_restart_or_are_cordoned_or_killed() {
    let rounds = (ROUNDS * scale()).ceil() as usize;
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "0"]);
    let nodes = cluster.node_names();
    let machines: Vec<String> =
        ["iad", "lhr", "nrt"].iter().map(|region| cluster.machines_in("hello", region)[0].clone()).collect();
    let edges: Vec<SocketAddr> = nodes.iter().map(|node| cluster.dedicated_endpoint("hello", node)).collect();
    let rate = rate(&edges, RATE);
    let began = now();
    let load = Load::start(&edges, rate, Traffic::Repeatable);
    let run_command = |round: usize, verb: &str, machine: &str| {
        load.phase(format!("round {round}, {verb} {machine}"));
        cluster.skein(&["machines", verb, machine]).expect_success();
    };
    for round in 0..rounds {
        let before = load.failed();
        let machine_at = |step: usize| &machines[(round + step) % machines.len()];
        // Each command returns when the Machine has reached its state, and the next command follows at once.
        run_command(round, "stop", machine_at(0));
        run_command(round, "start", machine_at(0));
        machines.iter().for_each(|machine| run_command(round, "restart", machine));
        run_command(round, "cordon", machine_at(1));
        run_command(round, "uncordon", machine_at(1));
        load.phase(format!("round {round}, SIGKILL {}", machine_at(2)));
        kill(machine_at(2));
        let elapsed_s = now().saturating_duration_since(began).as_secs_f64();
        let failed = load.failed() - before;
        eprintln!("machine restarts: round {} of {rounds} at {elapsed_s:.1} s, {failed} failed", round + 1);
        load.failures(before)
            .iter()
            .for_each(|failure| eprintln!("machine restarts: {}", explain(&cluster, failure)));
    }
    let results = load.stop();
    let elapsed_s = now().saturating_duration_since(began).as_secs_f64();
    eprintln!(
        "machine restarts: {rounds} rounds in {elapsed_s:.1} s; {} requests at {rate:.0}/s, {} delayed, {} failed, {} retried",
        results.answered,
        results.delayed,
        results.failed.len(),
        results.retried
    );
    let [p50, p99, p999, slowest] = [0.5, 0.99, 0.999, 1.0].map(|share| results.quantile(share));
    eprintln!(
        "machine restarts: p50 {p50:.1} ms, p99 {p99:.1} ms, p99.9 {p999:.1} ms, slowest {slowest:.1} ms"
    );
    let first: Vec<_> = results.failed.iter().take(20).collect();
    assert!(first.is_empty(), "{} requests failed, the first of them: {first:#?}", results.failed.len());
    assert!(results.answered as f64 > rate * elapsed_s / 2.0, "the load continues all the time");
}

/// Kills the process of a Machine, as the kernel does when memory runs out, and waits for a new process.
fn kill(machine: &str) {
    let before = pids_with_env("FLY_MACHINE_ID", machine);
    assert!(!before.is_empty(), "{machine} runs");
    before.iter().for_each(|pid| signal(*pid, "KILL"));
    eventually("the restart policy starts the Machine again", TIMEOUT, || {
        let after = pids_with_env("FLY_MACHINE_ID", machine);
        let is_new = !after.is_empty() && after.iter().all(|pid| !before.contains(pid));
        if is_new { Ok(()) } else { Err(after) }
    });
}
