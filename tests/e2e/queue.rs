//! Tests of requests that are queued because all Machines are at their hard limit.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::thread::JoinHandle;

use serde_json::json;

use crate::support::{Cluster, Reply, Request, TIMEOUT, eventually};

/// The length of a full queue (`queue_max`).
const QUEUE_MAX: usize = 1000;
/// The duration of a slow request, longer than any test.
const SLOW_MS: u64 = 600_000;

/// Sends a request and returns the connection without reading the response.
fn send_request(edge: SocketAddr, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(edge).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: narrow\r\n\r\n").as_bytes()).unwrap();
    stream
}

/// An app with a single Machine that has a hard limit on concurrent requests.
struct LimitedApp {
    cluster: Cluster,
    edge: SocketAddr,
}

impl LimitedApp {
    fn up(hard_limit: usize) -> Self {
        let cluster = Cluster::up(&["--regions", "iad", "--no-demo", "--trace-sample", "0"]);
        cluster.skein(&["apps", "create", "narrow"]).expect_success();
        let services = json!([{
            "protocol": "tcp", "internal_port": 8080, "ports": [{"port": 80, "handlers": ["http"]}],
            "concurrency": {"type": "requests", "soft_limit": hard_limit, "hard_limit": hard_limit},
        }]);
        let body = json!({"region": "iad", "config": {"image": "skein/hello", "services": services}});
        let call = cluster.api("POST", "/v1/apps/narrow/machines").header("content-type", "application/json");
        call.body(body.to_string()).expect_success();
        cluster.skein(&["ips", "allocate-v6", "-a", "narrow"]).expect_success();
        let edge = cluster.dedicated_endpoint("narrow", "iad-1");
        eventually("the Machine answers", TIMEOUT, || match Request::get(edge, "/").send() {
            Ok(reply) if reply.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
        Self { cluster, edge }
    }

    /// Fills the Machine up to its hard limit with slow requests, which last until the returned connections
    /// are dropped.
    fn fill(&self, hard_limit: usize) -> Vec<TcpStream> {
        let slow_requests =
            (0..hard_limit).map(|_| send_request(self.edge, &format!("/slow?ms={SLOW_MS}"))).collect();
        self.wait_for_metric("fly_app_concurrency{app=\"narrow\"", hard_limit);
        slow_requests
    }

    /// Waits until a metric has this value.
    fn wait_for_metric(&self, metric: &str, expected: usize) {
        eventually(&format!("{metric} is {expected}"), TIMEOUT, || {
            match self.cluster.metric_sum("iad-1", metric) {
                now if now == expected as f64 => Ok(()),
                now => Err(now),
            }
        });
    }

    fn wait_for_queue_length(&self, length: usize) {
        self.wait_for_metric("skein_edge_queue_waiting{", length);
    }

    /// Starts clients that wait for their response, and returns their threads.
    fn start_clients(&self, count: usize) -> Vec<JoinHandle<Reply>> {
        let edge = self.edge;
        let get = move || Request::get(edge, "/").timeout(TIMEOUT).reply();
        (0..count).map(|_| std::thread::spawn(get)).collect()
    }
}

/// Uses a limit of 250, the value in the platform's documentation.
#[test]
fn request_above_the_hard_limit_waits_until_another_request_ends() {
    const HARD_LIMIT: usize = 250;
    let limited = LimitedApp::up(HARD_LIMIT);
    let mut slow_requests = limited.fill(HARD_LIMIT);
    let mut clients = limited.start_clients(1);
    limited.wait_for_queue_length(1);
    let wait_count = "skein_edge_queue_wait_seconds_count{app=\"narrow\"";
    let before = limited.cluster.metric_sum("iad-1", wait_count) as usize;
    slow_requests.pop();
    let reply = clients.remove(0).join().unwrap();
    assert_eq!(reply.status, 200, "{reply:?}");
    limited.wait_for_metric(wait_count, before + 1);
}

#[test]
fn disconnected_clients_are_removed_from_the_queue() {
    let limited = LimitedApp::up(1);
    let first = limited.fill(1);
    let disconnecting: Vec<TcpStream> = (0..QUEUE_MAX).map(|_| send_request(limited.edge, "/")).collect();
    limited.wait_for_queue_length(QUEUE_MAX);
    // The queue is full, so a further request is refused at once.
    let refused = Request::get(limited.edge, "/").reply();
    assert_eq!((refused.status, refused.header("skein-error")), (503, Some("PR04")), "{refused:?}");

    drop(disconnecting);
    limited.wait_for_queue_length(0);
    let waiting = limited.start_clients(3);
    limited.wait_for_queue_length(waiting.len());
    drop(first);
    let replies: Vec<Reply> = waiting.into_iter().map(|client| client.join().unwrap()).collect();
    assert!(replies.iter().all(|reply| reply.status == 200), "{replies:?}");
    limited.wait_for_queue_length(0);
}
