//! The order in which the API proxy tries the nodes for a request.

use skein_model::{NodeName, RegionCode};
use skein_routing::explain::RequestRef;

use crate::node::NodeView;
use crate::spec::NodeSpec;

/// The nodes that should answer a request: the edge that opens a local address, or the region with the record
/// of an earlier request. They are tried first, because a fault can separate them from the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PreferredNodes {
    Node(NodeName),
    Region(RegionCode),
}

impl PreferredNodes {
    /// Returns the preferred nodes for the path of a request, if it names any. Only the edges in the region of a request
    /// id have the record of that request.
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        let id = path.strip_prefix("/skein/v1/explain/")?;
        match id.parse() {
            Ok(RequestRef::Request(id)) => Some(Self::Region(id.region)),
            _ => None,
        }
    }

    fn includes(&self, node: &NodeSpec) -> bool {
        match self {
            Self::Node(name) => *name == node.name,
            Self::Region(region) => *region == node.region,
        }
    }
}

/// Returns the running nodes in the order in which they are tried: first the preferred ones, then those that all
/// others have seen.
pub(crate) fn targets<'a>(
    nodes: &'a [NodeView],
    preferred: Option<&PreferredNodes>,
) -> Vec<(&'a NodeView, String)> {
    let address = |node: &NodeView| Some(node.api()?.trim_start_matches("http://").to_owned());
    let mut targets: Vec<_> = nodes.iter().filter_map(|node| Some((node, address(node)?))).collect();
    let is_preferred = |node: &NodeView| preferred.is_some_and(|preferred| preferred.includes(&node.spec));
    targets.sort_by_key(|(node, _)| (!is_preferred(node), !node.ready));
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explain_request_is_sent_to_the_region_of_the_edge() {
        let path = "/skein/v1/explain/01JNRQ9VVKJ7HZFMJWJB3M3RYN-nrt";
        let preferred = PreferredNodes::of_path(path).unwrap();
        let is_included = |name: &str, region: &str| {
            preferred.includes(&NodeSpec { name: name.parse().unwrap(), region: region.parse().unwrap() })
        };
        assert!(is_included("nrt-1", "nrt") && !is_included("iad-1", "iad"));
        for other in ["/skein/v1/explain/0af7651916cd43dd8448eb211c80319c", "/skein/v1/explain/", "/v1/apps"]
        {
            assert_eq!(PreferredNodes::of_path(other), None, "{other}");
        }
    }
}
