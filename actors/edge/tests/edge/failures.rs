//! Failures of Machines and nodes, and the retry of requests at other Machines.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use http_body_util::BodyExt;
use skein_clock as clock;
use skein_cluster::backhaul::BackhaulConfig;
use skein_model::MachineId;
use skein_model::machine::MachineState;
use skein_routing::{budget, outlier};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, Semaphore};

use crate::backend::{Server, get, read_head, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::relays::cut_links;

const LIMITED: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests","hard_limit":1},
    "ports":[{"port":80,"handlers":["http"]}]}"#;

/// The edge's view is outdated, and the worker refuses the request. The edge retries with the whole
/// body, for a Machine on its own node and on another one.
#[tokio::test]
async fn request_refused_by_the_worker_is_retried_with_its_whole_body() {
    type Change = fn(&mut crate::cluster::Machine);
    let changes: [(&str, Change); 4] = [
        ("stopped", |machine| machine.state = MachineState::Stopped),
        ("cordoned", |machine| machine.cordoned = true),
        ("unhealthy", |machine| machine.healthy = false),
        ("unknown", |machine| machine.app = skein_model::AppId(ulid::Ulid(9))),
    ];
    for node in [0, 1] {
        for (name, change) in &changes {
            let wrong = Server::with_handler(|_| text(200, "wrong")).await;
            let right = Server::with_handler(|_| text(200, "right")).await;
            let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
            let app = cluster.app("hello");
            let first = cluster.machine(node, app, wrong.address, HTTP);
            cluster.machine(2, app, right.address, HTTP);
            cluster.publish();
            let edge = cluster.map_shared(0, 80).await;
            cluster.change(first, change);
            cluster.publish_local();
            let body = Bytes::from(vec![b'y'; 300_000]);
            let response = send(edge, request("POST", "/", body.clone())).await;
            assert_eq!((response.status, response.text()), (200, "right"), "{name} on node {node}");
            assert_eq!(right.requests()[0].body, body, "{name} on node {node}");
            assert!(wrong.requests().is_empty());
        }
    }
}

/// The worker enforces the limit, here and on another node.
#[tokio::test]
async fn machine_at_its_hard_limit_gets_no_request_and_a_full_app_is_pr04() {
    for node in [0, 1] {
        let requests_read = Arc::new(AtomicUsize::new(0));
        let respond = Arc::new(Notify::new());
        let count = Arc::clone(&requests_read);
        let gate = Arc::clone(&respond);
        let server = Server::with_service(move |_| {
            let count = Arc::clone(&count);
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                count.fetch_add(1, Ordering::SeqCst);
                gate.notified().await;
                text(200, "slow")
            })
        })
        .await;
        let mut cluster =
            TestCluster::with(&["iad", "lhr"], |config| config.queue_timeout = Duration::from_millis(50));
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, LIMITED);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move { get(edge, "/").await });
        eventually("the first request is in flight", || requests_read.load(Ordering::SeqCst) == 1).await;
        let response = get(edge, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (503, Some("PR04")));
        assert_eq!(response.header("retry-after"), Some("1"));
        respond.notify_one();
        assert_eq!(tasks.join_next().await.unwrap().unwrap().status, 200);
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
        respond.notify_one();
        assert_eq!(get(edge, "/").await.status, 200);
        assert_eq!(requests_read.load(Ordering::SeqCst), 2);
    }
}

/// No byte reached the app, so a request with any method can be retried.
#[tokio::test]
async fn refused_connection_is_retried_elsewhere_or_reported_as_pc01() {
    for node in [0, 1] {
        let right = Server::with_handler(|_| text(200, "right")).await;
        let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, skein_testing::unused_address(), HTTP);
        let second = cluster.machine(2, app, right.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let response = send(edge, request("POST", "/", "body")).await;
        assert_eq!((response.status, response.text()), (200, "right"));
        assert_eq!(right.requests()[0].body, "body");
        cluster.change(second, |machine| machine.state = MachineState::Stopped);
        cluster.publish();
        let response = get(edge, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (502, Some("PC01")));
        assert!(response.text().contains("internal_port"), "{}", response.text());
    }
}

#[tokio::test]
async fn get_is_retried_after_the_app_closes_the_connection_and_post_is_not() {
    for node in [0, 1] {
        let dying = Server::with_connections(|mut stream, _| {
            Box::pin(async move { drop(read_head(&mut stream).await) })
        })
        .await;
        let right = Server::with_handler(|_| text(200, "right")).await;
        let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, dying.address, HTTP);
        cluster.machine(2, app, right.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let response = get(edge, "/").await;
        assert_eq!((response.status, response.text()), (200, "right"));
        let response = send(edge, request("POST", "/", "once")).await;
        assert_eq!((response.status, response.header("skein-error")), (502, Some("PU02")));
        assert_eq!(right.requests().len(), 1, "the POST reached one app only");
        assert_eq!(dying.connections(), 2);
    }
}

#[tokio::test]
async fn app_that_does_not_speak_http_is_pu02() {
    for node in [0, 1] {
        let odd = Server::with_connections(|mut stream, _| {
            Box::pin(async move {
                if read_head(&mut stream).await.is_some() {
                    // The proxy may have closed the connection already.
                    let _sent = stream.write_all(b"SSH-2.0-OpenSSH_9\r\n\r\n").await;
                }
            })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        cluster.machine(node, app, odd.address, HTTP);
        cluster.publish();
        let response = get(cluster.map_shared(0, 80).await, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (502, Some("PU02")), "node {node}");
    }
}

/// The network fails after the request was admitted and before the response.
#[tokio::test]
async fn get_in_flight_at_an_unreachable_node_is_retried_elsewhere() {
    let requests_read = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&requests_read);
    let stuck = Server::with_service(move |_| {
        let count = Arc::clone(&count);
        Box::pin(async move {
            count.fetch_add(1, Ordering::SeqCst);
            std::future::pending().await
        })
    })
    .await;
    let right = Server::with_handler(|_| text(200, "right")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, stuck.address, HTTP);
    cluster.machine(2, app, right.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move { get(edge, "/").await });
    eventually("the first app has the request", || requests_read.load(Ordering::SeqCst) == 1).await;
    // From here on, all packets between the edge and the Machine's node are lost.
    let cut = skein_model::fault::LinkRule { cut: true, ..Default::default() };
    cluster.nodes[0].links.set_faults([(cluster.nodes[1].number, cut)].into());
    cluster.nodes[1].links.set_faults([(cluster.nodes[0].number, cut)].into());
    let response = tasks.join_next().await.unwrap().unwrap();
    assert_eq!((response.status, response.text()), (200, "right"));
}

/// A slow Machine on another node, which answers when the test permits, and a fast Machine on the
/// edge's node. The backhaul's idle timeout is long, so that connections survive a link that is cut
/// temporarily.
struct SlowRemoteMachine {
    cluster: TestCluster,
    /// The address where the edge listens.
    edge: SocketAddr,
    requests_read: Arc<AtomicUsize>,
    /// The slow Machine answers once this semaphore has a permit.
    answer: Arc<Semaphore>,
    other: Server,
    _slow: Server,
}

impl SlowRemoteMachine {
    async fn new() -> Self {
        let requests_read = Arc::new(AtomicUsize::new(0));
        let answer = Arc::new(Semaphore::new(0));
        let count = Arc::clone(&requests_read);
        let gate = Arc::clone(&answer);
        let slow = Server::with_service(move |request| {
            let count = Arc::clone(&count);
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                request.into_body().collect().await.unwrap();
                count.fetch_add(1, Ordering::SeqCst);
                drop(gate.acquire().await);
                text(200, "slow")
            })
        })
        .await;
        let other = Server::with_handler(|_| text(200, "other")).await;
        let long_answer_timeout =
            |config: &mut BackhaulConfig| config.answer_timeout = Duration::from_secs(60);
        let mut cluster = TestCluster::with_backhaul(&["iad", "lhr"], |_| {}, long_answer_timeout);
        let app = cluster.app("hello");
        cluster.machine(1, app, slow.address, HTTP);
        cluster.machine(0, app, other.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        Self { cluster, edge, requests_read, answer, other, _slow: slow }
    }
}

/// The node is only slow. Requests that exceed the retry budget wait for its response.
#[tokio::test]
async fn requests_beyond_the_retry_budget_wait_for_an_unreachable_node() {
    let SlowRemoteMachine { cluster, edge, requests_read, answer, other, _slow } =
        SlowRemoteMachine::new().await;
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..40 {
        let mut client_request = request("GET", "/", "");
        client_request.headers_mut().insert("fly-prefer-region", HeaderValue::from_static("lhr"));
        tasks.spawn(send(edge, client_request));
    }
    eventually("the slow Machine has all requests", || requests_read.load(Ordering::SeqCst) == 40).await;
    cut_links(&cluster, &[(0, 1)]);
    let budget = budget::MIN_RETRIES as usize;
    eventually("the retry budget is used up", || other.requests().len() == budget).await;
    cut_links(&cluster, &[]);
    answer.add_permits(40);
    let mut texts = Vec::new();
    while let Some(response) = tasks.join_next().await {
        let response = response.unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        texts.push(response.text().to_owned());
    }
    assert_eq!(texts.iter().filter(|text| *text == "other").count(), budget);
}

/// A request whose body is too large to be buffered cannot be retried. It waits for its node, and
/// leaves the retry budget to other requests.
#[tokio::test]
async fn request_with_an_unbuffered_body_uses_no_retry_budget() {
    let SlowRemoteMachine { cluster, edge, requests_read, answer, other, _slow } =
        SlowRemoteMachine::new().await;
    let budget = budget::MIN_RETRIES as usize;
    let mut tasks = tokio::task::JoinSet::new();
    for (method, body) in [("PUT", vec![b'x'; 2 << 20]), ("GET", Vec::new())] {
        for _ in 0..budget {
            let mut client_request = request(method, "/", body.clone());
            client_request.headers_mut().insert("fly-prefer-region", HeaderValue::from_static("lhr"));
            tasks.spawn(async move { (method, send(edge, client_request).await) });
        }
    }
    eventually("the slow Machine has all requests", || requests_read.load(Ordering::SeqCst) == 2 * budget)
        .await;
    cut_links(&cluster, &[(0, 1)]);
    eventually("the retry budget is used up", || other.requests().len() == budget).await;
    cut_links(&cluster, &[]);
    answer.add_permits(2 * budget);
    while let Some(response) = tasks.join_next().await {
        let (method, response) = response.unwrap();
        let server = if method == "GET" { "other" } else { "slow" };
        assert_eq!((response.status, response.text()), (200, server), "{method}");
    }
}

/// The worker cancels the request when the client disconnects.
#[tokio::test]
async fn client_disconnect_frees_the_slot_at_the_worker() {
    for node in [0, 1] {
        let server = Server::with_service(|_| Box::pin(std::future::pending())).await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let machine: MachineId = cluster.machine(node, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut client = tokio::net::TcpStream::connect(edge).await.unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await.unwrap();
        eventually("the request is in flight", || cluster.in_flight(machine) == 1).await;
        drop(client);
        eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
    }
}

#[tokio::test]
async fn truncated_response_is_truncated_for_the_client_too() {
    for node in [0, 1] {
        for head in [
            "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhello",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n",
        ] {
            let server = Server::with_connections(move |mut stream, _| {
                Box::pin(async move {
                    if read_head(&mut stream).await.is_some() {
                        // The proxy may have closed the connection already.
                        let _sent = stream.write_all(head.as_bytes()).await;
                    }
                })
            })
            .await;
            let mut cluster = TestCluster::new(&["iad", "lhr"]);
            let app = cluster.app("hello");
            cluster.machine(node, app, server.address, HTTP);
            cluster.publish();
            let edge = cluster.map_shared(0, 80).await;
            let answer =
                crate::backend::send_raw(edge, b"GET / HTTP/1.1\r\nhost: hello.localhost\r\n\r\n").await;
            assert!(
                !answer.ends_with("0\r\n\r\n") && !answer.contains("hellohello"),
                "node {node}: {answer}"
            );
            let request = request("GET", "/", "");
            assert!(crate::backend::try_send(edge, request).await.is_err(), "the truncation is visible");
        }
    }
}

/// A worker sends the admission together with the response only if the response comes soon.
/// Otherwise the admission is sent alone: without it, the edge would assume that no Machine has the
/// request.
#[tokio::test]
async fn response_from_another_node_may_take_longer_than_the_route_timeout() {
    let answer = Arc::new(Notify::new());
    let gate = Arc::clone(&answer);
    let server = Server::with_service(move |_| {
        let gate = Arc::clone(&gate);
        Box::pin(async move {
            gate.notified().await;
            text(200, "late")
        })
    })
    .await;
    let route_timeout = std::time::Duration::from_millis(700);
    let mut cluster = TestCluster::with(&["iad", "lhr"], |config| config.route_timeout = route_timeout);
    let app = cluster.app("hello");
    let machine = cluster.machine(1, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let late = async {
        eventually("the Machine has the request", || cluster.in_flight(machine) == 1).await;
        let since = tokio::time::Instant::now();
        eventually("the route timeout has passed", || since.elapsed() > route_timeout).await;
        answer.notify_one();
    };
    let (response, ()) = tokio::join!(get(edge, "/"), late);
    assert_eq!((response.status, response.text()), (200, "late"));
}

/// After a failed connection the Machine is skipped, at first for a second, then for longer.
#[tokio::test]
async fn machine_that_refuses_connections_is_skipped_for_a_while() {
    let right = Server::with_handler(|_| text(200, "right")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    let wrong = cluster.machine(0, app, skein_testing::unused_address(), HTTP);
    cluster.machine(1, app, right.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let began = clock::now();
    for _ in 0..50 {
        assert_eq!(get(edge, "/").await.status, 200);
    }
    let retries = |cluster: &TestCluster| -> u64 {
        let metrics = cluster.nodes[0].edge.metrics().text();
        let line = metrics.lines().find(|line| line.starts_with("skein_edge_retries_count{")).unwrap();
        line.rsplit(' ').next().unwrap().parse().unwrap()
    };
    let retried = retries(&cluster);
    assert!((1..=2 + began.elapsed().as_secs()).contains(&retried), "{retried} retries");
    // The next start of the Machine ends this period.
    cluster.change(wrong, |machine| {
        machine.state = MachineState::Stopped;
        machine.address = right.address;
    });
    cluster.publish();
    cluster.change(wrong, |machine| machine.state = MachineState::Started);
    cluster.publish();
    assert_eq!(get(edge, "/").await.status, 200);
    assert_eq!(cluster.nodes[0].edge.counts().pooled, 1, "the restarted Machine served the request");
}

/// A client that sends its requests one after the other and abandons each must not be sent to the
/// same Machine forever.
#[tokio::test]
async fn machine_is_ejected_after_two_client_timeouts() {
    let mute = Server::with_service(|_| Box::pin(std::future::pending())).await;
    let right = Server::with_handler(|_| text(200, "right")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, mute.address, HTTP);
    cluster.machine(0, app, right.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let client_timeout = outlier::STALL + Duration::from_millis(100);
    let mut timeouts = 0;
    while timeouts < outlier::MIN_WAITING {
        // A second GET would be hedged, and not time out.
        match tokio::time::timeout(client_timeout, send(edge, request("POST", "/", ""))).await {
            Ok(response) => assert_eq!(response.text(), "right"),
            Err(_) => timeouts += 1,
        }
    }
    for _ in 0..20 {
        assert_eq!(get(edge, "/").await.text(), "right");
    }
}

/// The Machine is skipped although it is nearer and below its concurrency limit.
#[tokio::test]
async fn machine_that_stops_responding_is_avoided() {
    let stalls = Server::with_service(|request| match request.uri().path() {
        "/" => Box::pin(async { text(200, "near") }),
        _ => Box::pin(std::future::pending()),
    })
    .await;
    let right = Server::with_handler(|_| text(200, "right")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, stalls.address, HTTP);
    cluster.machine(1, app, right.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    for _ in 0..outlier::MIN_RESPONSES {
        assert_eq!(get(edge, "/").await.text(), "near");
    }
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..3 {
        waiting.spawn(async move { get(edge, "/long").await });
    }
    let deadline = clock::now() + Duration::from_secs(30);
    loop {
        assert!(clock::now() < deadline, "the Machine still gets requests after 30 seconds");
        if let Ok(response) = tokio::time::timeout(Duration::from_millis(400), get(edge, "/long")).await {
            assert_eq!(response.text(), "right");
            break;
        }
    }
    waiting.shutdown().await;
}
