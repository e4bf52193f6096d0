//! Which Machine has had each volume last.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::Assignment;
use skein_model::{MachineId, VolumeId};

use crate::history::History;

#[derive(Clone, Copy)]
pub(super) struct LastUse {
    pub(super) machine: MachineId,
    /// Grows with the time since then.
    pub(super) age: usize,
}

#[derive(Default)]
pub(super) struct VolumeUses {
    pub(super) last: BTreeMap<VolumeId, LastUse>,
    /// The volumes whose Machines have got others in their place. They have old or damaged files, so a Machine gets one
    /// only if a user names it.
    pub(super) replaced: BTreeSet<VolumeId>,
}

impl VolumeUses {
    /// `present` are the Machines that the app has now. `present_id` follows a volume through its moves.
    pub(super) fn of(
        history: &History,
        present: &[Assignment],
        present_id: impl Fn(&VolumeId) -> VolumeId,
    ) -> Self {
        let mut uses = Self::default();
        let mut newest = BTreeMap::new();
        for machine in present {
            newest.extend(machine.volumes.iter().map(|(name, volume)| ((machine.id, name), volume.clone())));
        }
        for entry in history.0.iter().rev() {
            let reported = entry.mounts.iter().map(|(machine, volumes)| (*machine, volumes));
            let recorded = entry
                .outcome()
                .iter()
                .chain(entry.target.before())
                .map(|machine| (machine.id, &machine.volumes));
            for (machine, volumes) in reported.chain(recorded) {
                for (name, volume) in volumes {
                    let volume = &present_id(volume);
                    let is_replaced =
                        newest.entry((machine, name)).or_insert_with(|| volume.clone()) != volume;
                    if !uses.last.contains_key(volume) {
                        uses.last.insert(volume.clone(), LastUse { machine, age: uses.last.len() });
                        uses.replaced.extend(is_replaced.then(|| volume.clone()));
                    }
                }
            }
            // The release that has replaced them may not be kept any more.
            let unused_since = entry
                .target
                .replaced_volumes
                .iter()
                .map(&present_id)
                .filter(|volume| !uses.last.contains_key(volume));
            uses.replaced.extend(unused_since);
        }
        uses.replaced.retain(|volume| present.iter().all(|machine| !machine.has_volume(volume)));
        uses
    }
}
