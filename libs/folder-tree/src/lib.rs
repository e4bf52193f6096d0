//! Copies, packs, measures and removes directories that another user can change at the same time.
//!
//! The caller's path has to be trusted, but nothing below it. Each entry is opened by its name in a directory that
//! is open already, links are never followed, and all further work uses the descriptor. The depth of a tree is
//! not limited by the stack, the length of paths or the number of descriptors.
//!
//! [`Root`] is for a directory that is the root of another file system, where links are followed and stay inside.
//!
//! All functions block, and need `/proc`. An error names the entry at which it occurred.

mod anchor;
mod archive;
mod capture;
mod content;
mod difference;
mod disk;
mod ids;
mod in_place;
mod listing;
mod mapped;
mod metadata;
mod mirror;
mod replica;
mod root;
mod scan;
mod staging;
mod walk;

pub use anchor::Anchor;
pub use archive::{SentAhead, pack, pack_ahead, unpack};
pub use capture::{Advance, Capture, CapturedTree, copy};
pub use content::open_content;
pub use difference::Difference;
pub use disk::{BYTES_PER_INODE, Disk};
pub use ids::IdShift;
pub use in_place::{Usage, add_usage, change_owner, exchange, remove, size, sync_disk, sync_names};
pub use metadata::{Nanoseconds, Properties};
pub use mirror::{Mirror, apply_changes};
pub use replica::Replica;
pub use root::{Owner, Root};
pub use rustix::fs::FileType;
pub use scan::{FileId, Item, Paths, Scanner, Stamp};
pub use staging::{Staging, UnfinishedCopy, unfinished_name};

#[cfg(test)]
mod tests;
