//! The published cluster view. One publisher replaces it, and any number of
//! readers load it without a lock.

use std::sync::Arc;

use arc_swap::ArcSwap;
use skein_model::cluster_view::ClusterView;
use tokio::sync::watch;
use tokio::time::{self, Instant};

/// Loads the current cluster view.
#[derive(Debug, Clone)]
pub struct ClusterViewReader {
    current: Arc<ArcSwap<ClusterView>>,
    version: watch::Receiver<u64>,
}

/// Publishes cluster views. Each node has one publisher.
#[derive(Debug)]
pub struct ClusterViewPublisher {
    current: Arc<ArcSwap<ClusterView>>,
    version: watch::Sender<u64>,
}

pub fn channel(initial: ClusterView) -> (ClusterViewPublisher, ClusterViewReader) {
    let (sender, version) = watch::channel(initial.version);
    let current = Arc::new(ArcSwap::from_pointee(initial));
    (
        ClusterViewPublisher { current: Arc::clone(&current), version: sender },
        ClusterViewReader { current, version },
    )
}

impl ClusterViewPublisher {
    pub fn publish(&self, next: ClusterView) {
        let version = next.version;
        self.current.store(Arc::new(next));
        self.version.send_replace(version);
    }
}

impl ClusterViewReader {
    /// Returns the current cluster view. Load it once per decision, so that the decision sees a consistent
    /// state.
    pub fn load(&self) -> Arc<ClusterView> {
        self.current.load_full()
    }

    /// Watches the cluster view's version. Use it to wait for changes, not for each request.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.version.clone()
    }

    /// Returns the first result of `find` for the current or a later cluster view; `None` at the deadline.
    pub async fn until<T>(&self, deadline: Instant, find: impl Fn(&ClusterView) -> Option<T>) -> Option<T> {
        let mut versions = self.watch();
        loop {
            if let Some(found) = find(&self.load()) {
                return Some(found);
            }
            time::timeout_at(deadline, versions.changed()).await.ok()?.ok()?;
        }
    }
}
