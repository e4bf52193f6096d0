//! Broken links, and peers that stop and restart.

use std::collections::{BTreeMap, BTreeSet};

use skein_model::fault::LinkRule;
use skein_model::suspicion::{Proximity, SILENCE};

use super::super::*;
use super::setup::*;

fn rule_for(peer: u32, rule: LinkRule) -> BTreeMap<NodeNumber, LinkRule> {
    BTreeMap::from([(number(peer), rule)])
}

fn cut() -> LinkRule {
    LinkRule { cut: true, ..LinkRule::default() }
}

#[tokio::test]
async fn simultaneous_dials_result_in_one_current_connection() {
    for _ in 0..5 {
        let (_cluster, [a, b]) = Cluster::start_nodes();
        let (one, two) = tokio::join!(a.echo(2, "x"), b.echo(1, "x"));
        assert_eq!((one.unwrap(), two.unwrap()), ("\u{1}x".into(), "\u{2}x".into()));
        let current = |node: &Node, to: u32| {
            let peer = node.backhaul.0.peers.load().get(&number(to)).cloned().unwrap();
            node.conns(to).iter().find(|conn| peer.is_current(conn)).map(|conn| conn.dialled_by)
        };
        eventually(|| (current(&a, 2), current(&b, 1)), |(x, y)| x.is_some() && x == y).await;
    }
}

#[tokio::test]
async fn peer_is_suspect_while_its_link_is_cut() {
    let (_cluster, [a, b]) = Cluster::start_nodes();
    a.until_connected(2).await;
    b.until_connected(1).await;
    let peers = a.backhaul.proximity();
    let began = clock::now();
    // Only one direction is cut: b still receives packets from a.
    b.links.set_faults(rule_for(1, cut()));
    let answer = a.backhaul.ask(number(2), Query::Ping, Duration::from_millis(100)).await;
    assert_eq!(answer, Err(AskError::Timeout(label(2))));
    tokio::time::timeout(DEADLINE, peers.until_suspect(number(2))).await.expect("the peer becomes suspect");
    assert!(peers.suspect(number(2)));
    assert!(clock::now() - began >= SILENCE, "not before 750 ms of silence");
    b.links.set_faults(BTreeMap::new());
    a.until_connected(2).await;
    assert_eq!(a.echo(2, "healed").await.unwrap(), "\u{1}healed");
}

#[tokio::test]
async fn peer_on_demand_is_dialled_for_a_query_and_then_until_it_answers() {
    let mut cluster = Cluster::new();
    let [a, b, c] = [1, 2, 3].map(|node| {
        let identity = cluster.identity(node);
        cluster.start(identity, |config| config.dial_timeout = Duration::from_millis(200))
    });
    for node in [&a, &b, &c] {
        node.backhaul.connect_on_demand(true);
        node.backhaul.set_peers(&cluster.peers);
    }
    a.links.set_faults(rule_for(2, cut()));

    assert!(a.echo(2, "lost").await.is_err());
    eventually(|| a.report(2), |report| report.suspect).await;
    a.links.set_faults(BTreeMap::new());

    a.until_connected(2).await;
    assert!(!a.report(3).connected && !b.report(3).connected);
    c.backhaul.connect_on_demand(false);
    a.until_connected(3).await;
}

/// Nodes whose connections on demand end about 1.5 s after their last use.
fn nodes_that_retire_connections<const N: usize>(cluster: &mut Cluster) -> [Node; N] {
    let nodes = std::array::from_fn(|index| {
        let identity = cluster.identity(index as u32 + 1);
        cluster.start(identity, |config| {
            config.probe_idle = Duration::from_millis(50);
            config.retire_after = Duration::from_millis(500);
            config.silence_timeout = Duration::from_secs(1);
        })
    });
    for node in &nodes {
        node.backhaul.connect_on_demand(true);
        node.backhaul.set_peers(&cluster.peers);
    }
    nodes
}

#[tokio::test]
async fn unused_connection_on_demand_ends_and_a_used_one_stays() {
    let mut cluster = Cluster::new();
    let [a, b, _c] = nodes_that_retire_connections(&mut cluster);
    a.echo(3, "all the time").await.unwrap();
    let used = a.conns(3)[0].id();
    a.echo(2, "once").await.unwrap();

    let still_open = || {
        a.backhaul.send_gossip(number(3), Bytes::from_static(b"news"));
        a.conns(2).len() + b.conns(1).len()
    };
    eventually(still_open, |open| *open == 0).await;

    assert_eq!(Vec::from_iter(a.conns(3).iter().map(|conn| conn.id())), [used]);
    assert!(!a.report(2).suspect && !b.report(1).suspect);
    assert_eq!(a.backhaul.counts().lost_connections, 0);
    assert_eq!(b.echo(1, "again").await.unwrap(), "\u{2}again");
}

#[tokio::test]
async fn retired_connection_serves_a_peer_that_still_uses_it() {
    let mut cluster = Cluster::new();
    let [a, b] = nodes_that_retire_connections(&mut cluster);
    a.echo(2, "connects").await.unwrap();
    // As a node of an earlier version does, b keeps its connections.
    b.backhaul.connect_on_demand(false);
    let conn = a.conns(2).remove(0);
    eventually(|| conn.is_retired.load(Ordering::Relaxed), |is_retired| *is_retired).await;

    assert_eq!(b.echo(1, "late").await.unwrap(), "\u{2}late");

    assert!(conn.connection.close_reason().is_none());
    assert_eq!(b.backhaul.counts().lost_connections, 0);
}

#[tokio::test]
async fn unused_link_is_measured_once_the_cluster_is_small() {
    let mut cluster = Cluster::new();
    let [a, b] = [1, 2].map(|node| {
        let identity = cluster.identity(node);
        cluster.start(identity, |_| {})
    });
    for node in [&a, &b] {
        node.backhaul.connect_on_demand(true);
        node.backhaul.set_peers(&cluster.peers);
    }
    a.echo(2, "connects").await.unwrap();
    assert!(!a.report(2).measured);

    for node in [&a, &b] {
        node.backhaul.connect_on_demand(false);
    }
    b.echo(1, "wakes the connection").await.unwrap();

    eventually(|| a.report(2), |report| report.measured).await;
}

#[tokio::test]
async fn probes_of_an_unused_link_end_although_its_answers_are_slow() {
    let mut cluster = Cluster::new();
    let [a, b] = [1, 2].map(|node| {
        let identity = cluster.identity(node);
        cluster.start(identity, |config| {
            config.probe_busy = Duration::from_millis(20);
            config.probe_idle = DEADLINE * 2;
        })
    });
    let delay = LinkRule { delay_us: 100_000, ..LinkRule::default() };
    for (node, peer) in [(&a, 2), (&b, 1)] {
        node.links.set_distances(rule_for(peer, delay));
        node.backhaul.connect_on_demand(true);
        node.backhaul.set_peers(&cluster.peers);
    }
    a.echo(2, "takes several probe intervals").await.unwrap();

    let mut last = (0, clock::now());
    let quiet_time = || {
        let sent = a.backhaul.traffic(number(2)).unwrap().sent_packets;
        if sent != last.0 {
            last = (sent, clock::now());
        }
        clock::now() - last.1
    };
    eventually(quiet_time, |time| *time > Duration::from_secs(1)).await;
    assert!(a.report(2).connected && !a.report(2).suspect);
}

#[tokio::test]
async fn dead_peer_on_demand_loses_its_connection_and_is_not_suspect_after_its_return() {
    let mut cluster = Cluster::new();
    let [a, b] = [1, 2].map(|node| {
        let identity = cluster.identity(node);
        cluster.start(identity, |config| {
            config.probe_idle = DEADLINE * 2;
            config.silence_timeout = Duration::from_secs(1);
        })
    });
    for node in [&a, &b] {
        node.backhaul.connect_on_demand(true);
        node.backhaul.set_peers(&cluster.peers);
    }
    a.echo(2, "connects").await.unwrap();
    a.links.set_faults(rule_for(2, cut()));

    a.backhaul.set_dead(&BTreeSet::from([number(2)]));
    eventually(|| a.report(2), |report| report.suspect && !report.connected).await;

    a.backhaul.set_dead(&BTreeSet::new());
    assert!(!a.report(2).suspect);
    a.links.set_faults(BTreeMap::new());
    assert_eq!(a.echo(2, "back").await.unwrap(), "\u{1}back");
}

#[tokio::test]
async fn query_that_is_given_up_leaves_no_suspicion() {
    let mut cluster = Cluster::new();
    let [a, b] = [1, 2].map(|node| {
        let identity = cluster.identity(node);
        cluster.start(identity, |config| config.probe_idle = DEADLINE * 2)
    });
    for node in [&a, &b] {
        node.backhaul.connect_on_demand(true);
        node.backhaul.set_peers(&cluster.peers);
    }
    // Each node dials, so there is a spare connection besides the one that has to probe.
    tokio::try_join!(a.echo(2, "connects"), b.echo(1, "connects")).unwrap();
    eventually(|| a.conns(2).len(), |conns| *conns == 2).await;
    let peer = a.backhaul.0.peers.load().get(&number(2)).cloned().unwrap();

    tokio::select! {
        biased;
        answer = a.echo(2, "given up") => panic!("an answer without a round trip: {answer:?}"),
        () = std::future::ready(()) => {}
    }

    assert!(peer.status.detector.is_waiting());
    eventually(|| peer.status.detector.is_waiting(), |is_waiting| !is_waiting).await;
}

#[tokio::test]
async fn streams_fail_on_a_cut_link_and_the_nodes_reconnect() {
    let mut cluster = Cluster::new();
    let [one, two] = [1, 2].map(|node| cluster.identity(node));
    let short_timeout = |config: &mut BackhaulConfig| config.silence_timeout = Duration::from_millis(700);
    let a = cluster.start(one, short_timeout);
    let mut b = cluster.start(two, short_timeout);
    a.backhaul.set_peers(&cluster.peers);
    b.backhaul.set_peers(&cluster.peers);
    let mut stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    let _incoming = b.received.requests.recv().await.unwrap();
    a.links.set_faults(rule_for(2, cut()));
    b.links.set_faults(rule_for(1, cut()));
    let broken =
        tokio::time::timeout(DEADLINE, stream.recv.next()).await.expect("the lost connection is detected");
    assert_eq!(broken, Err(StreamError::Lost("closed".into())));
    eventually(|| a.report(2), |report| !report.connected && report.suspect).await;
    a.links.set_faults(BTreeMap::new());
    b.links.set_faults(BTreeMap::new());
    a.until_connected(2).await;
    b.until_connected(1).await;
    assert_eq!(a.echo(2, "healed").await.unwrap(), "\u{1}healed");
}

#[tokio::test]
async fn link_with_a_full_window_keeps_probing_and_delivers_after_the_outage() {
    let (_cluster, [a, mut b]) = Cluster::start_nodes();
    let mut stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    let (_, _, mut incoming) = b.received.requests.recv().await.unwrap();
    let sent_packets = || a.backhaul.traffic(number(2)).unwrap().sent_packets;

    a.links.set_faults(rule_for(2, cut()));
    stream.send.send(Frame::Data(vec![7; 100_000].into())).await.unwrap();
    a.backhaul.proximity().until_stalled(number(2)).await;
    // By now, QUIC alone would need minutes for so many probes.
    let before = sent_packets();
    eventually(sent_packets, |sent| *sent > before + 12).await;
    a.links.set_faults(BTreeMap::new());

    let mut received = 0;
    while received < 100_000 {
        let Ok(Some(Frame::Data(data))) = incoming.recv.next().await else { panic!("the stream has ended") };
        received += data.len();
    }
}

#[tokio::test]
async fn measured_round_trip_includes_the_link_delay() {
    let (_cluster, [a, b]) = Cluster::start_nodes();
    a.until_connected(2).await;
    eventually(|| a.report(2).rtt, |rtt| *rtt < Duration::from_millis(40)).await;
    let delay = LinkRule { delay_us: 40_000, ..LinkRule::default() };
    a.links.set_distances(rule_for(2, delay));
    b.links.set_distances(rule_for(1, delay));
    let min_rtt = Duration::from_millis(80);
    eventually(|| (a.report(2).rtt, b.report(1).rtt), |(x, y)| *x >= min_rtt && *y >= min_rtt).await;
    assert!(!a.report(2).suspect);
    let began = clock::now();
    a.echo(2, "from afar").await.unwrap();
    assert!(clock::now() - began >= min_rtt);
}

#[tokio::test]
async fn round_trip_is_estimated_from_the_region_until_it_is_measured() {
    let mut cluster = Cluster::new();
    let [one, two] = [1, 2].map(|node| cluster.identity(node));
    let a = cluster.start(one, |_| {});
    let _b = cluster.start(two, |config| config.region = "nrt".parse().unwrap());
    // The link is cut, so the round trip cannot be measured.
    a.links.set_faults(rule_for(2, cut()));
    a.backhaul.set_peers(&cluster.peers);
    let iad = "iad".parse().unwrap();
    let nrt = "nrt".parse().unwrap();
    let report = a.report(2);
    assert!(!report.measured && report.rtt == Regions::default().simulated_rtt(iad, nrt), "{report:?}");
}

#[tokio::test]
async fn dead_idle_peer_becomes_suspect() {
    let (_cluster, [a, b]) = Cluster::start_nodes();
    a.until_connected(2).await;
    // Simulates `kill -9`: the closing message is not delivered.
    b.links.set_faults(rule_for(1, cut()));
    b.backhaul.close(Duration::ZERO).await;
    eventually(|| a.report(2), |report| report.suspect && !report.connected).await;
    let error = a.backhaul.open(number(2), Preamble { deadline_ms: 100, ..preamble() }).await.unwrap_err();
    assert!(matches!(error, OpenError::Timeout(_) | OpenError::Unreachable { .. }), "{error}");
}

#[tokio::test]
async fn restarted_peer_is_detected_before_the_idle_timeout() {
    let mut cluster = Cluster::new();
    let [one, two] = [1, 2].map(|node| cluster.identity(node));
    // With this timeout, only a stateless reset or the peer's own dial can end the old connection
    // in time.
    let long_timeout = |config: &mut BackhaulConfig| config.answer_timeout = 10 * DEADLINE;
    let a = cluster.start(one, long_timeout);
    let b = cluster.start(Arc::clone(&two), long_timeout);
    a.backhaul.set_peers(&cluster.peers);
    b.backhaul.set_peers(&cluster.peers);
    a.until_connected(2).await;
    b.until_connected(1).await;
    let mut stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    let address = b.backhaul.local_addr();
    b.links.set_faults(rule_for(1, cut()));
    b.backhaul.close(Duration::ZERO).await;
    drop(b);
    eventually(|| std::net::UdpSocket::bind(address).is_ok(), |free| *free).await;
    let b = cluster.start(two, |config| config.bind = address);
    let broken = tokio::time::timeout(DEADLINE, stream.recv.next()).await.expect("the restart is detected");
    assert_eq!(broken, Err(StreamError::Lost("reset by peer".into())));
    assert_eq!(a.echo(2, "again").await.unwrap(), "\u{1}again");
    b.backhaul.set_peers(&cluster.peers);
    assert_eq!(b.echo(1, "again").await.unwrap(), "\u{2}again");
}

#[tokio::test]
async fn closing_node_informs_its_peers() {
    let (_cluster, [a, b]) = Cluster::start_nodes();
    let mut stream = a.backhaul.open(number(2), preamble()).await.unwrap();
    b.until_connected(1).await;
    // The closing message must be delivered although the link delays it.
    b.links.set_distances(rule_for(1, LinkRule { delay_us: 40_000, ..LinkRule::default() }));
    b.backhaul.close(DEADLINE).await;
    let error = stream.recv.next().await.unwrap_err();
    assert!(matches!(&error, StreamError::Lost(reason) if reason.contains("going away")), "{error}");
    let refused = b.echo(1, "x").await;
    assert!(refused.is_err(), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_succeed_on_a_lossy_link() {
    let (_cluster, [a, b]) = Cluster::start_nodes();
    let lossy = LinkRule {
        delay_us: 10_000,
        jitter_us: 5_000,
        loss: 0.1,
        duplicate: 0.05,
        reorder: 0.05,
        ..LinkRule::default()
    };
    a.links.set_faults(rule_for(2, lossy));
    b.links.set_faults(rule_for(1, lossy));
    let mut queries = tokio::task::JoinSet::new();
    for byte in 0..100u8 {
        let (to, sender) = if byte % 2 == 0 { (2, &a) } else { (1, &b) };
        let backhaul = sender.backhaul.clone();
        queries.spawn(async move {
            let payload = vec![byte; 2_000];
            backhaul.ask(number(to), Query::ClusterStore(payload.clone()), DEADLINE).await.map(|answer| {
                assert_eq!(answer[1..], payload);
            })
        });
    }
    for answer in queries.join_all().await {
        answer.unwrap();
    }
    let counts = a.links.counts()[&number(2)];
    assert!(counts.dropped > 0 && counts.delayed > 0 && counts.duplicated > 0, "{counts:?}");
}

#[tokio::test]
async fn only_the_peers_own_notice_holds_its_requests_and_only_until_it_connects_again() {
    let (_cluster, [a, b, c]) = Cluster::start_nodes();
    for to in [1, 3] {
        b.echo(to, "x").await.unwrap();
    }
    let notices = BTreeMap::from_iter(b.backhaul.end_notices());
    let is_held_after = |notice: &[u8]| {
        assert!(a.backhaul.take_end_notice(notice));
        a.backhaul.proximity().is_restarting(number(2))
    };
    let notice = &notices[&number(1)];
    assert!(!is_held_after(&notices[&c.identity.number()]), "that for another node");
    assert!(!is_held_after(&notice[..notice.len() - 1]));

    eventually(|| is_held_after(notice), |is_held| *is_held).await;

    eventually(|| a.backhaul.proximity().is_restarting(number(2)), |is_held| !is_held).await;
    assert!(!is_held_after(notice), "it can't be used again");
}
