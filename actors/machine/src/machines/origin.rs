//! Finds the apps of another cluster. An operator who has created a cluster anew may restore an old store in it.
//! The new cluster store lacks the apps of that store although they were never destroyed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skein_model::AppId;
use skein_model::facts::Facts;
use ulid::Ulid;

use super::handle::Machines;
use super::snapshots::all_snapshots;
use crate::error::MachineError;
use crate::state::host::META;
use crate::volumes::records::store_error;

/// The key of the [`Origin`] in the table of node-wide values.
const ORIGIN: &str = "origin";

/// The cluster in which the store was last used.
#[derive(Debug, Serialize, Deserialize)]
struct Origin {
    cluster: Ulid,
    /// The apps of the Machines and snapshots that the store had when it came to this cluster.
    foreign_apps: BTreeSet<AppId>,
}

skein_model::formats! {
    Origin: "origin of a store",
}

impl Machines {
    /// The apps of other clusters that have Machines or snapshots here. `facts` must have caught up since the
    /// node's start. The first call in a cluster marks the store as this cluster's.
    pub async fn foreign_apps(&self, facts: &Facts) -> Result<BTreeSet<AppId>, MachineError> {
        let store = &self.shared.config.store;
        let Some(cluster) = facts.settings().map(|settings| settings.cluster) else {
            return Err(MachineError::Unavailable("the node has not received the cluster store yet".into()));
        };
        let foreign_apps = match store.get::<Origin>(META, ORIGIN).await.map_err(store_error)? {
            Some(origin) if origin.cluster == cluster => return Ok(origin.foreign_apps),
            Some(_) => {
                let mut apps: BTreeSet<AppId> =
                    self.records().borrow().values().map(|record| record.app).collect();
                apps.extend(all_snapshots(&self.shared).await?.iter().map(|snapshot| snapshot.app));
                apps.into_iter().filter(|app| facts.app(*app).is_none()).collect()
            }
            None => BTreeSet::new(),
        };
        let origin = Origin { cluster, foreign_apps };
        // The caller may be about to free a full disk. The next call comes to the same result.
        if let Err(error) = store.put(META, ORIGIN, &origin).await {
            tracing::warn!(%error, "the cluster of the node's store was not recorded; this is retried");
        }
        Ok(origin.foreign_apps)
    }
}
