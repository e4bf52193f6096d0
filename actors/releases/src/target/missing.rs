//! What a release does about the Machines and volumes that were lost with removed nodes.

use std::collections::BTreeMap;

use skein_api_types::releases::{Assignment, Condition, LostVolumeJson, MissingJson, Target, find};
use skein_model::{MachineId, NodeName};

use super::planned_machines::PlannedMachines;
use crate::error::TargetError;
use crate::history::Sources;

impl PlannedMachines<'_> {
    /// Gives each Machine without volumes that is missing, or on the `leaving` node, a successor in its region. Those of
    /// missing ones get `version`, if the app has only one. Returns the successors by the ids of the old Machines.
    pub(super) fn replace(
        &mut self,
        leaving: Option<&NodeName>,
        version: Option<u32>,
        sources: &Sources,
    ) -> Result<BTreeMap<MachineId, MachineId>, TargetError> {
        for node in &mut self.nodes {
            node.is_draining |= Some(&node.name) == leaving;
        }
        let missing = self.inventory.missing.machines.iter();
        let missing = missing
            .map(|machine| Assignment { version: version.unwrap_or(machine.version), ..machine.clone() });
        // The successor of a Machine that fails already would fail too, and must not keep the node from leaving.
        let works =
            |id| self.inventory.machine(id).is_some_and(|seen| seen.process.condition != Condition::Failing);
        let on_node = self
            .machines
            .iter()
            .filter(|machine| Some(&machine.node) == leaving && works(machine.id))
            .cloned();
        let mut successors = BTreeMap::new();
        for old in Vec::from_iter(missing.chain(on_node)) {
            let Some(source) = sources.of(&old) else { continue };
            if !old.volumes.is_empty() || !source.group.mounts.is_empty() {
                continue;
            }
            let standbys = self.inventory.standby_nodes(old.id);
            match self.place_apart(
                (&old.group, source.group),
                &old.region,
                source.version,
                BTreeMap::new(),
                standbys,
            ) {
                Ok(new) => {
                    successors.insert(old.id, new.id);
                    self.machines.retain(|machine| machine.id != old.id);
                    self.machines.push(new);
                }
                // It is missing until its region has room.
                Err(TargetError::Placement(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if successors.is_empty() { Err(TargetError::NothingToReplace) } else { Ok(successors) }
    }
}

fn count_alike(machines: &[Assignment], model: &Assignment) -> usize {
    machines.iter().filter(|machine| machine.group == model.group && machine.region == model.region).count()
}

/// Each Machine that a release adds to a group takes the place of a missing one in its region. It does so in another
/// region too if it has volumes, or if the group had no Machine left.
pub(super) fn settle_by_additions(target: &mut Target, planned: &[Assignment], missing: &MissingJson) {
    for (index, new) in planned.iter().enumerate() {
        if count_alike(&planned[..=index], new) <= count_alike(target.before(), new) {
            continue;
        }
        let is_anywhere = !new.volumes.is_empty() || target.before().iter().all(|old| old.group != new.group);
        let open = missing.machines.iter().filter(|old| {
            old.group == new.group
                && !target.settled.contains(&old.id)
                && (is_anywhere || old.region == new.region)
        });
        // The backups stop keeping a volume once it is restored.
        let awaits_restore =
            |old: &Assignment| missing.volumes.iter().any(|lost| lost.is_kept && old.has_volume(&lost.id));
        let Some(old) = open.min_by_key(|old| (awaits_restore(old), old.region != new.region)) else {
            continue;
        };
        target.settled.insert(old.id);
        for (name, volume) in &new.volumes {
            target.substitutes.extend(old.volumes.get(name).map(|lost| (volume.clone(), lost.clone())));
        }
    }
}

/// After a rollback, a Machine is still missing only where the `earlier` release had more than could return.
pub(super) fn settle_by_rollback(target: &mut Target, planned: &[Assignment], earlier: &[Assignment]) {
    for (index, old) in target.missing.iter().enumerate() {
        if count_alike(planned, old) + count_alike(&target.missing[..=index], old) > count_alike(earlier, old)
        {
            target.settled.insert(old.id);
        }
    }
}

/// The lost volumes in whose place a release would mount others. One without a missing Machine counts only while the
/// app uses no other of its name.
pub(super) fn substituted<'a>(target: &Target, missing: &'a MissingJson) -> Vec<&'a LostVolumeJson> {
    let is_substituted = |lost: &&LostVolumeJson| {
        let mounts = |machine: &Assignment| machine.volumes.contains_key(&lost.name);
        let is_missed = missing.machines.iter().any(|machine| machine.has_volume(&lost.id))
            || !target.before().iter().any(mounts);
        is_missed
            && target
                .wanted()
                .iter()
                .any(|machine| mounts(machine) && !find(target.before(), machine.id).is_some_and(mounts))
    };
    missing.volumes.iter().filter(is_substituted).collect()
}
