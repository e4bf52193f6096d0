//! The gossip state of a node, with the version of each key.

use std::sync::Arc;

use imbl::OrdMap;
use skein_model::key::NodeRecord;
use skein_model::record::MachineRecord;
use skein_model::{MachineId, codec};

/// Returns the length of the base64 text for a number of bytes.
pub(super) fn base64_len(bytes: usize) -> usize {
    (bytes * 4).div_ceil(3)
}

/// The size of a key with its version and lengths, in bytes. The key is `m/` and 14 digits.
const KEY: usize = 16 + 8 + 4 + 1;

/// The gossip state of a node. It is immutable: each change produces a new value.
#[derive(Debug, Clone, Default)]
pub struct NodeState {
    version: u64,
    node: Option<(u64, NodeRecord)>,
    machines: OrdMap<MachineId, Arc<MachineRecord>>,
    /// For each key, the version of its last change and the length of its value. Deleted keys are included.
    keys: OrdMap<MachineId, (u64, usize)>,
}

impl NodeState {
    /// Returns the version, which increases by one with each changed key.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn node(&self) -> Option<&NodeRecord> {
        self.node.as_ref().map(|(_, record)| record)
    }

    pub fn machines(&self) -> &OrdMap<MachineId, Arc<MachineRecord>> {
        &self.machines
    }

    /// Returns the state with these records. If nothing changed, returns the same value.
    pub(super) fn next(
        self: &Arc<Self>,
        node: &NodeRecord,
        machines: &OrdMap<MachineId, MachineRecord>,
    ) -> Arc<Self> {
        let mut next = Self::clone(self);
        let gone: Vec<MachineId> =
            self.machines.keys().filter(|id| !machines.contains_key(*id)).copied().collect();
        for id in gone {
            next.version += 1;
            next.machines.remove(&id);
            next.keys.insert(id, (next.version, 0));
        }
        for (id, record) in machines {
            if self.machines.get(id).is_none_or(|known| **known != *record) {
                next.version += 1;
                next.machines.insert(*id, Arc::new(record.clone()));
                next.keys.insert(*id, (next.version, base64_len(record.encode().len())));
            }
        }
        if self.node() != Some(node) {
            next.version += 1;
            next.node = Some((next.version, node.clone()));
        }
        if next.version == self.version { Arc::clone(self) } else { Arc::new(next) }
    }

    /// Returns the size of the keys that changed after `version`, in bytes.
    pub(super) fn bytes_after(&self, version: u64) -> usize {
        let machines = self.keys.values().filter(|(changed, _)| *changed > version);
        let machines: usize = machines.map(|(_, length)| KEY + length).sum();
        let node = self.node.as_ref().filter(|(changed, _)| *changed > version);
        machines + node.map_or(0, |(_, record)| KEY + base64_len(codec::encode(record).len()))
    }
}
