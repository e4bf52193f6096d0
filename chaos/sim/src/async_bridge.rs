//! Helpers to implement the asynchronous traits of `skein-cluster` without a runtime. A call through a trait
//! marks its node in [`PendingNodes`]. After each event, the owner of the clock handles the marked nodes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skein_model::NodeNumber;

/// The nodes with calls that have not been handled. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct PendingNodes(Arc<Mutex<BTreeSet<NodeNumber>>>);

impl PendingNodes {
    pub fn mark(&self, number: NodeNumber) {
        lock(&self.0).insert(number);
    }

    /// Removes and returns the marked nodes.
    pub fn take(&self) -> BTreeSet<NodeNumber> {
        std::mem::take(&mut *lock(&self.0))
    }
}

/// Locks a mutex and ignores poisoning: the mutexes hold plain data that a panic cannot leave inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
