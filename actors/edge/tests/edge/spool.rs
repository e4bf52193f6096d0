//! Replays of bodies that are too large for memory.

use bytes::Bytes;

use crate::backend::{Server, replay, request, send, text};
use crate::cluster::{HTTP, TestCluster, eventually};

const LIMIT: usize = 3 << 20;

#[tokio::test]
async fn body_up_to_the_spool_limit_is_replayed_whole_and_a_longer_one_is_pa01() {
    let dir = tempfile::tempdir().unwrap();
    // This Machine answers without reading the body.
    let near = Server::with_service(|_| Box::pin(async { replay("region=lhr") })).await;
    let far = Server::with_handler(|_| text(200, "far")).await;
    let mut cluster = TestCluster::with(&["iad", "lhr"], |config| {
        config.replay_spool = LIMIT as u64;
        config.spool_dir = dir.path().into();
    });
    let app = cluster.app("hello");
    cluster.machine(0, app, near.address, HTTP);
    cluster.machine(1, app, far.address, HTTP);
    cluster.publish();
    let edge = cluster.map_shared(0, 80).await;
    let body: Bytes = (0..=LIMIT).map(|index| (index % 251) as u8).collect::<Vec<_>>().into();
    for chunked in [false, true] {
        let upload = async |length: usize| {
            let mut upload = request("POST", "/", body.slice(..length));
            if chunked {
                upload.headers_mut().insert("transfer-encoding", "chunked".parse().unwrap());
            }
            send(edge, upload).await
        };
        assert_eq!(upload(LIMIT).await.text(), "far");
        assert!(far.requests().pop().unwrap().body == body[..LIMIT], "chunked {chunked}");
        let refused = upload(LIMIT + 1).await;
        assert_eq!((refused.status, refused.header("skein-error")), (413, Some("PA01")));
        assert!(refused.text().contains("3145728 bytes (`replay_spool_bytes`"), "{}", refused.text());
    }
    let budget_is_free = || cluster.nodes[0].edge.counts().replay_budget_left == 256 << 20;
    eventually("the memory is free again", budget_is_free).await;
}
