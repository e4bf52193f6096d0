//! The plan for backups, and the restore of a backup into a new cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::types::cluster::{App, Counters};
use super::types::operations::BackupPlan;

impl Facts {
    pub fn backup_plan(&self) -> Option<&Arc<BackupPlan>> {
        self.backup_plan.as_ref()
    }

    /// The backup whose restore has begun and not ended.
    pub fn restoring(&self) -> Option<&str> {
        self.restoring.as_deref()
    }

    pub(super) fn record_backup(
        &mut self,
        failure: Option<&str>,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let plan = self.backup_plan.as_deref().ok_or_else(|| Refusal::NotFound("plan for backups".into()))?;
        let plan = BackupPlan {
            complete_ms: if failure.is_none() { Some(now_ms) } else { plan.complete_ms },
            failure: failure.map(|reason| (now_ms, reason.to_owned())),
            ..plan.clone()
        };
        Ok(self.put(Fact::BackupPlan(plan), changed))
    }

    pub(super) fn begin_restore(
        &mut self,
        backup: &str,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if self.restoring() == Some(backup) {
            return Ok(Outcome::Done);
        }
        let before = self.clone();
        if let Some(app) = before.apps().find(|app| before.has_contents(app)) {
            return Err(Refusal::ClusterInUse(app.name.clone()));
        }
        for app in before.apps() {
            self.destroy_app(app.id, changed)?;
        }
        for org in before.orgs() {
            self.delete_org(org.id, changed)?;
        }
        Ok(self.put(Fact::Restoring(backup.to_owned()), changed))
    }

    fn has_contents(&self, app: &App) -> bool {
        self.secrets.keys().any(|(owner, _)| *owner == app.id)
            || self.volumes_of(app.id).next().is_some()
            || self.images_of(app.id).next().is_some()
            || self.latest_release(app.id).is_some()
    }

    pub(super) fn restore(
        &mut self,
        facts: &[Fact],
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.restoring().ok_or_else(|| Refusal::NotFound("restore".into()))?;
        for fact in facts {
            let fact = if let Fact::Counters(restored) = fact {
                // The nodes are those of this cluster.
                let Counters { network, v6, .. } = self.counters;
                Fact::Counters(Counters {
                    network: network.max(restored.network),
                    v6: v6.max(restored.v6),
                    ..self.counters
                })
            } else {
                fact.clone()
            };
            self.put(fact, changed);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn end_restore(&mut self, changed: &mut BTreeSet<FactKey>) -> Outcome {
        changed.extend(self.restoring.take().map(|_| FactKey::Restoring));
        Outcome::Done
    }
}
