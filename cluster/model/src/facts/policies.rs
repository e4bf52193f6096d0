//! Stores the network policies of apps. [`crate::policy`] decides what they mean.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use crate::id::{AppId, MachineId, PolicyId};
use crate::policy::{MAX_POLICIES, NetworkPolicy};

impl Facts {
    /// The network policies of an app, the oldest first.
    pub fn policies_of(&self, app: AppId) -> impl Iterator<Item = &Arc<NetworkPolicy>> + Clone {
        let first = PolicyId(ulid::Ulid(0));
        self.policies
            .range((app, first)..)
            .map(|(_, policy)| policy)
            .take_while(move |policy| policy.app == app)
    }

    /// Whether a policy applies to a Machine, also by the id of one that it continues.
    pub fn is_selected(
        &self,
        policy: &NetworkPolicy,
        machine: MachineId,
        metadata: &BTreeMap<String, String>,
    ) -> bool {
        self.ids_of_machine(machine).any(|id| policy.selector.selects(id, metadata))
    }

    /// Whether any app has a network policy.
    pub fn has_policies(&self) -> bool {
        !self.policies.is_empty()
    }

    /// Creates or replaces a policy. A replaced policy keeps its time of creation.
    pub(super) fn put_policy(
        &mut self,
        policy: &NetworkPolicy,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&policy.app) {
            return Err(Refusal::NotFound("app".into()));
        }
        let key = (policy.app, policy.id);
        let created_ms = match self.policies.get(&key) {
            Some(known) => known.created_ms,
            None if self.policies_of(policy.app).count() >= MAX_POLICIES => {
                return Err(Refusal::TooManyPolicies);
            }
            None => policy.created_ms,
        };
        self.policies.insert(key, Arc::new(NetworkPolicy { created_ms, ..policy.clone() }));
        changed.insert(FactKey::Policy(key.0, key.1));
        Ok(Outcome::Done)
    }

    pub(super) fn remove_policy(
        &mut self,
        app: AppId,
        id: PolicyId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.policies.remove(&(app, id)).ok_or_else(|| Refusal::NotFound("network policy".into()))?;
        changed.insert(FactKey::Policy(app, id));
        Ok(Outcome::Done)
    }

    pub(super) fn remove_policies_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        let ids: Vec<PolicyId> = self.policies_of(app).map(|policy| policy.id).collect();
        for id in ids {
            self.policies.remove(&(app, id));
            changed.insert(FactKey::Policy(app, id));
        }
    }
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::facts::{Command, Proposal};
    use crate::policy::{Direction, Rule, Selector};
    use crate::testing;

    const APP: AppId = AppId(Ulid(5));

    fn policy(id: u128, created_ms: u64) -> NetworkPolicy {
        NetworkPolicy {
            id: PolicyId(Ulid(id)),
            app: APP,
            name: "web".into(),
            selector: Selector { all: true, ..Selector::default() },
            rules: vec![Rule { direction: Direction::Egress, ports: Vec::new() }],
            created_ms,
            updated_ms: created_ms,
        }
    }

    #[test]
    fn policies_are_replaced_limited_and_removed_with_their_app() {
        let mut state = testing::state([testing::create_app(APP, "shop")]);
        let mut request = 100;
        let mut apply = |state: &mut Facts, command| {
            request += 1;
            state.apply(&Proposal { request: Ulid(request), now_ms: 5, command }).0
        };
        for id in 1..=MAX_POLICIES as u128 {
            apply(&mut state, Command::PutPolicy { policy: policy(id, 1) }).unwrap();
        }
        let refused = apply(&mut state, Command::PutPolicy { policy: policy(0, 1) });
        assert_eq!(refused, Err(Refusal::TooManyPolicies));
        apply(&mut state, Command::PutPolicy { policy: policy(7, 9) }).unwrap();
        let mut state = Facts::from_facts(state.facts());
        let replaced = state.policies_of(APP).find(|policy| policy.id == PolicyId(Ulid(7))).unwrap();
        assert_eq!((replaced.created_ms, replaced.updated_ms), (1, 9));
        let remove = Command::RemovePolicy { app: APP, id: PolicyId(Ulid(7)) };
        apply(&mut state, remove.clone()).unwrap();
        assert!(apply(&mut state, remove).is_err());
        apply(&mut state, Command::DestroyApp { id: APP }).unwrap();
        assert!(!state.has_policies());
    }
}
