//! Tests of the allocation of static egress addresses, and of their assignment to Machines.

use std::net::Ipv6Addr;

use ulid::Ulid;

use super::*;
use crate::facts::{Command, Proposal};
use crate::testing;

const APP: AppId = AppId(Ulid(5));
const OTHER_APP: AppId = AppId(Ulid(6));
const NODE: NodeNumber = NodeNumber(1);

struct ClusterStore {
    state: Facts,
    requests: u128,
}

impl ClusterStore {
    fn new() -> Self {
        let node = Command::AddFirstNode {
            name: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            key: [1; 32],
            backhaul: "192.0.2.1:4281".parse().unwrap(),
        };
        let apps = [testing::create_app(APP, "shop"), testing::create_app(OTHER_APP, "bank")];
        Self { state: testing::state(apps.into_iter().chain([node])), requests: 100 }
    }

    fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.requests += 1;
        self.state.apply(&Proposal { request: Ulid(self.requests), now_ms: 5, command }).0
    }

    fn allocate(&mut self, app: AppId, pool: &[AddressPair]) -> Result<Ipv4Addr, Refusal> {
        let candidates = pool.iter().map(|pair| (NODE, *pair)).collect();
        let outcome = self.apply(Command::AllocateEgress { app, machine: None, candidates })?;
        let Outcome::Egress(pair) = outcome else { panic!("{outcome:?}") };
        Ok(pair.addresses.v4)
    }

    fn assign(&mut self, machines: impl IntoIterator<Item = u64>) -> Result<Outcome, Refusal> {
        let machines = machines.into_iter().map(MachineId::from_bits).collect();
        self.apply(Command::AssignEgress { app: APP, node: NODE, machines, random: 7 })
    }

    fn address_of(&self, machine: u64) -> Option<Ipv4Addr> {
        self.state.egress_of_machine(MachineId::from_bits(machine)).map(|pair| pair.addresses.v4)
    }
}

fn pair(number: u8) -> AddressPair {
    AddressPair {
        v4: Ipv4Addr::new(198, 51, 100, number),
        v6: Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()),
    }
}

#[test]
fn last_free_pair_goes_to_one_app_only() {
    let mut cluster_store = ClusterStore::new();
    let pool = [pair(1), pair(2)];
    assert_eq!(cluster_store.allocate(APP, &pool), Ok(pair(1).v4));
    assert_eq!(cluster_store.allocate(OTHER_APP, &pool), Ok(pair(2).v4));
    let refused = Err(Refusal::PoolEmpty("static egress address".into()));
    assert_eq!(cluster_store.allocate(APP, &pool), refused);
    let half_used = AddressPair { v4: pair(3).v4, v6: pair(1).v6 };
    assert_eq!(cluster_store.allocate(APP, &[half_used]), refused);
}

#[test]
fn machine_keeps_its_pair_until_the_pair_is_released() {
    let mut cluster_store = ClusterStore::new();
    cluster_store.allocate(APP, &[pair(1)]).unwrap();
    cluster_store.assign([1, 2]).unwrap();
    cluster_store.allocate(APP, &[pair(2)]).unwrap();
    cluster_store.assign([1, 2]).unwrap();
    assert_eq!([1, 2].map(|machine| cluster_store.address_of(machine)), [Some(pair(1).v4); 2]);
    let release = |app| Command::ReleaseEgress { app, v4: pair(1).v4 };
    assert!(cluster_store.apply(release(OTHER_APP)).is_err(), "another app has the pair");
    cluster_store.apply(release(APP)).unwrap();
    assert_eq!(cluster_store.address_of(1), None);
    cluster_store.assign([1]).unwrap();
    assert_eq!(cluster_store.address_of(1), Some(pair(2).v4));
    assert_eq!(Facts::from_facts(cluster_store.state.facts()), cluster_store.state);
}

#[test]
fn pair_serves_at_most_64_machines() {
    let mut cluster_store = ClusterStore::new();
    cluster_store.allocate(APP, &[pair(1)]).unwrap();
    cluster_store.assign(1..=70).unwrap();
    assert_eq!(cluster_store.state.machines_per_egress_pair()[&pair(1).v4], MAX_EGRESS_MACHINES);
    assert_eq!(cluster_store.assign([100]), Err(Refusal::EgressFull("iad".parse().unwrap())));
    cluster_store.allocate(APP, &[pair(2)]).unwrap();
    cluster_store.assign([100]).unwrap();
    assert_eq!(cluster_store.address_of(100), Some(pair(2).v4));
}

#[test]
fn machines_are_spread_over_the_pairs_of_their_region() {
    let mut cluster_store = ClusterStore::new();
    for number in 1..=4 {
        cluster_store.allocate(APP, &[pair(number)]).unwrap();
    }
    cluster_store.assign(1..=40).unwrap();
    assert!(cluster_store.state.machines_per_egress_pair().values().all(|machines| *machines == 10));
}

#[test]
fn pair_of_one_machine_takes_precedence_and_ends_with_it() {
    let mut cluster_store = ClusterStore::new();
    cluster_store.allocate(APP, &[pair(1)]).unwrap();
    cluster_store.assign([1, 2]).unwrap();
    let machine = MachineId::from_bits(1);
    let own = Command::AllocateEgress {
        app: APP,
        machine: Some((machine, NODE)),
        candidates: vec![(NODE, pair(2)), (NODE, pair(3))],
    };
    cluster_store.apply(own.clone()).unwrap();
    assert_eq!(
        (cluster_store.address_of(1), cluster_store.address_of(2)),
        (Some(pair(2).v4), Some(pair(1).v4))
    );
    let second = cluster_store.apply(own.clone()).unwrap_err();
    assert_eq!(second, Refusal::MachineHasEgress { machine, addresses: pair(2) });
    assert!(second.to_string().contains("198.51.100.2 and 2001:db8::2"), "{second}");
    cluster_store.apply(Command::EndEgress { machines: [machine].into() }).unwrap();
    assert_eq!(cluster_store.state.egress().count(), 1);

    cluster_store.apply(own).unwrap();
    cluster_store.apply(Command::PromoteEgress { app: APP, v4: pair(2).v4 }).unwrap();
    cluster_store.apply(Command::EndEgress { machines: [machine].into() }).unwrap();
    assert_eq!(cluster_store.state.egress().count(), 2, "a promoted pair outlives the Machine");
}

#[test]
fn pair_moves_only_from_a_removed_node_to_one_of_its_region() {
    let mut cluster_store = ClusterStore::new();
    cluster_store.allocate(APP, &[pair(1)]).unwrap();
    cluster_store.assign([1]).unwrap();
    cluster_store.apply(Command::CreateJoinToken { token: testing::join_token([9; 32]) }).unwrap();
    for (key, region) in [(2, "iad"), (3, "lhr")] {
        cluster_store.apply(testing::add_node([9; 32], region, [key; 32])).unwrap();
    }
    let move_to = |node| Command::MoveEgress { v4: pair(1).v4, node: NodeNumber(node) };
    let refused = Err(Refusal::EgressCannotMove(pair(1).v4));
    assert_eq!(cluster_store.apply(move_to(2)), refused, "its node exists");
    cluster_store.apply(Command::RemoveNode { number: NODE }).unwrap();
    assert_eq!(cluster_store.address_of(1), None, "the Machine was on the removed node");
    assert_eq!(cluster_store.apply(move_to(3)), refused, "the node is in another region");
    cluster_store.apply(move_to(2)).unwrap();
    assert_eq!(cluster_store.state.egress().next().unwrap().node, NodeNumber(2));
}

/// A second node, with the pair 2. The first has the pair 1.
fn with_two_nodes(level: u32) -> ClusterStore {
    let mut store = ClusterStore::new();
    store.apply(Command::RaiseLevel { level }).unwrap();
    store.apply(Command::CreateJoinToken { token: testing::join_token([7; 32]) }).unwrap();
    store.apply(testing::add_node([7; 32], "iad", [2; 32])).unwrap();
    store.allocate(APP, &[pair(1)]).unwrap();
    store.assign([1]).unwrap();
    store
        .apply(Command::AllocateEgress {
            app: APP,
            machine: None,
            candidates: vec![(NodeNumber(2), pair(2))],
        })
        .unwrap();
    store
}

/// The node whose pair a Machine of the second node uses while these nodes are down.
fn chosen(store: &ClusterStore, machine: u64, down: &[u32]) -> Option<u32> {
    let is_reachable = |pair: &EgressPair| !down.contains(&pair.node.0);
    store
        .state
        .choose_egress(APP, MachineId::from_bits(machine), NodeNumber(2), is_reachable)
        .map(|pair| pair.node.0)
}

#[test]
fn machine_prefers_a_pair_of_its_node_and_leaves_only_an_unreachable_one() {
    let store = with_two_nodes(FAILOVER_LEVEL);
    assert_eq!([8, 9].map(|machine| chosen(&store, machine, &[])), [Some(2); 2]);
    assert_eq!(chosen(&store, 8, &[2]), Some(1));
    assert_eq!(chosen(&store, 1, &[]), Some(1));
    assert_eq!(chosen(&store, 1, &[1]), Some(2));
    assert_eq!(chosen(&store, 1, &[1, 2]), Some(1));
    assert_eq!(chosen(&with_two_nodes(FAILOVER_LEVEL - 1), 1, &[1]), Some(1));
}

#[test]
fn machine_has_the_other_pair_as_soon_as_its_own_is_released() {
    let mut store = with_two_nodes(FAILOVER_LEVEL);
    store.apply(Command::ReleaseEgress { app: APP, v4: pair(1).v4 }).unwrap();
    assert_eq!(chosen(&store, 1, &[]), Some(2));
    store.apply(Command::ReleaseEgress { app: APP, v4: pair(2).v4 }).unwrap();
    assert_eq!(chosen(&store, 1, &[]), None);
}

#[test]
fn machine_changes_only_to_a_shared_pair_of_its_app_with_room() {
    let mut store = with_two_nodes(FAILOVER_LEVEL);
    store.allocate(OTHER_APP, &[pair(3)]).unwrap();
    let owner = Some((MachineId::from_bits(900), NODE));
    store
        .apply(Command::AllocateEgress { app: APP, machine: owner, candidates: vec![(NODE, pair(4))] })
        .unwrap();
    let mut change = |machine, to| {
        let assignment =
            EgressAssignment { machine: MachineId::from_bits(machine), node: NODE, v4: pair(to).v4 };
        store.apply(Command::UseEgress { app: APP, assignment }).map(|_| store.address_of(machine))
    };

    assert!(change(1, 3).is_err() && change(1, 4).is_err());
    assert_eq!(change(900, 2), Ok(Some(pair(4).v4)));
    for machine in 1..=MAX_EGRESS_MACHINES as u64 {
        assert_eq!(change(machine, 2), Ok(Some(pair(2).v4)));
    }
    assert!(matches!(change(100, 2), Err(Refusal::EgressFull(_))));
}
