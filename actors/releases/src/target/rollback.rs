//! Brings back the Machines of an earlier release: their numbers, their regions and their volumes.

use std::collections::BTreeMap;

use skein_api_types::releases::{Assignment, Target};

use super::planned_machines::PlannedMachines;
use crate::error::{RollbackLoss, TargetError};
use crate::history::Sources;

impl PlannedMachines<'_> {
    /// Returns a warning for each Machine that can't return.
    pub(super) fn restore(
        &mut self,
        earlier: &[Assignment],
        sources: &Sources,
        may_replace_volumes: bool,
    ) -> Result<Vec<String>, TargetError> {
        let heirs = self.take_heirs(earlier);
        let mut missing = Vec::new();
        let mut pairs: Vec<_> = earlier.iter().zip(heirs).enumerate().collect();
        // New Machines come last, so that they are placed apart from all that stay.
        pairs.sort_by_key(|(_, (_, heir))| heir.is_none());
        let mut ages = BTreeMap::new();
        for (age, (wanted, heir)) in pairs {
            let Some(source) = sources.of(wanted) else { continue };
            let mut volumes = wanted.volumes.clone();
            volumes.retain(|_, volume| {
                !self.uses.replaced.contains(volume)
                    && self.is_free(volume, heir.as_ref().map(|heir| heir.id))
            });
            // Another volume of the same name is a copy after a move, or the user's choice.
            volumes.extend(heir.iter().flat_map(|heir| heir.volumes.clone()));
            let gone =
                wanted.volumes.iter().find(|(name, _)| !volumes.contains_key(*name) && !may_replace_volumes);
            let gone = gone.map(|(_, volume)| TargetError::VolumeGone(volume.clone()));
            let restored = match (heir, gone) {
                (Some(_), Some(error)) => return Err(error),
                (None, Some(error)) => Err(error),
                (Some(heir), None) => {
                    Ok(Assignment { group: wanted.group.clone(), version: source.version, volumes, ..heir })
                }
                (None, None) => {
                    self.place((&wanted.group, source.group), &wanted.region, source.version, volumes)
                }
            };
            match restored {
                Ok(machine) => {
                    ages.insert(machine.id, age);
                    self.machines.push(machine);
                }
                Err(error) => missing.push((wanted, error)),
            }
        }
        self.machines.sort_by_key(|machine| ages.get(&machine.id).copied());
        self.equip(sources);
        // A server that is gone must not block the way back, as long as each group keeps a Machine.
        let warning = |(Assignment { group, region, .. }, error): (&Assignment, TargetError)| {
            if self.machines.iter().all(|machine| machine.group != *group) {
                return Err(error);
            }
            Ok(format!("warning: a Machine of group {group} in {region} does not return: {error}"))
        };
        missing.into_iter().map(warning).collect()
    }

    /// Empties the list. Returns for each earlier Machine the present one that stands in its place.
    fn take_heirs(&mut self, earlier: &[Assignment]) -> Vec<Option<Assignment>> {
        let mut present = std::mem::take(&mut self.machines);
        let mut heirs = vec![None; earlier.len()];
        let mut pair = |is_heir: &dyn Fn(&Assignment, &Assignment) -> bool| {
            for (old, heir) in earlier.iter().zip(&mut heirs).filter(|(_, heir)| heir.is_none()) {
                *heir = present.iter().position(|new| is_heir(old, new)).map(|index| present.remove(index));
            }
        };
        let is_alike = |old: &Assignment, new: &Assignment| {
            old.group == new.group && old.volumes.keys().eq(new.volumes.keys())
        };
        let has_lost_a_volume =
            |old: &Assignment| old.volumes.values().any(|volume| self.inventory.volume(volume).is_none());
        pair(&|old, new| old.volumes.values().any(|volume| new.has_volume(volume)));
        pair(&|old, new| old.id == new.id);
        pair(&|old, new| is_alike(old, new) && old.region == new.region);
        pair(&|old, new| is_alike(old, new) && has_lost_a_volume(old));
        heirs
    }
}

/// What a rollback would take from the app, for which it needs consent.
pub(super) fn loss(target: &Target) -> Option<RollbackLoss> {
    if target.wanted().is_empty() {
        return Some(RollbackLoss::AllMachines);
    }
    let mounted = target.before().iter().flat_map(|machine| machine.volumes.values());
    let unattached =
        mounted.filter(|volume| target.wanted().iter().all(|machine| !machine.has_volume(volume)));
    let unattached: Vec<_> = unattached.cloned().collect();
    (!unattached.is_empty()).then_some(RollbackLoss::Volumes(unattached))
}
