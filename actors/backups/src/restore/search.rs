//! Finds the copies that a restore into a living cluster asks for.

use std::collections::BTreeSet;
use std::sync::Arc;

use skein_machine::ExportedMachine;
use skein_model::facts::{App, Facts, Volume};
use skein_model::{AppName, VolumeId};

use crate::catalog::{Object, Summary, volume_part};
use crate::cipher::BackupKey;
use crate::error::BackupError;
use crate::opened::Opened;
use crate::store::Store;

/// Volumes that have to be on one node.
pub(super) struct Found {
    /// As the cluster has it now.
    pub(super) app: Arc<App>,
    pub(super) volumes: Vec<(Volume, Object)>,
    /// The Machine that had all of them, if it is gone with its node.
    pub(super) lost_machine: Option<ExportedMachine>,
    pub(super) backup_id: String,
    /// `None` without the key.
    pub(super) backup: Option<Opened>,
}

pub(super) struct Search {
    pub(super) facts: Arc<Facts>,
    pub(super) store: Store,
    pub(super) key: Option<BackupKey>,
    /// The backups that may be used, the oldest first.
    pub(super) summaries: Vec<Summary>,
}

impl Search {
    /// Those that the app has lost with a node. Without any, all of the newest backup that has some.
    pub(super) async fn volumes_of(&self, name: &AppName) -> Result<BTreeSet<VolumeId>, BackupError> {
        let app = self.facts.app_by_name(name.as_str()).map(|app| app.id);
        let lost = self.facts.lost_volumes().filter(|volume| Some(volume.app) == app);
        let lost = BTreeSet::from_iter(lost.map(|volume| volume.id.clone()));
        if !lost.is_empty() {
            return Ok(lost);
        }
        for summary in self.summaries.iter().rev() {
            let backup = self.open(summary).await?;
            let facts = backup.as_ref().map_or(&*self.facts, |backup| &backup.facts);
            let volumes =
                facts.app_by_name(name.as_str()).into_iter().flat_map(|app| facts.volumes_of(app.id));
            let mut ids = BTreeSet::from_iter(volumes.map(|volume| volume.id.clone()));
            ids.retain(|id| summary.parts.contains_key(&volume_part(id)));
            if !ids.is_empty() {
                return Ok(ids);
            }
        }
        let advice =
            if self.key.is_some() { "see `skein backup list`" } else { "volumes that are gone need --key" };
        Err(BackupError::Invalid(format!("no such backup has a volume of {name}; {advice}")))
    }

    async fn open(&self, summary: &Summary) -> Result<Option<Opened>, BackupError> {
        let Some(key) = self.key.clone() else { return Ok(None) };
        Opened::open(self.store.clone(), key, &summary.backup.id).await.map(Some)
    }

    /// The newest copy of a volume. The other volumes of a lost Machine come with it.
    pub(super) async fn find(&self, id: &VolumeId) -> Result<Found, BackupError> {
        let part = volume_part(id);
        let missing =
            || BackupError::Invalid(format!("no such backup has a volume {id}; see `skein backup list`"));
        // The manifest of a backup whose summary is damaged may have it too.
        let may_have = |summary: &&Summary| summary.parts.contains_key(&part) || summary.parts.is_empty();
        let candidates: Vec<_> = self.summaries.iter().rev().filter(may_have).collect();
        for summary in candidates {
            let backup = self.open(summary).await?;
            let facts = backup.as_ref().map_or(&*self.facts, |backup| &backup.facts);
            let parts = backup.as_ref().map_or(&summary.parts, |backup| &backup.parts);
            if !parts.contains_key(&part) {
                continue;
            }
            let copy_of = |id: &VolumeId| {
                Some((Volume::clone(facts.volume(id)?), parts.get(&volume_part(id))?.clone()))
            };
            let (volume, object) = copy_of(id).ok_or_else(|| BackupError::needs_key(id))?;
            let mut found = Found {
                app: self.present_app(facts, &volume)?,
                volumes: vec![(volume.clone(), object)],
                lost_machine: None,
                backup_id: summary.backup.id.clone(),
                backup: None,
            };
            if let Some(backup) = &backup
                && self.facts.node(volume.node).is_none()
                && found.app.id == volume.app
            {
                for machine in backup.machines_of(volume.node).await? {
                    let config = machine.config()?;
                    let copies: Option<Vec<_>> =
                        config.mounts.iter().map(|mount| copy_of(&mount.volume.parse().ok()?)).collect();
                    if let Some(copies) =
                        copies.filter(|copies| copies.iter().any(|(volume, _)| volume.id == *id))
                    {
                        found.volumes = copies;
                        found.lost_machine = Some(machine);
                    }
                }
            }
            return Ok(Found { backup, ..found });
        }
        Err(missing())
    }

    /// The app of a volume, or the one that has its name now. That must not be another organization's.
    fn present_app(&self, then: &Facts, volume: &Volume) -> Result<Arc<App>, BackupError> {
        if let Some(app) = self.facts.app(volume.app) {
            return Ok(Arc::clone(app));
        }
        let app = then.app(volume.app).ok_or_else(|| BackupError::NotFound("app".into()))?;
        let org_of =
            |facts: &Facts, app: &App| facts.org(app.org).map(|org| org.slug.to_string()).unwrap_or_default();
        let org = org_of(then, app);
        let namesake =
            self.facts.app_by_name(app.name.as_str()).filter(|other| org_of(&self.facts, other) == org);
        namesake.cloned().ok_or_else(|| {
            BackupError::Invalid(format!(
                "the organization {org} has no app {0}; run `skein apps create {0} -o {org}`, and repeat this command",
                app.name
            ))
        })
    }
}
