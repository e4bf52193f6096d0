//! Snapshots of volumes. They are on the node of their volume.

use std::time::Duration;

use skein_api_types::volumes::{VOLUME_COPY_TIMEOUT, VolumeSnapshotJson};
use skein_clock as clock;
use skein_machine::VolumeSnapshot;
use skein_model::facts::App;

use super::lookup::find;
use crate::caller::Call;
use crate::control::Control;
use crate::error::ControlError;
use crate::forward::{Location, path_in};

/// A new snapshot that takes longer is returned with the status `running`.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

fn snapshot_json(snapshot: VolumeSnapshot) -> VolumeSnapshotJson {
    VolumeSnapshotJson {
        id: snapshot.id,
        created_at: clock::rfc3339(snapshot.created_ms),
        status: if snapshot.size.is_some() { "created" } else { "running" }.to_owned(),
        size: snapshot.size.unwrap_or_default(),
        volume_size: u64::from(snapshot.volume_size_gb) << 30,
        retention_days: snapshot.retention_days,
        digest: String::new(),
    }
}

impl Control {
    pub async fn snapshots(
        &self,
        call: &Call,
        app: &App,
        volume: &str,
    ) -> Result<Vec<VolumeSnapshotJson>, ControlError> {
        let volume = find(&self.facts(), app, volume)?;
        match self.locate(volume.node) {
            Location::Here => {
                Ok(self.node().machines.snapshots(&volume.id).await?.into_iter().map(snapshot_json).collect())
            }
            Location::Remote(peer) => {
                peer.get(call, path_in(app, &format!("volumes/{}/snapshots", volume.id))).await
            }
        }
    }

    pub async fn create_snapshot(
        &self,
        call: &Call,
        app: &App,
        volume: &str,
    ) -> Result<VolumeSnapshotJson, ControlError> {
        let volume = find(&self.facts(), app, volume)?;
        let id = volume.id.clone();
        if let Location::Remote(peer) = self.locate(volume.node) {
            return peer
                .send(call, "POST", path_in(app, &format!("volumes/{id}/snapshots")), VOLUME_COPY_TIMEOUT)
                .await;
        }
        let machines = self.node().machines.clone();
        let copying = self.run_to_completion(async move { machines.create_snapshot(&volume).await });
        if let Ok(snapshot) = tokio::time::timeout(CREATE_TIMEOUT, copying).await {
            return Ok(snapshot_json(snapshot??));
        }
        // The copy continues in the background. Clients see its completion in the list.
        self.node()
            .machines
            .snapshots(&id)
            .await?
            .pop()
            .map(snapshot_json)
            .ok_or(ControlError::NotFound("snapshot"))
    }
}
