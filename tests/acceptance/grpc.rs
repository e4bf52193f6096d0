//! gRPC with `grpcio` (PyPI) as client and server: unary calls with trailers and statuses, and streams in
//! both directions, through one and two nodes, and the statuses of the proxy's errors.

use std::fs;
use std::process::Command;

use crate::install;
use crate::support::process::run;
use crate::support::{Cluster, TIMEOUT, skipped};

const SERVICE: &str = r#"
app = "calls"
primary_region = "lhr"
[[restart]]
policy = "never"
[[services]]
internal_port = 9090
auto_start_machines = false
[services.concurrency]
type = "requests"
[[services.ports]]
port = 80
handlers = ["http"]
[services.ports.http_options]
h2_backend = true
"#;

#[test]
fn grpc_calls_and_streams_work_through_two_nodes() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let python = match install::python_packages(&["grpcio==1.86.1"], &cluster.environment.path().join("venv"))
    {
        Ok(python) => python,
        Err(reason) => return skipped("gRPC", &reason),
    };
    let server = install::python_program("grpc_machine.py", cluster.environment.path());
    let config = cluster.environment.path().join("fly.toml");
    fs::write(&config, SERVICE).unwrap();
    let [config, program, server] = [&config, &python, &server].map(|path| path.to_str().unwrap());
    cluster.skein(&["deploy", "-c", config, "--", program, server]).expect_success();
    cluster.skein(&["ips", "allocate-v6", "-a", "calls"]).expect_success();
    let client = install::python_program("grpc_client.py", cluster.environment.path());
    for edge in ["lhr-1", "iad-1"] {
        let to = cluster.dedicated_endpoint("calls", edge).to_string();
        let out = run(Command::new(&python).arg(&client).args([&to, "lhr"]), TIMEOUT * 4).expect_success();
        assert!(out.starts_with("grpc ok"), "{edge}: {out}");
    }

    fs::write(config, format!("{SERVICE}idle_timeout = 5\n")).unwrap();
    cluster.skein(&["deploy", "-c", config, "--", program, server]).expect_success();
    let client = install::python_program("grpc_errors.py", cluster.environment.path());
    let to = cluster.dedicated_endpoint("calls", "iad-1").to_string();
    let out = run(Command::new(&python).arg(&client).arg(to), TIMEOUT * 4).expect_success();
    for call in ["idle", "crash", "stopped"] {
        // grpcio's own messages, for a status of HTTP or a reset stream, have no id of a request.
        let is_of_proxy =
            |line: &str| line.starts_with(&format!("{call} UNAVAILABLE")) && line.contains("-iad");
        assert!(out.lines().any(is_of_proxy), "{call}: {out}");
    }
}
