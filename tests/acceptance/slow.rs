//! `slowhttptest` in three modes (slow headers, slow body, slow read) while other requests are served.

use std::fs::File;
use std::process::{Command, Stdio};

use crate::support::process::{ChildGuard, program};
use crate::support::{Cluster, Request, TIMEOUT, eventually, scale, skipped};

/// The number of connections in each mode.
const CONNECTIONS: &str = "200";

#[test]
fn slow_clients_do_not_block_other_requests() {
    let Some(slowhttptest) = program("slowhttptest") else {
        return skipped("slowhttptest", "slowhttptest is not installed");
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--trace-sample", "0"]);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let seconds = (15.0 * scale()).round().to_string();
    let modes = [
        ("headers", &["-H", "-t", "GET"][..], "/"),
        ("body", &["-B", "-t", "POST"], "/echo"),
        ("read", &["-X", "-w", "1", "-y", "2", "-z", "1"], "/bytes/10000000"),
    ];
    let mut running = modes.map(|(name, mode, path)| {
        let out = cluster.environment.path().join(format!("slow-{name}"));
        let mut command = Command::new(&slowhttptest);
        command.args(mode).args(["-c", CONNECTIONS, "-r", CONNECTIONS, "-i", "1", "-p", "5", "-l", &seconds]);
        command.args(["-u", &format!("http://{edge}{path}")]).stdin(Stdio::null()).stderr(Stdio::null());
        (name, ChildGuard::start(command.stdout(File::create(&out).unwrap())), out)
    });
    let mut served = 0;
    let mut slowest = std::time::Duration::ZERO;
    eventually(
        "all slowhttptest processes have ended",
        TIMEOUT * 2 + std::time::Duration::from_secs(15).mul_f64(scale()),
        || {
            let began = crate::support::now();
            Request::get(edge, "/").expect_success();
            slowest = slowest.max(began.elapsed());
            served += 1;
            let ended = running.iter_mut().all(|(_, process, _)| process.0.try_wait().unwrap().is_some());
            if ended { Ok(()) } else { Err("still running") }
        },
    );
    eprintln!("{served} requests served meanwhile, the slowest in {slowest:?}");
    for (name, _, out) in &running {
        let output = String::from_utf8_lossy(&std::fs::read(out).unwrap()).into_owned();
        assert!(output.contains("YES"), "{name}: slowhttptest thinks the service was unavailable: {output}");
    }
    assert!(served > 10, "{served}");
}
