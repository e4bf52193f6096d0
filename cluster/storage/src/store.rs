//! Durable rows of this node, such as the records of its Machines.
//!
//! The store is a redb file with named tables of text keys and encoded values
//! ([`skein_model::codec`]). A write is on the disk when it returns. A row that cannot be read is
//! reported in [`Listing::bad`] and stays on the disk; the other rows stay readable.

use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition, TableError, TableHandle,
    WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_model::codec;
use skein_model::codec::{CodecError, Encoded};
use skein_model::node_faults::DiskFaults;
use tokio::task::spawn_blocking;

use crate::database::{self, DiskSpace};

/// The maximum size of redb's page cache, in bytes.
const CACHE_BYTES: usize = 8 << 20;

/// Why an operation on the store failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has the file open.
    #[error("another node runs in this data directory: it has the store {0}")]
    InUse(PathBuf),
    /// The operating system cannot open the file, for example because the permissions do not allow
    /// it or too many files are open. The content can be intact.
    #[error("cannot open the store {path}: {cause}")]
    Open {
        path: PathBuf,
        /// The error from the operating system.
        cause: io::Error,
    },
    /// The file was opened, but its content cannot be read.
    #[error("the store {path} is damaged: {cause}")]
    Damaged {
        path: PathBuf,
        /// The error from redb.
        cause: Box<DatabaseError>,
    },
    /// The file is missing or empty, and the caller did not allow a new one.
    #[error("the store {0} does not exist")]
    Missing(PathBuf),
    /// The disk is full. A later write can succeed.
    #[error("the disk of {0} is full; free some disk space, then the node continues without a restart")]
    Full(PathBuf),
    #[error("the store failed: {0}")]
    Disk(Box<redb::Error>),
    /// The row's value cannot be decoded: a newer build wrote it, or the disk is damaged.
    #[error("row {key:?} of table {table:?}: {cause}")]
    Row { table: String, key: String, cause: CodecError },
    /// The Tokio runtime is shutting down.
    #[error("the store's work was cancelled")]
    Cancelled,
}

impl StoreError {
    /// Whether the content of the file is lost: the file is missing or damaged. After other errors,
    /// the file can be opened once their cause is removed.
    pub fn is_loss(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Damaged { .. })
    }
}

fn disk_error(error: impl Into<redb::Error>) -> StoreError {
    StoreError::Disk(Box::new(error.into()))
}

/// A row that could not be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadRow {
    pub key: String,
    pub error: CodecError,
}

/// All rows of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing<T> {
    /// Keys and values, ordered by key.
    pub rows: Vec<(String, T)>,
    /// Rows that could not be decoded, ordered by key. They are left unchanged.
    pub bad: Vec<BadRow>,
}

/// Opens or creates a database file and allows only its owner to read it: the file holds secrets of
/// apps, and Machines of other users run on the same host.
pub(crate) fn open_private(path: &Path) -> io::Result<File> {
    let file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    Ok(file)
}

/// A redb file of versioned rows. Clones share it; dropping the last clone closes it.
#[derive(Debug, Clone)]
pub struct Store(Arc<OpenStore>);

#[derive(Debug)]
struct OpenStore {
    database: Database,
    path: PathBuf,
    disk_space: DiskSpace,
}

impl Drop for OpenStore {
    fn drop(&mut self) {
        // Closing the database writes to the file, and this write must not wait for disk space.
        self.disk_space.stop_waiting();
    }
}

impl Store {
    /// Opens or creates the file. This blocks on the disk: call it at the start or outside the
    /// async runtime.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let disk_space = DiskSpace::new(path);
        let file = open_private(path).map_err(|cause| StoreError::Open { path: path.to_owned(), cause })?;
        let database = database::open(file, CACHE_BYTES, &disk_space).map_err(|cause| {
            // redb reports a mismatch if the other process has another version of redb.
            if matches!(cause, DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch) {
                StoreError::InUse(path.to_owned())
            } else {
                StoreError::Damaged { path: path.to_owned(), cause: Box::new(cause) }
            }
        })?;
        Ok(Self(Arc::new(OpenStore { database, path: path.to_owned(), disk_space })))
    }

    /// Opens an existing file.
    ///
    /// # Errors
    /// As [`Self::open`], or [`StoreError::Missing`] if there is no file; no file is created.
    pub fn open_existing(path: &Path) -> Result<Self, StoreError> {
        if database::exists(path) { Self::open(path) } else { Err(StoreError::Missing(path.to_owned())) }
    }

    /// Replaces the injected faults of the disk.
    pub fn set_disk_faults(&self, faults: DiskFaults) {
        self.0.disk_space.set_faults(faults);
    }

    /// Writes a row, which is on the disk when this returns. Dropping the future does not undo the
    /// write.
    ///
    /// # Errors
    /// [`StoreError::Full`] or [`StoreError::Disk`]; the old row, if any, is kept then.
    pub async fn put<T: Encoded + Serialize>(
        &self,
        table: &str,
        key: &str,
        value: &T,
    ) -> Result<(), StoreError> {
        let table = table.to_owned();
        let key = key.to_owned();
        let bytes = codec::encode(value);
        self.blocking(move |store| store.put_bytes(&table, &key, &bytes)).await
    }

    /// Writes and removes rows in one transaction, which is on the disk when this returns. Dropping
    /// the future does not undo it.
    ///
    /// # Errors
    /// [`StoreError::Full`] or [`StoreError::Disk`]; nothing is changed then.
    pub async fn update<T: Encoded + Serialize>(
        &self,
        table: &str,
        put: &[(String, T)],
        delete: Vec<String>,
    ) -> Result<(), StoreError> {
        let table = table.to_owned();
        let put: Vec<_> = put.iter().map(|(key, value)| (key.clone(), codec::encode(value))).collect();
        self.blocking(move |store| store.update_rows(&table, &put, &delete)).await
    }

    /// Returns the row with this key, or `None`.
    ///
    /// # Errors
    /// [`StoreError::Disk`], or [`StoreError::Row`] if the value cannot be decoded.
    pub async fn get<T>(&self, table: &str, key: &str) -> Result<Option<T>, StoreError>
    where
        T: Encoded + DeserializeOwned + Send + 'static,
    {
        let table = table.to_owned();
        let key = key.to_owned();
        self.blocking(move |store| {
            let Some(bytes) = store.get_bytes(&table, &key)? else { return Ok(None) };
            codec::decode(&bytes).map(Some).map_err(|cause| StoreError::Row { table, key, cause })
        })
        .await
    }

    /// Removes a row durably and returns whether it existed.
    pub async fn delete(&self, table: &str, key: &str) -> Result<bool, StoreError> {
        let table = table.to_owned();
        let key = key.to_owned();
        self.blocking(move |store| store.delete_row(&table, &key)).await
    }

    /// Returns all rows of a table; empty if the table does not exist.
    ///
    /// # Errors
    /// [`StoreError::Disk`]. Rows that cannot be decoded are returned in [`Listing::bad`].
    pub async fn list<T>(&self, table: &str) -> Result<Listing<T>, StoreError>
    where
        T: Encoded + DeserializeOwned + Send + 'static,
    {
        let table = table.to_owned();
        self.blocking(move |store| store.list_rows(&table)).await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        spawn_blocking(move || work(&store)).await.map_err(|_| StoreError::Cancelled)?
    }

    /// Begins a write transaction. Fails at once while the disk is full, because callers wait for
    /// the result.
    fn begin_write(&self) -> Result<WriteTransaction, StoreError> {
        if !self.0.disk_space.has_room() {
            return Err(StoreError::Full(self.0.path.clone()));
        }
        self.0.database.begin_write().map_err(disk_error)
    }

    fn put_bytes(&self, table: &str, key: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let transaction = self.begin_write()?;
        transaction
            .open_table(definition(table))
            .map_err(disk_error)?
            .insert(key, bytes)
            .map_err(disk_error)?;
        transaction.commit().map_err(disk_error)
    }

    fn update_rows(
        &self,
        table: &str,
        put: &[(String, Vec<u8>)],
        delete: &[String],
    ) -> Result<(), StoreError> {
        let transaction = self.begin_write()?;
        {
            let mut table = transaction.open_table(definition(table)).map_err(disk_error)?;
            for (key, bytes) in put {
                table.insert(key.as_str(), bytes.as_slice()).map_err(disk_error)?;
            }
            for key in delete {
                table.remove(key.as_str()).map_err(disk_error)?;
            }
        }
        transaction.commit().map_err(disk_error)
    }

    fn get_bytes(&self, table: &str, key: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let transaction = self.0.database.begin_read().map_err(disk_error)?;
        let table = match transaction.open_table(definition(table)) {
            Ok(table) => table,
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            Err(error) => return Err(disk_error(error)),
        };
        Ok(table.get(key).map_err(disk_error)?.map(|row| row.value().to_vec()))
    }

    fn delete_row(&self, table: &str, key: &str) -> Result<bool, StoreError> {
        let transaction = self.begin_write()?;
        let removed = transaction
            .open_table(definition(table))
            .map_err(disk_error)?
            .remove(key)
            .map_err(disk_error)?
            .is_some();
        transaction.commit().map_err(disk_error)?;
        Ok(removed)
    }

    fn list_rows<T: Encoded + DeserializeOwned>(&self, table: &str) -> Result<Listing<T>, StoreError> {
        let mut listing = Listing { rows: Vec::new(), bad: Vec::new() };
        let transaction = self.0.database.begin_read().map_err(disk_error)?;
        let table = match transaction.open_table(definition(table)) {
            Ok(table) => table,
            Err(TableError::TableDoesNotExist(_)) => return Ok(listing),
            Err(error) => return Err(disk_error(error)),
        };
        for row in table.iter().map_err(disk_error)? {
            let (key, value) = row.map_err(disk_error)?;
            let key = key.value().to_owned();
            match codec::decode(value.value()) {
                Ok(value) => listing.rows.push((key, value)),
                Err(error) => {
                    tracing::warn!(table = table.name(), key, %error, "a stored row cannot be read; it is skipped");
                    listing.bad.push(BadRow { key, error });
                }
            }
        }
        Ok(listing)
    }
}

fn definition(table: &str) -> TableDefinition<'_, &'static str, &'static [u8]> {
    TableDefinition::new(table)
}

#[cfg(test)]
mod tests;
