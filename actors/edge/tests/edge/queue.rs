//! The queue of requests that wait until a Machine is below its concurrency limit.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use skein_model::MachineId;
use skein_routing::explain::RecordedStep;
use skein_routing::queue::Bounds;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use crate::backend::{Server, get, text};
use crate::cluster::{TestCluster, eventually};
use crate::explain::wait_for_explanation;

/// A service with a limit of one concurrent request.
const ONE_REQUEST_LIMIT: &str = r#"{"internal_port":8080,"concurrency":{"type":"requests","hard_limit":1},
    "ports":[{"port":80,"handlers":["http"]}]}"#;

/// A server that answers each request when the test permits, and records the paths in order of
/// arrival.
#[derive(Clone, Default)]
struct ManualServer {
    paths: Arc<Mutex<Vec<String>>>,
    pending: Arc<Mutex<VecDeque<oneshot::Sender<()>>>>,
    arrived: Arc<Notify>,
}

impl ManualServer {
    async fn server(&self) -> Server {
        let manual = self.clone();
        Server::with_service(move |request| {
            let manual = manual.clone();
            Box::pin(async move {
                let (reply, permitted) = oneshot::channel();
                manual.paths.lock().unwrap().push(request.uri().path().to_owned());
                manual.pending.lock().unwrap().push_back(reply);
                manual.arrived.notify_one();
                // The sender is dropped when the test has ended.
                let _permitted = permitted.await;
                text(200, "held")
            })
        })
        .await
    }

    fn paths(&self) -> Vec<String> {
        self.paths.lock().unwrap().clone()
    }

    /// Answers the oldest unanswered request; waits for a request if there is none.
    async fn answer_next(&self) {
        loop {
            let reply = self.pending.lock().unwrap().pop_front();
            match reply {
                Some(reply) => return reply.send(()).unwrap(),
                None => self.arrived.notified().await,
            }
        }
    }
}

fn metric(cluster: &TestCluster, node: usize, name: &str) -> usize {
    let metrics = cluster.nodes[node].edge.metrics().text();
    let line = metrics.lines().find(|line| line.starts_with(&format!("{name}{{"))).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// Whether a wait in the queue ended with the request's turn; `None` for other steps of the explanation.
fn ended_with_turn(step: &RecordedStep) -> Option<bool> {
    match step {
        RecordedStep::Queued(queued) => Some(queued.turn),
        RecordedStep::Decided(_)
        | RecordedStep::Failed(_)
        | RecordedStep::Relayed(_)
        | RecordedStep::Replayed(_)
        | RecordedStep::NotReplayed(_) => None,
        RecordedStep::PreferredUnavailable(_) | RecordedStep::FellBack(_) | RecordedStep::Cached(_) => None,
    }
}

/// The number of requests in a node's queue.
pub fn waiting(cluster: &TestCluster, node: usize) -> usize {
    metric(cluster, node, "skein_edge_queue_waiting")
}

/// The Machine is on the edge's node or on another one. Each request is sent as soon as the
/// previous one is done.
#[tokio::test]
async fn queued_requests_are_served_in_order_of_arrival() {
    for node in [0, 1] {
        let manual = ManualServer::default();
        let server = manual.server().await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let app = cluster.app("hello");
        let machine = cluster.machine(node, app, server.address, ONE_REQUEST_LIMIT);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut clients = JoinSet::new();
        for n in 0..6 {
            clients.spawn(async move { get(edge, &format!("/{n}")).await });
            match n {
                0 => eventually("the first request is in flight", || manual.paths().len() == 1).await,
                n => eventually("the request is queued", || waiting(&cluster, 0) == n).await,
            }
        }
        for _ in 0..6 {
            manual.answer_next().await;
        }
        while let Some(response) = clients.join_next().await {
            let response = response.unwrap();
            assert_eq!(response.status, 200);
            let explanation =
                wait_for_explanation(&cluster.nodes[0].edge, response.header("fly-request-id").unwrap())
                    .await;
            let turns: Vec<bool> = explanation.steps.iter().filter_map(ended_with_turn).collect();
            assert_eq!(turns.is_empty(), &*explanation.path == "/0", "{explanation:#?}");
            assert!(turns.into_iter().all(|turn| turn), "{explanation:#?}");
            assert!(
                matches!(explanation.steps.last(), Some(RecordedStep::Decided(last)) if last.code.is_none()),
                "{explanation:#?}"
            );
        }
        assert_eq!(manual.paths(), ["/0", "/1", "/2", "/3", "/4", "/5"], "node {node}");
        eventually("all slots are free", || cluster.in_flight(machine) == 0).await;
        assert_eq!(waiting(&cluster, 0), 0);
        assert_eq!(metric(&cluster, 0, "skein_edge_queue_wait_seconds_count"), 5);
        let hints = metric(&cluster, node, "skein_edge_hints_count");
        assert!((1..=5).contains(&hints), "the worker reports free slots: {hints} hints");
    }
}

/// The edge refuses a request when the queue is full, and when the request has waited for the queue
/// timeout.
#[tokio::test]
async fn queue_is_bounded_by_length_and_timeout_then_503() {
    let manual = ManualServer::default();
    let server = manual.server().await;
    let mut cluster = TestCluster::with(&["iad"], |config| {
        config.queue = Bounds { service: 1, all: 10 };
        config.queue_timeout = Duration::from_secs(2);
    });
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, ONE_REQUEST_LIMIT);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut clients = JoinSet::new();
    clients.spawn(async move { get(edge, "/held").await });
    eventually("the first request is in flight", || manual.paths().len() == 1).await;
    let mut queued_client = JoinSet::new();
    queued_client.spawn(async move { get(edge, "/waits").await });
    eventually("the second request is queued", || waiting(&cluster, 0) == 1).await;
    let refused = get(edge, "/crowded").await;
    assert!(queued_client.try_join_next().is_none(), "the second request is still queued");
    let timed_out = queued_client.join_next().await.unwrap().unwrap();
    for (response, reason) in [(refused, "too many requests wait"), (timed_out, "until the time limit")] {
        assert_eq!(
            (response.status, response.header("skein-error"), response.header("retry-after")),
            (503, Some("PR04"), Some("1"))
        );
        assert!(response.text().contains(reason), "{}", response.text());
        let explanation =
            wait_for_explanation(&cluster.nodes[0].edge, response.header("fly-request-id").unwrap()).await;
        assert!(explanation.ended.why.is_some_and(|explanation| explanation.contains(reason)));
        let turns: Vec<bool> = explanation.steps.iter().filter_map(ended_with_turn).collect();
        assert_eq!(turns, if reason == "until the time limit" { vec![false] } else { vec![] });
    }
    assert_eq!(waiting(&cluster, 0), 0);
    manual.answer_next().await;
    assert_eq!(clients.join_next().await.unwrap().unwrap().status, 200);
    assert_eq!(manual.paths(), ["/held"], "refused requests do not reach the Machine");
}

/// 300 queued clients disconnect. The remaining client is served.
#[tokio::test]
async fn clients_that_disconnect_leave_the_queue() {
    let manual = ManualServer::default();
    let server = manual.server().await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    let machine = cluster.machine(0, app, server.address, ONE_REQUEST_LIMIT);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut clients = JoinSet::new();
    clients.spawn(async move { get(edge, "/held").await.status });
    eventually("the first request is in flight", || manual.paths().len() == 1).await;
    let mut disconnecting = JoinSet::new();
    for _ in 0..300 {
        disconnecting.spawn(async move { get(edge, "/disconnecting").await.status });
    }
    eventually("300 requests are queued", || waiting(&cluster, 0) == 300).await;
    clients.spawn(async move { get(edge, "/patient").await.status });
    eventually("the last request is queued", || waiting(&cluster, 0) == 301).await;
    disconnecting.shutdown().await;
    eventually("only one request is queued", || waiting(&cluster, 0) == 1).await;
    manual.answer_next().await;
    manual.answer_next().await;
    while let Some(status) = clients.join_next().await {
        assert_eq!(status.unwrap(), 200);
    }
    assert_eq!(manual.paths(), ["/held", "/patient"]);
    eventually("all slots are free", || cluster.in_flight(machine) == 0).await;
}

/// A worker serves the queues of all edges fairly: its own node's edge has no priority over a
/// distant one.
#[tokio::test]
async fn local_and_distant_edges_share_a_full_machine_fairly() {
    let manual = ManualServer::default();
    let server = manual.server().await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, ONE_REQUEST_LIMIT);
    cluster.publish();
    let near = cluster.map_shared(0, 80).await;
    let far = cluster.map_shared(1, 80).await;
    let mut clients = JoinSet::new();
    clients.spawn(async move { get(near, "/first").await.status });
    eventually("the first request is in flight", || manual.paths().len() == 1).await;
    for _ in 0..10 {
        clients.spawn(async move { get(near, "/near").await.status });
        clients.spawn(async move { get(far, "/far").await.status });
    }
    eventually("all requests are queued", || waiting(&cluster, 0) == 10 && waiting(&cluster, 1) == 10).await;
    for _ in 0..11 {
        manual.answer_next().await;
    }
    eventually("the next request arrived", || manual.paths().len() == 12).await;
    let far = manual.paths().iter().filter(|path| *path == "/far").count();
    assert!((3..=8).contains(&far), "both edges get about the same share: {:?}", manual.paths());
    clients.shutdown().await;
}

/// A replay names the Machine that is full. Only requests for this Machine wait.
#[tokio::test]
async fn request_waiting_for_one_machine_does_not_block_other_requests() {
    let manual = ManualServer::default();
    let server = manual.server().await;
    let front = Server::with_handler(|request| match request.target.as_str() {
        "/ask" => {
            let mut response = text(200, "");
            let instruction = format!("instance={}", MachineId::from_bits(1));
            response.headers_mut().insert("fly-replay", instruction.parse().unwrap());
            response
        }
        _ => text(200, "front"),
    })
    .await;
    let mut cluster = TestCluster::new(&["iad"]);
    let app = cluster.app("hello");
    cluster.machine(0, app, server.address, ONE_REQUEST_LIMIT);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let mut clients = JoinSet::new();
    clients.spawn(async move { get(edge, "/held").await.status });
    eventually("the first request is in flight", || manual.paths().len() == 1).await;
    cluster.machine(0, app, front.address, ONE_REQUEST_LIMIT);
    cluster.publish();
    clients.spawn(async move { get(edge, "/ask").await.status });
    eventually("the second request is queued for the first Machine", || waiting(&cluster, 0) == 1).await;
    assert_eq!(get(edge, "/").await.text(), "front");
    assert_eq!(waiting(&cluster, 0), 1);
    manual.answer_next().await;
    manual.answer_next().await;
    while let Some(status) = clients.join_next().await {
        assert_eq!(status.unwrap(), 200);
    }
    assert_eq!(manual.paths(), ["/held", "/ask"]);
}
