//! The files of a new volume: those of a snapshot or of another volume.

use skein_backups::{BackupError, Original};
use skein_machine::VolumeCopy;
use skein_model::facts::{Facts, OPERATIONS_LEVEL, Volume};
use skein_model::{NodeNumber, SnapshotId, VolumeId};

use crate::caller::Caller;
use crate::control::Control;
use crate::error::{ControlError, RequestError};
use crate::forward::Location;

/// The source of a new volume's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    Snapshot(SnapshotId),
    Volume(VolumeId),
}

impl Source {
    /// The source that a client has named, if any.
    ///
    /// # Errors
    /// When it names both, or a malformed id.
    pub(super) fn named(snapshot: Option<&str>, volume: Option<&str>) -> Result<Option<Self>, ControlError> {
        let snapshot = snapshot.filter(|id| !id.is_empty());
        match (snapshot, volume.filter(|id| !id.is_empty())) {
            (None, None) => Ok(None),
            (Some(id), None) => {
                id.parse().map(|id| Some(Self::Snapshot(id))).map_err(|_| ControlError::NotFound("snapshot"))
            }
            (None, Some(id)) => id
                .parse()
                .map(|id| Some(Self::Volume(id)))
                .map_err(|_| ControlError::NotFound("source volume")),
            (Some(_), Some(_)) => Err(RequestError::TwoSources.into()),
        }
    }

    pub(super) fn node(&self, facts: &Facts) -> Result<NodeNumber, ControlError> {
        match self {
            Self::Snapshot(id) if facts.node(id.node()).is_some() => Ok(id.node()),
            Self::Snapshot(_) => Err(ControlError::NotFound("snapshot")),
            Self::Volume(id) => {
                facts.volume(id).map(|volume| volume.node).ok_or(ControlError::NotFound("source volume"))
            }
        }
    }

    /// Copies the files to a new volume of this node.
    ///
    /// # Errors
    /// When the caller cannot access the app that the files belong to.
    pub(super) async fn copy(
        self,
        control: &Control,
        caller: Caller,
        to: &Volume,
    ) -> Result<VolumeCopy, ControlError> {
        let machines = &control.node().machines;
        let facts = control.facts();
        let can_access =
            |app| facts.app(app).is_some_and(|app| caller.accessible_app(&facts, app.name.as_str()).is_ok());
        let node = self.node(&facts)?;
        let backups = &control.node().backups;
        let is_remote = matches!(control.locate(node), Location::Remote(_));
        if is_remote && facts.level() < OPERATIONS_LEVEL {
            return Err(ControlError::Unsupported("until every node is upgraded, a copy to another node"));
        }
        match self {
            Self::Snapshot(id) if is_remote => {
                let apps = facts.apps().filter(|app| caller.can_access_app(app)).map(|app| app.id).collect();
                Ok(backups.copy_from(node, Original::Snapshot(id, apps), to).await?)
            }
            Self::Snapshot(id) => {
                let found = machines.snapshot(&id).await?.filter(|snapshot| can_access(snapshot.app));
                let size = found.ok_or(ControlError::NotFound("snapshot"))?.size.unwrap_or_default();
                Ok(backups.list_during(to, size, machines.restore_snapshot(&id, &to.id, to.app)).await?)
            }
            Self::Volume(id) => {
                let found = facts.volume(&id).filter(|volume| can_access(volume.app));
                found.ok_or(ControlError::NotFound("source volume"))?;
                if is_remote {
                    return Ok(backups.copy_from(node, Original::Volume(id), to).await?);
                }
                let size = machines.volume_size(&id).await.map_err(BackupError::from)?;
                Ok(backups.list_during(to, size, machines.fork_volume(&id, &to.id, to.app)).await?)
            }
        }
    }
}
