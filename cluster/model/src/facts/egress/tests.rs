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
