//! What a user should know of a release, although it is carried out.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::Assignment;

/// A line for each group and region in which Machines share a server.
pub(super) fn shared_servers(machines: &[Assignment]) -> Vec<String> {
    let mut places = BTreeMap::<_, Vec<_>>::new();
    for Assignment { group, region, node, .. } in machines {
        places.entry((group, region)).or_default().push(node.as_str());
    }
    let mut lines = Vec::new();
    for ((group, region), nodes) in places {
        let count = nodes.len();
        let servers = Vec::from_iter(BTreeSet::from_iter(nodes));
        if let [server] = servers[..]
            && count > 1
        {
            lines.push(format!("warning: the {count} Machines of group {group} in {region} share the server {server}, and fail with it; new Machines go to another server there if one has room"));
        } else if servers.len() < count {
            lines.push(format!(
                "the {count} Machines of group {group} in {region} share the servers {}",
                servers.join(", ")
            ));
        }
    }
    lines
}
