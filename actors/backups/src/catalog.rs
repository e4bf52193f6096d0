//! Which objects make a backup, and the removal of old backups.
//!
//! | path | content |
//! |---|---|
//! | `backups/<backup>.<key id>.json` | the [`Summary`], not encrypted. It is written last |
//! | `objects/<key id>/manifest.<backup>` | the [`Manifest`] |
//! | `objects/<key id>/<part>.<backup>` | a volume, or the Machines of a node |
//! | `objects/<key id>/<part>` | a blob of an image, which backups share |
//!
//! Clusters with different keys can use one store: each removes only what belongs to its key.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skein_api_types::backups::BackupJson;
use skein_cluster::clock;
use skein_model::image::Digest;
use skein_model::{NodeNumber, VolumeId};

use crate::cipher::PublicKey;
use crate::error::BackupError;
use crate::store::{Store, folder_of};

const SUMMARIES: &str = "backups";
/// An object that no backup lists may belong to one that is under way, for this long.
const UNLISTED_MS: i64 = 48 * 3_600_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) name: String,
    pub(crate) size: u64,
}

/// The objects of a backup, by the names of its parts.
pub(crate) type Parts = BTreeMap<String, Object>;

pub(crate) const MANIFEST: &str = "manifest";

pub(crate) fn volume_part(id: &VolumeId) -> String {
    format!("volume-{id}")
}

pub(crate) fn machines_part(cluster: &impl std::fmt::Display, node: NodeNumber) -> String {
    format!("machines-{cluster}-{}", node.0)
}

pub(crate) fn blob_part(key: PublicKey, digest: Digest) -> String {
    format!("blob-{}", key.disguise(&digest.0))
}

/// What a node needs to list and remove backups, which it can't decrypt.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    #[serde(flatten)]
    pub(crate) backup: BackupJson,
    /// Empty if the summary is damaged.
    pub(crate) parts: Parts,
}

/// What a restore relies on.
#[derive(Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The keys that decrypt the secrets among the facts.
    pub(crate) data_keys: Vec<[u8; 32]>,
    /// Each fact with its own version.
    pub(crate) facts: Vec<bytes::Bytes>,
    pub(crate) parts: Parts,
    pub(crate) gaps: Vec<String>,
}

skein_model::formats! { Manifest: "manifest of a backup", }

/// The id of a backup. Ids sort by time.
pub(crate) fn backup_id(now_ms: u64) -> String {
    let second = clock::rfc3339(now_ms / 1_000 * 1_000).replace(['-', ':', 'Z'], "");
    format!("{second}{:03}", now_ms % 1_000)
}

fn summary_path(backup: &BackupJson) -> String {
    format!("{SUMMARIES}/{}.{}.json", backup.id, backup.key_id)
}

impl Store {
    /// All backups, the oldest first.
    pub(crate) async fn summaries(&self) -> Result<Vec<Summary>, BackupError> {
        let mut summaries = Vec::new();
        for file in self.list(SUMMARIES).await? {
            let name = file.location.filename().and_then(|name| name.strip_suffix(".json")?.split_once('.'));
            let Some((id, key_id)) = name else { continue };
            let mut summary = serde_json::from_slice(&self.get(&file.location).await?).unwrap_or_else(|_| {
                let gaps = vec!["its summary is damaged; a restore does not need that".to_owned()];
                Summary { backup: BackupJson { gaps, ..BackupJson::default() }, parts: Parts::new() }
            });
            (summary.backup.id, summary.backup.key_id) = (id.to_owned(), key_id.to_owned());
            summaries.push(summary);
        }
        summaries.sort_by(|a, b| a.backup.id.cmp(&b.backup.id));
        Ok(summaries)
    }

    pub(crate) async fn put_summary(&self, summary: &Summary) -> Result<(), BackupError> {
        self.put(&summary_path(&summary.backup), serde_json::to_vec_pretty(summary)?).await
    }

    /// Removes the backups of a key beyond the newest `keep`, but never the newest one without gaps.
    pub(crate) async fn prune(&self, key: PublicKey, keep: usize) -> Result<(), BackupError> {
        let mut own = self.summaries().await?;
        own.retain(|summary| summary.backup.key_id == key.id());
        let complete = own.iter().rposition(|summary| summary.backup.gaps.is_empty());
        let (mut needed, mut released) = (BTreeSet::new(), BTreeSet::new());
        let mut is_known = true;
        for (index, summary) in own.iter().enumerate() {
            let names = summary.parts.values().map(|object| object.name.as_str());
            if index + keep >= own.len() || Some(index) == complete {
                is_known &= !summary.parts.is_empty();
                needed.extend(names);
            } else {
                self.delete(&summary_path(&summary.backup).into()).await?;
                released.extend(names);
            }
        }
        if !is_known {
            return Ok(());
        }
        for object in self.list(&folder_of(key)).await? {
            let name = object.location.filename().unwrap_or_default();
            let is_old = clock::unix_ms() as i64 - object.last_modified.timestamp_millis() > UNLISTED_MS;
            if !needed.contains(name) && (is_old || released.contains(name)) {
                self.delete(&object.location).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skein_api_types::backups::BackupStore;

    use super::*;
    use crate::cipher::BackupKey;
    use crate::store::one_piece;

    async fn add(store: &Store, key: PublicKey, id: &str, names: &[&str], gaps: &[&str]) {
        let gaps = gaps.iter().map(|gap| (*gap).to_owned()).collect();
        let backup = BackupJson { id: id.into(), key_id: key.id(), gaps, ..BackupJson::default() };
        let mut summary = Summary { backup, parts: Parts::new() };
        for name in names {
            store.seal(key, name, 1, one_piece("x")).await.unwrap();
            summary.parts.insert((*name).into(), Object { name: (*name).into(), size: 1 });
        }
        store.put_summary(&summary).await.unwrap();
    }

    #[tokio::test]
    async fn pruning_keeps_the_newest_backups_the_last_complete_one_and_those_of_other_keys() {
        let folder = tempfile::tempdir().unwrap();
        let location = folder.path().display().to_string();
        let store = Store::open(&BackupStore { location, ..BackupStore::default() }, true).unwrap();
        let [key, other] = [(); 2].map(|()| BackupKey::generate().public());
        add(&store, other, "0", &["foreign"], &[]).await;
        add(&store, key, "1", &["old", "shared"], &[]).await;
        add(&store, key, "2", &["complete"], &[]).await;
        add(&store, key, "3", &["partial"], &["a gap"]).await;
        add(&store, key, "4", &["new", "shared"], &["a gap"]).await;
        store.seal(key, "under-way", 1, one_piece("x")).await.unwrap();

        store.prune(key, 1).await.unwrap();

        let ids: Vec<_> =
            store.summaries().await.unwrap().into_iter().map(|summary| summary.backup.id).collect();
        assert_eq!(ids, ["0", "2", "4"]);
        let objects = store.list("objects").await.unwrap();
        let names: BTreeSet<_> = objects.iter().filter_map(|object| object.location.filename()).collect();
        assert_eq!(names, ["complete", "foreign", "new", "shared", "under-way"].into());
    }
}
