//! The files of repositories in a directory of a server. The node that has the directory also works on it for the others.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use folder_tree::{Disk, sync_names};
use serde::{Deserialize, Serialize};
use skein_model::codec;
use tokio::task::spawn_blocking;

use crate::error::BackupError;

/// The most that one call reads or writes.
pub(crate) const PIECE_BYTES: usize = 4 << 20;
/// A file that was not written for this long belongs to no upload that is under way.
const ABANDONED: Duration = Duration::from_secs(3_600);

/// Each call can be repeated.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DirectoryCall {
    pub(crate) location: String,
    pub(crate) path: String,
    pub(crate) action: Action,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Action {
    List,
    Read {
        offset: u64,
    },
    /// The file appears when it has `size` bytes.
    Write {
        offset: u64,
        bytes: Bytes,
        size: u64,
        may_take_reserve: bool,
    },
    Delete,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Found {
    /// The names and sizes of the files at any depth.
    pub(crate) files: Vec<(String, u64)>,
    /// `None` if there is no such file.
    pub(crate) bytes: Option<Bytes>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DirectoryAnswer(pub(crate) Result<Found, BackupError>);

skein_model::formats! {
    DirectoryCall: "call on a directory of backups",
    DirectoryAnswer: "answer about a directory of backups",
}

/// Answers [`Query::BackupDirectory`](skein_model::wire::Query::BackupDirectory).
pub async fn answer_directory_call(call: Vec<u8>) -> Bytes {
    let result = async { codec::decode::<DirectoryCall>(&call)?.carry_out().await };
    codec::encode(&DirectoryAnswer(result.await)).into()
}

impl DirectoryCall {
    pub(crate) async fn carry_out(self) -> Result<Found, BackupError> {
        let location = self.location.clone();
        let result = spawn_blocking(move || self.work()).await?;
        result.map_err(|error| BackupError::Store { location, reason: error.to_string() })
    }

    fn work(self) -> io::Result<Found> {
        // A store that is missing must not look like one whose files are.
        let disk = Disk::at(self.location.as_ref())?;
        let path = Path::new(&self.location).join(&self.path);
        let mut found = Found::default();
        match self.action {
            Action::List => visit_files(&path, &mut |path, file| {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                found.files.push((name.into_owned(), file.len()));
                Ok(())
            })?,
            Action::Read { offset } => found.bytes = unless_missing(read(&path, offset))?,
            Action::Write { offset, bytes, size, may_take_reserve } => {
                if offset == 0 && !may_take_reserve {
                    disk.check_room(size)?;
                }
                write(&path, offset, &bytes, size)?;
            }
            Action::Delete => {
                // An index must not return after a power loss, when its packs are gone.
                if unless_missing(fs::remove_file(&path))?.is_some() {
                    path.parent().map_or(Ok(()), sync_names)?;
                }
            }
        }
        Ok(found)
    }
}

pub(crate) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn read(path: &Path, offset: u64) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(PIECE_BYTES as u64).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// Writes a piece of a file. After the last one, the file is on the disk and has its name.
pub(crate) fn write(path: &Path, offset: u64, bytes: &[u8], size: u64) -> io::Result<()> {
    // `object_store` gives unfinished files such names too.
    let unfinished = PathBuf::from(format!("{}#0", path.display()));
    let directory = path.parent().unwrap_or(path);
    create_directories(directory)?;
    let is_first = offset == 0;
    let file = match File::options().write(true).create(is_first).truncate(is_first).open(&unfinished) {
        // The answer to the last piece was lost.
        Err(error) if error.kind() == io::ErrorKind::NotFound && path.exists() => return Ok(()),
        file => file?,
    };
    if let Err(error) = file.write_all_at(bytes, offset).and_then(|()| file.sync_all()) {
        return fs::remove_file(&unfinished).and(Err(error));
    }
    if offset + bytes.len() as u64 == size {
        fs::rename(&unfinished, path)?;
        sync_names(directory)?;
    }
    Ok(())
}

fn create_directories(directory: &Path) -> io::Result<()> {
    let missing = directory.ancestors().take_while(|directory| !directory.exists()).count();
    std::os::unix::fs::DirBuilderExt::mode(fs::DirBuilder::new().recursive(true), 0o700).create(directory)?;
    directory.ancestors().skip(1).take(missing).try_for_each(sync_names)
}

fn visit_files(
    directory: &Path,
    visit: &mut dyn FnMut(&Path, &fs::Metadata) -> io::Result<()>,
) -> io::Result<()> {
    for entry in unless_missing(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        match unless_missing(entry.metadata())? {
            Some(file) if file.is_dir() => visit_files(&entry.path(), visit)?,
            Some(file) => visit(&entry.path(), &file)?,
            None => {}
        }
    }
    Ok(())
}

/// Removes the unfinished files that a crash has left. Blocks.
pub(crate) fn remove_abandoned(directory: &Path) -> io::Result<()> {
    visit_files(directory, &mut |path, file| {
        let number = path.to_str().and_then(|path| path.rsplit_once('#')?.1.parse::<u32>().ok());
        if number.is_some() && file.modified()?.elapsed().is_ok_and(|age| age > ABANDONED) {
            fs::remove_file(path)?;
        }
        Ok(())
    })
}
