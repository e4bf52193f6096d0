//! What a release has only while it is under way: whether it can still be undone, and the secrets that it has replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::types::releases::{Release, ReplacedSecret, Rollout, RolloutPhase, SecretsChange};
use crate::id::{AppId, NodeNumber};

impl Facts {
    /// `None` unless the app's latest release is under way, and began at format level 4 or later.
    pub fn rollout(&self, app: AppId) -> Option<&Arc<Rollout>> {
        self.rollouts.get(&app)
    }

    pub(super) fn begin_rollout(
        &mut self,
        release: &Release,
        kept: &BTreeSet<u32>,
        SecretsChange { set, unset, by_operator }: &SecretsChange,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let app = release.app;
        self.begin_release(release, kept, changed)?;
        let mut digests = self.operator_digests_of(app);
        let mut replaced = BTreeMap::new();
        for (name, new_digest) in unset
            .iter()
            .map(|name| (name, None))
            .chain(set.iter().map(|new| (&new.name, Some(new.digest.clone()))))
        {
            let before = self.secrets.get(&(app, name.clone())).map(|secret| secret.as_ref().clone());
            replaced.insert(
                name.clone(),
                ReplacedSecret { before, operator_digest: digests.remove(name), new_digest },
            );
        }
        if *by_operator {
            self.change_secrets_as_operator(app, set, unset, changed)?;
        } else {
            self.change_secrets(app, set, unset, changed)?;
        }
        Ok(self.put(Fact::Rollout(Rollout { app, phase: RolloutPhase::Open, replaced }), changed))
    }

    pub(super) fn commit_rollout(
        &mut self,
        key: (AppId, u32, NodeNumber),
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let Release { app, number, .. } = self.driven_release(key)?;
        self.decide_rollout(app, number, RolloutPhase::Committed, changed)
    }

    /// Of a commit and a cancellation, the first one holds.
    pub(super) fn decide_rollout(
        &mut self,
        app: AppId,
        number: u32,
        phase: RolloutPhase,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let is_latest = self.latest_release(app).is_some_and(|latest| latest.number == number);
        let rollout = self
            .rollout(app)
            .filter(|rollout| is_latest && [RolloutPhase::Open, phase].contains(&rollout.phase));
        let rollout = rollout.ok_or_else(|| Refusal::NotFound("release that can still be undone".into()))?;
        Ok(self.put(Fact::Rollout(Rollout { phase, ..Rollout::clone(rollout) }), changed))
    }

    /// A secret that was set again in the meantime keeps that value.
    pub(super) fn restore_secrets(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        let Some(mut rollout) = self.rollout(app).map(|rollout| Rollout::clone(rollout)) else { return };
        let mut digests = self.operator_digests_of(app);
        for (name, ReplacedSecret { before, operator_digest, new_digest }) in
            std::mem::take(&mut rollout.replaced)
        {
            let key = (app, name.clone());
            if self.secrets.get(&key).map(|secret| &secret.digest) == new_digest.as_ref() {
                self.secrets.remove(&key);
                self.secrets.extend(before.map(|secret| (key, Arc::new(secret))));
                digests.remove(&name);
                digests.extend(operator_digest.map(|digest| (name.clone(), digest)));
                changed.insert(FactKey::Secret(app, name));
            }
        }
        self.set_operator_digests(app, digests, changed);
        self.put(Fact::Rollout(rollout), changed);
    }

    pub(super) fn end_rollout(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        changed.extend(self.rollouts.remove(&app).map(|_| FactKey::Rollout(app)));
    }
}
