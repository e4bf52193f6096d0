//! Creates, opens, lists and prunes a repository.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use folder_tree::Item;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, IndexFile, MasterKey, PackId, SnapshotFile, SnapshotId, Tree};
use rustic_core::{
    ConfigOptions, Credentials, DataId, FileType, Id, IndexedFullStatus, KeyOptions, LimitOption, OpenStatus,
    PruneOptions, ReadBackend as _, RepositoryBackends, RepositoryOptions, RusticResult, TreeId,
};
use skein_cluster::identity::sha256;

use super::backend::Backend;
use super::empty_tree;
use super::nodes::item_of;
use crate::cipher::Seal;
use crate::error::BackupError;

/// A few packs are in memory at a time, and each is sent in one request.
const PACK_SIZE: &str = "8MiB";
const SEAL_FILE: &str = "seal.pem";

pub(crate) struct Repository {
    pub(super) backend: Arc<Backend>,
    pub(super) inner: rustic_core::Repository<IndexedFullStatus>,
}

/// Where a blob is.
#[derive(Debug, Clone, Copy)]
pub(super) struct Located {
    pub(super) pack: PackId,
    pub(super) kind: BlobType,
    pub(super) length: u32,
}

fn connect(backend: &Arc<Backend>) -> RusticResult<rustic_core::Repository<()>> {
    let backends = RepositoryBackends::new(Arc::clone(backend) as _, None);
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends)
}

fn unlock(
    backend: &Arc<Backend>,
    key: &Credentials,
) -> Result<rustic_core::Repository<OpenStatus>, BackupError> {
    backend.explain(connect(backend).and_then(|closed| closed.open(key)))
}

impl Repository {
    /// Returns the key that opens the repository without the work that a password takes.
    pub(crate) fn create(backend: Backend, seal: Seal, password: &str) -> Result<MasterKey, BackupError> {
        let backend = Arc::new(backend);
        let mut config =
            ConfigOptions::default().set_datapack_growfactor(0_u32).set_treepack_growfactor(0_u32);
        config.set_datapack_size = Some(PACK_SIZE.parse().expect("invariant: this is a size"));
        let create = || {
            backend.put(SEAL_FILE, seal.to_pem().into_bytes(), false)?;
            connect(&backend)?.init(&Credentials::password(password), &KeyOptions::default(), &config)
        };
        Ok(backend.explain(create())?.key())
    }

    pub(crate) fn open(backend: Backend, key: &Credentials) -> Result<Self, BackupError> {
        let backend = Arc::new(backend);
        Ok(Self { inner: backend.explain(unlock(&backend, key)?.to_indexed())?, backend })
    }

    pub(super) fn with_new_index(self) -> Result<Self, BackupError> {
        Ok(Self { inner: self.backend.explain(self.inner.drop_index().to_indexed())?, backend: self.backend })
    }

    /// A number that is the same for all snapshots, and that no app knows.
    pub(super) fn salt(&self) -> u64 {
        let hash = sha256(self.inner.config().id.to_hex().as_bytes());
        u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
    }

    /// Checks that the store has each pack of the index, in its whole length.
    pub(super) fn check_packs(&self) -> Result<(), BackupError> {
        let sizes = BTreeMap::from_iter(self.backend.explain(self.backend.list_with_size(FileType::Pack))?);
        for index in self.backend.explain(self.inner.stream_files::<IndexFile>())? {
            let (_, index) = self.backend.explain(index)?;
            if index.packs.iter().any(|pack| sizes.get(&*pack.id) != Some(&pack.pack_size())) {
                return Err(self.backend.damaged());
            }
        }
        Ok(())
    }

    /// If a file had the very bytes of a tree, earlier versions stored them as only one of the two kinds.
    pub(super) fn locate(&self, blob: Id) -> Result<Located, BackupError> {
        let as_data = self.inner.get_index_entry(&DataId::from(blob)).map(|entry| (BlobType::Data, entry));
        let found =
            as_data.or_else(|_| Ok((BlobType::Tree, self.inner.get_index_entry(&TreeId::from(blob))?)));
        let (kind, entry) = self.backend.explain(found)?;
        Ok(Located { pack: entry.pack, kind, length: entry.data_length() })
    }

    pub(super) fn blob(&self, blob: Id) -> Result<Bytes, BackupError> {
        self.backend.explain(self.inner.get_blob_cached(&blob.into(), self.locate(blob)?.kind))
    }

    /// Visits the entries of a snapshot in the order of a scan, each with the blobs of its content.
    pub(super) fn visit(
        &self,
        snapshot: Id,
        mut visit: impl FnMut(Item, &[DataId]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let nodes = |tree: TreeId| {
            let tree: Tree =
                serde_json::from_slice(&self.blob(*tree)?).map_err(|_| self.backend.damaged())?;
            Ok::<_, BackupError>(tree.nodes.into_iter())
        };
        let snapshot: SnapshotFile = self.backend.explain(self.inner.get_file(&snapshot.into()))?;
        let mut open_directories = vec![nodes(snapshot.tree)?];
        while let Some(directory) = open_directories.last_mut() {
            let Some(node) = directory.next() else {
                open_directories.pop();
                continue;
            };
            visit(item_of(&node, open_directories.len() - 1), node.content.as_deref().unwrap_or_default())?;
            open_directories.extend(node.subtree.map(nodes).transpose()?);
        }
        Ok(())
    }
}

/// Removes the snapshots that are `released`, and those that are not `needed` and older than `grace`.
pub(crate) fn forget(
    backend: Backend,
    key: &Credentials,
    needed: &BTreeSet<Id>,
    released: &BTreeSet<Id>,
    grace: Duration,
) -> Result<(), BackupError> {
    let backend = Arc::new(backend);
    let repository = unlock(&backend, key)?;
    let forget = || {
        for id in repository.list::<SnapshotId>()?.filter(|id| !needed.contains(&**id)) {
            if released.contains(&*id)
                || repository.get_file::<SnapshotFile>(&id)?.time.timestamp() < Timestamp::now() - grace
            {
                repository.delete_snapshots(&[id])?;
            }
        }
        Ok(())
    };
    backend.explain(forget())
}

/// Removes the data that no snapshot needs. Nothing else may write to the repository meanwhile.
pub(crate) fn prune(backend: &Backend, key: &Credentials) -> Result<(), BackupError> {
    let prune = |max_repack| {
        let backend = Arc::new(backend.renewed());
        let repository = unlock(&backend, key)?;
        let options = PruneOptions::default().instant_delete(true).fast_repack(true).max_repack(max_repack);
        backend.hide(backend.explain(empty_tree::reserved_files(&repository))?);
        let mut plan = repository.prune_plan(&options);
        if plan.is_err()
            && backend.check().is_ok()
            && Repository::open(backend.renewed(), key)?.add_empty_tree()?
        {
            plan = repository.prune_plan(&options);
        }
        backend.explain(plan.and_then(|plan| repository.prune(&options, plan)))
    };
    prune(LimitOption::Unlimited).or_else(|error| {
        tracing::warn!(%error, "packs can't be written anew, so only those without any use are removed");
        prune(LimitOption::Percentage(0))
    })
}
