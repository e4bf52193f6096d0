//! Tests of several nodes on an in-memory network. Most tests use virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chitchat::Serializable;
use skein_model::cluster_view::NodeFacts;
use skein_model::{MachineId, NodeNumber};
use ulid::Ulid;

use super::net::{Net, assert_holds, config, node, record, until};
use super::*;

const TICK: Duration = Duration::from_millis(500);
/// A tick interval longer than any test, so that changes spread only by pushes.
const NO_TICK: Duration = Duration::from_secs(1_000_000);

fn machine(id: u64) -> MachineId {
    MachineId::from_bits(id)
}

fn has_machine(members: &Members, node: u32, id: u64) -> bool {
    members.get(&NodeNumber(node)).is_some_and(|facts| facts.machines.contains_key(&machine(id)))
}

fn is_alive(members: &Members, node: u32) -> bool {
    members.get(&NodeNumber(node)).is_some_and(|facts| facts.alive)
}

async fn until_formed(nodes: &[Gossip], count: u32) {
    for gossip in nodes {
        until(gossip, "all alive", |members| (1..=count).all(|number| is_alive(members, number))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn machine_is_added_changed_and_removed_on_all_nodes() {
    let net = Net::new();
    let nodes = net.cluster(5, TICK);
    nodes[2].set_machine(&record(5)).unwrap();
    for gossip in &nodes {
        until(gossip, "the Machine", |members| has_machine(members, 3, 5)).await;
    }
    nodes[2].set_machine(&MachineRecord { cordoned: true, ..record(5) }).unwrap();
    for gossip in &nodes {
        until(gossip, "the change", |members| members[&NodeNumber(3)].machines[&machine(5)].cordoned).await;
    }
    nodes[2].remove_machine(machine(5));
    for gossip in &nodes {
        let members = until(gossip, "no Machine", |members| !has_machine(members, 3, 5)).await;
        assert_eq!(members.len(), 5);
    }
}

/// This test uses real threads and real time, to exercise the locks of chitchat and of this crate.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn nodes_on_several_threads_converge() {
    let net = Net::new();
    let nodes = net.cluster(6, TICK);
    let writers: Vec<_> = nodes
        .iter()
        .cloned()
        .zip(0u64..)
        .map(|(gossip, index)| async move {
            for id in 0..50 {
                gossip.set_machine(&record(index * 100 + id)).unwrap();
                gossip.own_version().await.unwrap();
                if id % 2 == 0 {
                    gossip.remove_machine(machine(index * 100 + id));
                }
            }
        })
        .collect();
    let mut tasks = tokio::task::JoinSet::new();
    for writer in writers {
        tasks.spawn(writer);
    }
    tasks.join_all().await;
    let is_complete = |facts: &Arc<NodeFacts>| facts.alive && facts.machines.len() == 25;
    let converged = async {
        for gossip in &nodes {
            until(gossip, "all Machines of all nodes", |members| {
                members.len() == 6 && members.values().all(is_complete)
            })
            .await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), converged)
        .await
        .expect("the nodes converge to the same members");
    for gossip in &nodes {
        gossip.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn change_is_pushed_before_the_next_tick() {
    let net = Net::new();
    let nodes = net.cluster(5, NO_TICK);
    until_formed(&nodes, 5).await;
    let before = tokio::time::Instant::now();
    nodes[0].set_machine(&record(5)).unwrap();
    for gossip in &nodes {
        until(gossip, "the Machine", |members| has_machine(members, 1, 5)).await;
    }
    assert!(before.elapsed() < TICK, "{:?}", before.elapsed());
    let counters = nodes[0].counters();
    assert!(counters.pushes >= 4 && counters.sent > 0 && counters.received > 0, "{counters:?}");
    // Nodes that have just pushed relay only in the next round.
    let relayed = async {
        while nodes.iter().all(|gossip| gossip.counters().relays == 0) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TICK, relayed).await.expect("a node relays the change");
}

#[tokio::test(start_paused = true)]
async fn large_cluster_is_quiet_and_still_spreads_a_change_at_once_and_notices_a_death() {
    const NODES: u32 = 26;
    const IDLE_SECONDS: u64 = 20;
    let net = Net::new();
    let nodes = net.cluster(NODES, TICK);
    nodes.iter().for_each(|gossip| gossip.set_large(true));
    until_formed(&nodes, NODES).await;
    let all_alive = |members: &Members| (1..=NODES).all(|number| is_alive(members, number));
    assert_holds(&nodes[0], Duration::from_secs(5), "all alive while the last relays end", all_alive).await;
    let sent = || nodes.iter().map(|gossip| gossip.counters().sent).sum::<u64>();
    let dropped = || nodes.iter().map(|gossip| gossip.counters().dropped).sum::<u64>();

    let before = (sent(), dropped());
    assert_holds(&nodes[0], Duration::from_secs(IDLE_SECONDS), "all alive", all_alive).await;
    // All rounds begin at the same instant here. Now and then so many choose one node that it leaves some unanswered.
    let unanswered = dropped() - before.1;
    assert!(unanswered < IDLE_SECONDS, "{unanswered} exchanges got no answer");
    assert_eq!(
        sent() - before.0 + unanswered,
        u64::from(NODES) * IDLE_SECONDS * 4,
        "two exchanges of two messages each second"
    );

    let began = tokio::time::Instant::now();
    nodes[0].set_machine(&record(5)).unwrap();
    for gossip in &nodes {
        until(gossip, "the Machine", |members| has_machine(members, 1, 5)).await;
    }
    assert!(began.elapsed() < TICK, "{:?}", began.elapsed());

    net.kill(NODES).await;
    until(&nodes[0], "the death", |members| !is_alive(members, NODES)).await;
    assert!(began.elapsed() < Duration::from_secs(12), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn trouble_on_all_nodes_of_a_large_cluster_is_only_relayed() {
    const NODES: u32 = 26;
    let net = Net::new();
    let nodes = net.cluster(NODES, TICK);
    nodes.iter().for_each(|gossip| gossip.set_large(true));
    until_formed(&nodes, NODES).await;
    let all_alive = |members: &Members| (1..=NODES).all(|number| is_alive(members, number));
    assert_holds(&nodes[0], Duration::from_secs(5), "all alive while the last pushes end", all_alive).await;
    let pushes = || nodes.iter().map(|gossip| gossip.counters().pushes).sum::<u64>();
    let before = pushes();

    nodes.iter().for_each(|gossip| gossip.set_trouble(Some("no leader".into())).unwrap());

    for gossip in &nodes {
        until(gossip, "all troubles", |members| members.values().all(|node| node.trouble.is_some())).await;
    }
    assert_eq!(pushes(), before);
}

#[tokio::test(start_paused = true)]
async fn node_of_a_large_cluster_pushes_a_flood_of_own_changes_in_batches() {
    const NODES: u32 = 26;
    const CHANGES: u64 = 100;
    let net = Net::new();
    let nodes = quiet_large_cluster(&net, NODES).await;
    let pushes_for = async |ids: std::ops::Range<u64>| {
        let before = nodes[0].counters().pushes;
        let mut changes = tokio::time::interval(Duration::from_millis(30));
        for id in ids.clone() {
            changes.tick().await;
            nodes[0].set_machine(&record(id)).unwrap();
        }
        for gossip in &nodes {
            until(gossip, "the last Machine", |members| has_machine(members, 1, ids.end - 1)).await;
        }
        nodes[0].counters().pushes - before
    };

    let for_one = pushes_for(0..1).await;
    let for_flood = pushes_for(1..1 + CHANGES).await;

    assert!(for_flood < for_one * CHANGES / 4, "{for_flood} pushes, and {for_one} for one change");
}

/// Starts a large cluster, and waits until it is quiet.
async fn quiet_large_cluster(net: &Arc<Net>, count: u32) -> Vec<Gossip> {
    let nodes = net.cluster(count, TICK);
    nodes.iter().for_each(|gossip| gossip.set_large(true));
    until_formed(&nodes, count).await;
    assert_holds(&nodes[0], Duration::from_secs(5), "the start ends", |members| is_alive(members, count))
        .await;
    nodes
}

/// Changes a Machine of each node four times a second, and never returns.
async fn flood(nodes: &[Gossip]) {
    let mut changes = tokio::time::interval(Duration::from_millis(250));
    for id in 1_000..=u64::MAX {
        changes.tick().await;
        for gossip in nodes {
            gossip.remove_machine(machine(id - 1));
            gossip.set_machine(&record(id)).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn flood_in_a_large_cluster_is_only_relayed_and_a_later_change_is_pushed_again() {
    const NODES: u32 = 26;
    let net = Net::new();
    let nodes = quiet_large_cluster(&net, NODES).await;
    let all_alive = |members: &Members| (1..=NODES).all(|number| is_alive(members, number));
    let sum = |read: fn(GossipCounters) -> u64| nodes.iter().map(|node| read(node.counters())).sum::<u64>();
    let pushes = || sum(|counters| counters.pushes);

    let during_flood = async {
        assert_holds(&nodes[0], Duration::from_secs(2), "all alive in the burst", all_alive).await;
        let before = (pushes(), net.exchanges(), sum(|counters| counters.relays));
        nodes[0].set_machine(&record(5)).unwrap();
        // Longer than a silent node counts as alive.
        assert_holds(&nodes[1], Duration::from_secs(10), "all alive in the flood", all_alive).await;
        assert_eq!(pushes(), before.0);
        let (exchanges, relays) = (net.exchanges() - before.1, sum(|counters| counters.relays) - before.2);
        // Regular rounds would add two exchanges for each node and second.
        assert!(exchanges.abs_diff(relays) < u64::from(NODES) * 5, "{exchanges} exchanges, {relays} relays");
        assert!(nodes.iter().all(|gossip| has_machine(&gossip.members().borrow(), 1, 5)));
    };
    tokio::select! {
        () = flood(&nodes) => unreachable!(),
        () = during_flood => {}
    }

    assert_holds(&nodes[0], Duration::from_secs(5), "all alive after the flood", all_alive).await;
    let before = pushes();
    nodes[0].set_machine(&record(6)).unwrap();
    until(&nodes[1], "the Machine", |members| has_machine(members, 1, 6)).await;
    assert!(pushes() > before);
}

#[tokio::test(start_paused = true)]
async fn nodes_of_a_large_cluster_notice_a_partition_and_its_end_during_a_flood() {
    const NODES: u32 = 26;
    let net = Net::new();
    let nodes = quiet_large_cluster(&net, NODES).await;
    let links = || (1..=NODES / 2).flat_map(|a| (NODES / 2 + 1..=NODES).map(move |b| (a, b)));
    let alive = |members: &Members| (1..=NODES).filter(|number| is_alive(members, *number)).count() as u32;

    let partition = async {
        links().for_each(|(a, b)| net.cut_link(a, b));
        for gossip in &nodes {
            until(gossip, "the other half is dead", |members| alive(members) == NODES / 2).await;
        }
        links().for_each(|(a, b)| net.restore_link(a, b));
        until_formed(&nodes, NODES).await;
    };
    tokio::select! {
        () = flood(&nodes) => unreachable!(),
        () = partition => {}
    }
}

#[tokio::test(start_paused = true)]
async fn one_node_more_than_a_hundred_does_not_halve_the_rounds() {
    let sent_among = async |nodes: u32| {
        let net = Net::new();
        let gossip = net.start(GossipConfig { tick: push::ROUND_INTERVAL, ..config(1, 1) });
        gossip.set_large(true);
        gossip.set_seeds((1..=nodes).map(NodeNumber).collect());
        assert_holds(&gossip, Duration::from_secs(200), "no seed answers", |members| members.len() <= 1)
            .await;
        gossip.counters().sent
    };

    let (hundred, more) = (sent_among(100).await, sent_among(101).await);

    assert!(hundred >= 200 && more * 10 > hundred * 8, "{hundred} messages, and {more} with one more node");
}

#[tokio::test(start_paused = true)]
async fn only_a_node_of_a_large_cluster_skips_the_exchanges_of_its_backlog() {
    const EXCHANGES: u64 = 50;
    for (is_large, answered) in [(false, EXCHANGES), (true, socket::MAX_BACKLOG as u64)] {
        let net = Net::new();
        let gossip = net.start(GossipConfig { tick: NO_TICK, ..config(1, 1) });
        gossip.set_large(is_large);
        let syn = chitchat::ChitchatMessage::Syn { cluster_id: Ulid(7).to_string(), digest: <_>::default() };

        for _ in 0..EXCHANGES {
            gossip.queue_message(NodeNumber(2), syn.serialize_to_vec().into());
        }
        assert_holds(&gossip, TICK, "the node works off its queue", |_| true).await;

        let GossipCounters { sent, dropped, .. } = gossip.counters();
        assert_eq!((sent, dropped), (answered, EXCHANGES - answered));
    }
}

#[tokio::test(start_paused = true)]
async fn simultaneous_changes_are_pushed_together() {
    let net = Net::new();
    let nodes = net.cluster(2, NO_TICK);
    until_formed(&nodes, 2).await;
    let before = nodes[0].counters().pushes;
    for id in 0..100 {
        nodes[0].set_machine(&record(id)).unwrap();
    }
    until(&nodes[1], "all Machines", |members| members[&NodeNumber(1)].machines.len() == 100).await;
    assert_eq!(nodes[0].counters().pushes - before, 1);
    nodes[0].set_machines(&OrdMap::from_iter([(machine(7), record(7))])).unwrap();
    until(&nodes[1], "one Machine", |members| members[&NodeNumber(1)].machines.len() == 1).await;
    assert_eq!(nodes[0].counters().pushes - before, 2);
}

#[tokio::test(start_paused = true)]
async fn change_reaches_thirty_nodes_by_relays() {
    let net = Net::new();
    let nodes = net.cluster(30, TICK);
    until_formed(&nodes, 30).await;
    let before = nodes[9].counters().pushes;
    nodes[9].set_machine(&record(5)).unwrap();
    for gossip in &nodes {
        until(gossip, "the Machine", |members| has_machine(members, 10, 5)).await;
    }
    assert!(nodes[9].counters().pushes - before < 10, "the change is not pushed to all 29 peers");
}

#[tokio::test(start_paused = true)]
async fn changes_reach_all_nodes_despite_packet_loss() {
    let net = Net::new();
    let nodes = net.cluster(8, TICK);
    net.set_loss(0.3);
    until_formed(&nodes, 8).await;
    for id in 0..20 {
        nodes[id as usize % 8].set_machine(&record(id)).unwrap();
    }
    for gossip in &nodes {
        let all = |members: &Members| (0..20).all(|id| has_machine(members, id as u32 % 8 + 1, id));
        until(gossip, "all Machines", all).await;
    }
}

/// A dead node remains a member.
#[tokio::test(start_paused = true)]
async fn dead_node_keeps_its_machines_until_it_restarts() {
    let net = Net::new();
    let nodes = net.cluster(4, TICK);
    nodes[3].set_machine(&record(5)).unwrap();
    nodes[3].set_machine(&record(6)).unwrap();
    until_formed(&nodes, 4).await;
    for gossip in &nodes {
        until(gossip, "both Machines", |members| has_machine(members, 4, 5) && has_machine(members, 4, 6))
            .await;
    }
    let died = tokio::time::Instant::now();
    net.kill(4).await;
    for gossip in &nodes[..3] {
        let members = until(gossip, "node 4 is dead", |members| !is_alive(members, 4)).await;
        assert!(
            has_machine(&members, 4, 5)
                && is_alive(&members, 1)
                && is_alive(&members, 2)
                && is_alive(&members, 3)
        );
    }
    assert!(died.elapsed() < Duration::from_secs(8), "{:?}", died.elapsed());

    // After this time, chitchat has forgotten the dead node.
    let is_remembered = |members: &Members| !is_alive(members, 4) && has_machine(members, 4, 5);
    assert_holds(&nodes[0], config(1, 1).dead_grace * 2, "a dead member with its Machines", is_remembered)
        .await;

    let restarted = net.start(config(4, 2));
    restarted.set_machine(&record(6)).unwrap();
    restarted.set_node(&node(4)).unwrap();
    for gossip in &nodes[..3] {
        let returned = |members: &Members| is_alive(members, 4) && members[&NodeNumber(4)].generation == 2;
        let members = until(gossip, "node 4 is back", returned).await;
        assert!(!has_machine(&members, 4, 5) && has_machine(&members, 4, 6) && members.len() == 4);
    }
    until(&restarted, "all others", |members| (1..=4).all(|number| is_alive(members, number))).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_node_appears_with_all_its_machines_at_once() {
    let net = Net::new();
    let nodes = net.cluster(3, TICK);
    for id in 0..50 {
        nodes[2].set_machine(&record(id)).unwrap();
    }
    until(&nodes[0], "all Machines", |members| (0..50).all(|id| has_machine(members, 3, id))).await;
    net.kill(3).await;
    let mut members = nodes[0].members();
    let restarted = net.start(config(3, 2));
    restarted.set_machines(&(0..50).map(|id| (machine(id), record(id))).collect()).unwrap();
    restarted.set_node(&node(3)).unwrap();
    loop {
        let current = members.borrow_and_update().clone();
        let facts = &current[&NodeNumber(3)];
        assert_eq!(facts.machines.len(), 50);
        if facts.generation == 2 && facts.alive {
            break;
        }
        members.changed().await.unwrap();
    }
}

/// The nodes reconnect without an operator.
#[tokio::test(start_paused = true)]
async fn nodes_reconnect_after_a_long_partition() {
    let net = Net::new();
    let nodes = net.cluster(3, TICK);
    until_formed(&nodes, 3).await;
    net.cut_link(1, 3);
    net.cut_link(2, 3);
    until(&nodes[0], "node 3 is dead", |members| !is_alive(members, 3)).await;
    until(&nodes[2], "the others are dead", |members| !is_alive(members, 1) && !is_alive(members, 2)).await;
    nodes[2].set_machine(&record(5)).unwrap();
    nodes[0].set_machine(&record(6)).unwrap();
    let lacks_machine = |members: &Members| !has_machine(members, 3, 5);
    assert_holds(&nodes[0], config(1, 1).dead_grace * 2, "no news of node 3", lacks_machine).await;
    net.restore_link(1, 3);
    net.restore_link(2, 3);
    until_formed(&nodes, 3).await;
    for gossip in &nodes {
        until(gossip, "both Machines", |members| has_machine(members, 3, 5) && has_machine(members, 1, 6))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn changes_pass_around_a_cut_link_and_all_nodes_stay_alive() {
    let net = Net::new();
    let nodes = net.cluster(4, TICK);
    until_formed(&nodes, 4).await;
    net.cut_link(1, 2);
    nodes[0].set_machine(&record(5)).unwrap();
    until(&nodes[1], "the Machine", |members| has_machine(members, 1, 5)).await;
    assert_holds(&nodes[1], Duration::from_secs(60), "node 1 is alive", |members| is_alive(members, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_stay_alive_during_a_burst_of_changes() {
    let net = Net::new();
    let nodes = net.cluster(3, TICK);
    until_formed(&nodes, 3).await;
    let burst = async {
        for id in 0..2_000 {
            nodes[0].set_machine(&record(id % 10)).unwrap();
            nodes[0].remove_machine(machine((id + 5) % 10));
            nodes[0].own_version().await.unwrap();
        }
    };
    let stays_alive = assert_holds(&nodes[1], Duration::from_secs(120), "all are alive", |members| {
        (1..=3).all(|number| is_alive(members, number))
    });
    tokio::join!(burst, stays_alive);
}

/// A malformed value must not stop a node.
#[tokio::test(start_paused = true)]
async fn malformed_value_is_counted_and_does_not_affect_others() {
    let net = Net::new();
    let nodes = net.cluster(3, TICK);
    nodes[0].set_machine(&record(5)).unwrap();
    nodes[0].write(|own| own.machines.insert(machine(6), "%poison".to_owned()).is_none());
    nodes[0].set_machine(&record(7)).unwrap();
    for gossip in &nodes {
        let members = until(gossip, "both good Machines", |members| {
            has_machine(members, 1, 5) && has_machine(members, 1, 7)
        })
        .await;
        assert!(!has_machine(&members, 1, 6));
        assert_eq!(gossip.counters().bad_entries, 1);
    }
    nodes[0].set_machine(&record(6)).unwrap();
    for gossip in &nodes {
        until(gossip, "the healed Machine", |members| has_machine(members, 1, 6)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn injected_unreadable_entry_is_counted_by_all_nodes_and_can_be_withdrawn() {
    let net = Net::new();
    let nodes = net.cluster(3, TICK);
    until_formed(&nodes, 3).await;
    nodes[0].set_unreadable(true);
    nodes[0].set_machine(&record(5)).unwrap();
    for gossip in &nodes {
        let members = until(gossip, "the good Machine", |members| has_machine(members, 1, 5)).await;
        assert_eq!((members[&NodeNumber(1)].machines.len(), gossip.counters().bad_entries), (1, 1));
    }
    nodes[0].set_unreadable(false);
    nodes[0].set_machine(&record(6)).unwrap();
    for gossip in &nodes {
        until(gossip, "the next Machine", |members| has_machine(members, 1, 6)).await;
        assert_eq!(gossip.counters().bad_entries, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_and_excess_messages_are_dropped_and_counted() {
    let net = Net::new();
    let gossip = net.start(GossipConfig { queue: 2, ..config(1, 1) });
    gossip.queue_message(NodeNumber(2), Bytes::from(vec![0; MAX_MESSAGE + 1]));
    for _ in 0..5 {
        gossip.queue_message(NodeNumber(2), Bytes::from_static(b"junk"));
    }
    gossip.set_node(&node(1)).unwrap();
    until(&gossip, "itself", |members| is_alive(members, 1)).await;
    gossip.own_version().await.unwrap();
    let counters = gossip.counters();
    assert_eq!((counters.bad_messages, counters.dropped, counters.received), (3, 3, 0));
}

#[tokio::test(start_paused = true)]
async fn node_of_another_cluster_is_ignored() {
    let net = Net::new();
    let nodes = net.cluster(2, TICK);
    let other = net.start(GossipConfig { cluster: Ulid(8), ..config(3, 1) });
    other.set_seeds([NodeNumber(1)].into());
    other.set_node(&node(3)).unwrap();
    nodes[0].set_seeds([NodeNumber(2), NodeNumber(3)].into());
    until_formed(&nodes, 2).await;
    assert_holds(&other, Duration::from_secs(30), "the node has no other members", |members| {
        members.len() <= 1
    })
    .await;
    assert!(other.counters().received > 0 && nodes[0].members().borrow().len() == 2);
}

#[tokio::test(start_paused = true)]
async fn own_version_includes_all_earlier_changes() {
    let net = Net::new();
    let nodes = net.cluster(3, TICK);
    until_formed(&nodes, 3).await;
    for id in 0..10 {
        nodes[1].set_machine(&record(id)).unwrap();
        let version = nodes[1].own_version().await.unwrap();
        let reached = |members: &Members| {
            let facts = &members[&NodeNumber(2)];
            (facts.generation, facts.version) >= version
        };
        let members = until(&nodes[0], "the version", reached).await;
        assert!(has_machine(&members, 2, id));
    }
    nodes[1].shutdown().await;
    assert_eq!(nodes[1].own_version().await, Err(Stopped));
}

#[tokio::test(start_paused = true)]
async fn node_with_an_old_generation_takes_a_greater_one() {
    let net = Net::new();
    let nodes = net.cluster(2, TICK);
    nodes[1].set_machine(&record(5)).unwrap();
    until_formed(&nodes, 2).await;
    until(&nodes[0], "the Machine", |members| has_machine(members, 2, 5)).await;
    net.kill(2).await;
    let restarted = net.start(config(2, 0));
    restarted.set_machine(&record(6)).unwrap();
    restarted.set_node(&node(2)).unwrap();
    restarted.set_seeds([NodeNumber(1)].into());
    until(&restarted, "the state of the earlier generation", |members| {
        is_alive(members, 2) && is_alive(members, 1)
    })
    .await;
    assert!(restarted.own_version().await.is_ok(), "a request is answered after a restart");
    let members = until(&nodes[0], "the new generation", |members| has_machine(members, 2, 6)).await;
    assert!(members[&NodeNumber(2)].generation > 1 && !has_machine(&members, 2, 5));
    assert!(restarted.counters().restarts > 0);
}

/// chitchat 0.11 asserts that the entry with the greatest version comes last in a delta, so a
/// malformed message can end its task.
#[tokio::test(start_paused = true)]
async fn gossip_restarts_after_a_message_made_chitchat_panic() {
    let net = Net::new();
    let nodes = net.cluster(3, TICK);
    nodes[0].set_machine(&record(5)).unwrap();
    until_formed(&nodes, 3).await;
    let id = chitchat::ChitchatId::new("9", 1, socket::address(NodeNumber(9))).serialize_to_vec();
    let text = |text: &str| [&(text.len() as u16).to_le_bytes()[..], text.as_bytes()].concat();
    let numbers =
        |numbers: &[u64]| numbers.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>();
    let head = |kind: u8| vec![0x53, 0xb0, 0, kind];
    let syn = [head(0), vec![1, 0], id.clone(), numbers(&[1, 0, 0]), text(&Ulid(7).to_string())].concat();
    let node_op = [vec![0], id, numbers(&[0, 0])].concat();
    let entry_op = [vec![1], text("key"), text("value"), numbers(&[5]), vec![0]].concat();
    let ops = [node_op, entry_op, vec![2], numbers(&[3])].concat();
    let ack = [head(2), vec![2], (ops.len() as u16).to_le_bytes().to_vec(), ops, vec![0]].concat();
    nodes[0].queue_message(NodeNumber(2), syn.into());
    nodes[0].queue_message(NodeNumber(2), ack.into());

    let restarted = |members: &Members| members[&NodeNumber(1)].generation == 2;
    for gossip in &nodes {
        let members = until(gossip, "node 1's next generation", restarted).await;
        assert!(has_machine(&members, 1, 5) && members.len() == 3);
    }
    until_formed(&nodes, 3).await;
    assert_eq!(nodes[0].counters().restarts, 1);
    nodes[1].set_machine(&record(6)).unwrap();
    until(&nodes[0], "the Machine of node 2", |members| has_machine(members, 2, 6)).await;
}

#[tokio::test(start_paused = true)]
async fn too_long_record_is_refused_and_the_previous_one_is_kept() {
    let net = Net::new();
    let gossip = net.start(config(1, 1));
    gossip.set_node(&node(1)).unwrap();
    let long = NodeRecord { build: "x".repeat(MAX_VALUE), ..node(1) };
    assert!(gossip.set_node(&long).is_err());
    let members = until(&gossip, "itself", |members| is_alive(members, 1)).await;
    assert_eq!(members[&NodeNumber(1)].record, node(1));
}
