//! Connects the threads of `rustic_core` to a store.
//!
//! That crate logs some errors and goes on, and then saves a snapshot that lacks files. So the first failure is kept
//! and fails all later calls, and a snapshot reaches the store only through [`Backend::publish`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use skein_cluster::identity::sha256;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::files::Files;
use crate::error::BackupError;

/// Packs are read whole, since a request for each of their blobs would cost a round trip.
const CACHE_BYTES: usize = 96 << 20;

pub(crate) struct Backend {
    files: Files,
    /// The path of the repository in the store.
    pub(super) path: String,
    runtime: Handle,
    cancel: CancellationToken,
    failure: OnceLock<BackupError>,
    drafts: Mutex<BTreeMap<Id, Bytes>>,
    /// Files that are left out of listings.
    hidden: OnceLock<Vec<Id>>,
    /// The one that was used last comes first.
    packs: Mutex<VecDeque<(Id, Bytes)>>,
}

fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

fn cancelled() -> BackupError {
    BackupError::Unavailable("the work was cancelled".into())
}

impl Backend {
    pub(crate) fn new(files: Files, path: String, runtime: Handle, cancel: CancellationToken) -> Self {
        Self {
            files,
            path,
            runtime,
            cancel,
            failure: OnceLock::new(),
            drafts: Mutex::default(),
            hidden: OnceLock::new(),
            packs: Mutex::default(),
        }
    }

    /// One for the same repository, without the failure and the drafts.
    pub(crate) fn renewed(&self) -> Self {
        Self::new(self.files.clone(), self.path.clone(), self.runtime.clone(), self.cancel.clone())
    }

    pub(super) fn check(&self) -> Result<(), BackupError> {
        if self.cancel.is_cancelled() {
            return Err(cancelled());
        }
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    pub(super) fn fail(&self, error: BackupError) -> Box<RusticError> {
        RusticError::new(ErrorKind::Backend, self.failure.get_or_init(|| error).to_string())
    }

    /// The result of a call of `rustic_core`. Unless the store has failed, an error comes from what the store has.
    pub(super) fn explain<T>(&self, result: RusticResult<T>) -> Result<T, BackupError> {
        self.check()?;
        result.map_err(|error| {
            tracing::warn!(repository = self.path, error = error.display_log(), "a repository can't be used");
            self.damaged()
        })
    }

    pub(super) fn damaged(&self) -> BackupError {
        BackupError::Damaged(self.path.clone())
    }

    pub(super) fn publish(&self, snapshot: &Id) -> Result<(), BackupError> {
        let draft =
            locked(&self.drafts).remove(snapshot).ok_or_else(|| BackupError::NotFound("snapshot".into()))?;
        self.explain(self.put(&name_of(FileType::Snapshot, snapshot), draft.into(), false))
    }

    pub(super) fn discard(&self, snapshot: &Id) {
        locked(&self.drafts).remove(snapshot);
    }

    /// Leaves these files out of all later listings. Only the first call has an effect.
    pub(super) fn hide(&self, files: Vec<Id>) {
        self.hidden.get_or_init(|| files);
    }

    pub(super) fn put(&self, name: &str, bytes: Vec<u8>, may_take_reserve: bool) -> RusticResult<()> {
        self.call(name, move |files, path| async move { files.put(&path, bytes, may_take_reserve).await })
    }

    fn get(&self, name: &str) -> RusticResult<Option<Bytes>> {
        self.call(name, |files, path| async move { files.get(&path).await })
    }

    fn call<T: Send + 'static, F>(&self, name: &str, work: impl FnOnce(Files, String) -> F) -> RusticResult<T>
    where
        F: Future<Output = Result<T, BackupError>> + Send + 'static,
    {
        let result = self.check().and_then(|()| {
            let work = work(self.files.clone(), format!("{}/{name}", self.path));
            // As a task, the work ends with the runtime. On this thread its timers would panic then.
            let task = self.runtime.spawn(self.cancel.clone().run_until_cancelled_owned(work));
            self.runtime.block_on(task)?.ok_or_else(cancelled)?
        });
        result.map_err(|error| self.fail(error))
    }

    fn pack(&self, id: &Id) -> RusticResult<Bytes> {
        // Held during the download, so that threads which want the same pack get it once.
        let mut packs = locked(&self.packs);
        let known = packs.iter().position(|(known, _)| known == id).and_then(|index| packs.remove(index));
        let bytes = known.map_or_else(|| self.read_full(FileType::Pack, id), |(_, bytes)| Ok(bytes))?;
        let mut sum = bytes.len();
        packs.retain(|(_, bytes)| {
            sum += bytes.len();
            sum <= CACHE_BYTES
        });
        packs.push_front((*id, bytes.clone()));
        Ok(bytes)
    }
}

/// By the [layout of a repository](https://restic.readthedocs.io/en/stable/100_references.html#repository-layout).
fn name_of(kind: FileType, id: &Id) -> String {
    let hex = id.to_hex();
    match kind {
        FileType::Config => kind.dirname().to_owned(),
        FileType::Pack => format!("data/{}/{}", &hex[..2], hex.as_str()),
        FileType::Index | FileType::Key | FileType::Snapshot => {
            format!("{}/{}", kind.dirname(), hex.as_str())
        }
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.path.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        if kind == FileType::Config {
            return Ok(self
                .get(kind.dirname())?
                .iter()
                .map(|config| (Id::default(), config.len() as u32))
                .collect());
        }
        let files = self.call(kind.dirname(), |files, path| async move { files.list(&path).await })?;
        let mut found: Vec<_> =
            files.iter().filter_map(|(name, size)| Some((name.parse().ok()?, *size as u32))).collect();
        found.retain(|(id, _)| self.hidden.get().is_none_or(|hidden| !hidden.contains(id)));
        if kind == FileType::Snapshot {
            found.extend(locked(&self.drafts).iter().map(|(id, draft)| (*id, draft.len() as u32)));
        }
        Ok(found)
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let draft = locked(&self.drafts).get(id).cloned();
        if let Some(draft) = draft {
            return Ok(draft);
        }
        let name = name_of(kind, id);
        let whole =
            self.get(&name)?.filter(|bytes| kind == FileType::Config || Id::new(sha256(bytes)) == *id);
        whole.ok_or_else(|| self.fail(BackupError::Damaged(format!("{}/{name}", self.path))))
    }

    fn read_partial(&self, _: FileType, id: &Id, _: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        let pack = self.pack(id)?;
        let part = pack.get(offset as usize..offset as usize + length as usize);
        part.map(|part| pack.slice_ref(part)).ok_or_else(|| self.fail(self.damaged()))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        name_of(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let bytes = content.into_vec().concat();
        if kind == FileType::Snapshot {
            locked(&self.drafts).insert(*id, bytes.into());
            return Ok(());
        }
        // Without a new index, no pack could be removed from a full disk.
        self.put(&name_of(kind, id), bytes, kind == FileType::Index)
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.call(&name_of(kind, id), |files, path| async move { files.delete(&path).await })
    }
}
