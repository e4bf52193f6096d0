//! The files of a store, as the node of a volume reaches them.

use std::time::Duration;

use bytes::Bytes;
use skein_cluster::backhaul::Backhaul;
use skein_model::wire::Query;
use skein_model::{NodeNumber, codec};

use crate::directory::{Action, DirectoryAnswer, DirectoryCall, Found, PIECE_BYTES};
use crate::error::BackupError;
use crate::requests::ask_patiently;
use crate::store::Store;

/// A piece needs about 0.3 Mbit/s.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone)]
pub(crate) enum Files {
    Bucket(Store),
    Directory(Directory),
}

#[derive(Clone)]
pub(crate) struct Directory {
    pub(crate) location: String,
    /// `None` if this node has it.
    pub(crate) keeper: Option<(Backhaul, NodeNumber)>,
}

impl Directory {
    pub(crate) async fn call(&self, path: &str, action: Action) -> Result<Found, BackupError> {
        let call = DirectoryCall { location: self.location.clone(), path: path.to_owned(), action };
        let Some((backhaul, node)) = &self.keeper else { return call.carry_out().await };
        let answer =
            ask_patiently(backhaul, *node, Query::BackupDirectory(codec::encode(&call)), CALL_TIMEOUT).await;
        let answer =
            answer.map_err(|error| BackupError::Store { location: call.location, reason: error.to_string() });
        codec::decode::<DirectoryAnswer>(&answer?)?.0
    }
}

impl Files {
    /// The names and sizes of the files below a directory.
    pub(super) async fn list(&self, path: &str) -> Result<Vec<(String, u64)>, BackupError> {
        match self {
            Self::Directory(directory) => Ok(directory.call(path, Action::List).await?.files),
            Self::Bucket(store) => {
                let objects = store.list(path).await?.into_iter();
                Ok(objects
                    .filter_map(|object| Some((object.location.filename()?.to_owned(), object.size)))
                    .collect())
            }
        }
    }

    pub(super) async fn get(&self, path: &str) -> Result<Option<Bytes>, BackupError> {
        let directory = match self {
            Self::Bucket(store) => return store.get(&path.into()).await,
            Self::Directory(directory) => directory,
        };
        let mut all = Vec::new();
        while let Some(piece) = directory.call(path, Action::Read { offset: all.len() as u64 }).await?.bytes {
            all.extend_from_slice(&piece);
            if piece.len() < PIECE_BYTES {
                return Ok(Some(all.into()));
            }
        }
        Ok(None)
    }

    pub(super) async fn put(
        &self,
        path: &str,
        all: Vec<u8>,
        may_take_reserve: bool,
    ) -> Result<(), BackupError> {
        let directory = match self {
            Self::Bucket(store) => return store.put(path, all).await,
            Self::Directory(directory) => directory,
        };
        let all = Bytes::from(all);
        let size = all.len() as u64;
        for (piece, offset) in all.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
            directory
                .call(path, Action::Write { offset, bytes: all.slice_ref(piece), size, may_take_reserve })
                .await?;
        }
        Ok(())
    }

    pub(super) async fn delete(&self, path: &str) -> Result<(), BackupError> {
        match self {
            Self::Bucket(store) => store.delete(&path.into()).await,
            Self::Directory(directory) => directory.call(path, Action::Delete).await.map(drop),
        }
    }
}
