//! Decides which Machines are ended for what they write outside their volumes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use folder_tree::Disk;
use skein_model::MachineId;

/// The writable layer of one run.
#[derive(Debug, Clone)]
pub(crate) struct Layer {
    pub(crate) machine: MachineId,
    pub(crate) directory: PathBuf,
    pub(crate) bytes: u64,
    pub(crate) limit_gb: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Excess {
    #[error(
        "it has written more than {0} GB outside its volumes; write to a volume, or raise `rootfs.size_gb` of the \
         Machine or `default_rootfs_gb` of the node"
    )]
    OverLimit(u32),
    #[error(
        "it has written {0} MB outside its volumes, and the rest of the node's disk is reserved; see `skein node list`"
    )]
    EatsReserve(u64),
}

/// By how much a layer may grow while only the reserve is free. Programs need some files in order to run at all.
pub(crate) fn tolerance(disk: Disk) -> u64 {
    disk.reserve() / 16
}

#[derive(Debug, Default)]
pub(crate) struct LayerJudge {
    /// The size of each layer when the disk last had room. `None` before the first measurement.
    innocent: Option<BTreeMap<PathBuf, u64>>,
}

impl LayerJudge {
    /// Returns the Machines to end. A full disk is blamed only on writable layers that grow.
    pub(crate) fn judge(&mut self, disk: Disk, layers: &[Layer]) -> Vec<(MachineId, Excess)> {
        let before = self.innocent.take();
        let innocent = |layer: &Layer| match &before {
            Some(before) if !disk.has_room(0) => {
                before.get(&layer.directory).map_or(0, |bytes| layer.bytes.min(*bytes))
            }
            Some(_) | None => layer.bytes,
        };
        self.innocent = Some(layers.iter().map(|layer| (layer.directory.clone(), innocent(layer))).collect());
        let over_limit = |layer: &Layer| {
            let limit = layer.limit_gb.filter(|limit| layer.bytes > u64::from(*limit) << 30)?;
            Some((layer.machine, Excess::OverLimit(limit)))
        };
        let ended: Vec<_> = layers.iter().filter_map(over_limit).collect();
        if !ended.is_empty() {
            return ended;
        }
        // One at a time, since its end may make enough room.
        let growth = |layer: &&Layer| layer.bytes - innocent(layer);
        let worst = layers.iter().max_by_key(growth).filter(|layer| growth(layer) > tolerance(disk));
        worst
            .map(|layer| (layer.machine, Excess::EatsReserve(layer.bytes.div_ceil(1 << 20))))
            .into_iter()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Machine 0 has a limit of 8 GB, and Machine 1 is from before there were limits.
    fn ended(judge: &mut LayerJudge, free_mb: u64, sizes_mb: [u64; 2]) -> Vec<(MachineId, Excess)> {
        let layers = [0, 1].map(|number| Layer {
            machine: MachineId::from_bits(number),
            directory: number.to_string().into(),
            bytes: sizes_mb[number as usize] << 20,
            limit_gb: (number == 0).then_some(8),
        });
        judge.judge(Disk { size: 100 << 30, free: free_mb << 20 }, &layers)
    }

    #[test]
    fn only_a_machine_with_a_limit_is_ended_beyond_it() {
        let judge = &mut LayerJudge::default();
        assert_eq!(ended(judge, 5_000, [8_192, 9_000]), []);
        assert_eq!(ended(judge, 5_000, [8_193, 9_000]), [(MachineId::from_bits(0), Excess::OverLimit(8))]);
    }

    #[test]
    fn full_disk_ends_the_machine_that_grows_and_not_the_largest() {
        let judge = &mut LayerJudge::default();
        assert_eq!(ended(judge, 5_000, [7_000, 10]), []);
        assert_eq!(ended(judge, 500, [7_001, 50]), [], "a volume has filled the disk");
        assert_eq!(ended(judge, 460, [7_002, 90]), [(MachineId::from_bits(1), Excess::EatsReserve(90))]);
        assert_eq!(ended(&mut LayerJudge::default(), 0, [7_000, 90]), [], "the node has just started");
    }
}
