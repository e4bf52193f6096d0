//! Links that are offered more than they carry.

use skein_model::fault::LinkRule;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::super::*;
use super::setup::*;

/// Two nodes, of which the second sends 200 kB a second to the first.
async fn narrow_link() -> [Node; 2] {
    let (_, nodes) = Cluster::start_nodes_with::<2>(|config| config.simulates_distances = true);
    nodes[0].until_connected(2).await;
    nodes[1].links.set_faults(
        [(number(1), LinkRule { rate: 200_000, delay_us: 20_000, ..LinkRule::default() })].into(),
    );
    nodes
}

/// Requests a response of this size, which is written whole.
async fn request(edge: &Node, worker: &mut Node, bytes: usize) -> FrameStream {
    let stream = edge.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut served) = worker.received.requests.recv().await.unwrap();
    served.send.send_all([Frame::Data(vec![0; bytes].into()), Frame::Trailers(Vec::new())]).await.unwrap();
    served.send.finish().unwrap();
    stream
}

async fn read_all(stream: &mut FrameStream) {
    timeout(DEADLINE, async { while stream.recv.next().await.unwrap().is_some() {} }).await.unwrap();
}

#[tokio::test]
async fn finished_responses_are_not_sent_to_an_edge_that_has_left() {
    let [edge, mut worker] = narrow_link().await;
    for _ in 0..15 {
        drop(request(&edge, &mut worker, 1_000_000).await);
    }
    // It would take turns with the others.
    read_all(&mut request(&edge, &mut worker, 200_000).await).await;
    let received = edge.backhaul.traffic(number(2)).unwrap().received_bytes;
    assert!(received < 2_000_000, "{received}");
}

#[tokio::test]
async fn small_response_passes_large_ones_and_knows_its_wait() {
    let [edge, mut worker] = narrow_link().await;
    let mut large = Vec::new();
    for _ in 0..15 {
        large.push(request(&edge, &mut worker, 1_000_000).await);
    }
    let received = || edge.backhaul.traffic(number(2)).unwrap().received_bytes;
    let mut small = request(&edge, &mut worker, 60_000).await;
    let before = received();
    read_all(&mut small).await;
    assert!(received() - before < 12 * 60_000, "{}", received() - before);
    assert!(small.recv.link_wait().so_far() > Duration::from_millis(50));
}

#[tokio::test]
async fn flood_of_datagrams_leaves_room_for_queries_and_bulk() {
    let [edge, mut worker] = narrow_link().await;
    let backhaul = worker.backhaul.clone();
    let _flood = JoinSet::from_iter([async move {
        loop {
            for _ in 0..20 {
                backhaul.send_udp(number(1), vec![0; 1_400].into());
            }
            sleep(Duration::from_millis(5)).await;
        }
    }]);
    read_all(&mut request(&edge, &mut worker, 200_000).await).await;
    assert_eq!(edge.echo(2, "x").await.unwrap(), "\u{1}x");
}

#[tokio::test]
async fn requests_leave_streams_for_queries() {
    let (_cluster, [edge, _worker]) = Cluster::start_nodes_with(|config| config.streams = 40);
    let mut streams = Vec::new();
    let error = loop {
        match edge.backhaul.open(number(2), preamble()).await {
            Ok(stream) => streams.push(stream),
            Err(error) => break error,
        }
    };
    assert_eq!(error.to_string(), "the link to iad-2 is full");
    assert_eq!(edge.report(2).refused_requests, 1);
    assert_eq!(edge.echo(2, "x").await.unwrap(), "\u{1}x");
}
