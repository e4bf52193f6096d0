//! A file without a name that holds a request body which is too large for memory. The system frees it when it is
//! closed, also if the node is killed. All calls of the file system run on Tokio's threads for blocking work.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::body::storage::BodyStorage;

/// The bytes of one read.
const READ_SIZE: u64 = 64 << 10;
/// Bodies leave a fifth of the disk free, or this many bytes of a large one. The cluster store and volumes share the
/// disk.
const MAX_RESERVE: u64 = 4 << 30;

/// Returns the file and its new length.
type WriteInProgress = JoinHandle<io::Result<(Arc<File>, u64)>>;

/// The beginning of a body, in a file.
#[derive(Debug, Default)]
pub(super) struct Spool {
    /// `None` until the first write is complete.
    file: Option<Arc<File>>,
    /// The bytes of all complete writes.
    length: u64,
    writing: Option<WriteInProgress>,
    /// The chunk of the last write. A reader that keeps up with the client takes it from here.
    last_chunk: Bytes,
    /// The read in progress, and its position.
    reading: Option<(u64, JoinHandle<io::Result<Bytes>>)>,
}

/// A chunk that could not be written.
#[derive(Debug)]
pub(super) struct Unwritten {
    pub(super) chunk: Bytes,
    pub(super) error: io::Error,
}

impl Spool {
    pub(super) fn len(&self) -> u64 {
        self.length
    }

    /// Whether a reader at `position` needs nothing more of the file.
    pub(super) fn is_read_at(&self, position: u64) -> bool {
        self.writing.is_none() && position >= self.length
    }

    /// Starts to append the chunks of `earlier` and then `chunk`. No other write may be in progress.
    pub(super) fn append(&mut self, storage: &Arc<BodyStorage>, mut earlier: Vec<Bytes>, chunk: Bytes) {
        let storage = Arc::clone(storage);
        let file = self.file.clone();
        let mut length = self.length;
        earlier.push(chunk.clone());
        self.last_chunk = chunk;
        self.writing = Some(spawn_blocking(move || {
            let file = file.map_or_else(|| create(&storage.spool_dir), Ok)?;
            check_room(&file)?;
            for chunk in earlier {
                file.write_all_at(&chunk, length)?;
                length += chunk.len() as u64;
            }
            Ok((file, length))
        }));
    }

    /// Waits for the write in progress, if there is one.
    pub(super) fn poll_written(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Unwritten>> {
        let Some(writing) = &mut self.writing else { return Poll::Ready(Ok(())) };
        let written = ready!(Pin::new(writing).poll(cx)).unwrap_or_else(|error| Err(error.into()));
        self.writing = None;
        Poll::Ready(match written {
            Ok((file, length)) => {
                self.file = Some(file);
                self.length = length;
                Ok(())
            }
            Err(error) => Err(Unwritten { chunk: std::mem::take(&mut self.last_chunk), error }),
        })
    }

    /// Reads bytes from `position` on, which must be less than [`Self::len`]. No write may be in progress.
    pub(super) fn poll_read(&mut self, position: u64, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let left = self.length - position;
        if left == self.last_chunk.len() as u64 {
            return Poll::Ready(Ok(std::mem::take(&mut self.last_chunk)));
        }
        let Some(file) = &self.file else { return Poll::Ready(Err(io::ErrorKind::NotFound.into())) };
        self.reading.take_if(|(earlier, _)| *earlier != position);
        let (_, reading) = self.reading.get_or_insert_with(|| {
            let file = Arc::clone(file);
            let mut bytes = vec![0; left.min(READ_SIZE) as usize];
            (
                position,
                spawn_blocking(move || file.read_exact_at(&mut bytes, position).map(|()| bytes.into())),
            )
        });
        let read = ready!(Pin::new(reading).poll(cx)).unwrap_or_else(|error| Err(error.into()));
        self.reading = None;
        Poll::Ready(read)
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        // Closing the file frees its blocks, which takes long for a large one.
        if let (Some(file), Ok(runtime)) = (self.file.take(), Handle::try_current()) {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

fn create(dir: &Path) -> io::Result<Arc<File>> {
    tempfile::tempfile_in(dir).map(Arc::new)
}

/// Fails with [`io::ErrorKind::StorageFull`] if the disk of `file` has no more room than its reserve.
fn check_room(file: &File) -> io::Result<()> {
    let disk = nix::sys::statvfs::fstatvfs(file)?;
    let size = disk.blocks() * disk.fragment_size();
    let free = disk.blocks_available() * disk.fragment_size();
    if has_room(size, free) { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
}

fn has_room(size: u64, free: u64) -> bool {
    free > (size / 5).min(MAX_RESERVE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_leave_a_fifth_of_the_disk_or_4_gib_free() {
        const GIB: u64 = 1 << 30;
        assert!(has_room(10 * GIB, 2 * GIB + 1) && !has_room(10 * GIB, 2 * GIB));
        assert!(has_room(1000 * GIB, 4 * GIB + 1) && !has_room(1000 * GIB, 4 * GIB));
    }
}
