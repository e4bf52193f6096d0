//! Which objects make a backup.
//!
//! | path | content |
//! |---|---|
//! | `backups/<backup>.<key id>.json` | the [`Summary`], not encrypted. It is written last |
//! | `objects/<key id>/manifest.<backup>` | the [`Manifest`] |
//! | `objects/<key id>/<part>.<backup>` | the Machines of a node; below format level 4 also a volume |
//! | `objects/<key id>/<part>` | a blob of an image, which backups share |
//! | `volumes/<key id>/<volume>.<start of its seal>/` | the restic repository of a volume |
//!
//! Clusters with different keys can use one store: each removes only what belongs to its key.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use rustic_core::Id;
use serde::{Deserialize, Serialize};
use skein_api_types::backups::BackupJson;
use skein_clock as clock;
use skein_model::facts::Facts;
use skein_model::image::Digest;
use skein_model::{NodeNumber, VolumeId};

use crate::cipher::{PublicKey, Seal};
use crate::error::BackupError;
use crate::store::Store;

pub(crate) const SUMMARIES: &str = "backups";
/// An object that no backup lists may belong to one that is under way, for this long.
pub(crate) const UNLISTED: Duration = Duration::from_secs(48 * 3_600);
const PARALLEL_READS: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) name: String,
    pub(crate) size: u64,
}

impl Object {
    /// The id of the backup that has made it. Empty for a blob.
    pub(crate) fn backup(&self) -> &str {
        self.name.split('.').nth(1).unwrap_or_default()
    }

    pub(crate) fn is_blob(&self) -> bool {
        self.backup().is_empty()
    }
}

/// A snapshot in the repository of a volume. A backup lists it like an object, by its [name](Self::name).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredCopy {
    pub(crate) volume: VolumeId,
    pub(crate) backup: String,
    pub(crate) seal: Seal,
    pub(crate) snapshot: Id,
}

impl StoredCopy {
    pub(crate) fn name(&self) -> String {
        let Self { volume, backup, seal, snapshot } = self;
        format!("{}.{backup}.{}.{}", volume_part(volume), seal.to_hex(), snapshot.to_hex().as_str())
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        let [part, backup, seal, snapshot] = Vec::from_iter(name.split('.')).try_into().ok()?;
        Some(Self {
            volume: part.strip_prefix("volume-")?.parse().ok()?,
            backup: backup.to_owned(),
            seal: Seal::from_hex(seal)?,
            snapshot: snapshot.parse().ok()?,
        })
    }

    pub(crate) fn repository(&self, key: PublicKey) -> String {
        repository_path(key, &self.volume, self.seal)
    }
}

pub(crate) fn repositories_of(key: PublicKey) -> String {
    format!("volumes/{}", key.id())
}

pub(crate) fn repository_path(key: PublicKey, volume: &VolumeId, seal: Seal) -> String {
    format!("{}/{volume}.{:.8}", repositories_of(key), seal.to_hex())
}

pub(crate) fn cluster_of(facts: &Facts) -> Result<String, BackupError> {
    Ok(facts.settings().ok_or_else(|| BackupError::NotFound("cluster".into()))?.cluster.to_string())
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
    /// When the first attempt began whose gaps this backup tries to close; else its own time.
    #[serde(default)]
    pub(crate) round_ms: u64,
}

impl Summary {
    pub(crate) fn is_retry(&self) -> bool {
        backup_id(self.round_ms) != self.backup.id
    }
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

pub(crate) fn summary_path(backup: &BackupJson) -> String {
    format!("{SUMMARIES}/{}.{}.json", backup.id, backup.key_id)
}

impl Store {
    /// All backups, the oldest first.
    pub(crate) async fn summaries(&self) -> Result<Vec<Summary>, BackupError> {
        let reads = stream::iter(self.list(SUMMARIES).await?).map(|file| self.summary(file.location));
        let found: Vec<_> = reads.buffer_unordered(PARALLEL_READS).try_collect().await?;
        let mut summaries: Vec<Summary> = found.into_iter().flatten().collect();
        summaries.sort_by(|a, b| a.backup.id.cmp(&b.backup.id));
        Ok(summaries)
    }

    /// `None` for another kind of file, and for one that was removed meanwhile.
    async fn summary(&self, path: Path) -> Result<Option<Summary>, BackupError> {
        let name = path.filename().and_then(|name| name.strip_suffix(".json")?.split_once('.'));
        let Some((id, key_id)) = name else { return Ok(None) };
        let Some(json) = self.get(&path).await? else { return Ok(None) };
        let mut summary = serde_json::from_slice(&json).unwrap_or_else(|_| {
            let gaps = vec!["its summary is damaged; a restore does not need that".to_owned()];
            Summary { backup: BackupJson { gaps, ..BackupJson::default() }, ..Summary::default() }
        });
        summary.backup.id = id.to_owned();
        summary.backup.key_id = key_id.to_owned();
        Ok(Some(summary))
    }

    pub(crate) async fn put_summary(&self, summary: &Summary) -> Result<(), BackupError> {
        self.put(&summary_path(&summary.backup), serde_json::to_vec_pretty(summary)?).await
    }

    /// The backups that a key opens, or the one with the id `wanted`. There is at least one.
    pub(crate) async fn summaries_for(
        &self,
        key: PublicKey,
        wanted: Option<&str>,
    ) -> Result<Vec<Summary>, BackupError> {
        let mut all = self.summaries().await?;
        all.retain(|summary| wanted.is_none_or(|id| summary.backup.id.eq_ignore_ascii_case(id.trim())));
        let (own, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|summary| summary.backup.key_id == key.id());
        if !own.is_empty() {
            return Ok(own);
        }
        Err(BackupError::Invalid(match others.last() {
            None => format!(
                "{} has no such backup; `skein backup list` shows what a store has",
                self.settings.location
            ),
            Some(Summary { backup: BackupJson { id, key_id, .. }, .. }) => format!(
                "this is the key {}, and backup {id} needs the key {key_id}; its file has that id in its name",
                key.id()
            ),
        }))
    }
}
