//! Tests of the sample app `skein hello` as a process: environment variables, signals and `/crash`.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use crate::support::process::{ChildGuard, signal};
use crate::support::{Request, TIMEOUT, eventually};

/// Starts `skein hello` on a port that the system chooses, and returns the process and its address.
fn start() -> (ChildGuard, SocketAddr) {
    let mut command = Command::new(crate::support::cluster::SKEIN);
    command.arg("hello").env("PORT", "0").env("FLY_REGION", "lhr").env("FLY_APP_NAME", "hello");
    let mut owned = ChildGuard::start(command.stdin(Stdio::null()).stderr(Stdio::piped()));
    let mut line = String::new();
    BufReader::new(owned.0.stderr.take().expect("piped")).read_line(&mut line).expect("a line");
    let address = line.trim().rsplit(' ').next().and_then(|address| address.parse().ok());
    (owned, address.unwrap_or_else(|| panic!("no address in {line:?}")))
}

fn exit_code(child: &mut Child) -> Option<i32> {
    eventually("the app exits", TIMEOUT, || child.try_wait().expect("wait").ok_or("still running")).code()
}

#[test]
fn app_listens_on_loopback_and_reports_its_environment() {
    let (_app, address) = start();
    assert!(address.ip().is_loopback());
    let reply = Request::get(address, "/").expect_success();
    assert_eq!((reply.field("app"), reply.field("region")), ("hello".into(), "lhr".into()));
}

#[test]
fn crash_request_exits_with_code_1_without_a_response() {
    for method in ["GET", "POST", "DELETE"] {
        let (mut app, address) = start();
        assert!(Request::new(method, address, "/crash").send().is_err(), "{method} got an answer");
        assert_eq!(exit_code(&mut app.0), Some(1), "{method}");
    }
}

#[test]
fn sigint_and_sigterm_exit_with_code_0() {
    for name in ["INT", "TERM"] {
        let (mut app, _) = start();
        signal(app.pid(), name);
        assert_eq!(exit_code(&mut app.0), Some(0), "{name}");
    }
}

#[test]
fn invalid_port_variable_is_refused() {
    let mut command = Command::new(crate::support::cluster::SKEIN);
    let result = crate::support::process::run(command.arg("hello").env("PORT", "many"), TIMEOUT);
    assert!(result.refused().contains("PORT"));
}

/// All requests that waited for a Machine connect at once when it starts. A client whose SYN is dropped
/// because the listen queue is full retries only a second later.
#[test]
fn listen_queue_holds_500_connections() {
    let limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").expect("the kernel's own bound");
    let limit: usize = limit.trim().parse().expect("a number");
    let (app, address) = start();
    signal(app.pid(), "STOP");
    let connect =
        || TcpStream::connect_timeout(&address, TIMEOUT).expect("the listen queue accepts the connection");
    let waiting: Vec<_> = (0..limit.min(500)).map(|_| connect()).collect();
    signal(app.pid(), "CONT");
    drop(waiting);
    Request::get(address, "/").expect_success();
}
