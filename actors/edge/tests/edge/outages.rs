//! Links that carry nothing for a while: established streams wait, and requests without a response do not.

use std::time::Duration;

use skein_model::fault::LinkRule;
use skein_model::suspicion::Proximity as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::backend::{Server, get, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};
use crate::relays::{cut_links, relayed_requests};

const DEADLINE: Duration = Duration::from_secs(30);

/// Waits until the node `from` misses an acknowledgement of the node `to`.
pub(crate) async fn until_overdue(cluster: &TestCluster, from: usize, to: usize) {
    let peers = cluster.nodes[from].backhaul.proximity();
    let is_overdue = || peers.overdue_for(cluster.nodes[to].number) > Some(Duration::from_millis(50));
    eventually("an acknowledgement is overdue", is_overdue).await;
}

#[tokio::test]
async fn connection_outlasts_an_outage_and_ends_with_a_long_one() {
    let server = Server::echoing().await;
    let mut cluster = TestCluster::with_backhaul(
        &["iad", "lhr"],
        |_| {},
        |config| {
            config.answer_timeout = Duration::from_secs(2);
            config.silence_timeout = Duration::from_secs(8);
        },
    );
    let app = cluster.app("hello");
    let machine = cluster.machine(1, app, server.address, r#"{"internal_port":7,"ports":[{"port":7}]}"#);
    let dedicated = cluster.dedicated(app);
    cluster.publish();
    let mut client = TcpStream::connect(cluster.map(0, dedicated, 7).await).await.unwrap();
    client.write_u8(1).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 1);

    cut_links(&cluster, &[(0, 1)]);
    client.write_u8(2).await.unwrap();
    cluster.nodes[0].backhaul.proximity().until_stalled(cluster.nodes[1].number).await;
    cut_links(&cluster, &[]);
    assert_eq!(timeout(DEADLINE, client.read_u8()).await.unwrap().unwrap(), 2);

    cut_links(&cluster, &[(0, 1)]);
    assert!(timeout(DEADLINE, client.read_u8()).await.unwrap().is_err());
    eventually("the slot is free", || cluster.in_flight(machine) == 0).await;
}

#[tokio::test]
async fn requests_that_failed_in_an_outage_are_not_delivered_after_it() {
    let server = Server::with_handler(|_| text(200, "")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.status, 200);

    cut_links(&cluster, &[(0, 1)]);
    let (post, delete) =
        tokio::join!(send(edge, request("POST", "/", "1")), send(edge, request("DELETE", "/", "")));
    assert_eq!([post.header("skein-error"), delete.header("skein-error")], [Some("PU03"); 2]);

    cut_links(&cluster, &[]);
    for _ in 0..5 {
        assert_eq!(get(edge, "/").await.status, 200);
    }
    assert_eq!(server.requests().len(), 6);
}

#[tokio::test]
async fn post_waits_unsent_while_acknowledgements_are_overdue() {
    let server = Server::with_handler(|_| text(200, "")).await;
    let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
    let app = cluster.app("hello");
    cluster.machine(1, app, server.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    assert_eq!(get(edge, "/").await.status, 200);

    cut_links(&cluster, &[(0, 1)]);
    until_overdue(&cluster, 0, 1).await;

    assert_eq!(send(edge, request("POST", "/", "1")).await.status, 200);
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn link_that_is_cut_in_one_direction_is_relayed() {
    for (from, to) in [(0, 1), (1, 0)] {
        let server = Server::with_handler(|_| text(200, "")).await;
        let mut cluster = TestCluster::new(&["iad", "lhr", "nrt"]);
        let app = cluster.app("hello");
        cluster.machine(1, app, server.address, HTTP);
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        assert_eq!(get(edge, "/").await.status, 200);

        let cut = LinkRule { cut: true, ..LinkRule::default() };
        cluster.nodes[from].links.set_faults([(cluster.nodes[to].number, cut)].into());
        assert_eq!(get(edge, "/").await.status, 200);
        assert_eq!(send(edge, request("POST", "/", "1")).await.status, 200);
        assert_eq!(relayed_requests(&cluster, 0), 2);
    }
}
