//! The memory and the disk space in which a node keeps request bodies.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::shared::config::EdgeConfig;

/// The limits of buffered bodies, and the memory that all of them may still use together.
#[derive(Debug)]
pub(crate) struct BodyStorage {
    /// The bytes of one body that are kept in memory.
    pub(super) memory_limit: usize,
    /// The bytes of one body that are kept in a file; 0 if no files are used.
    pub(super) spool_limit: u64,
    pub(super) spool_dir: PathBuf,
    budget: AtomicUsize,
}

impl BodyStorage {
    pub(crate) fn new(config: &EdgeConfig) -> Self {
        Self {
            memory_limit: config.replay_buffer,
            spool_limit: config.replay_spool,
            spool_dir: config.spool_dir.clone(),
            budget: AtomicUsize::new(config.replay_budget),
        }
    }

    /// The length of the longest body that is kept.
    pub(crate) fn limit(&self) -> u64 {
        self.spool_limit.max(self.memory_limit as u64)
    }

    pub(super) fn reserve(&self, bytes: usize) -> bool {
        self.budget.try_update(Ordering::AcqRel, Ordering::Relaxed, |left| left.checked_sub(bytes)).is_ok()
    }

    pub(super) fn release(&self, bytes: usize) {
        self.budget.fetch_add(bytes, Ordering::AcqRel);
    }

    /// The bytes of memory that are not in use.
    pub(crate) fn left(&self) -> usize {
        self.budget.load(Ordering::Relaxed)
    }
}
