//! Lets one call at a time create a Machine with a given name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use skein_model::AppId;
use tokio::sync::OwnedMutexGuard;

/// Locked while a Machine with the name is created.
type Lock = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug, Default)]
pub(crate) struct NameLocks(Mutex<BTreeMap<(AppId, String), Lock>>);

impl NameLocks {
    /// Locks a name until the guard is dropped.
    pub(crate) async fn lock(&self, app: AppId, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry((app, name.to_owned())).or_default())
        };
        lock.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn name_is_locked_until_its_guard_is_dropped() {
        let names = NameLocks::default();
        let app = AppId(ulid::Ulid(1));
        let first = names.lock(app, "db").await;
        let second = tokio::time::timeout(Duration::from_secs(60), names.lock(app, "db"));
        assert!(second.await.is_err(), "the name is taken");
        let _other_name = names.lock(app, "web").await;
        let _other_app = names.lock(AppId(ulid::Ulid(2)), "db").await;
        drop(first);
        let _again = names.lock(app, "db").await;
        assert_eq!(names.0.lock().unwrap().len(), 3, "unused locks are removed");
    }
}
