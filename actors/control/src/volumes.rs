//! The operations on volumes: persistent directories for the files of Machines. Each volume is on one node.

mod lookup;
pub(crate) mod mounts;
mod snapshots;
mod source;
mod usage;

use std::time::Duration;

use skein_api_types::volumes::{CreateVolume, VOLUME_COPY_TIMEOUT, VolumeJson};
use skein_clock as clock;
use skein_entropy::Entropy;
use skein_machine::{MachineError, VolumeCopy};
use skein_model::facts::{App, Command, Volume};
use skein_model::{AppId, NodeNumber, VolumeId};
use skein_releases::placement::{KnownNode, Needs};
use skein_releases::{Reservation, Reserved};
use tokio::time::{sleep, timeout};

use self::lookup::find;
pub use self::lookup::{DIRECTORY, state_name, volume_json};
use self::source::Source;
use crate::caller::Call;
use crate::control::Control;
use crate::error::{ControlError, RequestError, SilenceError, VolumeError};
use crate::forward::{Location, Peer, READ_TIMEOUT, WRITE_TIMEOUT, path_in};

/// The greatest size of a volume, in GB.
const MAX_SIZE_GB: u32 = 500;
/// The default retention of snapshots, as on the platform.
const DEFAULT_RETENTION_DAYS: u32 = 5;
/// For a node that has room on its disk again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

fn size(requested: Option<u32>) -> Result<u32, VolumeError> {
    let size = requested.filter(|size| *size > 0).unwrap_or(1);
    if size > MAX_SIZE_GB { Err(VolumeError::TooLarge { size, most: MAX_SIZE_GB }) } else { Ok(size) }
}

/// The number of days for which snapshots are kept.
fn retention(requested: Option<u32>, default: u32) -> Result<u32, VolumeError> {
    if requested == Some(0) { Err(VolumeError::NoRetention) } else { Ok(requested.unwrap_or(default)) }
}

impl Control {
    pub async fn volumes(&self, app: &App) -> Vec<VolumeJson> {
        let mut volumes: Vec<_> =
            self.facts().volumes_of(app.id).map(|volume| self.describe(volume)).collect();
        usage::fill_in(self, app.id, &mut volumes).await;
        volumes
    }

    pub async fn volume(&self, app: &App, id: &str) -> Result<VolumeJson, ControlError> {
        let mut volume = self.describe(&*find(&self.facts(), app, id)?);
        usage::fill_in(self, app.id, std::slice::from_mut(&mut volume)).await;
        Ok(volume)
    }

    fn describe(&self, volume: &Volume) -> VolumeJson {
        volume_json(&self.facts(), &self.node().reader.load(), volume)
    }

    async fn put_volume(&self, volume: Volume) -> Result<VolumeJson, ControlError> {
        self.propose(Command::PutVolume { volume: volume.clone() }).await?;
        Ok(self.describe(&volume))
    }

    pub async fn create_volume(
        &self,
        call: &Call,
        app: &App,
        body: CreateVolume,
    ) -> Result<VolumeJson, ControlError> {
        let caller = call.caller;
        let source = Source::named(body.snapshot_id.as_deref(), body.source_volume_id.as_deref())?;
        let node = self.node_for_volume(app, &body, source.as_ref())?;
        let volume = Volume {
            id: caller
                .if_release(body.skein_id.clone())
                .unwrap_or_else(|| VolumeId::generate(clock::unix_ms(), &mut Entropy::default())),
            app: app.id,
            node,
            snapshot_retention: retention(body.snapshot_retention, DEFAULT_RETENTION_DAYS)?,
            name: body.name.parse().map_err(RequestError::Name)?,
            size_gb: size(body.size_gb)?,
            auto_backup: body.auto_backup_enabled.unwrap_or(true),
            created_ms: clock::unix_ms(),
            is_destroyed: false,
        };
        let Some(source) = source else { return self.put_volume(volume).await };
        if let Location::Remote(peer) = self.locate(node) {
            // The receiver must not choose another node.
            let body = CreateVolume { node: self.facts().node(node).map(|node| node.name.clone()), ..body };
            return peer.post(call, path_in(app, "volumes"), &body, VOLUME_COPY_TIMEOUT).await;
        }
        let control = self.clone();
        self.run_to_completion(async move {
            let copy = source.copy(&control, caller, &volume).await?;
            if caller.release.is_some_and(|release| !release.is_running(&control.facts())) {
                copy.discard().await?;
                return Err(ControlError::MoveUndone);
            }
            control.register_copy(volume, copy).await
        })
        .await?
    }

    /// Adds a volume whose files were copied to the cluster store. If that has no clear result, the cleanup of volumes
    /// decides about the files later.
    async fn register_copy(&self, volume: Volume, copy: VolumeCopy) -> Result<VolumeJson, ControlError> {
        let registered = self.put_volume(volume).await;
        let decided = match &registered {
            Ok(_) => copy.keep().await,
            Err(error) if error.is_transient() => Ok(()),
            Err(_) => copy.discard().await,
        };
        if let Err(error) = decided {
            tracing::warn!(%error, "the files of a new volume are left to the cleanup of volumes");
        }
        registered
    }

    /// The requested node, else the node of the files that are copied unless another region is requested, else one that
    /// has the fewest volumes of this name, since each is for a Machine of the same group.
    fn node_for_volume(
        &self,
        app: &App,
        body: &CreateVolume,
        source: Option<&Source>,
    ) -> Result<NodeNumber, ControlError> {
        let facts = self.facts();
        let requested = body
            .node
            .as_ref()
            .map(|name| facts.node_named(name).ok_or(ControlError::NotFound("node")))
            .transpose()?;
        let region = body.region.as_deref().filter(|region| !region.is_empty());
        let of_source =
            source.map(|source| source.node(&facts)).transpose()?.and_then(|number| facts.node(number));
        let of_source = of_source
            .filter(|node| region.is_none_or(|region| region.eq_ignore_ascii_case(node.region.as_str())));
        if let Some(node) = requested.or(of_source) {
            KnownNode::of(node, &self.node().reader.load()).check_room()?;
            return Ok(node.number);
        }
        let namesakes = facts.volumes_of(app.id).filter(|volume| volume.name.as_str() == body.name);
        let siblings = namesakes.filter_map(|volume| Some(facts.node(volume.node)?.name.clone())).collect();
        self.choose_node(&self.nodes_from(self.node().region), Needs { region, siblings, ..Needs::default() })
    }

    /// What is absent stays.
    pub async fn update_volume(
        &self,
        app: &App,
        id: &str,
        snapshot_retention: Option<u32>,
        auto_backup: Option<bool>,
    ) -> Result<VolumeJson, ControlError> {
        let mut volume = Volume::clone(&*find(&self.facts(), app, id)?);
        volume.snapshot_retention = retention(snapshot_retention, volume.snapshot_retention)?;
        volume.auto_backup = auto_backup.unwrap_or(volume.auto_backup);
        self.put_volume(volume).await
    }

    pub async fn extend_volume(
        &self,
        app: &App,
        id: &str,
        size_gb: Option<u32>,
    ) -> Result<VolumeJson, ControlError> {
        let volume = find(&self.facts(), app, id)?;
        let size_gb = size(size_gb)?;
        if size_gb < volume.size_gb {
            return Err(VolumeError::Shrinks { size: size_gb, current: volume.size_gb }.into());
        }
        self.put_volume(Volume { size_gb, ..Volume::clone(&volume) }).await
    }

    /// Refuses what would interfere with a move of the app.
    pub(crate) fn check_reservation(
        &self,
        app: AppId,
        check: impl FnOnce(Reservation) -> Result<(), Reserved>,
    ) -> Result<(), MachineError> {
        let checked = Reservation::of(&self.facts(), app).and_then(check);
        checked.map_err(|refusal| MachineError::Precondition(refusal.to_string()))
    }

    /// Destroys a volume on its own node, because no other node can know that no Machine has it.
    pub async fn destroy_volume(&self, call: &Call, app: &App, id: &str) -> Result<VolumeJson, ControlError> {
        let volume = find(&self.facts(), app, id)?;
        if let Location::Remote(peer) = self.locate(volume.node) {
            return destroy_at(&peer, call, app, &volume.id).await;
        }
        if call.caller.release.is_none() {
            self.check_reservation(app.id, |reservation| reservation.check_volume(volume.id.as_str(), None))?;
        }
        let unused = self.node().machines.lock_unused_volume(&volume.id).await?;
        let control = self.clone();
        // A client that disconnects must not release the lock while the cluster store decides.
        self.run_to_completion(async move {
            let node = control.node();
            node.machines.make_room_to_destroy(&unused).await?;
            if node.cluster_store.trouble().is_some()
                && timeout(CATCH_UP_TIMEOUT, node.cluster_store.until_caught_up()).await.is_err()
            {
                tracing::warn!(
                    "this node does not follow the cluster store, although room was made on its disk"
                );
            }
            control.put_volume(Volume { is_destroyed: true, ..Volume::clone(&volume) }).await
        })
        .await?
    }
}

async fn destroy_at(peer: &Peer, call: &Call, app: &App, id: &VolumeId) -> Result<VolumeJson, ControlError> {
    let dead = async {
        // Gossip may not have noticed yet that the node is back.
        sleep(READ_TIMEOUT).await;
        peer.until_dead().await;
    };
    let silence = tokio::select! {
        result = peer.send(call, "DELETE", path_in(app, &format!("volumes/{id}")), WRITE_TIMEOUT) => match result {
            Err(ControlError::Silence(silence)) => silence,
            result => return result,
        },
        () = dead => SilenceError::Dead(peer.label()),
    };
    Err(SilenceError::VolumeStays(id.clone(), Box::new(silence)).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_retention_of_zero_is_refused() {
        assert_eq!((retention(None, 5), retention(Some(1), 5)), (Ok(5), Ok(1)));
        assert_eq!(retention(Some(0), 5), Err(VolumeError::NoRetention));
    }
}
