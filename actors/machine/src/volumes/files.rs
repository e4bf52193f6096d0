//! Copies and removes the folders of volumes and snapshots, on threads that may block.

use std::path::Path;
use std::{fs, io};

use folder_tree::unfinished_name;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// Copies a folder, unless `cancel` comes first. The copy is on the disk when this returns. `pause` is dropped
/// as soon as the original may change again. After an error, the caller has to [`remove`] the copy.
pub(crate) async fn copy(
    from: &Path,
    to: &Path,
    cancel: &CancellationToken,
    pause: impl Send + 'static,
) -> io::Result<()> {
    let (from, to, cancel) = (from.to_owned(), to.to_owned(), cancel.child_token());
    // A node that shuts down drops this future, and then waits for the thread.
    let _cancel_on_drop = cancel.clone().drop_guard();
    blocking(move || {
        if let Some(parent) = to.parent() {
            fs::create_dir_all(parent)?;
        }
        let copy = folder_tree::copy(&from, &to, || cancel.is_cancelled())?;
        if cancel.is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        drop(pause);
        copy.finish()
    })
    .await
}

/// Unpacks an archive as a folder, in place of one that an earlier attempt has left. It is on the disk when this returns.
/// After an error, the caller has to [`remove`] it.
pub(crate) async fn unpack(mut archive: Box<dyn io::Read + Send>, to: &Path) -> io::Result<()> {
    remove(to).await?;
    let to = to.to_owned();
    blocking(move || {
        to.parent().map_or(Ok(()), fs::create_dir_all)?;
        folder_tree::unpack(&mut archive, &to)?.finish()
    })
    .await
}

/// Creates an empty folder, which is on the disk when this returns. One that exists is left as it is.
pub(crate) async fn create(folder: &Path) -> io::Result<()> {
    let folder = folder.to_owned();
    blocking(move || {
        fs::create_dir_all(&folder)?;
        // The folder of all volumes may be new as well.
        folder.ancestors().take(3).try_for_each(folder_tree::sync_names)
    })
    .await
}

/// The disk space of a folder, in bytes.
pub(crate) async fn size(folder: &Path) -> io::Result<u64> {
    let folder = folder.to_owned();
    blocking(move || folder_tree::size(&folder)).await
}

/// Removes a folder, and an unfinished copy for it. The folder loses its name first, so that a failure leaves
/// no partial folder under that name.
pub(crate) async fn remove(folder: &Path) -> io::Result<()> {
    let folder = folder.to_owned();
    blocking(move || {
        let unfinished = unfinished_name(&folder);
        folder_tree::remove(&unfinished)?;
        match fs::rename(&folder, &unfinished) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed?,
        }
        folder.parent().map_or(Ok(()), folder_tree::sync_names)?;
        folder_tree::remove(&unfinished)
    })
    .await
}

/// Removes the unfinished copy for a folder, but not the folder.
pub(crate) async fn remove_unfinished(folder: &Path) -> io::Result<()> {
    let unfinished = unfinished_name(folder);
    blocking(move || folder_tree::remove(&unfinished)).await
}

/// The entries of the folder of all volumes or of all snapshots.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// The ids that have a folder.
    pub(crate) finished: Vec<String>,
    /// The ids that have an unfinished copy.
    pub(crate) unfinished: Vec<String>,
}

/// Lists the folder of all volumes or of all snapshots, which need not exist.
pub(crate) async fn list(parent: &Path) -> io::Result<Listing> {
    let parent = parent.to_owned();
    blocking(move || {
        let mut listing = Listing::default();
        let entries = match fs::read_dir(&parent) {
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
