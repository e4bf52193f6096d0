//! Validates a change of an app, and decides what each Machine should be after it.

mod counts;
mod draft;
mod missing;
mod planned_machines;
mod rollback;
mod volume_uses;
mod volumes;
mod warnings;

use std::collections::BTreeSet;

use skein_api_types::releases::{Assignment, Change, Group, GroupMount, Groups, Scope, Target, find};
use skein_model::facts::Facts;
use skein_model::machine::MachineJson;
use skein_model::{AppId, VolumeId};

use self::counts::counts;
pub use self::draft::SCALED_KEY;
pub(crate) use self::draft::base;
use self::draft::unchecked_target;
pub(crate) use self::planned_machines::PlannedMachines;
pub use self::volumes::VolumeChange;
use crate::error::TargetError;
use crate::history::{History, Sources, UnreadableRelease};
use crate::inventory::Inventory;
use crate::machine::{Role, exists, stamped};

/// The target of the release `number`. The ids of new Machines and volumes follow from `seed`.
pub fn target(
    change: Change,
    number: u32,
    history: &History,
    inventory: &Inventory,
    seed: u64,
) -> Result<Target, TargetError> {
    let is_confirmed = match &change {
        Change::Deploy(deployment) => deployment.may_replace_volumes,
        Change::Rollback { may_replace_volumes, .. } | Change::Count { may_replace_volumes, .. } => {
            *may_replace_volumes
        }
        // These mount only volumes that the user has named, or their copies.
        Change::Size { .. }
        | Change::Restart { .. }
        | Change::Attach { .. }
        | Change::Exchange { .. }
        | Change::Replace { .. }
        | Change::Move { .. } => {
            return unchecked_target(change, number, history, inventory, seed);
        }
    };
    let rollback = if let Change::Rollback { to, .. } = change { history.earlier(to) } else { None };
    let mut target = unchecked_target(change, number, history, inventory, seed)?;
    for lost in missing::substituted(&target, &inventory.missing) {
        if !is_confirmed {
            return Err(TargetError::VolumeLost(Box::new(lost.clone())));
        }
        target.notes.push(format!("warning: the app gets an empty or an older volume, because {lost}"));
    }
    if let Some(entry) = rollback {
        if !is_confirmed && let Some(loss) = rollback::loss(&target) {
            let harmless = last_harmless_rollback(number, history, inventory);
            return Err(TargetError::RollbackLoses { to: entry.release.number, loss, harmless });
        }
        let sources = history
            .0
            .iter()
            .map(|entry| &entry.target)
            .chain([&target])
            .fold(Sources::default(), |sources, target| sources.with(target, false));
        target.notes.extend(warnings::closed_ports(&target, &sources));
    }
    Ok(target)
}

/// The newest release with another version than the present one to which a rollback needs no consent.
fn last_harmless_rollback(number: u32, history: &History, inventory: &Inventory) -> Option<u32> {
    let present = history.in_effect()?.target.version;
    let earlier = history.complete().filter(|entry| entry.target.version != present);
    earlier.map(|entry| entry.release.number).rfind(|to| {
        let change = Change::Rollback { to: Some(*to), strategy: None, may_replace_volumes: false };
        unchecked_target(change, number, history, inventory, 0).is_ok_and(|target| {
            rollback::loss(&target).is_none() && missing::substituted(&target, &inventory.missing).is_empty()
        })
    })
}

/// The volumes in whose place their Machines have got others.
pub fn replaced_volumes(facts: &Facts, app: AppId) -> Result<BTreeSet<VolumeId>, UnreadableRelease> {
    Ok(volume_uses::VolumeUses::of(&History::of(facts, app)?, &[], |id| facts.present_id(id).clone())
        .replaced)
}

/// Below format level 4 a release records numbers of Machines. Returns Machines that fit them, from the present ones.
pub(crate) fn by_counts(
    target: &Target,
    inventory: &Inventory,
    sources: &Sources,
    seed: u64,
) -> Result<Vec<Assignment>, TargetError> {
    let history = History::default();
    let mut present: Vec<_> = inventory.members().map(|seen| seen.actual.clone()).collect();
    for machine in &mut present {
        machine.takes_requests |= find(target.before(), machine.id).is_none();
    }
    let mut planned_machines = PlannedMachines::new(present, inventory, &history, seed);
    planned_machines.renew(target, &Scope::default());
    planned_machines.fit(target, sources)?;
    planned_machines.double(target, sources)?;
    Ok(planned_machines.machines)
}

/// The target that describes Machines from before an app's first release.
pub(crate) fn adopt(machines: &[MachineJson], inventory: &Inventory) -> Target {
    let mut groups = Groups::new();
    let mut members: Vec<_> = machines
        .iter()
        .filter(|machine| exists(machine) && Role::of(&machine.config) == Role::Member)
        .collect();
    // A Machine that has just been created or updated has the newest configuration.
    members.sort_by_key(|machine| machine.instance_id);
    for machine in members {
        let mut config = stamped(&machine.config, 0, Role::Member);
        let mounts = config.mounts.drain(..).map(|mount| {
            let known = inventory.volumes.iter().find(|volume| volume.id.as_str() == mount.volume);
            GroupMount {
                source: known.map_or(mount.name, |volume| volume.name.clone()),
                destination: mount.path,
                ..GroupMount::default()
            }
        });
        let mounts = mounts.collect();
        groups.insert(config.process_group(), Group { config, mounts, checks: Vec::new() });
    }
    let machines = History::default().planned_machines(inventory);
    Target {
        counts: counts(&groups, &machines),
        groups,
        machines: Some(machines),
        missing: inventory.missing.machines.clone(),
        ..Target::default()
    }
}

#[cfg(test)]
mod tests;
