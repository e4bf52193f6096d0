//! Gets the state that a tree has at one moment, although most of it is read while programs change it.
//!
//! [`Capture::advance`] copies the contents of files while the programs run. [`Capture::complete`] needs them paused: it
//! lists the tree, and copies only what has changed since.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;

use crate::content::{check_cancelled, copy_content, open_content};
use crate::ids::IdShift;
use crate::metadata::SET_ID_BITS;
use crate::scan::{FileId, Item, Paths, Scanner, Stamp};
use crate::staging::{Staging, UnfinishedCopy};

const MAX_ROUNDS: usize = 3;
/// After a round that has copied less than this, another one would not shorten the pause.
const SHORT_ROUND_BYTES: u64 = 32 << 20;
/// To create a file takes about as long as to copy this many bytes.
const FILE_BYTES: u64 = 16 << 10;

/// Whether the caller has the content of a file already.
type IsKnown = Box<dyn Fn(&Path, &Item) -> bool + Send>;

/// Copies a directory that nothing changes, with owners, modes, times, extended attributes, holes, links and special
/// files.
///
/// # Errors
/// When `from` is missing, a part of it can't be copied, or `is_cancelled` returns `true`. The directory with the
/// [`unfinished_name`](crate::unfinished_name) of `to` is then left for the caller to remove.
pub fn copy(
    from: &Path,
    to: &Path,
    shift: &IdShift,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<UnfinishedCopy> {
    Capture::new(from, to)?.complete(is_cancelled)?.build(shift)
}

pub struct Capture {
    scanner: Scanner,
    staging: Staging,
    is_known: IsKnown,
    /// The contents in `staging`, with the stamps that their originals had.
    copied: BTreeMap<FileId, Stamp>,
}

/// The entries of a tree, and the contents of its regular files except for those that were known.
#[derive(Debug)]
pub struct CapturedTree {
    /// In the order of [`Scanner::scan`].
    pub items: Vec<Item>,
    pub staging: Staging,
}

impl CapturedTree {
    pub fn build(self, shift: &IdShift) -> io::Result<UnfinishedCopy> {
        self.staging.build(self.items, shift)
    }
}

/// How [`Capture::advance`] has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advance {
    Ready,
    OverBudget,
}

impl Capture {
    /// The contents go to the [`Staging`] for `to`.
    pub fn new(from: &Path, to: &Path) -> io::Result<Self> {
        Ok(Self {
            scanner: Scanner::new(from)?,
            staging: Staging::create(to)?,
            is_known: Box::new(|_, _| false),
            copied: BTreeMap::new(),
        })
    }

    /// Leaves out the contents that the caller has already.
    #[must_use]
    pub fn except(self, is_known: impl Fn(&Path, &Item) -> bool + Send + 'static) -> Self {
        Self { is_known: Box::new(is_known), ..self }
    }

    /// Copies the files that are not changing right now, up to about `budget` bytes in a round.
    ///
    /// # Errors
    /// When it is cancelled, or the disk has no room. Other failures may come from changes of the tree, and
    /// [`Self::complete`] meets them again if they last.
    pub fn advance(&mut self, budget: u64, is_cancelled: &dyn Fn() -> bool) -> io::Result<Advance> {
        for _ in 0..MAX_ROUNDS {
            let mut paths = Paths::default();
            let mut bytes = 0;
            let round = self.scanner.scan(|item, handle| {
                check_cancelled(is_cancelled)?;
                let path = paths.of_next(&item);
                let is_copied = self.copied.get(&item.id) == Some(&item.stamp);
                if !item.kind().is_file() || !item.is_settled || is_copied || (self.is_known)(path, &item) {
                    return Ok(());
                }
                bytes += item.disk_bytes + FILE_BYTES;
                check_cancelled(&|| bytes > budget)?;
                self.copied.remove(&item.id);
                keep(&self.staging, &item, handle, is_cancelled)?;
                self.copied.insert(item.id, item.stamp);
                Ok(())
            });
            match round {
                Err(error) if is_cancelled() || error.kind() == io::ErrorKind::StorageFull => {
                    return Err(error);
                }
                Err(_) if bytes > budget => return Ok(Advance::OverBudget),
                Ok(()) if bytes < SHORT_ROUND_BYTES => break,
                Ok(()) | Err(_) => {}
            }
        }
        Ok(Advance::Ready)
    }

    /// Nothing may change the tree until this returns.
    pub fn complete(mut self, is_cancelled: &dyn Fn() -> bool) -> io::Result<CapturedTree> {
        let mut paths = Paths::default();
        let mut items = Vec::new();
        let mut fresh = BTreeSet::new();
        self.scanner.scan(|mut item, handle| {
            check_cancelled(is_cancelled)?;
            let path = paths.of_next(&item);
            let is_current = || {
                item.is_settled
                    && (self.copied.get(&item.id) == Some(&item.stamp) || (self.is_known)(path, &item))
            };
            if item.kind().is_file() && !is_current() && fresh.insert(item.id) {
                keep(&self.staging, &item, handle, is_cancelled)?;
                if Stamp::of(&handle.metadata()?) != item.stamp {
                    // As in the original, privileges must not apply to content that was written meanwhile.
                    item.properties.mode &= !SET_ID_BITS;
                    item.properties.attributes.retain(|(name, _)| name != b"security.capability");
                }
            }
            items.push(item);
            Ok(())
        })?;
        check_cancelled(is_cancelled)?;
        Ok(CapturedTree { items, staging: self.staging })
    }
}

fn keep(staging: &Staging, item: &Item, handle: &File, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
    copy_content(&open_content(handle)?, &staging.create_content(item.id)?, is_cancelled)
}

#[cfg(test)]
mod tests;
