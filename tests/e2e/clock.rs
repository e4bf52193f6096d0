//! Tests of nodes whose wall clocks are changed while they run.

use std::path::{Path, PathBuf};

use skein_clock::unix_ms;
use skein_cluster::identity::{Identity, expires_at_ms};

use crate::support::cluster::{COMMAND_TIMEOUT, SKEIN, TestEnvironment, json_string};
use crate::support::process::run;
use crate::support::{Cluster, Request, TIMEOUT, skipped};

/// Finds the library of Debian's package `faketime`, which changes the time that a program reads.
fn library() -> Option<PathBuf> {
    let directories = std::fs::read_dir("/usr/lib").ok()?;
    let mut libraries =
        directories.map(|directory| directory.unwrap().path().join("faketime/libfaketimeMT.so.1"));
    libraries.find(|library| library.exists())
}

/// Starts a cluster whose nodes offset their wall clocks by the value in `file`.
fn up(library: &Path, file: &Path, environment: TestEnvironment) -> Cluster {
    let mut up = environment.command();
    up.args(["up", "--name", &environment.name, "--detach", "--json", "--regions", "iad:2", "--no-demo"]);
    up.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", file);
    // The monotonic clock must stay real: no administrator can change it.
    up.envs([("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("FAKETIME_NO_CACHE", "1"), ("NO_FAKE_STAT", "1")]);
    let up_output = serde_json::from_str(&run(&mut up, COMMAND_TIMEOUT).expect_success()).unwrap();
    Cluster { environment, up_output }
}

/// Returns by how many seconds the edge's clock is ahead, from the `x-request-start` header of a request.
fn seconds_ahead(request_start: &str) -> i64 {
    let edge: i64 = request_start.trim_start_matches("t=").parse().unwrap();
    edge / 1_000_000 - unix_ms() as i64 / 1_000
}

/// Requests that wait for a Machine to start are served even if the wall clock changes meanwhile.
#[test]
fn requests_waiting_for_a_start_survive_wall_clock_changes() {
    let Some(library) = library() else {
        return skipped("changes of the clock", "libfaketime is not installed");
    };
    let environment = TestEnvironment::new();
    let clock = environment.path().join("clock");
    let set_offset = |seconds: i64| std::fs::write(&clock, format!("{seconds:+}\n")).unwrap();
    set_offset(0);
    let cluster = up(&library, &clock, environment);
    let config = cluster.environment.path().join("slow.toml");
    std::fs::write(&config, "app = \"slow\"\nprimary_region = \"iad\"\n[http_service]\n").unwrap();
    let script = "sleep 3; exec \"$0\" hello";
    cluster
        .skein(&["deploy", "-c", config.to_str().unwrap(), "--", "sh", "-c", script, SKEIN])
        .expect_success();
    let id = json_string(&cluster.machines("slow")[0]["id"]);
    let edges = ["iad-1", "iad-2"].map(|node| cluster.dedicated_endpoint("slow", node));
    for seconds in [86_400, -3_600] {
        cluster.skein(&["machines", "restart", &id]).expect_success();
        set_offset(seconds);
        for edge in edges {
            let reply = Request::get(edge, "/").timeout(TIMEOUT).reply();
            assert_eq!(reply.status, 200, "{seconds:+} s: {reply:?}");
            let request_start = json_string(&reply.json()["headers"]["x-request-start"]);
            assert!(
                (seconds_ahead(&request_start) - seconds).abs() < 60,
                "{request_start} is not {seconds:+} s: the clock was not set"
            );
        }
        set_offset(0);
    }
}

#[test]
fn nodes_renew_their_certificates_and_work_after_the_first_ones_have_expired() {
    let Some(library) = library() else {
        return skipped("changes of the clock", "libfaketime is not installed");
    };
    let environment = TestEnvironment::new();
    let clock = environment.path().join("clock");
    std::fs::write(&clock, "+0\n").unwrap();
    let cluster = up(&library, &clock, environment);

    std::fs::write(&clock, "+11y\n").unwrap();

    for node in cluster.node_names() {
        crate::support::eventually("the certificate is renewed", TIMEOUT, || {
            let identity = Identity::load(&cluster.data_dir(&node)).unwrap().unwrap();
            let years = (expires_at_ms(&identity.certificate()).unwrap() - unix_ms()) / 31_536_000_000;
            if years >= 20 { Ok(()) } else { Err(years) }
        });
    }
    cluster.skein(&["node", "restart", "iad-2"]).expect_success();
    cluster.skein(&["node", "check"]).expect_success();
}
