//! Opens the cluster store's file and its mark.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use skein_model::{NodeNumber, Random as _};
use tokio::task::spawn_blocking;
use ulid::Ulid;

use super::ClusterStoreError;
use super::disk::{Disk, DiskError, Meta, set_meta};
use super::log::{Log, VOTE, last_below};
use super::mark::{Confirmed, Mark};
use super::state_machine::StateMachine;
use skein_clock as clock;
use skein_entropy::Entropy;

/// The number of the node that the file belongs to.
const OWNER: Meta<u32> = Meta::new("node");
/// The id that the file got when it was created.
const FILE_ID: Meta<Ulid> = Meta::new("file");

/// Opens or creates the cluster store of `node`.
pub(super) async fn open(path: PathBuf, node: NodeNumber) -> Result<(Log, StateMachine), ClusterStoreError> {
    let (disk, state_machine) = on_thread(&path, move |path| load(path, node)).await?;
    let file = file_id(&disk, node).await.map_err(|error| failed(&path, error))?;
    let applied = state_machine.watch_applied();
    let opened = Arc::clone(&disk);
    let facts = Arc::clone(&applied.borrow());
    let mark = on_thread(&path, move |path| {
        let vote = opened.meta(&VOTE).map_err(|error| failed(path, error))?.unwrap_or_default();
        let last = last_below(&opened, u64::MAX).map_err(|error| failed(path, error))?.max(facts.last());
        let alone = facts.state.nodes().nth(1).is_none();
        Mark::open(path, Confirmed { file, vote, last, alone })
            .map_err(|error| ClusterStoreError::Start(error.to_string()))
    });
    Ok((Log { disk, own: node.0, mark: mark.await?, applied }, state_machine))
}

async fn on_thread<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> Result<T, ClusterStoreError> + Send + 'static,
) -> Result<T, ClusterStoreError> {
    let path = path.to_owned();
    let done = spawn_blocking(move || work(&path)).await;
    done.map_err(|error| ClusterStoreError::Start(error.to_string()))?
}

fn failed(path: &Path, reason: impl ToString) -> ClusterStoreError {
    ClusterStoreError::Open { path: path.to_owned(), reason: reason.to_string() }
}

/// Opens the file and reads the facts. This blocks.
pub(super) fn load(path: &Path, node: NodeNumber) -> Result<(Arc<Disk>, StateMachine), ClusterStoreError> {
    let disk = Disk::open(path).map_err(|error| {
        if matches!(error, redb::Error::DatabaseAlreadyOpen) {
            ClusterStoreError::InUse(path.to_owned())
        } else {
            failed(path, error)
        }
    });
    let disk = Arc::new(disk?);
    let owner: Option<u32> = disk.meta(&OWNER).map_err(|error| failed(path, error))?;
    if let Some(owner) = owner.filter(|owner| *owner != node.0) {
        return Err(ClusterStoreError::OtherNode { path: path.to_owned(), owner: NodeNumber(owner), node });
    }
    let state_machine = StateMachine::load(Arc::clone(&disk)).map_err(|error| failed(path, error))?;
    Ok((disk, state_machine))
}

/// Returns the file's id. A new file first gets one, and the number of its node.
async fn file_id(disk: &Disk, node: NodeNumber) -> Result<Ulid, DiskError> {
    if let Some(file_id) = disk.meta(&FILE_ID)? {
        return Ok(file_id);
    }
    let file_id = Ulid::from_parts(clock::unix_ms(), u128::from(Entropy::default().next_u64()));
    let written = disk.write_synced(move |transaction| {
        set_meta(transaction, &OWNER, &node.0)?;
        set_meta(transaction, &FILE_ID, &file_id)
    });
    written.await.map(|()| file_id)
}
