//! Decides which Machines an app has after a release, on which nodes, and with which volumes.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::{Assignment, Group, Scope, Strategy, Target};
use skein_entropy::Entropy;
use skein_model::{MachineId, NodeName, ProcessGroup, Random as _, VolumeId};

use super::counts::Counts;
use super::volume_uses::VolumeUses;
use crate::error::TargetError;
use crate::history::{History, Sources};
use crate::inventory::{Inventory, KnownVolume};
use crate::machine::can_double;
use crate::placement::{KnownNode, Needs, place};

/// The Machines that releases give one app.
const MAX_MACHINES: u64 = 500;

pub(super) fn check_count(count: u64) -> Result<(), TargetError> {
    if count > MAX_MACHINES {
        Err(TargetError::TooManyMachines { count, most: MAX_MACHINES })
    } else {
        Ok(())
    }
}

pub(crate) struct PlannedMachines<'a> {
    /// The oldest first.
    pub(crate) machines: Vec<Assignment>,
    pub(super) inventory: &'a Inventory,
    pub(super) entropy: Entropy,
    /// With the new Machines counted in.
    pub(super) nodes: Vec<KnownNode>,
    /// A volume that a release takes from one Machine is not free for another, so that it can return.
    holders: BTreeMap<VolumeId, MachineId>,
    pub(super) uses: VolumeUses,
}

impl<'a> PlannedMachines<'a> {
    pub(crate) fn new(
        machines: Vec<Assignment>,
        inventory: &'a Inventory,
        history: &History,
        seed: u64,
    ) -> Self {
        let all = machines.iter().chain(inventory.machines.iter().map(|seen| &seen.actual));
        let holders =
            all.flat_map(|machine| machine.volumes.values().map(|id| (id.clone(), machine.id))).collect();
        let mut uses = VolumeUses::of(history, &machines, |id| inventory.present_id(id));
        uses.replaced.retain(|volume| inventory.volume(volume).is_some());
        let nodes = inventory.nodes.clone();
        Self { machines, inventory, entropy: Entropy::seeded(seed), nodes, holders, uses }
    }

    pub(super) fn new_id(&mut self) -> MachineId {
        MachineId::from_bits(self.entropy.next_u64())
    }

    /// Gives the Machines in `scope` the target's version, and drops those whose group is gone. If a new group mounts
    /// their volumes, their group was renamed, and they join the new one.
    pub(super) fn renew(&mut self, target: &Target, scope: &Scope) {
        let staffed: BTreeSet<_> = self.machines.iter().map(|machine| machine.group.clone()).collect();
        self.machines.retain_mut(|machine| {
            if !scope.has_machine(machine) {
                return true;
            }
            machine.version = target.version;
            let is_heir = |(name, group): &(&ProcessGroup, &Group)| {
                !staffed.contains(*name)
                    && group.mounts.iter().any(|mount| machine.volumes.contains_key(&mount.source))
            };
            let group =
                target.groups.get_key_value(&machine.group).or_else(|| target.groups.iter().find(is_heir));
            group.map(|(name, _)| machine.group = name.clone()).is_some()
        });
    }

    /// Drops and adds Machines until the target's numbers hold.
    pub(super) fn fit(&mut self, target: &Target, sources: &Sources) -> Result<(), TargetError> {
        check_count(target.counts.values().flat_map(Counts::values).map(|count| u64::from(*count)).sum())?;
        let mut missing = target.counts.clone();
        for machine in self.by_precedence() {
            let counts = missing.entry(machine.group).or_default();
            // In reverse, a named region comes before any region.
            let mut places = counts.iter_mut().rev().filter(|(_, count)| **count > 0);
            match places.find(|(region, _)| region.is_empty() || **region == machine.region) {
                Some((_, count)) => *count -= 1,
                None => self.machines.retain(|other| other.id != machine.id),
            }
        }
        self.equip(sources);
        for (group, counts) in missing {
            for region in counts.iter().flat_map(|(region, count)| (0..*count).map(move |_| region)) {
                // After a partial release, a further Machine is like its neighbours.
                let siblings = self.machines.iter().filter(|machine| machine.group == group);
                let version = match siblings.min_by_key(|machine| machine.region != *region) {
                    Some(sibling) if !target.has_new_version => sibling.version,
                    Some(_) | None => target.version,
                };
                let Some(source) = sources.get(version, group.as_str()) else { continue };
                let mut machine =
                    self.place((&group, source.group), region, source.version, BTreeMap::new())?;
                self.give_volumes(&mut machine, source.group);
                self.machines.push(machine);
            }
        }
        Ok(())
    }

    /// The Machines, those first that stay longest. With volumes these are the oldest. Otherwise they are those that
    /// serve, and among them one of each node before a second one.
    fn by_precedence(&self) -> Vec<Assignment> {
        let mut on_node = BTreeMap::new();
        let mut ranked = Vec::new();
        for machine in &self.machines {
            let rank = match self.inventory.machine(machine.id) {
                Some(seen) if machine.volumes.is_empty() => {
                    let state = (seen.actual.version != machine.version, !seen.is_reachable, !seen.serves());
                    let turn: &mut usize = on_node.entry((&machine.group, &machine.node, state)).or_default();
                    *turn += 1;
                    Some((state, *turn))
                }
                Some(_) | None => None,
            };
            ranked.push((rank, machine.clone()));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, machine)| machine).collect()
    }

    /// With `bluegreen`, new Machines take the places of those that would be updated.
    pub(super) fn double(&mut self, target: &Target, sources: &Sources) -> Result<(), TargetError> {
        if target.options.strategy != Strategy::Bluegreen {
            return Ok(());
        }
        let mut replaced = Vec::new();
        for (index, machine) in std::mem::take(&mut self.machines).into_iter().enumerate() {
            if let Some(seen) = self.inventory.machine(machine.id)
                && let Some(source) = sources.of(&machine)
                && seen.is_reachable
                && sources.is_outdated(&seen.actual, &machine)
                && can_double(source.group)
            {
                replaced.push((index, machine, source));
            } else {
                self.machines.push(machine);
            }
        }
        // Only the Machines that stay are siblings of the new ones.
        for (index, old, source) in replaced {
            let new = self.place((&old.group, source.group), &old.region, source.version, BTreeMap::new())?;
            self.machines.insert(index, new);
        }
        Ok(())
    }

    /// Makes a Machine, on the node of its `volumes` or of a free one.
    pub(super) fn place(
        &mut self,
        (name, group): (&ProcessGroup, &Group),
        region: &str,
        version: u32,
        volumes: BTreeMap<String, VolumeId>,
    ) -> Result<Assignment, TargetError> {
        self.place_apart((name, group), region, version, volumes, Vec::new())
    }

    /// The same for a Machine that should not fail with the nodes in `avoided`.
    pub(super) fn place_apart(
        &mut self,
        (name, group): (&ProcessGroup, &Group),
        region: &str,
        version: u32,
        volumes: BTreeMap<String, VolumeId>,
        avoided: Vec<NodeName>,
    ) -> Result<Assignment, TargetError> {
        let id = self.new_id();
        let is_in_region = |node: &KnownNode| region.is_empty() || node.region == region;
        let named = volumes.values().find_map(|volume| self.inventory.volume(volume));
        let volume = named.or_else(|| self.free_volume(&group.mounts.first()?.source, id, is_in_region));
        let node = match volume {
            Some(volume) => {
                let node = self.inventory.node(&volume.node).filter(|node| node.is_alive);
                node.ok_or_else(|| TargetError::VolumeAway(volume.id.clone(), volume.node.clone()))?
            }
            None => self.choose_node(region, name, group, avoided)?,
        };
        let KnownNode { name: node, region, .. } = node.clone();
        self.nodes.iter_mut().filter(|known| known.name == node).for_each(|known| known.plan(&group.config));
        Ok(Assignment {
            id,
            group: name.clone(),
            region,
            node,
            volumes,
            version,
            secrets: 0,
            takes_requests: true,
        })
    }

    fn choose_node(
        &self,
        region: &str,
        name: &ProcessGroup,
        group: &Group,
        avoided: Vec<NodeName>,
    ) -> Result<&KnownNode, TargetError> {
        let siblings = self.machines.iter().filter(|machine| machine.group == *name);
        let needs = Needs {
            region: (!region.is_empty()).then_some(region),
            siblings: siblings.map(|machine| machine.node.clone()).chain(avoided).collect(),
            ..Needs::of_machine(&group.config, &self.nodes)
        };
        place(&self.nodes, &needs).map_err(TargetError::Placement)
    }

    /// Whether the volume exists, and no other Machine has it.
    pub(super) fn is_free(&self, volume: &VolumeId, machine: Option<MachineId>) -> bool {
        self.inventory.volume(volume).is_some()
            && self.holders.get(volume).is_none_or(|holder| Some(*holder) == machine)
    }

    /// The one that the Machine had before, or else the one that was last in use, or else the oldest.
    fn free_volume(
        &self,
        name: &str,
        machine: MachineId,
        fits: impl Fn(&KnownNode) -> bool,
    ) -> Option<&'a KnownVolume> {
        let free = self.inventory.volumes.iter().filter(|volume| {
            volume.name == name
                && !self.uses.replaced.contains(&volume.id)
                && self.holders.get(&volume.id).is_none_or(|holder| *holder == machine)
                && self.inventory.node(&volume.node).is_some_and(&fits)
        });
        free.min_by_key(|volume| {
            self.uses
                .last
                .get(&volume.id)
                .map_or((true, usize::MAX), |last| (last.machine != machine, last.age))
        })
    }

    /// Gives the Machines that are created or updated the volumes that their groups mount.
    pub(crate) fn equip(&mut self, sources: &Sources) {
        let mut machines = std::mem::take(&mut self.machines);
        for machine in &machines {
            self.holders.extend(machine.volumes.values().map(|volume| (volume.clone(), machine.id)));
        }
        for machine in &mut machines {
            let seen = self.inventory.machine(machine.id);
            // If no release has recorded the volumes of an absent node's Machine, only that node knows them.
            let is_unknown = seen.is_some_and(|seen| !seen.is_reachable)
                && self.uses.last.is_empty()
                && machine.volumes.is_empty();
            if let Some(source) = sources.of(machine)
                && seen.is_none_or(|seen| sources.is_outdated(&seen.actual, machine))
                && !is_unknown
            {
                self.give_volumes(machine, source.group);
            }
        }
        self.machines = machines;
    }

    fn give_volumes(&mut self, machine: &mut Assignment, group: &Group) {
        let mut own =
            self.inventory.machine(machine.id).map(|seen| seen.actual.volumes.clone()).unwrap_or_default();
        own.append(&mut machine.volumes);
        for mount in &group.mounts {
            let free = || {
                Some(
                    self.free_volume(&mount.source, machine.id, |node| node.name == machine.node)?.id.clone(),
                )
            };
            let known = own.remove(&mount.source).or_else(free);
            let volume =
                known.unwrap_or_else(|| VolumeId::generate(self.inventory.now_ms, &mut self.entropy));
            self.holders.insert(volume.clone(), machine.id);
            machine.volumes.insert(mount.source.clone(), volume);
        }
    }
}
