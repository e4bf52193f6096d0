//! Volumes and Machines on their way between nodes.
//!
//! A node packs a volume into a compressed file, and the other node fetches that in parts. So a Machine is paused only
//! for the local copy, however slow the link or the store is.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use skein_api_types::backups::BACKUP_TIMEOUT;
use skein_cluster::bulk::{PART_BYTES, Parts};
use skein_cluster::entropy;
use skein_machine::{ExportedMachine, VolumeCopy};
use skein_model::facts::{Command, Volume};
use skein_model::wire::Query;
use skein_model::{AppId, NodeNumber, SnapshotId, VolumeId, codec};
use tokio::io::AsyncWriteExt as _;
use tokio::task::spawn_blocking;
use tokio_util::io::ReaderStream;

use crate::error::BackupError;
use crate::handle::Backups;
use crate::store::Pieces;

const COMPRESSION_LEVEL: i32 = 1;
/// The timeout of requests that copy no files.
const SHORT_TIMEOUT: Duration = Duration::from_secs(60);

/// The files for a new volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Original {
    Volume(VolumeId),
    /// A snapshot, if it belongs to one of these apps.
    Snapshot(SnapshotId, BTreeSet<AppId>),
}

/// A file in the folder for archives of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Archive {
    node: NodeNumber,
    name: u64,
    pub(crate) size: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Pack(Original),
    /// Packs the node's [`NodeMachines`].
    PackMachines,
    Discard(Archive),
    /// Adds a volume of a backup to the node and to the registry.
    AddVolume(Volume, Archive),
    AddMachine(ExportedMachine),
}

#[derive(Debug, Serialize, Deserialize)]
struct Answer(Result<Option<Archive>, BackupError>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeMachines(pub(crate) Vec<ExportedMachine>);

skein_model::formats! {
    Request: "request about an archive",
    Answer: "answer about an archive",
    NodeMachines: "list of a node's Machines",
}

impl Backups {
    /// Answers [`Query::Backups`].
    pub async fn answer(&self, request: &[u8]) -> Bytes {
        let result = async { self.carry_out(codec::decode(request)?).await };
        codec::encode(&Answer(result.await)).into()
    }

    /// Answers [`Query::Archive`].
    pub async fn answer_part(&self, name: u64, offset: u64, length: u32) -> Result<Bytes, String> {
        let (path, mut bytes) = (self.path(name), vec![0; u64::from(length).min(PART_BYTES) as usize]);
        let read = move || File::open(path)?.read_exact_at(&mut bytes, offset).map(|()| bytes.into());
        let part = spawn_blocking(read).await.map_err(|error| error.to_string())?;
        part.map_err(|error| error.to_string())
    }

    /// Fills the folder of a new volume of this node with files of another node.
    pub async fn copy_from(
        &self,
        node: NodeNumber,
        original: Original,
        to: &VolumeId,
    ) -> Result<VolumeCopy, BackupError> {
        let archive = self.pack_at(node, Request::Pack(original)).await?;
        let copy = self.unpack(archive, to).await;
        self.discard(archive).await;
        copy
    }

    fn path(&self, name: u64) -> PathBuf {
        self.config.folder.join(format!("{name:016x}"))
    }

    fn new_archive(&self) -> io::Result<Archive> {
        self.create_folder()?;
        Ok(Archive { node: self.config.node, name: u64::from_le_bytes(entropy::secret()), size: 0 })
    }

    /// Has a node carry out a request. That can be this node.
    pub(crate) async fn ask(
        &self,
        node: NodeNumber,
        request: Request,
    ) -> Result<Option<Archive>, BackupError> {
        if node == self.config.node {
            // Boxed, because `carry_out` discards its own archives through this function.
            return Box::pin(self.carry_out(request)).await;
        }
        let name = self.facts().node_label(node).to_string();
        let silent = |reason: String| {
            BackupError::Unavailable(format!("{name} does not answer: {reason}; see `skein status`"))
        };
        if !self.is_alive(node) {
            return Err(silent("it is dead".into()));
        }
        let timeout = if matches!(request, Request::Pack(_) | Request::AddVolume(..)) {
            BACKUP_TIMEOUT
        } else {
            SHORT_TIMEOUT
        };
        let answer = self.config.backhaul.ask(node, Query::Backups(codec::encode(&request)), timeout).await;
        codec::decode::<Answer>(&answer.map_err(|error| silent(error.to_string()))?)?.0
    }

    pub(crate) async fn pack_at(&self, node: NodeNumber, request: Request) -> Result<Archive, BackupError> {
        self.ask(node, request).await?.ok_or_else(|| BackupError::NotFound("archive".into()))
    }

    /// Removes an archive. If that fails, its node does it later.
    pub(crate) async fn discard(&self, archive: Archive) {
        if let Err(error) = self.ask(archive.node, Request::Discard(archive)).await {
            tracing::warn!(%error, "an archive remains on its node for now");
        }
    }

    async fn carry_out(&self, request: Request) -> Result<Option<Archive>, BackupError> {
        let (machines, registry) = (&self.config.machines, &self.config.registry);
        match request {
            Request::Pack(original) => return self.pack(original).await.map(Some),
            Request::PackMachines => {
                let bytes = codec::encode(&NodeMachines(machines.export()?));
                return self.spool(crate::store::one_piece(bytes)).await.map(Some);
            }
            Request::Discard(archive) => tokio::fs::remove_file(self.path(archive.name)).await?,
            Request::AddVolume(volume, archive) => {
                let copy = self.unpack(archive, &volume.id).await?;
                registry.propose(Command::PutVolume { volume }).await?;
                copy.keep().await?;
            }
            Request::AddMachine(machine) => {
                // The Machine needs its app's secrets, volumes and images.
                registry.catch_up().await?;
                machines.import(&machine).await?;
            }
        }
        Ok(None)
    }

    async fn pack(&self, original: Original) -> Result<Archive, BackupError> {
        let (machines, archive) = (&self.config.machines, self.new_archive()?);
        let (path, copy) = (self.path(archive.name), self.path(self.new_archive()?.name));
        let packing = async {
            let (folder, _lock) = match original {
                Original::Volume(id) => {
                    machines.copy_volume(&id, &copy).await.map(|()| (copy.clone(), None))?
                }
                Original::Snapshot(id, apps) => {
                    let found = machines.snapshot(&id).await?.filter(|snapshot| apps.contains(&snapshot.app));
                    found.ok_or_else(|| BackupError::NotFound("snapshot".into()))?;
                    machines.lock_snapshot(&id).await.map(|(folder, lock)| (folder, Some(lock)))?
                }
            };
            let file = File::create(&path)?;
            let pack = move || {
                let mut compressed = BufWriter::new(zstd::Encoder::new(file, COMPRESSION_LEVEL)?);
                folder_tree::pack(&folder, &mut compressed)?;
                io::Result::Ok(
                    compressed
                        .into_inner()
                        .map_err(io::IntoInnerError::into_error)?
                        .finish()?
                        .metadata()?
                        .len(),
                )
            };
            Ok(Archive { size: spawn_blocking(pack).await??, ..archive })
        };
        let result: Result<Archive, BackupError> = packing.await;
        let mut leftovers = vec![folder_tree::unfinished_name(&copy), copy];
        leftovers.extend(result.is_err().then_some(path));
        spawn_blocking(move || leftovers.iter().try_for_each(|path| folder_tree::remove(path))).await??;
        result
    }

    /// The bytes of an archive of any node.
    pub(crate) async fn read(
        &self,
        Archive { node, name, size }: Archive,
    ) -> Result<Pieces<'static>, BackupError> {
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
    pub(crate) async fn spool(&self, mut pieces: Pieces<'_>) -> Result<Archive, BackupError> {
        let mut archive = self.new_archive()?;
        let mut file = tokio::fs::File::create(self.path(archive.name)).await?;
        let written = async {
            while let Some(piece) = pieces.try_next().await? {
                file.write_all(&piece).await?;
                archive.size += piece.len() as u64;
            }
            Ok(file.flush().await?)
        };
        let result: Result<(), BackupError> = written.await;
        if result.is_err() {
            self.discard(archive).await;
        }
        result.map(|()| archive)
    }

    async fn unpack(&self, archive: Archive, to: &VolumeId) -> Result<VolumeCopy, BackupError> {
        let is_remote = archive.node != self.config.node;
        let local = if is_remote { self.spool(self.read(archive).await?).await? } else { archive };
        let file = File::open(self.path(local.name));
        if is_remote {
            self.discard(local).await;
        }
        let files = io::BufReader::new(zstd::Decoder::new(file?)?);
        Ok(self.config.machines.unpack_volume(Box::new(files), to).await?)
    }

    /// Removes what a broken transfer has left. Blocks.
    pub(crate) fn sweep(&self) -> io::Result<()> {
        let entries = match fs::read_dir(&self.config.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            // The copy of a volume has the time of modification of its original.
            let (entry, now_s) = (entry?, skein_cluster::clock::unix_ms() as i64 / 1_000);
            if now_s - std::os::unix::fs::MetadataExt::ctime(&entry.metadata()?)
                > BACKUP_TIMEOUT.as_secs() as i64
            {
                folder_tree::remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

pub(crate) async fn read_file(path: PathBuf) -> Result<Pieces<'static>, BackupError> {
    Ok(ReaderStream::with_capacity(tokio::fs::File::open(path).await?, 1 << 20).err_into().boxed())
}
