//! Machines on their way between nodes, and volumes below format level 5.
//!
//! A node packs a volume into a compressed file, and the other node fetches that in parts. So a Machine is paused only
//! for the local copy, however slow the link is. A volume that moves is sent ahead while its Machine runs, and only the
//! changes follow after the Machine was stopped.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use folder_tree::{Disk, IdShift, unfinished_name};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use skein_api_types::backups::BACKUP_TIMEOUT;
use skein_cluster::bulk::{PART_BYTES, Parts};
use skein_entropy as entropy;
use skein_machine::VolumeCopy;
use skein_model::facts::Volume;
use skein_model::wire::Query;
use skein_model::{NodeNumber, VolumeId, codec};
use tokio::io::AsyncWriteExt as _;
use tokio::task::spawn_blocking;
use tokio_util::io::ReaderStream;

use crate::error::BackupError;
use crate::handle::Backups;
use crate::requests::{Archive, Original, Outcome, Request, Transfer};
use crate::store::ObjectChunks;
use crate::streams::{COMPRESSION_LEVEL, decompress};

/// An archive of up to this size may take from the disk's reserve, so that a node which is short of space can still
/// list its Machines for a backup.
const SMALL_BYTES: u64 = 1 << 20;

/// A file that leaves the reserve of its disk free.
struct FileWithReserve(File);

impl Write for FileWithReserve {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Disk::of(&self.0)?.check_room(bytes.len() as u64)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn compress<T>(path: &Path, pack: impl FnOnce(&mut dyn Write) -> io::Result<T>) -> io::Result<T> {
    let mut compressed =
        BufWriter::new(zstd::Encoder::new(FileWithReserve(File::create(path)?), COMPRESSION_LEVEL)?);
    let packed = pack(&mut compressed)?;
    compressed.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;
    Ok(packed)
}

/// Removes a file or a directory, and an unfinished copy for it.
async fn remove(path: PathBuf) -> io::Result<()> {
    spawn_blocking(move || {
        folder_tree::remove(&unfinished_name(&path)).and_then(|()| folder_tree::remove(&path))
    })
    .await?
}

impl Backups {
    /// Answers [`Query::Archive`], which also asks for the parts of streams.
    pub async fn answer_part(&self, name: u64, offset: u64, length: u32) -> Result<Bytes, String> {
        if let Some(part) = self.streams.part(name, offset / PART_BYTES).await {
            return Ok(codec::encode(&part).into());
        }
        let path = self.path(name);
        let mut bytes = vec![0; u64::from(length).min(PART_BYTES) as usize];
        let read = move || File::open(path)?.read_exact_at(&mut bytes, offset).map(|()| bytes.into());
        let part = spawn_blocking(read).await.map_err(|error| error.to_string())?;
        part.map_err(|error| error.to_string())
    }

    pub(crate) async fn copy_by_archive(
        &self,
        node: NodeNumber,
        original: Original,
        to: &Volume,
    ) -> Result<VolumeCopy, BackupError> {
        let ahead = self.ahead_of(&to.id);
        let request = match original {
            Original::Volume(original) if tokio::fs::try_exists(&ahead).await? => {
                Request::PackRest(Transfer { original, copy: to.id.clone() })
            }
            Original::Volume(_) | Original::Snapshot(..) => Request::Pack(original),
        };
        let copying = async {
            let archive = self.pack_at(node, request).await?;
            let copy = self.unpack(self.read(archive).await?, to).await;
            self.discard(archive).await;
            copy
        };
        let copy = copying.await;
        remove(ahead).await?;
        copy
    }

    pub(crate) async fn fetch_ahead(&self, transfer: Transfer) -> Result<(), BackupError> {
        let node = self.volume(&transfer.original)?.node;
        self.create_directory()?;
        let ahead = self.ahead_of(&transfer.copy);
        let archive = self.pack_at(node, Request::PackAhead(transfer)).await?;
        let directory = ahead.clone();
        let unpacking = decompress(self.read(archive).await?, move |files| {
            folder_tree::unpack(files, &directory, &IdShift::default(), None)?.finish()
        });
        let unpacked = unpacking.await;
        self.discard(archive).await;
        if unpacked.is_err() {
            remove(ahead).await?;
        }
        unpacked
    }

    pub(crate) fn ahead_of(&self, copy: &VolumeId) -> PathBuf {
        self.config.directory.join(copy.as_str())
    }

    pub(crate) fn path(&self, name: u64) -> PathBuf {
        self.config.directory.join(format!("{name:016x}"))
    }

    pub(crate) fn new_archive(&self) -> io::Result<Archive> {
        self.create_directory()?;
        Ok(Archive { node: self.config.node, name: u64::from_le_bytes(entropy::secret()), size: 0 })
    }

    pub(crate) async fn pack_at(&self, node: NodeNumber, request: Request) -> Result<Archive, BackupError> {
        let Outcome::Packed(archive) = self.ask(node, request).await? else {
            return Err(BackupError::NotFound("archive".into()));
        };
        Ok(archive)
    }

    /// Removes an archive. If that fails, its node does it later.
    pub(crate) async fn discard(&self, archive: Archive) {
        if let Err(error) = self.ask(archive.node, Request::Discard(archive)).await {
            tracing::warn!(%error, "an archive remains on its node for now");
        }
    }

    pub(crate) async fn pack(&self, original: Original) -> Result<Archive, BackupError> {
        let machines = &self.config.machines;
        let copy = self.path(self.new_archive()?.name);
        let packing = self.make_archive(async |path| {
            let (directory, _lock) = match original {
                Original::Volume(id) => machines
                    .copy_volume(&id, &copy, IdShift::default())
                    .await
                    .map(|()| (copy.clone(), None))?,
                Original::Snapshot(id, apps) => {
                    self.accessible_snapshot(&id, &apps).await?;
                    machines.lock_snapshot(&id).await.map(|(directory, lock)| (directory, Some(lock)))?
                }
            };
            Ok(spawn_blocking(move || compress(&path, |to| folder_tree::pack(&directory, to, None)))
                .await??)
        });
        let result = packing.await;
        remove(copy).await?;
        result
    }

    pub(crate) async fn pack_ahead(
        &self,
        Transfer { original, copy }: Transfer,
    ) -> Result<Archive, BackupError> {
        let directory = self.config.machines.hold_volume(&original).await?.directory;
        let pack = async |path: PathBuf| {
            let sent = spawn_blocking(move || compress(&path, |to| folder_tree::pack_ahead(&directory, to)))
                .await??;
            self.sent_ahead.lock().await.insert(original, (copy, sent));
            Ok(())
        };
        self.make_archive(pack).await
    }

    /// After a restart of this node, the rest is everything.
    pub(crate) async fn pack_rest(&self, transfer: Transfer) -> Result<Archive, BackupError> {
        let sent = self.sent_ahead.lock().await.remove(&transfer.original);
        let sent = sent.filter(|(copy, _)| *copy == transfer.copy).map(|(_, sent)| sent);
        let held = self.config.machines.hold_volume(&transfer.original).await?;
        let directory = held.directory.clone();
        let pack = async |path: PathBuf| {
            Ok(held
                .while_paused(move |_| compress(&path, |to| folder_tree::pack(&directory, to, sent)))
                .await?)
        };
        self.make_archive(pack).await
    }

    async fn make_archive<F>(&self, write: impl FnOnce(PathBuf) -> F) -> Result<Archive, BackupError>
    where
        F: Future<Output = Result<(), BackupError>>,
    {
        let archive = self.new_archive()?;
        let path = self.path(archive.name);
        if let Err(error) = write(path.clone()).await {
            remove(path).await?;
            return Err(error);
        }
        Ok(Archive { size: tokio::fs::metadata(path).await?.len(), ..archive })
    }

    /// The bytes of an archive of any node.
    pub(crate) async fn read(
        &self,
        Archive { node, name, size }: Archive,
    ) -> Result<ObjectChunks<'static>, BackupError> {
        if node == self.config.node {
            return read_file(self.path(name)).await;
        }
        let query = move |offset, length| Query::Archive { name, offset, length };
        let parts = Parts::new(self.config.backhaul.clone(), node, 0..size, query);
        let pieces = stream::unfold(parts, |mut parts| async { Some((parts.next().await?, parts)) });
        Ok(pieces
            .map_err(|error| BackupError::Unavailable(format!("the transfer between nodes broke: {error}")))
            .boxed())
    }

    /// Stores bytes as an archive of this node.
    pub(crate) async fn spool(&self, mut pieces: ObjectChunks<'_>) -> Result<Archive, BackupError> {
        let mut archive = self.new_archive()?;
        let mut file = tokio::fs::File::create(self.path(archive.name)).await?;
        let written = async {
            while let Some(piece) = pieces.try_next().await? {
                archive.size += piece.len() as u64;
                if archive.size > SMALL_BYTES {
                    Disk::of(&file)?.check_room(piece.len() as u64)?;
                }
                file.write_all(&piece).await?;
            }
            Ok(file.flush().await?)
        };
        let result: Result<(), BackupError> = written.await;
        if result.is_err() {
            self.discard(archive).await;
        }
        result.map(|()| archive)
    }

    pub(crate) async fn unpack(
        &self,
        archive: ObjectChunks<'static>,
        to: &Volume,
    ) -> Result<VolumeCopy, BackupError> {
        let ahead = self.ahead_of(&to.id);
        let fill = |directory: PathBuf, shift| async move {
            let copy = decompress(archive, move |files| {
                folder_tree::unpack(files, &directory, &shift, Some(&ahead))
            })
            .await?;
            Ok(spawn_blocking(|| copy.finish()).await??)
        };
        self.config.machines.fill_new_volume(&to.id, to.app, fill).await
    }

    /// Removes what a broken transfer has left. Blocks.
    pub(crate) fn sweep(&self) -> io::Result<()> {
        self.sent_ahead.blocking_lock().retain(|volume, _| self.facts().volume(volume).is_some());
        let entries = match self.config.data_dir.read_dir(&self.config.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            // The copy of a volume has the time of modification of its original.
            let entry = entry?;
            let now_s = skein_clock::unix_ms() as i64 / 1_000;
            if now_s - std::os::unix::fs::MetadataExt::ctime(&entry.metadata()?)
                > BACKUP_TIMEOUT.as_secs() as i64
            {
                folder_tree::remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

pub(crate) async fn read_file(path: PathBuf) -> Result<ObjectChunks<'static>, BackupError> {
    Ok(ReaderStream::with_capacity(tokio::fs::File::open(path).await?, 1 << 20).err_into().boxed())
}
