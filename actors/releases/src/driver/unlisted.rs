//! The Machines that an app should have at the end of a release, although no node lists them.

use std::collections::BTreeMap;

use skein_api_types::releases::{Target, find};
use skein_model::facts::{Facts, Release, ReleaseStatus, ReleasedMachine};
use skein_model::{MachineId, VersionId};
use ulid::Ulid;

use crate::remembered::of_removed_nodes;

/// Adds the Machines of removed nodes that the release has not settled, and its new ones on nodes that have died
/// before gossip told of them.
pub(super) fn add_unlisted(
    machines: &mut BTreeMap<MachineId, ReleasedMachine>,
    facts: &Facts,
    release: &Release,
    target: &Target,
    status: ReleaseStatus,
) {
    let added = || target.wanted().iter().filter(|machine| find(target.before(), machine.id).is_none());
    let is_complete = status == ReleaseStatus::Complete;
    let has_effect = is_complete
        || (status == ReleaseStatus::Failed && added().all(|machine| machines.contains_key(&machine.id)));
    // A removal may have changed the record since the driver has read it.
    let recorded = facts.app_release(release.app, release.number).map_or(release, |recorded| recorded);
    for (id, machine, _) in of_removed_nodes(facts, recorded) {
        let is_dropped = find(target.before(), id).is_some() && find(target.wanted(), id).is_none();
        if has_effect && (is_dropped || target.settled.contains(&id)) {
            machines.remove(&id);
        } else {
            machines.insert(id, ReleasedMachine { is_behind: false, ..machine.clone() });
        }
    }
    if !is_complete {
        return;
    }
    for machine in added() {
        // A node that has joined since may have the name of the Machine's node.
        let member = facts.node_named(&machine.node);
        let older = member.filter(|node| node.joined_ms <= release.created_ms);
        let Some(node) = older.or(facts.removed_node_named(&machine.node)).or(member) else { continue };
        machines.entry(machine.id).or_insert_with(|| ReleasedMachine {
            node: node.number,
            group: machine.group.to_string(),
            name: String::new(),
            private_ip: String::new(),
            version: VersionId(Ulid::from_parts(release.created_ms, 0)),
            is_behind: true,
        });
    }
}
