//! Queries that are relayed around a cut link.

use skein_model::fault::LinkRule;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::{ApiCall, FreeSlot, RelayedQuery};

use super::super::*;
use super::setup::*;

/// Cuts links in one direction: in each pair, the first node receives nothing from the second.
fn cut_links(nodes: &[Node], pairs: &[(u32, u32)]) {
    let rule = LinkRule { cut: true, ..LinkRule::default() };
    for node in nodes {
        let own = node.identity.number().0;
        let to =
            pairs.iter().filter(|(_, sender)| *sender == own).map(|(receiver, _)| (number(*receiver), rule));
        node.links.set_faults(to.collect());
    }
}

fn explain() -> Query {
    Query::Explain("details".into())
}

fn stop_machine() -> Query {
    let body = Bytes::new();
    Query::Api(ApiCall { method: "POST".into(), target: "/stop".into(), headers: Vec::new(), body })
}

/// A hint of one free slot. A duplicate would wake two waiting requests.
fn slot_hint() -> Query {
    let app = skein_model::AppId(ulid::Ulid(9));
    let machine = "148e21ea7de089".parse().unwrap();
    Query::SlotFree(FreeSlot { app, machine, service: 0, load: 0 })
}

/// The number of queries that a node has received since the last call.
fn received_queries(node: &mut Node) -> usize {
    std::iter::from_fn(|| node.received.threads.try_recv().ok()).filter(|(kind, _)| *kind == "query").count()
}

async fn until_all_connected(nodes: &[Node]) {
    for node in nodes {
        for other in nodes.iter().filter(|other| other.identity.number() != node.identity.number()) {
            node.until_connected(other.identity.number().0).await;
        }
    }
}

#[tokio::test]
async fn only_repeatable_queries_are_sent_on_two_paths() {
    let (_cluster, mut nodes) = Cluster::start_nodes::<3>();
    until_all_connected(&nodes).await;
    // The direct query arrives, but its answer is lost.
    cut_links(&nodes, &[(1, 2)]);
    let ask = async |node: &Node, query| node.backhaul.ask(number(2), query, DEADLINE).await;
    assert_eq!(ask(&nodes[0], explain()).await.unwrap(), "details for 1");
    assert!(nodes[0].backhaul.proximity().suspect(number(2)));
    assert!(received_queries(&mut nodes[1]) >= 2, "the query was sent on both paths");
    for query in [stop_machine(), slot_hint()] {
        let refused = AskError::Refused { node: label(2), reason: "no such thing".into() };
        assert_eq!(ask(&nodes[0], query.clone()).await, Err(refused));
        assert_eq!(received_queries(&mut nodes[1]), 1, "{query:?}");
    }
    cut_links(&nodes, &[]);
    nodes[0].until_connected(2).await;
    assert_eq!(nodes[0].echo(2, "healed").await.unwrap(), "\u{1}healed");
}

#[tokio::test]
async fn cluster_store_is_reached_around_a_cut_link_while_a_detour_exists() {
    let (_cluster, nodes) = Cluster::start_nodes::<3>();
    until_all_connected(&nodes).await;
    cut_links(&nodes, &[(1, 2), (2, 1)]);
    eventually(|| nodes[0].report(2), |report| report.suspect).await;
    let is_reached = || nodes[0].backhaul.proximity().is_reached(number(2));
    assert!(!is_reached());
    assert_eq!(nodes[0].echo(2, "entry").await.unwrap(), "\u{1}entry");
    assert!(is_reached());
    cut_links(&nodes, &[(1, 2), (2, 1), (2, 3), (3, 2)]);
    eventually(is_reached, |is_reached| !is_reached).await;
}

/// The first relaying node cannot reach the target either. Queries that must not be repeated are
/// not lost there.
#[tokio::test]
async fn query_is_tried_through_every_other_node() {
    let (_cluster, nodes) = Cluster::start_nodes::<4>();
    until_all_connected(&nodes).await;
    let delay = LinkRule { delay_us: 30_000, ..LinkRule::default() };
    nodes[0].links.set_distances([(number(4), delay)].into());
    let rtt = |to: u32| nodes[0].report(to).rtt;
    eventually(|| (rtt(3), rtt(4)), |(near, far)| near < far).await;
    cut_links(&nodes, &[(1, 2), (2, 1), (2, 3), (3, 2)]);
    eventually(|| nodes[2].report(2), |report| report.suspect).await;
    for query in [explain(), stop_machine()] {
        let answer = nodes[0].backhaul.ask(number(2), query.clone(), DEADLINE).await;
        match answer {
            Ok(text) => assert_eq!(text, "details for 1"),
            Err(error) => {
                let reason = "no such thing".into();
                assert_eq!((query, error), (stop_machine(), AskError::Refused { node: label(2), reason }));
            }
        }
    }
}

/// Queries from senders that are not members, and queries that were already relayed, are refused.
#[tokio::test]
async fn only_the_own_queries_of_members_are_relayed() {
    let (cluster, nodes) = Cluster::start_nodes::<3>();
    let relay = async |via: u32, from: u32, to: u32, query| {
        let relayed = RelayedQuery { from: number(from), to: number(to), deadline_ms: 20_000, query };
        let deadline = clock::now() + DEADLINE;
        nodes[0].backhaul.send_query(number(via), Open::Relayed(Box::new(relayed)), deadline).await
    };
    assert_eq!(relay(3, 1, 2, explain()).await.unwrap(), "details for 1");
    assert_eq!(relay(2, 3, 2, explain()).await.unwrap(), "details for 3");
    for (via, from, to, query, reason) in [
        (3, 2, 2, explain(), "the query was relayed already"),
        (2, 9, 2, explain(), "the sender of the query is not a member of the cluster"),
        (3, 1, 2, Query::Keys, "this type of query can't be relayed"),
    ] {
        let refused = AskError::Refused { node: label(via), reason: reason.into() };
        assert_eq!(relay(via, from, to, query).await, Err(refused));
    }
    nodes[1].backhaul.set_fenced(BTreeSet::from([nodes[2].identity.key_hash()]));
    nodes[1].backhaul.set_peers(&cluster.peers.without(&number(3)));
    let refused = AskError::Refused {
        node: label(2),
        reason: "the sender of the query is not a member of the cluster".into(),
    };
    assert_eq!(relay(2, 3, 2, explain()).await, Err(refused), "node 3 was removed");
}

#[tokio::test]
async fn relayed_query_is_cancelled_with_its_sender() {
    let (_cluster, mut nodes) = Cluster::start_nodes::<3>();
    until_all_connected(&nodes).await;
    // `Query::Version` is never answered in these tests.
    let relayed = RelayedQuery { from: number(1), to: number(2), deadline_ms: 60_000, query: Query::Version };
    let open = Open::Relayed(Box::new(relayed));
    let sender = nodes[0].backhaul.clone();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move { sender.send_query(number(3), open, clock::now() + DEADLINE).await });
    eventually(|| received_queries(&mut nodes[1]), |count| *count == 1).await;
    let open_streams = |node: &Node| {
        node.conns(2).iter().map(|conn| conn.streams.count.load(Ordering::Relaxed)).sum::<usize>()
    };
    assert_eq!(open_streams(&nodes[2]), 1);
    drop(tasks);
    eventually(|| open_streams(&nodes[2]), |streams| *streams == 0).await;
}

#[tokio::test]
async fn relaying_node_gives_up_when_the_target_becomes_silent() {
    // The idle timeout is so long that no connection ends during the test.
    let (_cluster, mut nodes) = Cluster::start_nodes_with::<3>(|config| config.answer_timeout = DEADLINE * 4);
    until_all_connected(&nodes).await;
    let relayed =
        RelayedQuery { from: number(1), to: number(2), deadline_ms: 120_000, query: Query::Version };
    let sender = nodes[0].backhaul.clone();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move {
        sender.send_query(number(3), Open::Relayed(Box::new(relayed)), clock::now() + DEADLINE * 4).await
    });
    eventually(|| received_queries(&mut nodes[1]), |count| *count == 1).await;
    cut_links(&nodes, &[(3, 2)]);
    let answer =
        tokio::time::timeout(DEADLINE, tasks.join_next()).await.expect("the query ends").unwrap().unwrap();
    assert!(matches!(answer, Err(AskError::Broken(_))), "{answer:?}");
}

/// The peer received the query through another node, so the error must not say that the peer is
/// unreachable.
#[tokio::test]
async fn relayed_query_without_an_answer_times_out() {
    let (_cluster, mut nodes) =
        Cluster::start_nodes_with::<3>(|config| config.answer_timeout = Duration::from_millis(1_500));
    until_all_connected(&nodes).await;
    cut_links(&nodes, &[(1, 2), (2, 1)]);
    eventually(|| nodes[0].report(2), |report| !report.connected).await;
    let answer = nodes[0].backhaul.ask(number(2), Query::Version, Duration::from_secs(3)).await;
    assert_eq!(answer, Err(AskError::Timeout(label(2))));
    assert!(received_queries(&mut nodes[1]) >= 1);
}

#[tokio::test]
async fn query_fails_early_when_the_connection_is_lost() {
    let (_cluster, nodes) =
        Cluster::start_nodes_with::<2>(|config| config.answer_timeout = Duration::from_millis(1_500));
    until_all_connected(&nodes).await;
    cut_links(&nodes, &[(1, 2), (2, 1)]);
    let asking = nodes[0].backhaul.ask(number(2), explain(), DEADLINE * 4);
    let answer = tokio::time::timeout(DEADLINE, asking).await.expect("the query ends");
    assert!(matches!(answer, Err(AskError::Broken(_) | AskError::Open(_))), "{answer:?}");
}
