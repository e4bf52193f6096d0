//! Tests of the gossip model alone: changes spread, deaths are noticed, and partitions heal. `skein-sim
//! fit` compares the model with the real implementation.

use skein_cluster::gossip::{MAX_VALUE, Membership as _, ValueTooLong};
use skein_model::MachineId;
use skein_model::fault::LinkRule;
use skein_model::key::NodeRecord;

use super::*;
use crate::gossip_cluster::{GossipCluster, node_record, record};
use crate::schedule::SECOND;

const ALL: u32 = 30;

fn has_machine(members: &Members, node: u32, id: u64) -> bool {
    members.get(&NodeNumber(node)).is_some_and(|f| f.machines.contains_key(&MachineId::from_bits(id)))
}

fn alive(members: &Members, node: u32) -> bool {
    members.get(&NodeNumber(node)).is_some_and(|facts| facts.alive)
}

#[test]
fn changes_reach_all_nodes_without_waiting_for_a_tick() {
    let mut cluster = GossipCluster::new(ALL, Params::default(), &Seed::new(1));
    assert!(cluster.until(10 * SECOND, |members| (1..=ALL).all(|n| alive(members, n))));
    let start = cluster.now();
    cluster.set_machines(NodeNumber(7), [record(5)]);
    assert!(cluster.until(5 * SECOND, |members| has_machine(members, 7, 5)));
    assert!(cluster.now() - start < 500 * MS, "{}", cluster.now() - start);
    cluster.set_machines(NodeNumber(7), []);
    assert!(cluster.until(5 * SECOND, |members| !has_machine(members, 7, 5)));
}

#[test]
fn dead_node_is_detected_and_accepted_again_after_its_restart() {
    let mut cluster = GossipCluster::new(10, Params::default(), &Seed::new(2));
    assert!(cluster.until(10 * SECOND, |members| (1..=10).all(|n| alive(members, n))));
    cluster.set_machines(NodeNumber(3), [record(5)]);
    assert!(cluster.until(5 * SECOND, |members| has_machine(members, 3, 5)));
    cluster.kill(NodeNumber(3));
    let killed = cluster.now();
    assert!(cluster.until(20 * SECOND, |members| !alive(members, 3) && has_machine(members, 3, 5)));
    assert!(cluster.now() - killed >= Params::default().alive_floor);
    cluster.restart(NodeNumber(3));
    assert!(cluster.until(20 * SECOND, |members| alive(members, 3) && !has_machine(members, 3, 5)));
}

#[test]
fn node_raises_its_generation_after_its_clock_went_back() {
    let mut cluster = GossipCluster::new(10, Params::default(), &Seed::new(4));
    assert!(cluster.until(10 * SECOND, |members| (1..=10).all(|n| alive(members, n))));
    cluster.set_machines(NodeNumber(3), [record(5)]);
    assert!(cluster.until(5 * SECOND, |members| has_machine(members, 3, 5)));
    cluster.kill(NodeNumber(3));
    cluster.restart_as(NodeNumber(3), 0);
    cluster.set_machines(NodeNumber(3), [record(6)]);
    assert!(cluster.until(3 * SECOND, |members| has_machine(members, 3, 6) && !has_machine(members, 3, 5)));
    assert_eq!(cluster.gossipers().gossiper(NodeNumber(3)).unwrap().counts().generation_raises, 1);
}

#[test]
fn nodes_find_each_other_again_after_a_long_partition() {
    let mut cluster = GossipCluster::new(8, Params::default(), &Seed::new(3));
    assert!(cluster.until(10 * SECOND, |members| members.len() == 8));
    let are_separated = |a: u32, b: u32| (a <= 4) != (b <= 4);
    cluster.set_link_rules(|a, b| LinkRule { cut: are_separated(a, b), ..LinkRule::default() });
    cluster.run(20 * SECOND);
    for number in 1..=8 {
        let members = cluster.members(NodeNumber(number)).unwrap();
        assert!((1..=8).all(|other| alive(members, other) != are_separated(number, other)), "{number}");
    }
    cluster.set_machines(NodeNumber(2), [record(5)]);
    cluster.set_link_rules(|_, _| LinkRule::default());
    let healed = cluster.now();
    let equal = |members: &Members| has_machine(members, 2, 5) && (1..=8).all(|n| alive(members, n));
    assert!(cluster.until(3 * SECOND, equal), "views are equal within 3 s");
    assert!(cluster.now() - healed > 0);
}

#[test]
fn value_that_is_too_long_is_refused_and_the_old_one_stays() {
    let member = Member::new(NodeNumber(1), PendingNodes::default());
    let short = node_record(NodeNumber(1), "iad".parse().unwrap());
    member.set_node(&short).unwrap();
    let long = NodeRecord { build: "x".repeat(MAX_VALUE), ..short.clone() };
    assert!(matches!(member.set_node(&long), Err(ValueTooLong(length)) if length > MAX_VALUE));
    assert_eq!(lock(&member.published).node, Some(short));
}
