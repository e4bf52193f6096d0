//! Reads a snapshot, one pack after the other, so that each is fetched once.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use folder_tree::{CapturedTree, Disk, FileId, IdShift, Item, Staging};
use rustic_core::Id;
use rustic_core::repofile::PackId;
use skein_cluster::identity::sha256;
use skein_model::VolumeId;

use super::open::Repository;
use crate::error::BackupError;
use crate::meters::{Meter, Reading};

/// A block of zeros becomes a hole.
const BLOCK_BYTES: usize = 64 << 10;

/// The entries of a snapshot, and the files and offsets at which each blob is used.
#[derive(Default)]
struct Layout {
    items: Vec<Item>,
    uses: Vec<BlobUse>,
    bytes: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BlobUse {
    pack: PackId,
    blob: Id,
    file: FileId,
    offset: u64,
}

impl Repository {
    pub(crate) fn verify(&self, snapshot: Id, volume: &VolumeId) -> Result<(), BackupError> {
        self.read(&self.layout(snapshot, volume)?.uses, |_, _| Ok(()))
    }

    /// Creates the directory `to`, which is on the disk when this returns.
    pub(crate) fn restore(
        &self,
        snapshot: Id,
        volume: &VolumeId,
        to: &Path,
        shift: &IdShift,
        meter: &Meter,
    ) -> Result<(), BackupError> {
        let Layout { items, uses, bytes: total } = self.layout(snapshot, volume)?;
        meter.set(Reading { done: 0, total });
        let staging = Staging::create(to)?;
        for item in items.iter().filter(|item| item.kind().is_file()) {
            self.backend.check()?;
            staging.create_content(item.id)?.set_len(item.stamp.size)?;
        }
        self.read(&uses, |place, bytes| {
            meter.add(bytes.len() as u64);
            write_sparse(&staging.content(place.file)?, place.offset, bytes)
        })?;
        Ok(CapturedTree { items, staging }.build(shift)?.finish()?)
    }

    fn layout(&self, snapshot: Id, volume: &VolumeId) -> Result<Layout, BackupError> {
        let mut layout = Layout::default();
        let mut linked = BTreeMap::new();
        self.visit(snapshot, |mut item, blobs| {
            let fresh = FileId { device: 0, inode: layout.items.len() as u64 };
            item.id = if item.links > 1 { *linked.entry(item.id).or_insert(fresh) } else { fresh };
            let mut offset = 0;
            for blob in blobs {
                let located = self.locate(**blob)?;
                if item.id == fresh {
                    layout.bytes += u64::from(located.length);
                    layout.uses.push(BlobUse { pack: located.pack, blob: **blob, file: fresh, offset });
                }
                offset += u64::from(located.length);
            }
            // Who can write to the store could put the repository of another volume in this place.
            if offset != item.stamp.size || (item.depth == 0 && item.name != volume.as_str()) {
                return Err(self.backend.damaged());
            }
            layout.items.push(item);
            Ok(())
        })?;
        layout.uses.sort_unstable();
        Ok(layout)
    }

    fn read(
        &self,
        uses: &[BlobUse],
        take: impl Fn(&BlobUse, &[u8]) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        for uses in uses.chunk_by(|one, other| one.blob == other.blob) {
            let bytes = self.blob(uses[0].blob)?;
            if Id::new(sha256(&bytes)) != uses[0].blob {
                return Err(self.backend.damaged());
            }
            uses.iter().try_for_each(|place| take(place, &bytes))?;
        }
        Ok(())
    }
}

fn write_sparse(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    Disk::of(file)?.check_room(bytes.len() as u64)?;
    let blocks = bytes.chunks(BLOCK_BYTES).zip((offset..).step_by(BLOCK_BYTES));
    blocks
        .filter(|(block, _)| !ZEROS.starts_with(block))
        .try_for_each(|(block, offset)| file.write_all_at(block, offset))
}
