//! What a user should know of a release, although it is carried out.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::{Assignment, MissingJson, Target};
use skein_model::service::ServicePorts;

use crate::history::Sources;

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

/// A line for each Machine that is still missing after the release.
pub(super) fn still_missing(target: &Target, missing: &MissingJson) -> Vec<String> {
    let line = |machine: &Assignment| {
        let Assignment { group, region, node, .. } = machine;
        let lost = missing.volumes.iter().find(|lost| machine.has_volume(&lost.id));
        let reason = lost.map_or_else(
            || format!("{node} was removed; it returns once a server there has room"),
            ToString::to_string,
        );
        format!("warning: a Machine of group {group} in {region} is missing: {reason}")
    };
    missing.machines.iter().filter(|machine| !target.settled.contains(&machine.id)).map(line).collect()
}

/// A line for each public port that a Machine has before a rollback, and none after it.
pub(super) fn closed_ports(target: &Target, sources: &Sources) -> BTreeSet<String> {
    let ports = |machines: &[Assignment]| {
        ServicePorts::of(machines.iter().filter_map(|machine| Some(&sources.of(machine)?.group.config)))
    };
    let open = ports(target.wanted());
    let mut lines = BTreeSet::new();
    for old in ports(target.before()) {
        // The ranges are sorted by their first ports.
        let mut first_closed = u32::from(old.first);
        for range in open.iter().filter(|range| range.is_udp == old.is_udp) {
            if (range.first.into()..=range.last.into()).contains(&first_closed) {
                first_closed = u32::from(range.last) + 1;
            }
        }
        if first_closed <= old.last.into() {
            let protocol = if old.is_udp { "udp" } else { "tcp" };
            let ports = if old.first == old.last {
                format!("the port {}", old.first)
            } else {
                format!("ports in {first_closed}-{}", old.last)
            };
            lines.insert(format!("warning: this rollback closes {ports}/{protocol}"));
        }
    }
    lines
}
