//! What a user may expect after the commands that were acknowledged. Code, secret and numbers follow from the commands
//! alone. Which volumes new Machines get is the cluster's choice, and must then hold.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use skein_api_types::releases::{Change, Target};
use skein_model::VolumeId;
use skein_releases::Role;

use super::world::{APP, REGIONS, World, secret};

/// The group with volumes.
pub(super) const DATABASE: &str = "db";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// The code of each Machine, by group and region.
    machines: BTreeMap<(String, String), Vec<String>>,
    /// The data of the database's Machines, the oldest first. A copy has the id of its original.
    data: Vec<VolumeId>,
    /// That of the last deploy.
    code: String,
}

#[derive(Debug, Default)]
pub(super) struct Expected {
    layout: Layout,
    secret: String,
    /// By the numbers of the complete releases.
    pub(super) earlier: BTreeMap<u32, Layout>,
}

impl Expected {
    pub(super) fn acknowledge(
        &mut self,
        change: &Change,
        number: u32,
        target: &Target,
        world: &World,
    ) -> anyhow::Result<()> {
        let volumes = target.wanted().iter().flat_map(|machine| machine.volumes.values());
        let data: Vec<_> =
            volumes.map(|volume| world.originals.get(volume).unwrap_or(volume).clone()).collect();
        let Layout { machines, code, .. } = &mut self.layout;
        match change {
            Change::Deploy(deployment) => {
                machines.retain(|(group, region), _| {
                    deployment.groups.contains_key(group.as_str()) || !deployment.scope.has_region(region)
                });
                for (name, group) in &deployment.groups {
                    code.clone_from(&group.config.env["CODE"]);
                    if machines.keys().all(|(group, _)| group != name.as_str()) {
                        let regions =
                            deployment.regions.iter().filter(|region| deployment.scope.has_region(region));
                        machines.extend(
                            regions.map(|region| ((name.to_string(), region.clone()), vec![code.clone()])),
                        );
                    }
                }
                machines
                    .iter_mut()
                    .filter(|((_, region), _)| deployment.scope.has_region(region))
                    .for_each(|(_, codes)| codes.fill(code.clone()));
            }
            Change::Count { counts, regions, .. } => {
                for (group, count) in counts {
                    let codes = machines.entry((group.to_string(), regions[0].clone())).or_default();
                    codes.resize(*count as usize, codes.first().unwrap_or(code).clone());
                }
            }
            Change::Rollback { to, .. } => self.layout = self.earlier[&to.unwrap_or_default()].clone(),
            Change::Restart { set, .. } => set.values().for_each(|value| self.secret.clone_from(value)),
            // Moves stay in their region here.
            Change::Attach { .. }
            | Change::Exchange { .. }
            | Change::Replace { .. }
            | Change::Move { .. }
            | Change::Size { .. } => {}
        }
        let count = self
            .layout
            .machines
            .iter()
            .filter(|((group, _), _)| group == DATABASE)
            .map(|(_, codes)| codes.len())
            .sum();
        self.layout.data.truncate(count);
        ensure!(
            data.starts_with(&self.layout.data),
            "v{number} has the volumes {data:?} instead of {:?}",
            self.layout.data
        );
        self.layout.data = data;
        self.layout.machines.retain(|_, codes| !codes.is_empty());
        self.earlier.insert(number, self.layout.clone());
        Ok(())
    }

    /// Whether further Machines of a group in a region have only one code to choose from.
    pub(super) fn is_uniform(&self, group: &str, region: &str) -> bool {
        let Layout { machines, code, .. } = &self.layout;
        machines.contains_key(&(group.to_owned(), region.to_owned()))
            || machines.values().flatten().all(|other| other == code)
    }

    /// For a world in which all nodes have been back for a while.
    pub(super) fn check(&self, world: &World) -> anyhow::Result<()> {
        let mut machines = BTreeMap::<_, Vec<_>>::new();
        let mut data = BTreeSet::new();
        for (node, region) in world.nodes.iter().zip(REGIONS) {
            for (id, machine) in &node.machines {
                let config = &machine.json.config;
                ensure!(Role::of(config) == Role::Member, "the temporary Machine {id} is left");
                ensure!(!machine.json.cordoned, "Machine {id} is cordoned");
                ensure!(
                    machine.is_healthy(),
                    "Machine {id} is {}, with {} and {:?}",
                    machine.json.state,
                    machine.code(),
                    machine.secret
                );
                ensure!(machine.secret == self.secret, "Machine {id} has the secret {:?}", machine.secret);
                machines
                    .entry((config.process_group().to_string(), region.to_owned()))
                    .or_default()
                    .push(machine.code().to_owned());
                for mount in &config.mounts {
                    let volume = mount.volume.parse()?;
                    ensure!(world.facts.volume(&volume).is_some(), "the volume of Machine {id} is destroyed");
                    data.insert(world.originals.get(&volume).unwrap_or(&volume).clone());
                }
            }
        }
        ensure!(
            machines == self.layout.machines,
            "the Machines are {machines:?} instead of {:?}",
            self.layout.machines
        );
        ensure!(
            data == self.layout.data.iter().cloned().collect(),
            "the volumes are {data:?} instead of {:?}",
            self.layout.data
        );
        for volume in &world.written {
            ensure!(
                world.facts.volume(&volume.parse()?).is_some(),
                "{volume} is destroyed with writes that no copy has"
            );
        }
        let mut all = BTreeSet::new();
        let mut volumes =
            world.facts.all_volumes().map(|volume| world.originals.get(&volume.id).unwrap_or(&volume.id));
        ensure!(volumes.all(|volume| all.insert(volume)), "a move has left a second copy of a volume");
        ensure!(
            secret(&world.facts) == self.secret,
            "the cluster store has the secret {:?}",
            secret(&world.facts)
        );
        let mut remembered =
            world.facts.latest_release(APP).into_iter().flat_map(|latest| latest.machines.values());
        ensure!(
            remembered.all(|machine| !machine.is_behind) && world.facts.due_restarts().next().is_none(),
            "work is left"
        );
        Ok(())
    }
}
