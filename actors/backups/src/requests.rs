//! What nodes ask of each other for backups and for copies of volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_api_types::backups::BackupStore;
use skein_cluster::backhaul::{AskError, Backhaul};
use skein_machine::ExportedMachine;
use skein_model::facts::Volume;
use skein_model::wire::Query;
use skein_model::{AppId, NodeNumber, SnapshotId, VolumeId};

use crate::catalog::{Object, StoredCopy};
use crate::cipher::PublicKey;
use crate::error::BackupError;
use crate::meters::{CopyLabel, Reading};

/// The pauses between the attempts of a query, in seconds. The backhaul finds a detour within them.
pub(crate) const RETRY_PAUSES: [u64; 3] = [1, 2, 5];

/// The pause between further attempts, for work that outlasts an outage.
pub(crate) const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// The files for a new volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Original {
    Volume(VolumeId),
    /// A snapshot, if it belongs to one of these apps.
    Snapshot(SnapshotId, BTreeSet<AppId>),
}

/// A file in the directory for archives of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Archive {
    pub(crate) node: NodeNumber,
    pub(crate) name: u64,
    pub(crate) size: u64,
}

/// The repositories for one key in one store.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Repositories {
    /// A [`BackupStore`] as JSON.
    pub(crate) store: String,
    /// The node that has the store, if that is a directory.
    pub(crate) keeper: NodeNumber,
    pub(crate) key: PublicKey,
}

impl Repositories {
    pub(crate) fn new(store: &BackupStore, keeper: NodeNumber, key: PublicKey) -> Result<Self, BackupError> {
        Ok(Self { store: serde_json::to_string(store)?, keeper, key })
    }
}

/// A volume on its way to another node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) original: VolumeId,
    pub(crate) copy: VolumeId,
}

/// One pass through the files of a transfer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Round {
    /// The rounds of one transfer have the same number.
    pub(crate) session: u64,
    pub(crate) original: Original,
    /// The last round pauses the Machine, and ends with the tree.
    pub(crate) is_last: bool,
}

/// It has no `Debug` output, because it can contain credentials.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Pack(Original),
    /// Packs the node's [`NodeMachines`].
    PackMachines,
    Discard(Archive),
    /// Adds a volume of a backup to the node and to the cluster store.
    AddVolume(Volume, Archive),
    AddMachine(ExportedMachine),
    /// Begins work that can outlast a query, under a number. This and the following ones are from format level 4.
    Begin(u64, Box<Request>),
    Await(u64),
    /// Gets the files of a volume from its node, while they are still in use there.
    FetchAhead(Transfer),
    PackAhead(Transfer),
    /// Packs what has changed since then.
    PackRest(Transfer),
    /// Adds a snapshot to the repository of a volume.
    Save {
        repositories: Repositories,
        volume: VolumeId,
        backup: String,
        parent: Option<StoredCopy>,
    },
    /// Adds a volume to the node and to the cluster store. Only the node of the original needs no password.
    Load {
        repositories: Repositories,
        copy: StoredCopy,
        password: Option<String>,
        volume: Volume,
    },
    Prune {
        repositories: Repositories,
        volume: VolumeId,
        needed: Vec<StoredCopy>,
        released: Vec<StoredCopy>,
    },
    /// The repository of this copy is damaged, and must get no further ones.
    Retire(StoredCopy),
    /// Opens a stream. This and the following ones are from format level 5.
    SendRound(Round),
    CloseStream(u64),
    /// As [`Self::FetchAhead`], in rounds.
    ReceiveAhead(Transfer),
    /// Replaces the files of the original by those of its copy.
    ReceiveBack(Transfer),
    /// As [`Self::AddVolume`], from a stream.
    AddStreamedVolume {
        volume: Volume,
        node: NodeNumber,
        stream: u64,
    },
    /// Asks for the progress of the copies that the node receives.
    Copies,
    /// Creates the directory of the plan's store.
    CreateStore,
    /// As [`Self::SendRound`], for a [`Replica`](folder_tree::Replica). From format level 6.
    SendTree(Round),
}

/// The first two are encoded like the `Option` that nodes of format level 3 send.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Done,
    Packed(Archive),
    Saved(Object),
    UnderWay,
    Stream(u64),
    Copies(Vec<(CopyLabel, Reading)>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Answer(pub(crate) Result<Outcome, BackupError>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeMachines(pub(crate) Vec<ExportedMachine>);

skein_model::formats! {
    Request: "request about an archive",
    Answer: "answer about an archive",
    NodeMachines: "list of a node's Machines",
}

/// For a query that can be repeated, so that hours of work survive a link that breaks.
pub(crate) async fn ask_patiently(
    backhaul: &Backhaul,
    node: NodeNumber,
    query: Query,
    timeout: Duration,
) -> Result<Bytes, AskError> {
    for pause in RETRY_PAUSES {
        match backhaul.ask(node, query.clone(), timeout).await {
            Ok(answer) => return Ok(answer),
            Err(error) => tracing::debug!(%error, "a query about backups is repeated"),
        }
        tokio::time::sleep(Duration::from_secs(pause)).await;
    }
    backhaul.ask(node, query, timeout).await
}

#[cfg(test)]
mod tests {
    use skein_model::codec::encode;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct AnswerOfLevel3(Result<Option<Archive>, BackupError>);

    skein_model::formats! { AnswerOfLevel3: "earlier answer", }

    #[test]
    fn nodes_of_level_3_read_the_answers_to_their_requests() {
        let archive = Archive { node: NodeNumber(1), name: 2, size: 3 };
        assert_eq!(encode(&Answer(Ok(Outcome::Done))), encode(&AnswerOfLevel3(Ok(None))));
        assert_eq!(encode(&Answer(Ok(Outcome::Packed(archive)))), encode(&AnswerOfLevel3(Ok(Some(archive)))));
    }
}
