//! Volumes are directories in the directory of their node. This module prepares them for a Machine, and copies
//! and removes them.
//!
//! A Machine can change the content of its volume at any time, so only [`folder_tree`] goes below the directory
//! of a volume or a snapshot.

pub(crate) mod directories;
pub(crate) mod files;
pub(crate) mod mounted;
pub(crate) mod records;

/// The directory of all volumes, in the directory of the node.
pub(crate) const VOLUMES: &str = "volumes";
/// The directory of all snapshots, in the directory of the node.
pub(crate) const SNAPSHOTS: &str = "snapshots";
