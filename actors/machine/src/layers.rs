//! Decides which Machines are ended for what they write outside their volumes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use folder_tree::{BYTES_PER_INODE, Disk, Usage};
use skein_model::MachineId;

/// The writable layer of one run.
#[derive(Debug, Clone)]
pub(crate) struct Layer {
    pub(crate) machine: MachineId,
    pub(crate) directory: PathBuf,
    pub(crate) usage: Usage,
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
    #[error(
        "it has created more than {0} files outside its volumes; remove files that are no longer needed, or raise \
         `rootfs.size_gb` of the Machine or `default_rootfs_gb` of the node"
    )]
    TooManyFiles(u64),
    #[error(
        "it has created {0} files outside its volumes, and the last inodes of the node's disk are reserved; see \
         `skein node list`"
    )]
    EatsInodes(u64),
}

impl Excess {
    /// Whether the layer is beyond its own limit, which does not depend on other layers.
    pub(crate) fn is_over_limit(self) -> bool {
        matches!(self, Self::OverLimit(_) | Self::TooManyFiles(_))
    }
}

impl Layer {
    /// A layer may have as many files as a file system of its size.
    fn over_limit(&self) -> Option<Excess> {
        let limit_gb = self.limit_gb?;
        let bytes = u64::from(limit_gb) << 30;
        if self.usage.bytes > bytes {
            return Some(Excess::OverLimit(limit_gb));
        }
        let files = bytes / BYTES_PER_INODE;
        (self.usage.inodes > files).then_some(Excess::TooManyFiles(files))
    }
}

/// By how much a layer may grow while only the reserve is free. Programs need some files in order to run at all.
pub(crate) fn tolerance(disk: Disk) -> Usage {
    Usage { bytes: disk.reserve() / 16, inodes: disk.inode_reserve() / 16 }
}

#[derive(Debug, Default)]
pub(crate) struct LayerJudge {
    /// The bytes of each layer when the disk last had some to spare, and the same for its inodes. `None` before the
    /// first measurement.
    innocent: Option<BTreeMap<PathBuf, Usage>>,
}

impl LayerJudge {
    /// Returns the Machines to end. A full disk is blamed only on writable layers that grow.
    pub(crate) fn judge(&mut self, disk: Disk, layers: &[Layer]) -> Vec<(MachineId, Excess)> {
        let before = self.innocent.take();
        let innocent = |layer: &Layer| {
            let now = layer.usage;
            let before =
                before.as_ref().map_or(now, |all| all.get(&layer.directory).copied().unwrap_or_default());
            Usage {
                bytes: if disk.has_bytes(0) { now.bytes } else { now.bytes.min(before.bytes) },
                inodes: if disk.has_inodes(0) { now.inodes } else { now.inodes.min(before.inodes) },
            }
        };
        self.innocent = Some(layers.iter().map(|layer| (layer.directory.clone(), innocent(layer))).collect());
        let ended: Vec<_> =
            layers.iter().filter_map(|layer| Some((layer.machine, layer.over_limit()?))).collect();
        if !ended.is_empty() {
            return ended;
        }
        // One at a time, since its end may make enough room.
        let worst = |part: fn(Usage) -> u64| {
            let growth = |layer: &&Layer| part(layer.usage) - part(innocent(layer));
            layers.iter().max_by_key(growth).filter(|layer| growth(layer) > part(tolerance(disk)))
        };
        if let Some(layer) = worst(|usage| usage.bytes) {
            return vec![(layer.machine, Excess::EatsReserve(layer.usage.bytes.div_ceil(1 << 20)))];
        }
        Vec::from_iter(
            worst(|usage| usage.inodes).map(|layer| (layer.machine, Excess::EatsInodes(layer.usage.inodes))),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Machine 0 has a limit of 8 GB, and Machine 1 is from before there were limits.
    fn layers(usages: [Usage; 2]) -> [Layer; 2] {
        [0, 1].map(|number| Layer {
            machine: MachineId::from_bits(number),
            directory: number.to_string().into(),
            usage: usages[number as usize],
            limit_gb: (number == 0).then_some(8),
        })
    }

    fn ended(judge: &mut LayerJudge, free_mb: u64, sizes_mb: [u64; 2]) -> Vec<(MachineId, Excess)> {
        let disk = Disk { size: 100 << 30, free: free_mb << 20, inodes: 0, free_inodes: 0 };
        judge.judge(disk, &layers(sizes_mb.map(|megabytes| Usage { bytes: megabytes << 20, inodes: 1 })))
    }

    #[test]
    fn empty_files_count_against_the_limit_and_the_reserve() {
        let mut judge = LayerJudge::default();
        let mut ended = |free_inodes, files: [u64; 2]| {
            let disk = Disk { size: 100 << 30, free: 50 << 30, inodes: 6_000_000, free_inodes };
            judge.judge(disk, &layers(files.map(|inodes| Usage { bytes: 0, inodes })))
        };
        assert_eq!(ended(100_000, [524_289, 10]), [(MachineId::from_bits(0), Excess::TooManyFiles(524_288))]);
        assert_eq!(ended(100_000, [524_288, 10]), []);
        assert_eq!(ended(60_000, [524_288, 4_000]), [], "a volume has taken the inodes");
        assert_eq!(ended(59_000, [524_288, 5_000]), [(MachineId::from_bits(1), Excess::EatsInodes(5_000))]);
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
