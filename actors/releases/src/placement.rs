//! Chooses the node for everything new: Machines of releases and of the API, volumes, and their copies.

use std::collections::BTreeSet;

use skein_api_types::NodeJson;
use skein_model::NodeName;
use skein_model::cluster_view::{ClusterView, NodeView};
use skein_model::disk::DiskReport;
use skein_model::facts::Node;
use skein_model::image::Digest;
use skein_model::machine::MachineConfig;
use skein_model::room::{DiskRoom, Room};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownNode {
    pub name: NodeName,
    pub region: String,
    pub is_alive: bool,
    pub is_draining: bool,
    /// Whether it reports that it can't follow the cluster store.
    pub has_trouble: bool,
    /// Of all apps.
    pub machines: usize,
    /// The sum of the memory sizes of these Machines. Sizes are limits, so it may exceed the node's memory.
    pub promised_mb: u64,
    /// `None` below format level 4.
    pub disk: Option<DiskReport>,
    /// `None` below format level 5.
    pub room: Option<Room>,
    /// The memory sizes of the Machines that a plan has put here, which `room` does not show yet.
    pub planned_mb: u64,
    /// The app's images that are for other architectures.
    pub foreign_images: BTreeSet<Digest>,
}

impl KnownNode {
    /// A live node without Machines.
    pub fn new(name: NodeName, region: &str) -> Self {
        Self {
            name,
            region: region.to_owned(),
            is_alive: true,
            is_draining: false,
            has_trouble: false,
            machines: 0,
            promised_mb: 0,
            disk: None,
            room: None,
            planned_mb: 0,
            foreign_images: BTreeSet::new(),
        }
    }

    pub fn of(node: &Node, cluster_view: &ClusterView) -> Self {
        let Some(NodeView { record, alive, machines, trouble, disk, room, .. }) =
            cluster_view.nodes.get(&node.number).map(|view| &**view)
        else {
            return Self { is_alive: false, ..Self::new(node.name.clone(), node.region.as_str()) };
        };
        Self {
            is_alive: *alive,
            is_draining: record.draining,
            has_trouble: trouble.is_some(),
            machines: machines.len(),
            promised_mb: machines
                .values()
                .filter_map(|machine| machine.last_config())
                .map(|config| memory_mb(config))
                .sum(),
            disk: *disk,
            room: *room,
            ..Self::new(node.name.clone(), record.region.as_str())
        }
    }

    pub fn accepts_machines(&self) -> bool {
        self.is_alive && !self.is_draining
    }

    /// Counts in a Machine that does not exist yet.
    pub(crate) fn plan(&mut self, config: &MachineConfig) {
        self.machines += 1;
        self.planned_mb += memory_mb(config);
    }

    /// For a node that a user has named.
    pub fn check_room(&self) -> Result<(), PlacementError> {
        self.fullness().map_or(Ok(()), |reason| Err(PlacementError::Full(vec![reason])))
    }

    fn fullness(&self) -> Option<Fullness> {
        let room = self.room?;
        if room.disk == DiskRoom::Full {
            return Some(Fullness::Disk(self.name.clone()));
        }
        room.is_memory_full().then(|| Fullness::Memory(self.name.clone()))
    }

    fn rank(&self, needs: &Needs<'_>) -> Rank {
        let added_mb = self.planned_mb + needs.memory_mb;
        Rank {
            is_short: self.has_trouble
                || self.disk.is_some_and(|disk| free_mb(disk) < needs.disk_mb)
                || self
                    .room
                    .is_some_and(|room| room.disk != DiskRoom::Enough || room.available_mb < added_mb),
            siblings: needs.siblings.iter().filter(|node| **node == self.name).count(),
            is_overcommitted: self.room.is_some_and(|room| self.promised_mb + added_mb > room.memory_mb),
            machines: self.machines,
        }
    }
}

impl From<&NodeJson> for KnownNode {
    fn from(node: &NodeJson) -> Self {
        Self {
            is_alive: node.alive,
            is_draining: node.draining,
            has_trouble: node.trouble.is_some(),
            machines: node.machines,
            disk: node.disk,
            room: node.room,
            ..Self::new(node.name.clone(), node.region.as_str())
        }
    }
}

/// The lowest wins, and an earlier field outweighs all later ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_short: bool,
    siblings: usize,
    /// A tenant can state any size, so this must not cost another app its redundancy.
    is_overcommitted: bool,
    machines: usize,
}

fn free_mb(disk: DiskReport) -> u64 {
    disk.size_mb * u64::from(100_u8.saturating_sub(disk.used_percent)) / 100
}

fn memory_mb(config: &MachineConfig) -> u64 {
    config.guest.as_ref().and_then(|guest| guest.memory_mb).map_or(0, u64::from)
}

/// What a new Machine or volume asks of its node.
#[derive(Debug, Clone, Default)]
pub struct Needs<'a> {
    /// The only region that will do.
    pub region: Option<&'a str>,
    /// Otherwise the first of these that has a suitable node, or else the region of the first suitable node.
    pub preferred_regions: Vec<String>,
    pub memory_mb: u64,
    /// The size of the files that it brings along.
    pub disk_mb: u64,
    /// The nodes that can't run its image.
    pub unfit: BTreeSet<NodeName>,
    /// The node of each Machine or volume with which it should not fail.
    pub siblings: Vec<NodeName>,
}

impl Needs<'_> {
    pub fn of_machine(config: &MachineConfig, nodes: &[KnownNode]) -> Self {
        let image = config.image_ref().digest.parse::<Digest>();
        let unfit =
            nodes.iter().filter(|node| image.as_ref().is_ok_and(|image| node.foreign_images.contains(image)));
        Self {
            preferred_regions: Vec::from_iter(primary_region(config)),
            memory_mb: memory_mb(config),
            unfit: unfit.map(|node| node.name.clone()).collect(),
            ..Self::default()
        }
    }
}

/// The node for a command that runs once. Any region will do if the preferred one has no room.
pub(crate) fn place_command(
    nodes: &[KnownNode],
    config: &MachineConfig,
    region: &str,
) -> Result<NodeName, PlacementError> {
    let preferred_regions = vec![region.trim().to_ascii_lowercase()];
    place(nodes, &Needs { preferred_regions, ..Needs::of_machine(config, nodes) })
        .map(|node| node.name.clone())
}

pub fn primary_region(config: &MachineConfig) -> Option<String> {
    config.env.get("PRIMARY_REGION").map(|region| region.to_ascii_lowercase())
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fullness {
    #[error("the disk of {0} is full")]
    Disk(NodeName),
    #[error("the memory of {0} is full")]
    Memory(NodeName),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("no node accepts Machines: all are draining or dead; see `skein status`")]
    NoNode,
    #[error("no node in {region} accepts Machines; there are nodes in {}", .others.join(", "))]
    EmptyRegion { region: String, others: Vec<String> },
    #[error(
        "the image is not for the architecture of any node{}; deploy an index that has it, or name other regions",
        .region.as_ref().map(|region| format!(" in {region}")).unwrap_or_default()
    )]
    ForeignImage { region: Option<String> },
    #[error("{}; make room there, or add a server", Vec::from_iter(.0.iter().map(Fullness::to_string)).join(", and "))]
    Full(Vec<Fullness>),
}

/// `nodes` has the nearest first. Of equal nodes the first is chosen.
pub fn place<'a>(nodes: &'a [KnownNode], needs: &Needs<'_>) -> Result<&'a KnownNode, PlacementError> {
    let mut candidates: Vec<_> = nodes.iter().filter(|node| node.accepts_machines()).collect();
    let regions: BTreeSet<_> = candidates.iter().map(|node| node.region.clone()).collect();
    if regions.is_empty() {
        return Err(PlacementError::NoNode);
    }
    if let Some(region) = needs.region {
        candidates.retain(|node| node.region == region);
        if candidates.is_empty() {
            return Err(PlacementError::EmptyRegion {
                region: region.to_owned(),
                others: Vec::from_iter(regions),
            });
        }
    }
    candidates.retain(|node| !needs.unfit.contains(&node.name));
    if candidates.is_empty() {
        return Err(PlacementError::ForeignImage { region: needs.region.map(str::to_owned) });
    }
    let best_in = |region: &String| {
        let with_room = candidates.iter().filter(|node| node.region == *region && node.fullness().is_none());
        with_room.min_by_key(|node| node.rank(needs)).copied()
    };
    let mut regions = needs.preferred_regions.iter().chain(candidates.iter().map(|node| &node.region));
    regions
        .find_map(best_in)
        .ok_or_else(|| PlacementError::Full(candidates.iter().filter_map(|node| node.fullness()).collect()))
}

#[cfg(test)]
mod tests;
