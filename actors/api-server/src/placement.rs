//! Chooses the node for a new Machine, as a pure function of one cluster view.

use std::collections::BTreeSet;

use skein_model::cluster_view::ClusterView;
use skein_model::id::NodeNumber;
use skein_model::region::{RegionCode, Regions, UnknownRegion};

use super::error::ApiError;

/// Why no node was found for a new Machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PlacementError {
    /// The caller named a region that does not exist.
    #[error(transparent)]
    Unknown(#[from] UnknownRegion),
    #[error("no node in {region} accepts Machines; there are nodes in {}", names(.others))]
    Empty {
        region: RegionCode,
        /// Regions with a node that accepts Machines.
        others: Vec<RegionCode>,
    },
    /// No node of the cluster accepts Machines.
    #[error("no node accepts Machines: all are draining or dead; see `skein status`")]
    Nowhere,
    #[error(
        "the image is not for the architecture of any node that could take the Machine; see `skein node list --json`"
    )]
    Unfit,
}

fn names(regions: &[RegionCode]) -> String {
    let names: Vec<&str> = regions.iter().map(RegionCode::as_str).collect();
    if names.is_empty() { "no other region".to_owned() } else { names.join(", ") }
}

impl From<PlacementError> for ApiError {
    fn from(error: PlacementError) -> Self {
        let text = error.to_string();
        match error {
            PlacementError::Unknown(_) => Self::bad_request(text),
            PlacementError::Empty { .. } | PlacementError::Nowhere | PlacementError::Unfit => {
                Self::unprocessable(text).with_code("insufficient_capacity")
            }
        }
    }
}

pub(crate) fn open_regions(cluster_view: &ClusterView) -> BTreeSet<RegionCode> {
    accepting_nodes(cluster_view).map(|(_, region, _)| region).collect()
}

/// Returns the node for a new Machine. The region is `wanted` if that is given, else the first region in `preferred`
/// that has a suitable node, else the region nearest to the first of them. Suitable nodes are live and not draining.
/// Among them the node with the fewest Machines is chosen, then the one with the lowest number.
pub(crate) fn choose_node(
    cluster_view: &ClusterView,
    regions: &Regions,
    wanted: Option<&str>,
    preferred: &[RegionCode],
) -> Result<NodeNumber, PlacementError> {
    let wanted = wanted.map(|text| regions.find(text)).transpose()?.map(|region| region.code);
    let open: Vec<RegionCode> = open_regions(cluster_view).into_iter().collect();
    let region = match wanted {
        Some(region) if open.contains(&region) => region,
        Some(region) => return Err(PlacementError::Empty { region, others: open }),
        None => preferred
            .iter()
            .copied()
            .find(|region| open.contains(region))
            .or_else(|| nearest(regions, preferred.first().copied(), &open))
            .ok_or(PlacementError::Nowhere)?,
    };
    let candidates = accepting_nodes(cluster_view).filter(|(_, node_region, _)| *node_region == region);
    let least_loaded = candidates.min_by_key(|(number, _, machines)| (*machines, *number));
    least_loaded.map(|(number, _, _)| number).ok_or(PlacementError::Nowhere)
}

/// As [`choose_node`], without the nodes that can't run the Machine's image.
pub(crate) fn choose_fit_node(
    cluster_view: &ClusterView,
    unfit: &BTreeSet<NodeNumber>,
    regions: &Regions,
    wanted: Option<&str>,
    preferred: &[RegionCode],
) -> Result<NodeNumber, PlacementError> {
    choose_node(cluster_view, regions, wanted, preferred)?;
    let mut fit = cluster_view.clone();
    for node in unfit {
        fit.nodes.remove(node);
    }
    choose_node(&fit, regions, wanted, preferred).map_err(|_| PlacementError::Unfit)
}

fn accepting_nodes(cluster_view: &ClusterView) -> impl Iterator<Item = (NodeNumber, RegionCode, usize)> {
    let accepting = cluster_view.nodes.iter().filter(|(_, node)| node.alive && !node.record.draining);
    accepting.map(|(number, node)| (*number, node.record.region, node.machines.len()))
}

fn nearest(regions: &Regions, from: Option<RegionCode>, open: &[RegionCode]) -> Option<RegionCode> {
    let Some(from) = from else { return open.first().copied() };
    let distance = |region: &RegionCode| regions.distance_km(from, *region);
    open.iter().copied().min_by(|a, b| distance(a).total_cmp(&distance(b)))
}

#[cfg(test)]
mod tests;
