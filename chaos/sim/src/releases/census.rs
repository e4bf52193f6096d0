//! What an app has and misses at one moment, and the rules that hold whenever the cluster is at rest.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use skein_api_types::releases::Assignment;
use skein_model::MachineId;
use skein_model::machine::MachineConfig;
use skein_releases::{Role, missing};

use super::expected::DATABASE;
use super::world::{APP, World};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) group: String,
    pub(super) region: String,
}

/// Without entries of 0.
pub(super) type Counts = BTreeMap<Place, usize>;

#[derive(Debug)]
pub(super) struct Present {
    pub(super) place: Place,
    pub(super) node: usize,
    pub(super) config: MachineConfig,
}

#[derive(Debug, Default)]
pub(super) struct Census {
    pub(super) present: BTreeMap<MachineId, Present>,
    pub(super) missing: Vec<Assignment>,
}

impl Census {
    /// Fails while the cluster has work left.
    pub(super) fn at_rest(world: &World) -> anyhow::Result<Self> {
        ensure!(
            world.facts.latest_releases().all(|latest| latest.status.has_ended()),
            "a release is under way"
        );
        let mut census = Self { missing: missing(&world.facts, APP)?.machines, ..Self::default() };
        for (index, node) in world.nodes.iter().enumerate() {
            for (id, machine) in &node.machines {
                let config = machine.json.config.clone();
                ensure!(Role::of(&config) == Role::Member, "the temporary Machine {id} is left");
                ensure!(machine.is_healthy() && !machine.json.cordoned, "Machine {id} does not serve");
                let place = Place { group: config.process_group().to_string(), region: node.region.clone() };
                census.present.insert(*id, Present { place, node: index, config });
            }
        }
        for Assignment { id, group, region, .. } in &census.missing {
            let has_room = world.nodes.iter().any(|node| node.region == *region && node.has_room());
            ensure!(
                group.as_str() == DATABASE || !has_room,
                "Machine {id} is missing, although {region} has room"
            );
        }
        Ok(census)
    }

    pub(super) fn counts(&self) -> Counts {
        let missing =
            self.missing.iter().map(|old| Place { group: old.group.to_string(), region: old.region.clone() });
        let mut counts = Counts::new();
        for place in self.present.values().map(|machine| machine.place.clone()).chain(missing) {
            *counts.entry(place).or_default() += 1;
        }
        counts
    }

    pub(super) fn mounted(&self) -> BTreeSet<String> {
        self.present
            .values()
            .flat_map(|machine| &machine.config.mounts)
            .map(|mount| mount.volume.clone())
            .collect()
    }

    pub(super) fn lost(&self) -> BTreeSet<String> {
        self.missing.iter().flat_map(|machine| machine.volumes.values()).map(ToString::to_string).collect()
    }

    fn siblings_on(&self, node: usize, place: &Place) -> usize {
        self.present.values().filter(|machine| machine.node == node && machine.place == *place).count()
    }

    pub(super) fn shares_a_server(&self) -> bool {
        self.present.values().any(|machine| self.siblings_on(machine.node, &machine.place) > 1)
    }

    /// No new Machine without a volume has more of its group beside it than it would have on another node.
    pub(super) fn check_spread(&self, before: &Self, world: &World) -> anyhow::Result<()> {
        for (id, Present { place, node, config }) in &self.present {
            if before.present.contains_key(id) || !config.mounts.is_empty() {
                continue;
            }
            for (index, other) in world
                .nodes
                .iter()
                .enumerate()
                .filter(|(_, other)| other.region == place.region && other.has_room())
            {
                ensure!(
                    self.siblings_on(*node, place) <= self.siblings_on(index, place) + 1,
                    "Machine {id} belongs on {}",
                    other.name
                );
            }
        }
        Ok(())
    }
}
