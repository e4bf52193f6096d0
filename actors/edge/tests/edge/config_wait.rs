//! Requests that arrive before the edge has the configuration to serve them.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use crate::backend::{Server, get, text};
use crate::cluster::{HTTP, TestCluster};

/// Enough time for a response that does not have to wait.
const PROMPT_TIMEOUT: Duration = Duration::from_millis(200);

/// Sends a request that has to wait, calls `then`, and returns the status of the response.
async fn status_after(address: SocketAddr, then: impl FnOnce()) -> u16 {
    let mut answer = pin!(get(address, "/"));
    let early = timeout(PROMPT_TIMEOUT, answer.as_mut()).await;
    assert!(early.is_err(), "it was answered too early: {}", early.unwrap().status);
    then();
    answer.await.status
}

#[tokio::test]
async fn request_waits_for_the_configuration_of_the_apps_first_machine() {
    let server = Server::with_handler(|_| text(200, "served")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let other = cluster.app("other");
    let app = cluster.app("hello");
    cluster.machine(0, other, server.address, HTTP);
    cluster.publish();
    let own = cluster.dedicated(app);
    cluster.machine(0, app, server.address, HTTP);
    cluster.publish_unconfigured();
    // At the shared address the request's host selects the app, at a dedicated address the address
    // does.
    let shared = cluster.map_shared(0, 80).await;
    let dedicated = cluster.map(0, own, 80).await;
    assert_eq!(status_after(shared, || cluster.publish()).await, 200);

    let late = cluster.app("late");
    let own = cluster.dedicated(late);
    cluster.machine(0, late, server.address, HTTP);
    cluster.publish_unconfigured();
    let dedicated_late = cluster.map(0, own, 80).await;
    assert_eq!(status_after(dedicated_late, || cluster.publish()).await, 200);
    assert_eq!(get(dedicated, "/").await.status, 200);
}

#[tokio::test]
async fn request_to_a_port_without_a_service_is_refused_without_waiting() {
    let server = Server::with_handler(|_| text(200, "served")).await;
    let mut cluster = TestCluster::new(&["iad"]);
    let other = cluster.app("other");
    let app = cluster.app("hello");
    cluster.machine(0, other, server.address, HTTP);
    cluster.machine(0, app, server.address, &HTTP.replace("80,", "81,"));
    cluster.publish();
    let answer = timeout(PROMPT_TIMEOUT * 5, get(cluster.map_shared(0, 80).await, "/")).await;
    assert_eq!(answer.expect("it is refused at once").status, 404);
}

#[tokio::test]
async fn clients_wait_until_the_edge_accepts_connections() {
    let server = Server::with_handler(|_| text(200, "served")).await;
    let mut cluster = TestCluster::with(&["iad"], |config| config.hold_clients = true);
    let app = cluster.app("hello");
    let address = cluster.map_shared(0, 80).await;
    let edge = cluster.nodes[0].edge.clone();
    let status = status_after(address, || {
        cluster.machine(0, app, server.address, HTTP);
        cluster.publish();
        edge.accept_clients();
    });
    assert_eq!(status.await, 200);
}
