//! Volumes: directories on a node for the files of Machines. The cluster store stores which node has which volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::level::DISKS_LEVEL;
use super::types::apps::{MAX_VOLUMES, Replacement, Volume};
use crate::id::{AppId, NodeNumber, VolumeId};

/// The moves of a volume that are remembered.
const MAX_EARLIER_IDS: usize = 16;

impl Facts {
    /// All volumes, including destroyed ones whose files still exist.
    pub fn all_volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.values()
    }

    pub fn volumes_of(&self, app: AppId) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.values().filter(move |volume| volume.app == app && !volume.is_destroyed)
    }

    /// The volume with that id, unless it is destroyed.
    pub fn volume(&self, id: &VolumeId) -> Option<&Arc<Volume>> {
        self.volumes.get(id).filter(|volume| !volume.is_destroyed)
    }

    /// The id of a volume, and then those that it had before it was moved, the newest first.
    pub fn ids_of_volume<'a>(&'a self, id: &'a VolumeId) -> impl Iterator<Item = &'a VolumeId> {
        std::iter::once(id).chain(self.earlier_ids.get(id).into_iter().flatten())
    }

    /// The id that a volume has now, or had when it was lost.
    pub fn present_id<'a>(&'a self, id: &'a VolumeId) -> &'a VolumeId {
        let is_present = |id| self.volume(id).or(self.lost_volume(id)).is_some();
        let moved =
            self.earlier_ids.iter().find(|(present, earlier)| earlier.contains(id) && is_present(present));
        moved.map_or(id, |(present, _)| present)
    }

    pub(super) fn record_move(
        &mut self,
        from: &VolumeId,
        to: &VolumeId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.volume(to).ok_or_else(|| Refusal::NotFound("volume".into()))?;
        if self.earlier_ids.contains_key(to) {
            return Ok(Outcome::Done);
        }
        if let Some(replacement) = self.replacement(from) {
            let moved = Replacement { volume: to.clone(), ..Replacement::clone(replacement) };
            self.put(Fact::Replacement(moved), changed);
        }
        let earlier = self.ids_of_volume(from).take(MAX_EARLIER_IDS).cloned().collect();
        Ok(self.put(Fact::EarlierIds(to.clone(), earlier), changed))
    }

    fn forget_past(&mut self, id: &VolumeId, changed: &mut BTreeSet<FactKey>) {
        changed.extend(self.earlier_ids.remove(id).map(|_| FactKey::EarlierIds(id.clone())));
        changed.extend(self.replacements.remove(id).map(|_| FactKey::Replacement(id.clone())));
    }

    /// Creates or updates a volume.
    pub(super) fn put_volume(
        &mut self,
        volume: &Volume,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.apps.contains_key(&volume.app) {
            return Err(Refusal::NotFound("app".into()));
        }
        if !self.nodes.contains_key(&volume.node) {
            return Err(Refusal::NotFound("node".into()));
        }
        match self.volumes.get(&volume.id) {
            // A volume cannot move to another app or node, and a destroyed one cannot be restored.
            Some(known) if known.is_destroyed || (known.app, known.node) != (volume.app, volume.node) => {
                return Err(Refusal::NotFound("volume".into()));
            }
            None if self.volumes_of(volume.app).count() >= MAX_VOLUMES => {
                return Err(Refusal::TooManyVolumes);
            }
            Some(_) | None => {}
        }
        self.volumes.insert(volume.id.clone(), Arc::new(volume.clone()));
        changed.insert(FactKey::Volume(volume.id.clone()));
        Ok(Outcome::Done)
    }

    /// Removes a destroyed volume after its node has removed the files.
    pub(super) fn end_volume(
        &mut self,
        id: &VolumeId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        match self.volumes.get(id) {
            Some(volume) if !volume.is_destroyed => Err(Refusal::NotFound("destroyed volume".into())),
            Some(_) => {
                self.volumes.remove(id);
                self.forget_past(id, changed);
                changed.insert(FactKey::Volume(id.clone()));
                Ok(Outcome::Done)
            }
            None => Ok(Outcome::Done),
        }
    }

    pub(super) fn destroy_volumes_of(&mut self, app: AppId, changed: &mut BTreeSet<FactKey>) {
        let volumes: Vec<Arc<Volume>> = self.volumes_of(app).cloned().collect();
        for volume in volumes {
            changed.insert(FactKey::Volume(volume.id.clone()));
            let destroyed = Volume { is_destroyed: true, ..Volume::clone(&volume) };
            self.volumes.insert(volume.id.clone(), Arc::new(destroyed));
        }
    }

    /// Removes the volumes of a removed node. Only backups have their files now.
    pub(super) fn remove_volumes_on(&mut self, node: NodeNumber, changed: &mut BTreeSet<FactKey>) {
        let has_backups = self.level() >= DISKS_LEVEL && self.backup_plan.is_some();
        let on_node: Vec<_> = self.volumes.values().filter(|volume| volume.node == node).cloned().collect();
        for volume in on_node {
            self.volumes.remove(&volume.id);
            changed.insert(FactKey::Volume(volume.id.clone()));
            if has_backups && volume.auto_backup && !volume.is_destroyed {
                changed.insert(FactKey::LostVolume(volume.id.clone()));
                self.lost_volumes.insert(volume.id.clone(), volume);
            } else {
                self.forget_past(&volume.id, changed);
            }
        }
    }

    /// The volumes of removed nodes, whose last backups have to stay.
    pub fn lost_volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.lost_volumes.values()
    }

    pub fn lost_volume(&self, id: &VolumeId) -> Option<&Arc<Volume>> {
        self.lost_volumes.get(id)
    }

    pub(super) fn forget_lost_volume(
        &mut self,
        id: &VolumeId,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.lost_volumes.remove(id).ok_or_else(|| Refusal::NotFound("volume of a removed node".into()))?;
        changed.insert(FactKey::LostVolume(id.clone()));
        self.forget_past(id, changed);
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::facts::{Command, Proposal};
    use crate::testing;

    const APP: AppId = AppId(Ulid(5));

    fn volume() -> Volume {
        Volume {
            id: "vol_000000000001".parse().unwrap(),
            app: APP,
            node: NodeNumber(1),
            name: "data".parse().unwrap(),
            size_gb: 1,
            snapshot_retention: 5,
            auto_backup: true,
            created_ms: 1,
            is_destroyed: false,
        }
    }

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
    fn destroyed_volume_is_kept_until_its_files_are_removed() {
        let (mut state, mut apply) = cluster();
        apply(&mut state, Command::PutVolume { volume: volume() }).unwrap();
        let refused = apply(&mut state, Command::EndVolume { id: volume().id });
        assert!(refused.is_err(), "the volume is not destroyed");
        apply(&mut state, Command::PutVolume { volume: Volume { is_destroyed: true, ..volume() } }).unwrap();
        assert!(state.volume(&volume().id).is_none());
        assert!(
            apply(&mut state, Command::PutVolume { volume: volume() }).is_err(),
            "a destroyed volume cannot be restored"
        );
        let mut state = Facts::from_facts(state.facts());
        assert_eq!(state.all_volumes().count(), 1);
        apply(&mut state, Command::EndVolume { id: volume().id }).unwrap();
        assert_eq!(state.all_volumes().count(), 0);
    }

    #[test]
    fn volumes_are_destroyed_with_their_app_and_forgotten_with_their_node() {
        let (mut state, mut apply) = cluster();
        apply(&mut state, Command::PutVolume { volume: volume() }).unwrap();
        let mut without_node = state.clone();
        apply(&mut state, Command::DestroyApp { id: APP }).unwrap();
        assert!(state.all_volumes().all(|volume| volume.is_destroyed));
        apply(&mut without_node, Command::RemoveNode { number: NodeNumber(1) }).unwrap();
        assert_eq!(without_node.all_volumes().count(), 0);
    }
}
