//! Finds what users have changed by hand, so that a release can keep it or return to it.

use skein_api_types::releases::{Edit, Group, Target, find};
use skein_model::machine::{MachineConfig, MachineJson};

use crate::history::History;
use crate::inventory::Inventory;
use crate::machine::{Role, is_privileged, stamped};

/// Fills in `edits` and `stopped`. `is_tenant` tells whether others than the operator can change the app.
pub(crate) fn record(
    target: &mut Target,
    history: &History,
    inventory: &Inventory,
    listed: &[MachineJson],
    is_tenant: bool,
) {
    let sources = history.sources(true);
    for MachineJson { id, config, .. } in listed {
        let (Some(seen), Some(before)) = (inventory.machine(*id), find(target.before(), *id).cloned()) else {
            continue;
        };
        let heir = *target.successors.get(id).unwrap_or(id);
        if let Some(latest) = history.0.last().filter(|latest| latest.is_behind(*id)) {
            target.edits.extend(latest.target.edits.get(id).map(|edit| (heir, edit.clone())));
            continue;
        }
        if !seen.is_reachable || !find(target.wanted(), heir).is_some_and(|wanted| target.changes(wanted)) {
            continue;
        }
        if seen.process.condition.is_asleep() {
            target.stopped.insert(heir);
        }
        let Some(source) = sources.of(&before).filter(|source| source.version == before.version) else {
            continue;
        };
        // The operator can't vouch for a tenant's change, and such a Machine would not run as before without that.
        let needs_operator =
            is_privileged(config) || (config.has_command() && config.pinned_image().is_none());
        if is_edited(config, source.group) && !(is_tenant && source.by_operator && needs_operator) {
            let mut config = config.clone();
            for mount in &mut config.mounts {
                if let Some((name, _)) =
                    before.volumes.iter().find(|(_, volume)| volume.as_str() == mount.volume)
                {
                    mount.name.clone_from(name);
                }
            }
            target.edits.insert(heir, Edit { version: before.version, config, by_operator: !is_tenant });
        }
    }
}

fn is_edited(config: &MachineConfig, group: &Group) -> bool {
    let [mut actual, mut released] = [config, &group.config].map(|config| stamped(config, 0, Role::Member));
    // The Machine's node fills these in.
    actual.pin_image(None);
    released.pin_image(None);
    if released.image.is_empty() && !actual.names_image() {
        actual.image.clear();
    }
    let mounts = std::mem::take(&mut actual.mounts);
    actual != released
        || mounts.iter().map(|mount| &mount.path).ne(group.mounts.iter().map(|mount| &mount.destination))
}
