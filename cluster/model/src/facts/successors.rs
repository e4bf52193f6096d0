//! Which Machine continues which, and which volume stands in the place of which.
//!
//! A move or a restore makes a Machine with a new id, because it can only be undone while both exist. The successor
//! inherits what its app knows itself by.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::types::addresses::{EgressAssignment, EgressPair};
use super::types::apps::{Lineage, MAX_PREDECESSORS, Replacement};
use crate::id::{AppId, MachineId, NodeNumber, VolumeId};

impl Facts {
    /// The id of a Machine, and then those of the Machines that it continues, the newest first.
    pub fn ids_of_machine(&self, id: MachineId) -> impl Iterator<Item = MachineId> {
        let earlier = self.lineages.get(&id).into_iter().flat_map(|lineage| &lineage.predecessors);
        std::iter::once(id).chain(earlier.copied())
    }

    /// The id that is a Machine's host name: that of the first Machine that it continues, or else its own.
    pub fn first_id_of_machine(&self, id: MachineId) -> MachineId {
        self.lineages.get(&id).map_or(id, |lineage| lineage.first)
    }

    /// The newest Machine that continues this one. During a move, it may not exist yet.
    pub fn successor_of(&self, id: MachineId) -> Option<MachineId> {
        let heirs = self.lineages.values().filter(|lineage| lineage.predecessors.contains(&id));
        heirs.max_by_key(|lineage| lineage.predecessors.len()).map(|lineage| lineage.machine)
    }

    /// The pair of egress addresses that is reserved for a Machine.
    pub fn own_egress_pair(&self, id: MachineId) -> Option<&Arc<EgressPair>> {
        self.egress().find(|pair| pair.machine == Some(id))
    }

    pub fn replacement(&self, volume: &VolumeId) -> Option<&Arc<Replacement>> {
        self.replacements.get(volume)
    }

    /// Whether a volume was restored from `original`, or was given to the app for lack of it.
    pub fn replaces(&self, volume: &VolumeId, original: &VolumeId) -> bool {
        let original = self.present_id(original);
        self.replacement(volume).is_some_and(|known| self.present_id(&known.original) == original)
    }

    /// The original keeps its names and its egress pair until it is retired. A Machine that returns from a backup with
    /// its id is its own successor.
    pub(super) fn record_successor(
        &mut self,
        app: AppId,
        original: MachineId,
        (successor, node): (MachineId, NodeNumber),
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.app(app).ok_or_else(|| Refusal::NotFound("app".into()))?;
        let region = self.node(node).ok_or_else(|| Refusal::NotFound("node".into()))?.region;

        if let Some(pair) = self.own_egress_pair(original).filter(|pair| pair.region == region) {
            let assignment = EgressAssignment { machine: successor, node, v4: pair.addresses.v4 };
            self.put(Fact::EgressAssignment(assignment), changed);
        }

        let mut predecessors = Vec::from_iter(self.ids_of_machine(original).filter(|id| *id != successor));
        if predecessors.is_empty() {
            return Ok(Outcome::Done);
        }
        // The oldest name stays, since it is the one that other Machines were configured with.
        if predecessors.len() > MAX_PREDECESSORS {
            predecessors.remove(MAX_PREDECESSORS - 1);
        }
        let first = self.first_id_of_machine(original);
        Ok(self.put(Fact::Lineage(Lineage { machine: successor, app, first, predecessors }), changed))
    }

    /// Forgets an original whose successor stays, or a successor that is given up.
    pub(super) fn retire_machine(&mut self, id: MachineId, changed: &mut BTreeSet<FactKey>) -> Outcome {
        self.pass_egress_pair_on(id, changed);
        if self.own_egress_pair(id).is_none() {
            self.unassign_egress(&[id].into(), changed);
        }
        changed.extend(self.lineages.remove(&id).map(|_| FactKey::Lineage(id)));
        Outcome::Done
    }

    /// Gives the pair that is reserved for a Machine to its successor, which is the only other Machine that can use it.
    pub(super) fn pass_egress_pair_on(&mut self, owner: MachineId, changed: &mut BTreeSet<FactKey>) {
        let Some(pair) = self.own_egress_pair(owner) else { return };
        let heir =
            self.egress_assignments().find(|used| used.v4 == pair.addresses.v4 && used.machine != owner);
        if let Some(heir) = heir.map(|heir| heir.machine) {
            self.put(Fact::Egress(EgressPair { machine: Some(heir), ..EgressPair::clone(pair) }), changed);
        }
    }

    pub(super) fn record_replacement(
        &mut self,
        replacement: &Replacement,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.volume(&replacement.volume).ok_or_else(|| Refusal::NotFound("volume".into()))?;
        Ok(self.put(Fact::Replacement(replacement.clone()), changed))
    }

    pub(super) fn remove_lineages_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        let of_app = self.lineages.values().filter(|lineage| lineage.app == app);
        for machine in Vec::from_iter(of_app.map(|lineage| lineage.machine)) {
            self.lineages.remove(&machine);
            changed.insert(FactKey::Lineage(machine));
        }
    }
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::facts::{AddressPair, Command, NEWEST_LEVEL, Proposal};
    use crate::testing;

    const APP: AppId = AppId(Ulid(5));
    const IAD: NodeNumber = NodeNumber(1);
    const LHR: NodeNumber = NodeNumber(2);

    struct Store(Facts, u128);

    impl Store {
        /// Machine 0 in iad has a pair of its own.
        fn new() -> Self {
            let addresses = AddressPair { v4: [192, 0, 2, 1].into(), v6: "2001:db8::1".parse().unwrap() };
            let facts = testing::state([
                Command::RaiseLevel { level: NEWEST_LEVEL },
                Command::CreateJoinToken { token: testing::join_token([0; 32]) },
                testing::add_node([0; 32], "iad", [1; 32]),
                testing::add_node([0; 32], "lhr", [2; 32]),
                testing::create_app(APP, "shop"),
                Command::AllocateEgress {
                    app: APP,
                    machine: Some((id(0), IAD)),
                    candidates: vec![(IAD, addresses)],
                },
            ]);
            Self(facts, 100)
        }

        fn apply(&mut self, command: Command) {
            self.1 += 1;
            self.0.apply(&Proposal { request: Ulid(self.1), now_ms: 5, command }).0.unwrap();
            self.0 = Facts::from_facts(self.0.facts());
        }

        fn begin(&mut self, original: u64, successor: u64, node: NodeNumber) {
            self.apply(Command::RecordSuccessor {
                app: APP,
                original: id(original),
                successor: id(successor),
                node,
            });
        }

        fn retire(&mut self, machine: u64) {
            self.apply(Command::RetireMachine { machine: id(machine) });
        }

        fn owners(&self) -> Vec<Option<MachineId>> {
            self.0.egress().map(|pair| pair.machine).collect()
        }
    }

    fn id(number: u64) -> MachineId {
        MachineId::from_bits(number)
    }

    #[test]
    fn first_name_and_egress_pair_outlast_any_number_of_moves() {
        let mut store = Store::new();
        let last = MAX_PREDECESSORS as u64 + 5;
        for original in 0..last {
            store.begin(original, original + 1, IAD);
            store.retire(original);
        }

        let ids = Vec::from_iter(store.0.ids_of_machine(id(last)));
        assert_eq!((ids.len(), ids[1], ids[MAX_PREDECESSORS]), (MAX_PREDECESSORS + 1, id(last - 1), id(0)));
        assert_eq!(store.0.first_id_of_machine(id(last)), id(0));
        assert_eq!(store.owners(), [Some(id(last))]);
        assert_eq!((store.0.lineages.len(), store.0.egress_assignments().count()), (1, 1));

        store.apply(Command::DestroyApp { id: APP });
        assert!(store.0.lineages.is_empty());
    }

    #[test]
    fn successor_that_is_given_up_leaves_everything_to_its_original() {
        let mut store = Store::new();
        store.begin(0, 1, IAD);
        assert_eq!(store.0.egress_of_machine(id(1)), store.0.egress_of_machine(id(0)));

        store.retire(1);

        assert_eq!((store.0.successor_of(id(0)), store.0.egress_of_machine(id(1))), (None, None));
        assert_eq!(store.owners(), [Some(id(0))]);
    }

    #[test]
    fn destroyed_original_passes_its_pair_on_only_within_its_region() {
        for (node, owners) in [(IAD, vec![Some(id(1))]), (LHR, Vec::new())] {
            let mut store = Store::new();
            store.begin(0, 1, node);
            store.apply(Command::EndEgress { machines: [id(0)].into() });
            assert_eq!(store.owners(), owners);
        }
    }

    #[test]
    fn machine_from_a_backup_before_its_move_keeps_its_host_name() {
        let mut store = Store::new();
        store.begin(0, 1, IAD);
        store.retire(0);

        store.begin(1, 0, IAD);
        store.retire(1);

        assert_eq!(Vec::from_iter(store.0.ids_of_machine(id(0))), [id(0), id(1)]);
        assert_eq!((store.0.first_id_of_machine(id(0)), store.owners()), (id(0), vec![Some(id(0))]));
    }
}
