//! What the node of a volume does with its repository. No other node can open that.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rustic_core::Credentials;
use rustic_core::repofile::MasterKey;
use serde::{Deserialize, Serialize};
use skein_api_types::backups::BackupStore;
use skein_machine::VolumeCopy;
use skein_model::VolumeId;
use skein_model::facts::Volume;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::catalog::{Object, StoredCopy, UNLISTED, repository_path};
use crate::cipher::{PublicKey, Seal};
use crate::directory::{self, unless_missing};
use crate::error::BackupError;
use crate::handle::Backups;
use crate::repository::{self, Backend, Directory, Files, Repository, Saving};
use crate::requests::Repositories;
use crate::s3::RetryLimit;
use crate::store::Store;

/// The file in which a node keeps the key of a volume's repository, as JSON.
#[derive(Serialize, Deserialize)]
struct KeyFile {
    /// That of the key of backups.
    key_id: String,
    seal: Seal,
    master: MasterKey,
    is_retired: bool,
}

impl KeyFile {
    /// Without a file that can be understood, the volume gets a new repository.
    fn read(path: &Path) -> Result<Option<Self>, BackupError> {
        let Some(json) = unless_missing(fs::read(path))? else { return Ok(None) };
        let file = serde_json::from_slice(&json);
        Ok(file.inspect_err(|_| tracing::warn!(?path, "the key of a repository is damaged")).ok())
    }

    fn write(&self, path: &Path) -> Result<(), BackupError> {
        let json = serde_json::to_vec(self)?;
        Ok(directory::write(path, 0, &json, json.len() as u64)?)
    }

    fn credentials(&self) -> Credentials {
        Credentials::Masterkey(self.master.clone())
    }
}

/// The way to the repositories of one volume. Its methods block.
#[derive(Clone)]
struct Access {
    files: Files,
    key: PublicKey,
    volume: VolumeId,
    key_file: PathBuf,
    runtime: Handle,
    cancel: CancellationToken,
}

impl Access {
    fn backend(&self, seal: Seal) -> Backend {
        let path = repository_path(self.key, &self.volume, seal);
        Backend::new(self.files.clone(), path, self.runtime.clone(), self.cancel.clone())
    }

    fn own_key(&self) -> Result<Option<KeyFile>, BackupError> {
        Ok(KeyFile::read(&self.key_file)?.filter(|file| file.key_id == self.key.id()))
    }

    /// A damaged repository stays as it is for the backups that it has, and a new one takes its place.
    fn begin(&self, directory: &Path, parent: Option<&StoredCopy>) -> Result<(Seal, Saving), BackupError> {
        let begin = |own: KeyFile| {
            let repository = Repository::open(self.backend(own.seal), &own.credentials())?;
            Ok((
                own.seal,
                Saving::begin(repository, directory.to_owned(), parent.map(|parent| parent.snapshot))?,
            ))
        };
        match self.own_key()?.filter(|own| !own.is_retired).map(begin) {
            Some(Err(BackupError::Damaged(part))) => {
                tracing::warn!(
                    part,
                    "the store lacks the repository of a volume, or a part of it; a new one is begun"
                );
            }
            Some(result) => return result,
            None => {}
        }
        let (seal, password) = self.key.new_password();
        let master = Repository::create(self.backend(seal), seal, &password)?;
        let own = KeyFile { key_id: self.key.id(), seal, master, is_retired: false };
        own.write(&self.key_file)?;
        begin(own)
    }

    fn open(&self, copy: &StoredCopy, password: Option<String>) -> Result<Repository, BackupError> {
        let own = || {
            let own = self.own_key()?.filter(|own| own.seal == copy.seal);
            own.map(|own| own.credentials()).ok_or_else(|| BackupError::needs_key(&copy.volume))
        };
        Repository::open(self.backend(copy.seal), &password.map(Credentials::Password).map_or_else(own, Ok)?)
    }

    /// After a failure, a directory gets its space back at once. In a bucket, the next attempt builds on what has
    /// arrived.
    fn clean_up(&self, scratch: &Path, has_failed: bool) -> Result<(), BackupError> {
        folder_tree::remove(&folder_tree::unfinished_name(scratch))?;
        if has_failed
            && matches!(self.files, Files::Directory(_))
            && let Some(own) = self.own_key()?
        {
            repository::prune(&self.backend(own.seal), &own.credentials())?;
        }
        Ok(())
    }
}

impl Backups {
    /// The work of threads with the access ends when the guard is dropped.
    fn access(
        &self,
        repositories: &Repositories,
        volume: &VolumeId,
    ) -> Result<(Access, DropGuard), BackupError> {
        let store: BackupStore = serde_json::from_str(&repositories.store)?;
        let files = if store.is_directory() {
            let keeper = (repositories.keeper != self.config.node)
                .then(|| (self.config.backhaul.clone(), repositories.keeper));
            Files::Directory(Directory { location: store.location, keeper })
        } else {
            Files::Bucket(Store::open(&store, RetryLimit::Minutes)?)
        };
        let cancel = CancellationToken::new();
        let access = Access {
            files,
            key: repositories.key,
            volume: volume.clone(),
            key_file: self.config.keys_directory.join(volume.as_str()),
            runtime: Handle::current(),
            cancel: cancel.clone(),
        };
        Ok((access, cancel.drop_guard()))
    }

    pub(crate) async fn save(
        &self,
        repositories: &Repositories,
        volume: VolumeId,
        backup: String,
        parent: Option<StoredCopy>,
    ) -> Result<Object, BackupError> {
        let _turn = self.repository_locks.lock(volume.clone()).await;
        let (access, _cancel) = self.access(repositories, &volume)?;
        let scratch = self.path(self.new_archive()?.name);
        let result = self.save_with(access.clone(), scratch.clone(), backup, parent).await;
        let has_failed = result.is_err();
        if let Err(error) = spawn_blocking(move || access.clean_up(&scratch, has_failed)).await? {
            tracing::warn!(%volume, %error, "what a backup has left behind is removed later");
        }
        result
    }

    async fn save_with(
        &self,
        access: Access,
        scratch: PathBuf,
        backup: String,
        parent: Option<StoredCopy>,
    ) -> Result<Object, BackupError> {
        let machines = &self.config.machines;
        let volume = access.volume.clone();
        // The volume is not held during uploads, which would let deploys wait for the store.
        let directory = machines.hold_volume(&volume).await?.directory;
        let (seal, saving) = spawn_blocking(move || access.begin(&directory, parent.as_ref())).await??;
        let (saving, capture) = spawn_blocking(move || saving.prepare(&scratch)).await??;
        let moment = machines.hold_volume(&volume).await?.complete(capture).await?;
        spawn_blocking(move || {
            let snapshot = saving.finish(&moment, &backup)?;
            let size = moment.items.iter().map(|item| item.disk_bytes / item.links.max(1)).sum();
            Ok(Object { name: StoredCopy { volume, backup, seal, snapshot }.name(), size })
        })
        .await?
    }

    pub(crate) async fn load(
        &self,
        repositories: &Repositories,
        copy: StoredCopy,
        password: Option<String>,
        to: &Volume,
    ) -> Result<VolumeCopy, BackupError> {
        let (access, _cancel) = self.access(repositories, &copy.volume)?;
        let meter = self.meters.begin(to.app, &to.id, 1);
        let fill = |directory: PathBuf, shift| async move {
            let restore = move || {
                access.open(&copy, password)?.restore(copy.snapshot, &copy.volume, &directory, &shift, &meter)
            };
            spawn_blocking(restore).await?
        };
        self.config.machines.fill_new_volume(&to.id, to.app, fill).await
    }

    pub(crate) async fn verify_copy(
        &self,
        repositories: &Repositories,
        copy: StoredCopy,
        password: String,
    ) -> Result<(), BackupError> {
        let (access, _cancel) = self.access(repositories, &copy.volume)?;
        spawn_blocking(move || access.open(&copy, Some(password))?.verify(copy.snapshot, &copy.volume))
            .await?
    }

    pub(crate) async fn prune_repository(
        &self,
        repositories: &Repositories,
        volume: VolumeId,
        needed: &[StoredCopy],
        released: &[StoredCopy],
    ) -> Result<(), BackupError> {
        let _turn = self.repository_locks.lock(volume.clone()).await;
        let (access, _cancel) = self.access(repositories, &volume)?;
        let seals: Vec<_> = needed.iter().map(|copy| copy.seal).collect();
        let [needed, released] =
            [needed, released].map(|copies| BTreeSet::from_iter(copies.iter().map(|copy| copy.snapshot)));
        spawn_blocking(move || {
            let Some(own) = access.own_key()?.filter(|own| seals.contains(&own.seal) && !own.is_retired)
            else {
                return Ok(());
            };
            repository::forget(access.backend(own.seal), &own.credentials(), &needed, &released, UNLISTED)?;
            let pruned = repository::prune(&access.backend(own.seal), &own.credentials());
            if matches!(pruned, Err(BackupError::Damaged(_))) {
                KeyFile { is_retired: true, ..own }.write(&access.key_file)?;
            }
            pruned
        })
        .await?
    }

    pub(crate) async fn retire(&self, copy: StoredCopy) -> Result<(), BackupError> {
        let _turn = self.repository_locks.lock(copy.volume.clone()).await;
        let path = self.config.keys_directory.join(copy.volume.as_str());
        spawn_blocking(move || match KeyFile::read(&path)? {
            Some(own) if own.seal == copy.seal => KeyFile { is_retired: true, ..own }.write(&path),
            Some(_) | None => Ok(()),
        })
        .await?
    }

    /// Removes the keys of volumes that are gone. Blocks.
    pub(crate) fn sweep_keys(&self) -> std::io::Result<()> {
        let entries = self.config.data_dir.read_dir(&self.config.keys_directory);
        for entry in unless_missing(entries)?.into_iter().flatten() {
            let entry = entry?;
            if self.config.cluster_store.outdated().is_none()
                && let Ok(volume) = entry.file_name().to_string_lossy().parse()
                && self.facts().volume(&volume).is_none()
            {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
