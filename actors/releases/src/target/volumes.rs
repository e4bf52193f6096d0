//! What a release does with volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;
use skein_api_types::releases::{Assignment, Move, MovedMachine, Target, find};
use skein_model::{MachineId, NodeName, ProcessGroup, VolumeId};

use super::planned_machines::PlannedMachines;
use crate::error::TargetError;
use crate::inventory::Inventory;
use crate::machine::ObservedMachine;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum VolumeChange {
    Keep {
        volume: VolumeId,
        name: String,
        machine: MachineId,
    },
    Attach {
        volume: VolumeId,
        name: String,
        group: ProcessGroup,
        region: String,
    },
    Create {
        name: String,
        group: ProcessGroup,
        region: String,
    },
    /// The volume stays, with its files.
    Detach {
        volume: VolumeId,
        name: String,
        machine: MachineId,
    },
}

impl VolumeChange {
    pub fn all(target: &Target, inventory: &Inventory) -> Vec<Self> {
        let mut changes = Vec::new();
        for machine in target.wanted() {
            for (name, volume) in machine.volumes.clone() {
                let group = machine.group.clone();
                let region = machine.region.clone();
                changes.push(
                    if find(target.before(), machine.id).is_some_and(|before| before.has_volume(&volume)) {
                        Self::Keep { volume, name, machine: machine.id }
                    } else if inventory.volume(&volume).is_some() {
                        Self::Attach { volume, name, group, region }
                    } else {
                        Self::Create { name, group, region }
                    },
                );
            }
        }
        changes.extend(Self::detached(target));
        changes
    }

    pub fn detached(target: &Target) -> Vec<Self> {
        let mut changes = Vec::new();
        for before in target.before() {
            for (name, volume) in before.volumes.clone() {
                if !find(target.wanted(), before.id).is_some_and(|machine| machine.has_volume(&volume)) {
                    changes.push(Self::Detach { volume, name, machine: before.id });
                }
            }
        }
        changes
    }

    pub fn list(changes: &[Self]) -> String {
        changes.iter().map(Self::to_string).collect::<Vec<_>>().join("; ")
    }
}

impl fmt::Display for VolumeChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keep { volume, name, machine } => {
                write!(f, "volume {volume} ({name}) stays with Machine {machine}")
            }
            Self::Attach { volume, name, group, region } => {
                write!(f, "volume {volume} ({name}) goes to group {group} in {region}")
            }
            Self::Create { name, group, region } => {
                write!(f, "an empty volume {name} goes to group {group} in {region}")
            }
            Self::Detach { volume, name, machine } => {
                write!(f, "volume {volume} ({name}) is taken from Machine {machine}, and keeps its files")
            }
        }
    }
}

impl PlannedMachines<'_> {
    /// Makes a Machine for free volumes, in a group that mounts just these. `preferred` decides between such groups.
    pub(super) fn place_with(
        &mut self,
        ids: &[VolumeId],
        preferred: Option<&ProcessGroup>,
        target: &Target,
    ) -> Result<Assignment, TargetError> {
        let mut volumes = BTreeMap::new();
        let mut nodes = BTreeSet::new();
        for id in ids {
            let volume = self.inventory.volume(id).filter(|volume| self.is_free(&volume.id, None));
            let volume = volume.ok_or_else(|| TargetError::VolumeNotFree(id.clone()))?;
            volumes.insert(volume.name.clone(), id.clone());
            nodes.insert(&volume.node);
        }
        let mut groups = Vec::from_iter(&target.groups);
        groups.retain(|(_, group)| {
            group.mounts.len() == ids.len()
                && group.mounts.iter().all(|mount| volumes.contains_key(&mount.source))
        });
        // A group that the app does not have may have been renamed since the backup.
        if let Some(preferred) = preferred.filter(|name| target.groups.contains_key(*name)) {
            groups.retain(|(name, _)| *name == preferred);
        }
        match groups[..] {
            [group] if nodes.len() == 1 => self.place(group, "", target.version, volumes),
            _ => Err(TargetError::VolumesFitNoGroup),
        }
    }

    /// Gives a Machine free volumes of its node, in place of those with the same names.
    pub(super) fn exchange(&mut self, id: MachineId, volumes: &[VolumeId]) -> Result<(), TargetError> {
        let index = self
            .machines
            .iter()
            .position(|machine| machine.id == id)
            .ok_or(TargetError::UnknownMachine(id))?;
        for new in volumes {
            let volume = self.inventory.volume(new).filter(|volume| self.is_free(&volume.id, Some(id)));
            let volume = volume.ok_or_else(|| TargetError::VolumeNotFree(new.clone()))?;
            let machine = &mut self.machines[index];
            if volume.node != machine.node {
                return Err(TargetError::VolumeElsewhere(new.clone(), machine.node.clone()));
            } else if !self.inventory.machine(id).is_some_and(|seen| seen.is_reachable) {
                return Err(TargetError::VolumeAway(new.clone(), volume.node.clone()));
            }
            let mounted = machine.volumes.get_mut(&volume.name);
            *mounted.ok_or_else(|| TargetError::NoSuchMount(id, volume.name.clone()))? = new.clone();
        }
        Ok(())
    }

    /// Moves the volumes of one Machine on `from`, or else those without a Machine.
    pub(super) fn move_volumes(
        &mut self,
        from: NodeName,
        to: NodeName,
        named: Option<MachineId>,
    ) -> Result<Move, TargetError> {
        let inventory = self.inventory;
        let holder = inventory.machines.iter().find(|ObservedMachine { actual, .. }| {
            actual.node == from && !actual.volumes.is_empty() && named.is_none_or(|id| id == actual.id)
        });
        if let (Some(id), None) = (named, holder) {
            return Err(TargetError::NoVolumeToMove(id, from));
        }
        if !inventory.node(&from).is_some_and(|node| node.is_alive)
            || holder.is_some_and(|holder| !holder.is_reachable)
        {
            return Err(TargetError::SourceAway(from));
        }
        let Some(node) = inventory.node(&to).filter(|node| node.accepts_machines() && node.name != from)
        else {
            return Err(TargetError::NotAccepting(to));
        };
        node.check_room().map_err(TargetError::Placement)?;
        let machine = holder.map(|holder| MovedMachine {
            id: holder.actual.id,
            successor: self.new_id(),
            process: holder.process,
            takes_requests: holder.actual.takes_requests,
        });
        let volumes = inventory.volumes.iter().filter(|volume| {
            volume.node == from && holder.is_none_or(|holder| holder.actual.has_volume(&volume.id))
        });
        let copies = volumes
            .map(|volume| (volume.id.clone(), VolumeId::generate(inventory.now_ms, &mut self.entropy)))
            .collect();
        let moved = Move { from, to, copies, machine, inherits: false };
        if moved.copies.is_empty() {
            return Err(TargetError::NothingToMove(moved.from));
        }
        if let Some(machine) = machine
            && let Some(member) = self.machines.iter_mut().find(|member| member.id == machine.id)
        {
            member.id = machine.successor;
            member.node = node.name.clone();
            member.region = node.region.clone();
            for volume in member.volumes.values_mut() {
                *volume = moved.copies.get(volume).unwrap_or(volume).clone();
            }
        }
        Ok(moved)
    }
}
