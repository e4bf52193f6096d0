//! Many replays: of a single request in a loop, and of all requests at once.

use skein_routing::explain::RecordedStep;
use tokio::task::JoinSet;

use crate::backend::{ReceivedRequest, ReceivedResponse, Server, get, read_head, replay, text};
use crate::cluster::{HTTP, TestCluster};
use crate::explain::explanation_of;

/// The edge follows ten replays, which makes eleven attempts.
#[tokio::test]
async fn replay_loop_between_two_apps_stops_after_ten_replays() {
    for target_node in [0, 1] {
        let ping = Server::with_handler(|_| replay("app=pong")).await;
        let pong = Server::with_handler(|_| replay("app=hello")).await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let hello = cluster.app("hello");
        let other = cluster.app("pong");
        let first = cluster.machine(0, hello, ping.address, HTTP);
        let second = cluster.machine(target_node, other, pong.address, HTTP);
        cluster.publish();
        let response = get(cluster.map_shared(0, 80).await, "/").await;
        assert_eq!((response.status, response.header("skein-error")), (502, Some("PA02")));
        assert!(response.text().contains("too many replays (10)"), "{}", response.text());
        assert_eq!(
            (ping.requests().len(), pong.requests().len()),
            (6, 5),
            "eleven attempts, on node {target_node}"
        );
        let explanation = explanation_of(&cluster.nodes[0].edge, &response).await;
        let replays: Vec<_> = explanation
            .steps
            .iter()
            .filter_map(|step| {
                let RecordedStep::Replayed(replayed) = step else { return None };
                Some((replayed.hop, replayed.machine))
            })
            .collect();
        let expected = (1..=10).map(|hop| (hop, if hop % 2 == 1 { first } else { second }));
        assert_eq!(replays, Vec::from_iter(expected));
        let attempts = explanation.steps.iter().filter(|step| matches!(step, RecordedStep::Decided(_)));
        assert_eq!(attempts.count(), 11);
        assert!(
            matches!(explanation.steps.last(), Some(RecordedStep::NotReplayed(not_replayed)) if not_replayed.code.as_str() == "PA02")
        );
    }
}

/// Every request is replayed to a region where all Machines fail. The number of attempts there is
/// at most 1.2 times the number of requests, plus ten.
#[tokio::test]
async fn replays_to_a_failing_region_are_retried_only_within_the_budget() {
    const REQUESTS: usize = 300;
    for target in ["region=lhr", "app=other;region=lhr", "region=lhr;fallback=force_self"] {
        let source = Server::with_handler(move |received: &ReceivedRequest| {
            match received.header("fly-replay-failed") {
                None => replay(target),
                Some(_) => text(418, "sorry"),
            }
        })
        .await;
        let has_fallback = target.contains("fallback");
        let closing = Server::with_connections(|mut stream, _| {
            Box::pin(async move { drop(read_head(&mut stream).await) })
        })
        .await;
        let mut cluster = TestCluster::new(&["iad", "lhr"]);
        let hello = cluster.app("hello");
        let other = cluster.app("other");
        cluster.machine(0, hello, source.address, HTTP);
        let failing_app = if target.starts_with("app") { other } else { hello };
        for _ in 0..4 {
            cluster.machine(1, failing_app, closing.address, HTTP);
        }
        cluster.publish();
        let edge = cluster.map_shared(0, 80).await;
        let mut clients = JoinSet::new();
        for _ in 0..REQUESTS {
            clients.spawn(get(edge, "/"));
            if clients.len() >= 8 {
                assert_final_response(&clients.join_next().await.unwrap().unwrap(), has_fallback);
            }
        }
        while let Some(response) = clients.join_next().await {
            assert_final_response(&response.unwrap(), has_fallback);
        }
        let attempts = closing.connections();
        assert_eq!(source.requests().len(), if has_fallback { 2 * REQUESTS } else { REQUESTS });
        // Machines that have answered nothing for 750 ms are avoided, and a replay then falls back without an attempt.
        let least = if has_fallback { 1 } else { REQUESTS };
        assert!(
            (least..=REQUESTS * 12 / 10 + 10).contains(&attempts),
            "{attempts} attempts of {REQUESTS}: {target}"
        );
    }
}

/// The retry budget or the list of Machines is exhausted. With a fallback the source answers,
/// otherwise the proxy does.
fn assert_final_response(response: &ReceivedResponse, has_fallback: bool) {
    let code = response.header("skein-error");
    match has_fallback {
        true => assert_eq!((response.status, code), (418, None)),
        false => assert!(matches!(code, Some("PR03" | "PU02")), "{code:?}"),
    }
}
