//! Finds Machines that share a server with their group or with their standby, although the region has a better one.

use std::collections::BTreeMap;

use skein_api_types::releases::CrowdedJson;
use skein_model::cluster_view::AppView;
use skein_model::facts::Facts;
use skein_model::machine::{EXTERNAL_KEY, MachineConfig};
use skein_model::{MachineId, NodeName};

use crate::machine::{Role, watched_machines};
use crate::placement::{KnownNode, Needs, place};

struct Resident<'a> {
    id: MachineId,
    node: &'a NodeName,
    region: &'a str,
    config: &'a MachineConfig,
}

/// For each group and region at most one Machine, and each standby beside a Machine that it watches.
pub fn crowded(app: &AppView, facts: &Facts, nodes: &[KnownNode]) -> Vec<CrowdedJson> {
    let existing = app.machines.values().filter(|machine| !machine.record.state.is_final());
    let residents = existing.filter_map(|machine| {
        let node = facts.node(machine.node)?;
        let config = machine.last_config()?;
        Some(Resident { id: machine.record.id, node: &node.name, region: node.region.as_str(), config })
    });
    // A release has further Machines for a while.
    if facts.rollout(app.app.id).is_some() { Vec::new() } else { find(&Vec::from_iter(residents), nodes) }
}

fn find(residents: &[Resident<'_>], nodes: &[KnownNode]) -> Vec<CrowdedJson> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let mut found = Vec::new();
    for resident in residents.iter().filter(|resident| !resident.config.metadata.contains_key(EXTERNAL_KEY)) {
        let watched = watched_machines(resident.config);
        if !watched.is_empty() {
            let others = Vec::from_iter(residents.iter().filter(|other| watched.contains(&other.id)));
            found.extend(judge(resident, &others, nodes));
        } else if Role::of(resident.config) == Role::Member {
            groups.entry((resident.config.process_group(), resident.region)).or_default().push(resident);
        }
    }

    for mut group in groups.into_values() {
        let mut counts = BTreeMap::<_, usize>::new();
        for resident in &group {
            *counts.entry(resident.node).or_default() += 1;
        }
        group.sort_by_key(|resident| counts[resident.node]);
        found.extend(group.split_last().and_then(|(last, others)| judge(last, others, nodes)));
    }
    found
}

/// Whether the rules of placement have a server for this Machine with fewer of the `others`.
fn judge(resident: &Resident<'_>, others: &[&Resident<'_>], nodes: &[KnownNode]) -> Option<CrowdedJson> {
    let on = |node: &NodeName| others.iter().filter(|other| other.node == node).count();
    let beside = others.iter().find(|other| other.node == resident.node)?.id;
    let needs = Needs {
        region: Some(resident.region),
        siblings: others.iter().map(|other| other.node.clone()).collect(),
        ..Needs::of_machine(resident.config, nodes)
    };
    let better = place(nodes, &needs).ok().filter(|node| on(&node.name) < on(resident.node))?;
    Some(CrowdedJson {
        machine: resident.id,
        beside,
        node: resident.node.clone(),
        better_node: better.name.clone(),
        has_volumes: !resident.config.mounts.is_empty(),
        standby_for: watched_machines(resident.config),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::machine::stamped;

    /// The nodes that are advised for Machines on these nodes. With `has_standby`, the last one watches the first.
    fn advice(hosts: &[usize], servers: usize, has_standby: bool) -> Vec<String> {
        let nodes =
            Vec::from_iter((0..servers).map(|n| KnownNode::new(format!("iad-{n}").parse().unwrap(), "iad")));
        let member = stamped(&MachineConfig::default(), 1, Role::Member);
        let standby = serde_json::from_value(json!({"standbys": [MachineId::from_bits(0)]})).unwrap();
        let residents = hosts.iter().enumerate().map(|(index, host)| Resident {
            id: MachineId::from_bits(index as u64),
            node: &nodes[*host].name,
            region: "iad",
            config: if has_standby && index + 1 == hosts.len() { &standby } else { &member },
        });
        find(&Vec::from_iter(residents), &nodes)
            .iter()
            .map(|crowded| crowded.better_node.to_string())
            .collect()
    }

    #[test]
    fn shared_server_is_named_only_if_another_would_be_better() {
        assert_eq!(advice(&[0, 0], 2, false), ["iad-1"]);
        assert_eq!(advice(&[0, 0, 0, 1], 2, false), ["iad-1"]);
        assert_eq!(advice(&[0, 0], 2, true), ["iad-1"]);
        for (hosts, servers, has_standby) in
            [(&[0, 0][..], 1, false), (&[0, 1], 3, false), (&[0, 0, 1], 2, false), (&[0, 1, 1], 3, true)]
        {
            assert_eq!(advice(hosts, servers, has_standby), [""; 0], "{hosts:?}");
        }
    }
}
