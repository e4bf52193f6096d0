//! Finds the copies that a restore into a living cluster asks for.

use std::collections::BTreeSet;
use std::sync::Arc;

use skein_machine::ExportedMachine;
use skein_model::facts::{App, Facts, Volume};
use skein_model::{AppId, AppName, VolumeId};
use skein_releases::target::replaced_volumes;

use crate::catalog::{Object, Parts, Summary, volume_part};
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

/// The volumes that `--app` stands for.
pub(super) struct AppVolumes {
    pub(super) wanted: BTreeSet<VolumeId>,
    /// The app used others in their place.
    pub(super) left_out: BTreeSet<VolumeId>,
}

impl AppVolumes {
    fn of<'a>(volumes: impl Iterator<Item = &'a Arc<Volume>>, unused: &BTreeSet<VolumeId>) -> Self {
        let (left_out, wanted) = volumes.map(|volume| volume.id.clone()).partition(|id| unused.contains(id));
        Self { wanted, left_out }
    }
}

fn replaced(facts: &Facts, app: AppId) -> Result<BTreeSet<VolumeId>, BackupError> {
    replaced_volumes(facts, app).map_err(|error| BackupError::Invalid(error.to_string()))
}

/// The volumes that no Machine had at the time of a backup, while one had another of the same name.
async fn spare(backup: &Opened, app: AppId) -> Result<BTreeSet<VolumeId>, BackupError> {
    let holders = backup.holders().await?;
    let (mounted, mut free): (Vec<_>, Vec<_>) =
        backup.facts.volumes_of(app).partition(|volume| holders.contains_key(volume.id.as_str()));
    free.retain(|volume| mounted.iter().any(|other| other.name == volume.name));
    Ok(free.into_iter().map(|volume| volume.id.clone()).collect())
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
    pub(super) async fn volumes_of(&self, name: &AppName) -> Result<AppVolumes, BackupError> {
        let present_app = self.facts.app_by_name(name.as_str()).map(|app| app.id);
        if let Some(app) = present_app {
            let lost = self.facts.lost_volumes().filter(|volume| volume.app == app);
            let lost = AppVolumes::of(lost, &replaced(&self.facts, app)?);
            if !lost.wanted.is_empty() {
                return Ok(lost);
            }
        }
        for summary in self.summaries.iter().rev() {
            let backup = self.open(summary).await?;
            let facts = backup.as_ref().map_or(&*self.facts, |backup| &backup.facts);
            let Some(app) = facts.app_by_name(name.as_str()).map(|app| app.id) else { continue };
            let unused = match &backup {
                // The next deploy takes any free volume of a name.
                Some(backup) if Some(app) != present_app => {
                    &replaced(facts, app)? | &spare(backup, app).await?
                }
                Some(_) => replaced(facts, app)?,
                // It is unknown which ones were in use at that time.
                None => BTreeSet::new(),
            };
            let is_stored = |volume: &&Arc<Volume>| {
                facts.ids_of_volume(&volume.id).any(|id| summary.parts.contains_key(&volume_part(id)))
            };
            let stored = AppVolumes::of(facts.volumes_of(app).filter(is_stored), &unused);
            if !stored.wanted.is_empty() {
                return Ok(stored);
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

    /// The newest copy of a volume, also from before a move. The other volumes of a lost Machine come with it.
    pub(super) async fn find(&self, id: &VolumeId) -> Result<Option<Found>, BackupError> {
        let stored_id =
            |parts: &Parts| self.facts.ids_of_volume(id).find(|id| parts.contains_key(&volume_part(id)));
        let present = self.facts.present_id(id);
        // The manifest of a backup whose summary is damaged may have it too.
        let may_have = |summary: &&Summary| stored_id(&summary.parts).is_some() || summary.parts.is_empty();
        let candidates: Vec<_> = self.summaries.iter().rev().filter(may_have).collect();
        for summary in candidates {
            let backup = self.open(summary).await?;
            let facts = backup.as_ref().map_or(&*self.facts, |backup| &backup.facts);
            let parts = backup.as_ref().map_or(&summary.parts, |backup| &backup.parts);
            let Some(id) = stored_id(parts) else { continue };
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
                && self.facts.volume(present).is_none()
                && (self.facts.node(volume.node).is_none() || self.facts.lost_volume(present).is_some())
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
            return Ok(Some(Found { backup, ..found }));
        }
        Ok(None)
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
