//! The published cluster view of the cluster's state. One publisher replaces it, and any number of
//! readers load it without a lock.

use std::sync::Arc;

use arc_swap::ArcSwap;
use skein_model::snapshot::Snapshot;
use tokio::sync::watch;

/// Loads the current cluster view.
#[derive(Debug, Clone)]
pub struct SnapshotReader {
    current: Arc<ArcSwap<Snapshot>>,
    version: watch::Receiver<u64>,
}

/// Publishes cluster views. Each node has one publisher.
#[derive(Debug)]
pub struct SnapshotPublisher {
    current: Arc<ArcSwap<Snapshot>>,
    version: watch::Sender<u64>,
}

pub fn channel(initial: Snapshot) -> (SnapshotPublisher, SnapshotReader) {
    let (sender, version) = watch::channel(initial.version);
    let current = Arc::new(ArcSwap::from_pointee(initial));
    (
        SnapshotPublisher { current: Arc::clone(&current), version: sender },
        SnapshotReader { current, version },
    )
}

impl SnapshotPublisher {
    pub fn publish(&self, next: Snapshot) {
        let version = next.version;
        self.current.store(Arc::new(next));
        self.version.send_replace(version);
    }
}

impl SnapshotReader {
    /// Returns the current cluster view. Load it once per decision, so that the decision sees a consistent
    /// state.
    pub fn load(&self) -> Arc<Snapshot> {
        self.current.load_full()
    }

    /// Watches the cluster view's version. Use it to wait for changes, not for each request.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.version.clone()
    }
}
