//! Work on Machines whose node was unreachable when a user requested the work. The node does the work when it
//! is reachable again.

use std::collections::BTreeSet;
use std::sync::Arc;

use ulid::Ulid;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::types::apps::{Deferred, Work};
use crate::id::{MachineId, NodeNumber};

impl Facts {
    pub fn deferred_for(&self, node: NodeNumber) -> impl Iterator<Item = &Arc<Deferred>> {
        self.deferred.values().filter(move |deferred| deferred.node == node)
    }

    /// Whether the Machine was destroyed while its node was unreachable. The Machine counts as destroyed,
    /// even if it is still running on its node.
    pub fn is_destroyed(&self, machine: MachineId) -> bool {
        self.deferred.get(&machine).is_some_and(|deferred| deferred.work == Work::Destroy)
    }

    /// Stores work, which replaces earlier work on the same Machine. Nothing can replace a destruction.
    pub(super) fn defer(
        &mut self,
        deferred: &Deferred,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let not_found = |object: &str| Err(Refusal::NotFound(object.into()));
        if !self.apps.contains_key(&deferred.app) {
            return not_found("app");
        }
        if !self.nodes.contains_key(&deferred.node) {
            return not_found("node");
        }
        if self.is_destroyed(deferred.machine) {
            return not_found("machine");
        }
        self.deferred.insert(deferred.machine, Arc::new(deferred.clone()));
        changed.insert(FactKey::Deferred(deferred.machine));
        Ok(Outcome::Done)
    }

    /// Removes work that the node has done, or has found to be impossible.
    pub(super) fn end_deferred(&mut self, machine: MachineId, id: Ulid, changed: &mut BTreeSet<FactKey>) {
        self.remove_deferred_if(|deferred| deferred.machine == machine && deferred.id == id, changed);
    }

    /// Removes the work for which `condition` returns true.
    pub(super) fn remove_deferred_if(
        &mut self,
        condition: impl Fn(&Deferred) -> bool,
        changed: &mut BTreeSet<FactKey>,
    ) {
        let removed: Vec<MachineId> = self
            .deferred
            .values()
            .filter(|deferred| condition(deferred))
            .map(|deferred| deferred.machine)
            .collect();
        for machine in removed {
            self.deferred.remove(&machine);
            changed.insert(FactKey::Deferred(machine));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::{Command, Proposal};
    use crate::id::{AppId, VersionId};
    use crate::testing;

    const APP: AppId = AppId(Ulid(5));

    fn deferred(id: u128, work: Work) -> Deferred {
        let machine = MachineId::from_bits(7);
        Deferred { id: Ulid(id), machine, app: APP, node: NodeNumber(1), work }
    }

    fn update() -> Work {
        Work::Update { version: VersionId(Ulid(1)), config: b"{}".to_vec(), by_operator: true }
    }

    /// A cluster with one node and one app, and a function that applies commands.
    fn cluster() -> (Facts, impl FnMut(&mut Facts, Command) -> Result<Outcome, Refusal>) {
        let node = Command::AddFirstNode {
            name: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            key: [9; 32],
            backhaul: "127.0.0.1:1".parse().unwrap(),
        };
        let mut request = 100;
        let apply = move |state: &mut Facts, command| {
            request += 1;
            state.apply(&Proposal { request: Ulid(request), now_ms: 5, command }).0
        };
        (testing::state([node, testing::create_app(APP, "shop")]), apply)
    }

    #[test]
    fn deferred_work_is_kept_until_done_or_replaced() {
        let (mut state, mut apply) = cluster();
        for id in [1, 2] {
            apply(&mut state, Command::Defer { deferred: deferred(id, update()) }).unwrap();
        }
        let machine = MachineId::from_bits(7);
        apply(&mut state, Command::EndDeferred { machine, id: Ulid(1) }).unwrap();
        let mut state = Facts::from_facts(state.facts());
        let waiting: Vec<Ulid> = state.deferred_for(NodeNumber(1)).map(|deferred| deferred.id).collect();
        assert_eq!(waiting, [Ulid(2)], "ending replaced work does not end later work");
        apply(&mut state, Command::EndDeferred { machine, id: Ulid(2) }).unwrap();
        assert_eq!(state.deferred_for(NodeNumber(1)).count(), 0);
    }

    #[test]
    fn deferred_destruction_cannot_be_replaced() {
        let (mut state, mut apply) = cluster();
        apply(&mut state, Command::Defer { deferred: deferred(1, Work::Destroy) }).unwrap();
        assert!(state.is_destroyed(MachineId::from_bits(7)));
        let later = apply(&mut state, Command::Defer { deferred: deferred(2, update()) });
        assert_eq!(later, Err(Refusal::NotFound("machine".into())));
    }

    #[test]
    fn deferred_work_is_removed_with_its_node_or_app() {
        for command in [Command::RemoveNode { number: NodeNumber(1) }, Command::DestroyApp { id: APP }] {
            let (mut state, mut apply) = cluster();
            apply(&mut state, Command::Defer { deferred: deferred(1, update()) }).unwrap();
            apply(&mut state, command.clone()).unwrap();
            assert_eq!(state.deferred_for(NodeNumber(1)).count(), 0, "{command:?}");
            let again = apply(&mut state, Command::Defer { deferred: deferred(2, update()) });
            assert!(matches!(again, Err(Refusal::NotFound(_))), "{command:?}: {again:?}");
        }
    }
}
