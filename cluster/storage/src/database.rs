//! redb databases that survive a full disk.
//!
//! After a failed write, redb closes the database for good. Writes therefore wait until the disk
//! has room. A wait inside redb can block readers, so callers check `DiskSpace` before they begin a
//! transaction; a write waits inside redb only if the disk fills up after that check.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redb::backends::FileBackend;
use redb::{BackendError, Database, DatabaseError, StorageBackend};
use skein_model::node_faults::DiskFaults;
use tokio::sync::watch;

use skein_clock as clock;
use skein_cluster::metrics::Durations;

/// The free space, in bytes, below which a disk counts as full. A transaction writes some tens of
/// kilobytes.
pub const MIN_FREE_SPACE: u64 = 512 << 10;
/// The interval at which a full disk is checked again.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the number of bytes that this process can still write to the file system of `path`.
pub fn free_space(path: &Path) -> io::Result<u64> {
    let stats = nix::sys::statvfs::statvfs(path)?;
    // Some blocks are reserved for root.
    let blocks =
        if nix::unistd::geteuid().is_root() { stats.blocks_free() } else { stats.blocks_available() };
    Ok(blocks.saturating_mul(stats.fragment_size()))
}

/// The file with which a node holds back space for its databases.
pub fn reserve_file(data_dir: &Path) -> PathBuf {
    data_dir.join("reserve")
}

/// Deletes the [`reserve_file`] if the disk is full. Returns whether space was released.
pub fn release_reserve(data_dir: &Path) -> io::Result<bool> {
    if free_space(data_dir)? >= MIN_FREE_SPACE {
        return Ok(false);
    }
    match std::fs::remove_file(reserve_file(data_dir)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a write failed because the disk or a quota is full.
pub fn is_full(error: &io::Error) -> bool {
    [ErrorKind::StorageFull, ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Tracks whether the disk of a file has room. Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct DiskSpace(Arc<DiskState>);

#[derive(Debug)]
struct DiskState {
    path: PathBuf,
    full: watch::Sender<bool>,
    /// Whether the disk was full at any time since the last [`DiskSpace::clear_was_full`].
    was_full: AtomicBool,
    closing: AtomicBool,
    /// Whether the disk counts as full, because `skein chaos` injects that fault.
    fault_full: AtomicBool,
    /// The injected delay of each sync, in milliseconds.
    fault_delay_ms: AtomicU64,
    /// How long each sync took.
    syncs: Durations,
}

impl DiskSpace {
    /// Tracks the disk of the file at `path`.
    pub(crate) fn new(path: &Path) -> Self {
        Self(Arc::new(DiskState {
            path: path.to_owned(),
            full: watch::Sender::new(false),
            was_full: false.into(),
            closing: false.into(),
            fault_full: false.into(),
            fault_delay_ms: 0.into(),
            syncs: Durations::default(),
        }))
    }

    /// Replaces the injected faults of the disk.
    pub(crate) fn set_faults(&self, faults: DiskFaults) {
        self.0.fault_delay_ms.store(faults.delay_ms, Ordering::Relaxed);
        if self.0.fault_full.swap(faults.full, Ordering::Relaxed) != faults.full {
            // The check updates `full`, so that its watchers learn of the fault even if nothing is written.
            self.has_room();
        }
    }

    /// How long each sync of the file took.
    pub(crate) fn syncs(&self) -> &Durations {
        &self.0.syncs
    }

    /// Watches whether the disk is full, as of the last check or write.
    pub(crate) fn watch_full(&self) -> watch::Receiver<bool> {
        self.0.full.subscribe()
    }

    /// Checks now whether the disk has room.
    pub(crate) fn has_room(&self) -> bool {
        // If the free space is unknown, the write itself reports a full disk.
        let full = self.0.fault_full.load(Ordering::Relaxed)
            || free_space(&self.0.path).is_ok_and(|free| free < MIN_FREE_SPACE);
        self.set_full(full);
        !full
    }

    /// Whether the disk is full. Checks again only if the disk was full at the last check.
    pub(crate) fn is_full(&self) -> bool {
        let full = *self.0.full.borrow();
        full && !self.has_room()
    }

    /// Whether the disk is full or was full since the last [`Self::clear_was_full`].
    pub(crate) fn was_full(&self) -> bool {
        self.0.was_full.load(Ordering::Acquire)
    }

    /// Resets [`Self::was_full`] after the work that waited for the disk is done.
    pub(crate) fn clear_was_full(&self) {
        self.0.was_full.store(false, Ordering::Release);
        if *self.0.full.borrow() {
            self.0.was_full.store(true, Ordering::Release);
        }
    }

    fn set_full(&self, full: bool) {
        if full {
            self.0.was_full.store(true, Ordering::Release);
        }
        let changed = self.0.full.send_if_modified(|current| std::mem::replace(current, full) != full);
        let path = self.0.path.display();
        match (changed, full) {
            (true, true) => {
                tracing::error!(%path, "the disk is full; free some disk space, then the node continues without a restart")
            }
            (true, false) => tracing::info!(%path, "there is room on the disk again"),
            (false, _) => {}
        }
    }

    /// Blocks until the disk has room.
    ///
    /// # Errors
    /// An error after [`Self::stop_waiting`] was called.
    pub(crate) fn wait(&self) -> io::Result<()> {
        while !self.has_room() {
            self.pause()?;
        }
        Ok(())
    }

    fn pause(&self) -> io::Result<()> {
        if self.0.closing.load(Ordering::Acquire) {
            return Err(io::Error::new(
                ErrorKind::StorageFull,
                "the disk is full, and the file is being closed",
            ));
        }
        std::thread::sleep(CHECK_INTERVAL);
        Ok(())
    }

    /// Blocks for the injected delay of a sync.
    fn delay_sync(&self) {
        let delay_ms = self.0.fault_delay_ms.load(Ordering::Relaxed);
        if delay_ms > 0 && !self.0.closing.load(Ordering::Acquire) {
            std::thread::sleep(Duration::from_millis(delay_ms));
        }
    }

    /// Makes all current and future waits for room fail.
    pub(crate) fn stop_waiting(&self) {
        self.0.closing.store(true, Ordering::Release);
    }

    /// Repeats a write until the disk has room for it.
    fn until_written(&self, write: impl Fn() -> Result<(), BackendError>) -> Result<(), BackendError> {
        let mut waited = false;
        loop {
            let counts_as_full = self.0.fault_full.load(Ordering::Relaxed);
            let written =
                if counts_as_full { Err(io::Error::from(ErrorKind::StorageFull).into()) } else { write() };
            match written {
                Err(BackendError::Io(error)) if is_full(&error) => {}
                result => {
                    if waited {
                        self.set_full(false);
                    }
                    return result;
                }
            }
            self.set_full(true);
            waited = true;
            self.pause()?;
        }
    }
}

/// Whether a database exists at `path`. An empty file does not count. A file whose metadata cannot
/// be read counts, so that opening it reports the reason.
pub fn exists(path: &Path) -> bool {
    match std::fs::metadata(path) {
        Ok(file) => file.len() > 0,
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Opens the database in `file`, or creates it if the file is empty. Blocks while the disk is full.
pub(crate) fn open(file: File, cache: usize, disk_space: &DiskSpace) -> Result<Database, DatabaseError> {
    let backend = WaitingFile { file: FileBackend::new(file), disk_space: disk_space.clone() };
    // redb can panic on a damaged file that was opened without the integrity check. The check
    // writes to the file, so it is skipped while the disk is full.
    let check_integrity = disk_space.has_room();
    Database::builder()
        .set_cache_size(cache)
        .set_check_integrity_on_open(check_integrity)
        .create_with_backend(backend)
}

/// A file whose writes wait while the disk is full.
#[derive(Debug)]
struct WaitingFile {
    file: FileBackend,
    disk_space: DiskSpace,
}

impl StorageBackend for WaitingFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.disk_space.until_written(|| self.file.set_len(len))
    }

    /// Not retried: after a failed sync, the kernel may have dropped the unwritten data.
    fn sync_data(&self) -> Result<(), BackendError> {
        let begun = clock::now();
        self.disk_space.delay_sync();
        let synced = self.file.sync_data();
        self.disk_space.syncs().add(clock::now() - begun);
        synced
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.disk_space.until_written(|| self.file.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
