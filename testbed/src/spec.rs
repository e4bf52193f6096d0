//! The nodes of a testbed, from a list of regions such as `iad:2,lhr,nrt` or from a number.

use std::collections::BTreeMap;

use skein_model::region::{Region, Regions, UnknownRegion};
use skein_model::{NodeName, RegionCode};

/// The maximum number of nodes in a testbed.
pub const MAX_NODES: usize = 200;

const DEFAULT_REGIONS: &str = "iad,lhr,nrt";

/// The order in which regions are used when only a number of nodes is given. The first ones are far apart.
const SPREAD: [&str; 18] = [
    "iad", "lhr", "nrt", "sin", "fra", "syd", "gru", "sjc", "ams", "jnb", "bom", "ord", "cdg", "ewr", "lax",
    "dfw", "arn", "yyz",
];

/// A node to be launched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSpec {
    /// The name `<region>-<n>`, where n starts at 1.
    pub name: NodeName,
    pub region: RegionCode,
}

impl NodeSpec {
    /// The first node of a region whose name is not taken.
    pub fn next_in(region: RegionCode, is_taken: impl Fn(&NodeName) -> bool) -> Self {
        let mut nodes = (1..=u32::MAX).map(|number| Self::numbered(region, number));
        nodes.find(|node| !is_taken(&node.name)).expect("invariant: a testbed has had fewer nodes")
    }

    fn numbered(region: RegionCode, number: u32) -> Self {
        let name = format!("{region}-{number}").parse();
        Self { name: name.expect("invariant: a region code and a number are a node name"), region }
    }
}

/// The reason why the arguments of `skein up` do not describe a valid set of nodes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error(transparent)]
    Region(#[from] UnknownRegion),
    /// The text is neither `region` nor `region:count`.
    #[error("{0:?} is not a region or region:count; write for example --regions iad:2,lhr,nrt")]
    Shape(String),
    /// The number of nodes is 0 or too high.
    #[error("{0} nodes can't be launched; choose 1 to {MAX_NODES}")]
    Count(usize),
}

/// Returns the nodes for a list of regions such as `iad:2,lhr,nrt`, in the order of the list.
pub fn by_regions(text: &str, regions: &Regions) -> Result<Vec<NodeSpec>, SpecError> {
    let mut codes = Vec::new();
    for item in text.split(',').map(str::trim) {
        let shape = || SpecError::Shape(item.chars().take(80).collect());
        let (name, count) = match item.split_once(':') {
            None => (item, 1),
            Some((name, count)) => (name.trim(), count.trim().parse::<usize>().map_err(|_| shape())?),
        };
        if name.is_empty() || count == 0 {
            return Err(shape());
        }
        let code = regions.find(name)?.code;
        if count > MAX_NODES {
            return Err(SpecError::Count(count));
        }
        codes.extend(std::iter::repeat_n(code, count));
    }
    with_names(codes)
}

/// Returns one node in each default region. If `primary` is given, it replaces the nearest default region.
pub fn default_nodes(primary: Option<RegionCode>, regions: &Regions) -> Result<Vec<NodeSpec>, SpecError> {
    let default_regions = by_regions(DEFAULT_REGIONS, regions)?.into_iter().map(|node| node.region);
    let Some(primary) = primary.filter(|primary| regions.get(*primary).is_some()) else {
        return with_names(default_regions.collect());
    };
    let mut others: Vec<RegionCode> = default_regions.collect();
    others.sort_by_key(|region| regions.distance_km(primary, *region) as u64);
    with_names(std::iter::once(primary).chain(others.into_iter().skip(1)).collect())
}

/// Returns `count` nodes, distributed over the regions.
pub fn by_count(count: usize, regions: &Regions) -> Result<Vec<NodeSpec>, SpecError> {
    if !(1..=MAX_NODES).contains(&count) {
        return Err(SpecError::Count(count));
    }
    let spread = SPREAD.iter().filter_map(|code| regions.find(code).ok());
    let known: Vec<&Region> = spread.collect();
    with_names(known.iter().cycle().take(count).map(|region| region.code).collect())
}

fn with_names(codes: Vec<RegionCode>) -> Result<Vec<NodeSpec>, SpecError> {
    if !(1..=MAX_NODES).contains(&codes.len()) {
        return Err(SpecError::Count(codes.len()));
    }
    let mut counts: BTreeMap<RegionCode, u32> = BTreeMap::new();
    let node = |region: RegionCode| {
        let number = counts.entry(region).or_default();
        *number += 1;
        NodeSpec::numbered(region, *number)
    };
    Ok(codes.into_iter().map(node).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Result<Vec<String>, SpecError> {
        let nodes = by_regions(text, &Regions::default())?;
        Ok(nodes.iter().map(|node| node.name.to_string()).collect())
    }

    #[test]
    fn region_list_gives_nodes_in_its_order() {
        assert_eq!(names("iad:2,lhr,nrt").unwrap(), ["iad-1", "iad-2", "lhr-1", "nrt-1"]);
        assert_eq!(names(" lhr , iad:1 ").unwrap(), ["lhr-1", "iad-1"]);
        assert_eq!(names("iad,lhr,iad").unwrap(), ["iad-1", "lhr-1", "iad-2"]);
    }

    #[test]
    fn unknown_region_is_refused_with_similar_ones() {
        let error = names("iad,lhx").unwrap_err().to_string();
        assert!(error.contains("lhx") && error.contains("lhr"), "{error}");
    }

    #[test]
    fn invalid_region_list_is_refused() {
        for bad in ["", "iad,", "iad:", "iad:x", "iad:0", ":2", "iad:-1"] {
            assert!(matches!(names(bad), Err(SpecError::Shape(_))), "{bad}");
        }
        assert!(matches!(names("iad:201"), Err(SpecError::Count(201))));
        assert!(matches!(names("iad:200,lhr"), Err(SpecError::Count(201))));
    }

    #[test]
    fn node_count_is_distributed_over_regions() {
        let nodes = by_count(3, &Regions::default()).unwrap();
        assert_eq!(nodes, by_regions(DEFAULT_REGIONS, &Regions::default()).unwrap());
        let fifty = by_count(50, &Regions::default()).unwrap();
        assert_eq!(fifty.len(), 50);
        assert_eq!(fifty[18].name.as_str(), "iad-2");
        assert_eq!(by_count(0, &Regions::default()), Err(SpecError::Count(0)));
    }

    #[test]
    fn primary_region_replaces_the_nearest_default_region() {
        let names = |primary: Option<&str>| {
            let nodes =
                default_nodes(primary.map(|region| region.parse().unwrap()), &Regions::default()).unwrap();
            nodes.iter().map(|node| node.region.to_string()).collect::<Vec<_>>().join(",")
        };
        assert_eq!(names(None), "iad,lhr,nrt");
        assert_eq!(names(Some("fra")), "fra,iad,nrt");
        assert_eq!(names(Some("nrt")), "nrt,lhr,iad");
        assert_eq!(names(Some("den")), "iad,lhr,nrt", "a region that no longer exists");
    }
}
