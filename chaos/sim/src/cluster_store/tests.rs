//! Tests of the guarantees of Raft on the model alone. `skein-sim fit` compares the model with the real
//! registry.

use skein_model::fault::LinkRule;
use skein_storage::cluster_store::ProposeError;

use super::*;
use crate::schedule::SECOND;

fn node(number: u32) -> NodeNumber {
    NodeNumber(number)
}

struct World {
    cluster: ClusterStoreCluster,
}

impl World {
    fn new(count: u32, seed: u64) -> Self {
        let mut cluster = ClusterStoreCluster::new(count, 3, Params::default(), &Seed::new(seed));
        for n in 1..=count {
            cluster.start(node(n));
        }
        cluster.run(10 * SECOND);
        Self { cluster }
    }

    /// Creates an app through a node. Returns the result and the duration of the write.
    fn write(&mut self, through: u32, name: &str) -> (Answer, Micros) {
        let start = self.cluster.now();
        (self.cluster.write(node(through), name), self.cluster.now() - start)
    }

    fn leader(&self) -> Option<NodeNumber> {
        self.cluster.cluster_stores().leader()
    }

    fn isolate(&mut self, number: u32, count: u32) {
        let cut = LinkRule { cut: true, ..LinkRule::default() };
        for other in (1..=count).filter(|other| *other != number) {
            for (from, to) in [(number, other), (other, number)] {
                let table = self.cluster.network().table(node(from)).unwrap();
                let mut faults = table.faults();
                faults.insert(node(to), cut);
                table.set_faults(faults);
            }
        }
    }
}

#[test]
fn write_is_visible_at_its_node_at_once_and_soon_at_all_nodes() {
    let mut world = World::new(6, 1);
    assert!(world.leader().is_some());
    for through in 1..=6 {
        let name = format!("app-{through}");
        let (answer, _) = world.write(through, &name);
        assert!(matches!(answer, Ok((Outcome::App(_), _))), "{answer:?}");
        assert!(world.cluster.has_app(node(through), &name));
    }
    world.cluster.run(2 * SECOND);
    for number in 2..=6 {
        let cluster_stores = world.cluster.cluster_stores();
        assert_eq!(cluster_stores.state(node(number)), cluster_stores.state(node(1)));
    }
    let (taken, _) = world.write(4, "app-1");
    assert_eq!(taken, Err(ProposeError::Refused(Refusal::NameTaken("app-1".into()))));
}

#[test]
fn new_leader_accepts_writes_and_the_old_one_catches_up() {
    let mut world = World::new(5, 2);
    let leader = world.leader().unwrap();
    world.cluster.kill(leader);
    let through = if leader == node(5) { 4 } else { 5 };
    let (answer, took) = world.write(through, "after");
    assert!(answer.is_ok(), "{answer:?}");
    assert!(took > SECOND, "an election takes the lease at least: {took}");
    world.cluster.start(leader);
    world.cluster.run(5 * SECOND);
    assert!(world.cluster.has_app(leader, "after"));
}

#[test]
fn write_fails_without_a_quorum_while_reads_continue() {
    let mut world = World::new(5, 3);
    let leader = world.leader().unwrap();
    world.isolate(leader.0, 5);
    world.cluster.run(3 * SECOND);
    let result = world.write(leader.0, "alone").0;
    assert_eq!(result, Err(ProposeError::NoQuorum { reached: 1, voters: 3 }));
    for voter in world.cluster.cluster_stores().voters().clone() {
        world.cluster.kill(voter);
    }
    assert_eq!(world.write(5, "no-majority").0, Err(ProposeError::Timeout));
    assert!(!world.cluster.has_app(node(5), "no-majority"));
}
