//! Requests across links that are long, lossy or full.

use std::net::SocketAddr;
use std::time::Duration;

use skein_model::fault::LinkRule;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::backend::{Server, get, text};
use crate::cluster::{HTTP, TestCluster};

const DEADLINE: Duration = Duration::from_secs(60);

fn narrow() -> LinkRule {
    LinkRule { rate: 250_000, ..LinkRule::default() }
}

/// An edge, and a node with a Machine behind each of these links. The pages of the first have the status 200, and those
/// of the second 201.
async fn pages_behind(links: &[LinkRule]) -> (SocketAddr, TestCluster, Vec<Server>) {
    let regions = &["iad", "lhr", "nrt"][..=links.len()];
    let mut cluster = TestCluster::with_backhaul(regions, |_| {}, |config| config.simulates_distances = true);
    let app = cluster.app("hello");
    let mut servers = Vec::new();
    for (index, rule) in links.iter().enumerate() {
        let server = Server::with_handler(move |_| text(200 + index as u16, "x".repeat(30_000))).await;
        cluster.machine(index + 1, app, server.address, HTTP);
        cluster.nodes[index + 1].links.set_faults([(cluster.nodes[0].number, *rule)].into());
        servers.push(server);
    }
    cluster.publish();
    (cluster.map_shared(0, 80).await, cluster, servers)
}

/// Requests 30 pages a second for 30 s. Returns the status and the beginning of the first response that has not the
/// status 200.
async fn first_unusual(edge: SocketAddr) -> Option<(u16, String)> {
    let page = |number| async move {
        sleep(Duration::from_secs(1) * number / 30).await;
        get(edge, "/").await
    };
    let mut responses: JoinSet<_> = (0..900).map(page).collect();
    loop {
        let response = responses.join_next().await?.unwrap();
        if response.status != 200 {
            return Some((response.status, response.text()[..4].to_owned()));
        }
    }
}

#[tokio::test]
async fn pages_pass_a_long_link_that_loses_packets() {
    let (edge, _cluster, _servers) =
        pages_behind(&[LinkRule { delay_us: 150_000, loss: 0.03, ..LinkRule::default() }]).await;
    // So few clients never fill a link, however slow the host is. A link that slows down for each loss misses the deadline.
    let client = |_| async move {
        for _ in 0..20 {
            let response = get(edge, "/").await;
            assert_eq!((response.status, response.text().len()), (200, 30_000));
        }
    };
    timeout(DEADLINE, (0..12).map(client).collect::<JoinSet<_>>().join_all()).await.unwrap();
}

#[tokio::test]
async fn full_link_refuses_with_a_code_until_its_clients_have_left() {
    let (edge, _cluster, _servers) = pages_behind(&[narrow()]).await;
    assert_eq!(first_unusual(edge).await, Some((503, "PL03".to_owned())));
    timeout(DEADLINE, async { while get(edge, "/").await.status != 200 {} }).await.unwrap();
}

#[tokio::test]
async fn requests_that_a_link_has_no_room_for_go_to_another_region() {
    let (edge, cluster, _servers) =
        pages_behind(&[narrow(), LinkRule { delay_us: 450_000, ..LinkRule::default() }]).await;
    let has_refused = || cluster.nodes[1].backhaul.proximity().report()[0].refused_requests > 0;
    let overflow = async {
        while !has_refused() {
            assert_eq!(first_unusual(edge).await, Some((201, "xxxx".to_owned())));
        }
    };
    timeout(DEADLINE, overflow).await.unwrap();
}
