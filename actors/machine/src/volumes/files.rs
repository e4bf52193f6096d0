//! Copies and removes the directories of volumes and snapshots, on threads that may block.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use folder_tree::{Anchor, Usage, unfinished_name};
use skein_clock as clock;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// Gives `work` a function that tells whether `cancel` has come, or this future was dropped. A node that shuts down
/// drops it, and then waits for the thread.
pub(crate) async fn cancellable<T: Send + 'static>(
    cancel: &CancellationToken,
    work: impl FnOnce(&dyn Fn() -> bool) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let cancel = cancel.child_token();
    let _cancel_on_drop = cancel.clone().drop_guard();
    blocking(move || work(&|| cancel.is_cancelled())).await
}

/// Makes way for a copy: creates the directory above, and removes what an earlier attempt has left.
pub(crate) async fn prepare(to: &Path) -> io::Result<()> {
    let directory = to.to_owned();
    blocking(move || create_parent(&directory)).await?;
    remove(to).await
}

/// Creates the directory of all volumes or of all snapshots, which only the node may enter, if it is missing.
fn create_parent(directory: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory.parent().unwrap_or(directory))
}

/// Creates an empty directory, which is on the disk when this returns. One that exists is left as it is.
pub(crate) async fn create(directory: &Path) -> io::Result<()> {
    let directory = directory.to_owned();
    blocking(move || {
        create_parent(&directory)?;
        fs::create_dir_all(&directory)?;
        // The directory of all volumes may be new as well.
        directory.ancestors().take(3).try_for_each(folder_tree::sync_names)
    })
    .await
}

/// The disk space of a directory, in bytes.
pub(crate) async fn size(directory: &Path) -> io::Result<u64> {
    let directory = directory.to_owned();
    blocking(move || folder_tree::size(&directory)).await
}

/// A number of bytes and of inodes, and what it has cost to learn them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Measurement {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
    pub(crate) at: Instant,
    pub(crate) took: Duration,
}

/// Measures a directory that may change meanwhile. Blocks.
pub(crate) fn measure(directory: &Path) -> Measurement {
    let at = clock::now();
    let mut usage = Usage::default();
    if let Err(error) = folder_tree::add_usage(directory, &mut usage) {
        tracing::debug!(%error, "only a part of a directory was measured");
    }
    Measurement { bytes: usage.bytes, inodes: usage.inodes, at, took: clock::now() - at }
}

/// Removes a directory, and an unfinished copy for it. The directory loses its name first, so that a failure leaves
/// no partial directory under that name.
pub(crate) async fn remove(directory: &Path) -> io::Result<()> {
    let directory = directory.to_owned();
    blocking(move || {
        let unfinished = unfinished_name(&directory);
        folder_tree::remove(&unfinished)?;
        match fs::rename(&directory, &unfinished) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            // A new name can need space.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                return folder_tree::remove(&directory);
            }
            renamed => renamed?,
        }
        directory.parent().map_or(Ok(()), folder_tree::sync_names)?;
        folder_tree::remove(&unfinished)
    })
    .await
}

/// Removes the unfinished copy for a directory, but not the directory.
pub(crate) async fn remove_unfinished(directory: &Path) -> io::Result<()> {
    let unfinished = unfinished_name(directory);
    blocking(move || folder_tree::remove(&unfinished)).await
}

/// The entries of the directory of all volumes or of all snapshots.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// The ids that have a directory.
    pub(crate) finished: Vec<String>,
    /// The ids that have an unfinished copy.
    pub(crate) unfinished: Vec<String>,
}

/// Lists the directory of all volumes or of all snapshots, which need not exist.
pub(crate) async fn list(data_dir: &Arc<Anchor>, parent: &Path) -> io::Result<Listing> {
    let data_dir = Arc::clone(data_dir);
    let parent = parent.to_owned();
    blocking(move || {
        let mut listing = Listing::default();
        let entries = match data_dir.read_dir(&parent) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(listing),
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            let Some(id) = path.file_stem().and_then(|id| id.to_str()) else { continue };
            if path.extension().is_none() {
                listing.finished.push(id.to_owned());
            } else if path == unfinished_name(&path) {
                listing.unfinished.push(id.to_owned());
            }
        }
        Ok(listing)
    })
    .await
}
