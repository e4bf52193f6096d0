//! Tests of the real chitchat over the simulated network.

use std::time::Duration;

use skein_cluster::Members;
use skein_cluster::gossip::Membership;
use skein_model::fault::LinkRule;
use skein_model::random::Seed;
use skein_model::{MachineId, NodeNumber};
use skein_sim::chitchat_cluster::ChitchatCluster;
use skein_sim::gossip_cluster::record;
use skein_sim::schedule::SECOND;

const NODES: u32 = 12;

fn alive(members: &Members, node: u32) -> bool {
    members.get(&NodeNumber(node)).is_some_and(|facts| facts.alive)
}

fn has_machine(members: &Members, node: u32, id: u64) -> bool {
    let facts = members.get(&NodeNumber(node));
    facts.is_some_and(|facts| facts.machines.contains_key(&MachineId::from_bits(id)))
}

#[tokio::test(start_paused = true)]
async fn gossip_converges_despite_latency_loss_and_duplication() {
    let real = ChitchatCluster::new(NODES, &Seed::new(1)).await;
    real.set_global_rule(LinkRule { loss: 0.1, duplicate: 0.1, ..LinkRule::default() });
    assert!(real.until(30 * SECOND, |members| (1..=NODES).all(|node| alive(members, node))).await);
    for id in 0..20u64 {
        let gossip = real.gossip(NodeNumber(1 + id as u32 % NODES)).unwrap();
        gossip.set_machine(&record(id)).unwrap();
    }
    let all = |members: &Members| (0..20u64).all(|id| has_machine(members, 1 + id as u32 % NODES, id));
    assert!(real.until(5 * SECOND, all).await);
    let traffic = real.traffic();
    assert!(traffic.lost > 0 && traffic.messages > 500, "{traffic:?}");
}

#[tokio::test(start_paused = true)]
async fn views_are_equal_three_seconds_after_a_partition_heals() {
    let real = ChitchatCluster::new(NODES, &Seed::new(2)).await;
    assert!(real.until(30 * SECOND, |members| (1..=NODES).all(|node| alive(members, node))).await);
    let are_separated = |a: u32, b: u32| (a <= 5) != (b <= 5);
    real.set_link_rules(|a, b| LinkRule { cut: are_separated(a, b), ..LinkRule::default() });
    real.pass(Duration::from_secs(20)).await;
    let members_of = |node: u32| real.gossip(NodeNumber(node)).unwrap().members().borrow().clone();
    for node in [2, 9] {
        assert!((1..=NODES).all(|other| alive(&members_of(node), other) != are_separated(node, other)));
        real.gossip(NodeNumber(node)).unwrap().set_machine(&record(node.into())).unwrap();
    }
    real.pass(Duration::from_secs(2)).await;
    assert!(
        has_machine(&members_of(5), 2, 2)
            && !has_machine(&members_of(6), 2, 2)
            && has_machine(&members_of(6), 9, 9)
            && !has_machine(&members_of(5), 9, 9)
    );
    real.set_link_rules(|_, _| LinkRule::default());
    let is_complete = |members: &Members| {
        has_machine(members, 2, 2)
            && has_machine(members, 9, 9)
            && (1..=NODES).all(|node| alive(members, node))
    };
    assert!(real.until(3 * SECOND, is_complete).await);
}
