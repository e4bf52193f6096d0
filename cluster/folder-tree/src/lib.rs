//! Copies, packs, measures and removes folders that another user can change at the same time.
//!
//! The caller's path has to be trusted, but nothing below it. Each entry is opened by its name in a folder that
//! is open already, links are never followed, and all further work uses the descriptor. The depth of a tree is
//! not limited by the stack, the length of paths or the number of descriptors.
//!
//! [`Root`] is for a folder that is the root of another file system, where links are followed and stay inside.
//!
//! All functions block, and need `/proc`. An error names the entry at which it occurred.

mod archive;
mod copy;
mod in_place;
mod metadata;
mod root;
mod walk;

pub use archive::{pack, unpack};
pub use copy::{UnfinishedCopy, copy, unfinished_name};
pub use in_place::{change_owner, remove, size, sync_names};
pub use root::{Owner, Root};

#[cfg(test)]
mod tests;
