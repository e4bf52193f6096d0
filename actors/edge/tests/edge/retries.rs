//! Which requests are retried and which are not. `docs/reference/http.md` has the table.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use skein_model::machine::MachineState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::backend::{Server, read_head, request, send, text};
use crate::cluster::{HTTP, TestCluster};

/// How the first Machine fails.
#[derive(Debug, Clone, Copy)]
enum Failure {
    /// The Machine refuses the connection, so no byte of the request reaches it.
    RefusesConnection,
    /// The Machine was stopped, and the edge does not know yet.
    Stopped,
    /// The Machine reads and executes the request, then closes the connection.
    ClosesAfterRequest,
    /// The Machine reads and executes the request, then resets the connection.
    ResetsAfterRequest,
    /// The Machine reads and executes the request, then sends an invalid response head.
    SendsInvalidHead,
    /// The Machine reads and executes the request, then closes the connection within the response body.
    TruncatesBody,
    /// The Machine answers one request, and closes the reused connection on the next one.
    ClosesReusedConnection,
}

use Failure::{
    ClosesAfterRequest, ClosesReusedConnection, RefusesConnection, ResetsAfterRequest, SendsInvalidHead,
    Stopped, TruncatesBody,
};

/// A server that counts each request it has read completely, and then fails.
async fn failing_server(failure: Failure, executions: Arc<AtomicUsize>) -> Server {
    Server::with_connections(move |mut stream, _| {
        let executions = Arc::clone(&executions);
        Box::pin(async move {
            for count in 0.. {
                let Some(head) = read_head(&mut stream).await else { return };
                if head.contains("content-length: 4") {
                    let mut body = [0; 4];
                    if stream.read_exact(&mut body).await.is_err() {
                        return;
                    }
                }
                if head.contains("/warm") {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nwarm").await.unwrap();
                    continue;
                }
                assert!(count == 0 || matches!(failure, ClosesReusedConnection));
                executions.fetch_add(1, Ordering::SeqCst);
                let response: &[u8] = match failure {
                    RefusesConnection | Stopped | ClosesAfterRequest | ClosesReusedConnection => b"",
                    ResetsAfterRequest => return reset(stream),
                    SendsInvalidHead => b"HTTP/1.1 2000 what\r\n\r\n",
                    TruncatesBody => b"HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhello",
                };
                // The proxy may have closed the connection already.
                let _sent = stream.write_all(response).await;
                return;
            }
        })
    })
    .await
}

/// Closes the connection with a TCP reset.
fn reset(stream: TcpStream) {
    let socket = socket2::Socket::from(stream.into_std().unwrap());
    socket.set_linger(Some(Duration::ZERO)).unwrap();
}

/// Another Machine starts while the request is in flight. The retry must use the current cluster
/// state, not the state from when the request arrived.
#[tokio::test]
async fn retry_uses_the_cluster_state_at_the_time_of_the_failure() {
    for (node, cordoned) in [(0, false), (1, false), (1, true)] {
        let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
        let request_read = Arc::new(Notify::new());
        let may_close = Arc::new(Notify::new());
        let read = Arc::clone(&request_read);
        let close = Arc::clone(&may_close);
        let closing = Server::with_connections(move |mut stream, _| {
            let read = Arc::clone(&read);
            let close = Arc::clone(&close);
            Box::pin(async move {
                read_head(&mut stream).await.unwrap();
                read.notify_one();
                close.notified().await;
            })
        })
        .await;
        let other = Server::with_handler(|_| text(200, "other")).await;
        let app = cluster.app("hello");
        let first = cluster.machine(node, app, closing.address, HTTP);
        let second = cluster.machine(2, app, other.address, HTTP);
        cluster.change(second, |machine| machine.state = MachineState::Stopped);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let response = send(edge, request("GET", "/", ""));
        let cluster_change = async {
            request_read.notified().await;
            cluster.change(second, |machine| machine.state = MachineState::Started);
            cluster.change(first, |machine| machine.cordoned = cordoned);
            cluster.publish();
            may_close.notify_one();
        };
        let (response, ()) = tokio::join!(response, cluster_change);
        assert_eq!((response.status, response.text()), (200, "other"), "node {node}");
    }
}

/// The counter represents a write to the app's database. A request that the app may have processed
/// is retried only if its method is idempotent (RFC 9110 section 9.2.2).
#[tokio::test]
async fn only_idempotent_requests_are_retried_after_the_app_received_them() {
    const REPEATED: [&str; 5] = ["GET", "HEAD", "PUT", "DELETE", "OPTIONS"];
    for node in [0, 1] {
        let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
        let edge = cluster.map_shared(0, 80).await;
        for failure in [
            RefusesConnection,
            Stopped,
            ClosesAfterRequest,
            ResetsAfterRequest,
            SendsInvalidHead,
            TruncatesBody,
            ClosesReusedConnection,
        ] {
            for method in REPEATED.into_iter().chain(["POST", "PATCH"]) {
                let broken = Arc::<AtomicUsize>::default();
                let working = Arc::<AtomicUsize>::default();
                let first = failing_server(failure, Arc::clone(&broken)).await;
                let count = Arc::clone(&working);
                let second = Server::with_handler(move |_| {
                    count.fetch_add(1, Ordering::SeqCst);
                    text(200, "done")
                })
                .await;
                let name = format!("{failure:?}-{method}").to_ascii_lowercase();
                let host: http::HeaderValue = format!("{name}.localhost").parse().unwrap();
                let app = cluster.app(&name);
                let address = if matches!(failure, RefusesConnection) {
                    skein_testing::unused_address()
                } else {
                    first.address
                };
                let near = cluster.machine(node, app, address, HTTP);
                cluster.machine(2, app, second.address, HTTP);
                cluster.publish();
                let new_request = |method: &str, target: &str, body: &'static str| {
                    let mut client_request = request(method, target, body);
                    client_request.headers_mut().insert("host", host.clone());
                    client_request
                };
                match failure {
                    Stopped => {
                        cluster.change(near, |machine| machine.state = MachineState::Stopped);
                        cluster.publish_local();
                    }
                    ClosesReusedConnection => {
                        assert_eq!(send(edge, new_request("GET", "/warm", "")).await.text(), "warm")
                    }
                    RefusesConnection | ClosesAfterRequest | ResetsAfterRequest | SendsInvalidHead
                    | TruncatesBody => {}
                }
                let client_request = new_request(method, "/", if method == "POST" { "body" } else { "" });
                let response = crate::backend::try_send(edge, client_request).await;
                let executions = (broken.load(Ordering::SeqCst), working.load(Ordering::SeqCst));
                let context = format!("{method} {failure:?} on node {node}: {response:?}");
                match failure {
                    // Nothing reached the app, so a request with any method is retried.
                    RefusesConnection | Stopped => {
                        assert_eq!((response.unwrap().status, executions), (200, (0, 1)), "{context}")
                    }
                    // The response has begun, so the request cannot be retried.
                    TruncatesBody if method != "HEAD" => {
                        assert!(response.is_err(), "{context}");
                        assert_eq!(executions, (1, 0), "{context}");
                    }
                    TruncatesBody => {
                        assert_eq!((response.unwrap().status, executions), (200, (1, 0)), "{context}")
                    }
                    ClosesAfterRequest | ResetsAfterRequest | SendsInvalidHead | ClosesReusedConnection
                        if REPEATED.contains(&method) =>
                    {
                        let response = response.unwrap();
                        let (broken, working) = executions;
                        assert_eq!((response.status, working), (200, 1), "{context}");
                        // A closed idle connection is not a failure of the Machine, so the same
                        // Machine is tried again.
                        let max_executions = if matches!(failure, ClosesReusedConnection) { 4 } else { 1 };
                        assert!((1..=max_executions).contains(&broken), "{context}: {broken}");
                    }
                    ClosesAfterRequest | ResetsAfterRequest | SendsInvalidHead | ClosesReusedConnection => {
                        let response = response.unwrap();
                        assert_eq!((response.status, executions), (502, (1, 0)), "{context}");
                        assert_eq!(response.header("skein-error"), Some("PU02"), "{context}");
                    }
                }
            }
        }
    }
}

/// Several clients send POST requests while Machines close, reset and truncate connections. Each
/// request is executed at most once, and exactly once if the client received status 200.
#[tokio::test]
async fn post_requests_are_executed_at_most_once_under_failures() {
    let executions: Arc<std::sync::Mutex<std::collections::BTreeMap<String, u32>>> = Arc::default();
    let mut servers = Vec::new();
    for turn in 0..4usize {
        let executions = Arc::clone(&executions);
        let server = Server::with_connections(move |mut stream, count| {
            let executions = Arc::clone(&executions);
            Box::pin(async move {
                for served in 0.. {
                    let Some(head) = read_head(&mut stream).await else { return };
                    let key = head.split(' ').nth(1).unwrap().to_owned();
                    *executions.lock().unwrap().entry(key).or_default() += 1;
                    match (turn + count + served) % 5 {
                        0 => return reset(stream),
                        1 => return,
                        // The proxy may have closed the connection already.
                        2 => {
                            let _half = stream.write_all(b"HTTP/1.1 200 OK\r\nconte").await;
                            return;
                        }
                        _ => {
                            let _sent =
                                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
                        }
                    }
                }
            })
        })
        .await;
        servers.push(server);
    }
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    for (turn, server) in servers.iter().enumerate() {
        cluster.machine(turn % 2, app, server.address, HTTP);
    }
    cluster.machine(0, app, skein_testing::unused_address(), HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..8 {
        clients.spawn(async move {
            let mut responses = Vec::new();
            for turn in 0..25 {
                let key = format!("/{client}-{turn}");
                responses.push((key.clone(), send(edge, request("POST", &key, "")).await.status));
            }
            responses
        });
    }
    let responses: Vec<(String, u16)> = clients.join_all().await.into_iter().flatten().collect();
    let executions = executions.lock().unwrap();
    assert!(
        responses.iter().any(|(_, status)| *status == 200)
            && responses.iter().any(|(_, status)| *status == 502)
    );
    for (key, status) in &responses {
        let executions = executions.get(key).copied().unwrap_or(0);
        assert!(executions <= 1, "{key} was executed {executions} times");
        assert!(*status != 200 || executions == 1, "{key} got status 200 without being executed");
    }
}
