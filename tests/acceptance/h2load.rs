//! HTTP/2 load with `h2load` and `nghttp` (Debian's `nghttp2-client`).

use std::process::Command;
use std::time::Duration;

use crate::support::process::{program, run};
use crate::support::{Cluster, TIMEOUT, scale, skipped};

/// The number of requests at scale 1.
const REQUESTS: u64 = 10_000;
/// The timeout per unit of scale, enough for a busy host and an unoptimized build.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn all_h2load_requests_over_ten_connections_succeed() {
    let (Some(h2load), Some(nghttp)) = (program("h2load"), program("nghttp")) else {
        return skipped("h2load", "h2load and nghttp are not installed");
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--trace-sample", "0"]);
    let url = format!("http://{}/", cluster.dedicated_endpoint("hello", "lhr-1"));

    let out = run(Command::new(nghttp).args(["--no-dep", "--stat", &url]), TIMEOUT).expect_success();
    assert!(out.contains("\"region\":\"lhr\"") && out.contains(" 200 "), "{out}");

    let requests = (REQUESTS as f64 * scale()) as u64;
    let mut load = Command::new(h2load);
    // For an IPv6 address, h2load sends an invalid authority without brackets.
    let authority = ":authority: hello.localhost";
    load.args(["-n", &requests.to_string(), "-c", "10", "-m", "10", "-H", authority, &url]);
    let out = run(&mut load, RUN_TIMEOUT.mul_f64(scale().max(1.0))).expect_success();
    eprintln!("{}", out.lines().filter(|line| line.contains("req")).collect::<Vec<_>>().join("\n"));
    let summary = format!(
        "requests: {requests} total, {requests} started, {requests} done, {requests} succeeded, 0 failed, 0 errored, 0 timeout"
    );
    assert!(out.contains(&summary), "{out}");
    assert!(out.contains(&format!("status codes: {requests} 2xx, 0 3xx, 0 4xx, 0 5xx")), "{out}");
}
