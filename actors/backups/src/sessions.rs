//! What the two nodes of a transfer keep between its rounds.

use std::collections::BTreeMap;

use folder_tree::{Mirror, Replica};
use skein_locks::Locks;
use skein_machine::VolumeScratch;
use skein_model::{AppId, NodeNumber, VolumeId};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::requests::Original;

#[derive(Default)]
pub(crate) struct Sessions {
    /// By the number of the session.
    pub(crate) sending: Mutex<BTreeMap<u64, Sending>>,
    /// Those of moves, by the id of the copy, each with the number of its release.
    pub(crate) receiving: Mutex<BTreeMap<VolumeId, (u32, Receiving)>>,
    /// Held while rounds are received for a copy.
    pub(crate) turns: Locks<VolumeId>,
}

/// What the other node makes of the rounds.
#[derive(Clone, Copy)]
pub(crate) enum Receiver {
    /// A flat directory, and the tree only after the last round.
    Contents,
    Replica,
}

pub(crate) struct Sending {
    pub(crate) mirror: Mirror,
    pub(crate) app: AppId,
    pub(crate) size: u64,
    pub(crate) idle_since: Instant,
}

pub(crate) struct Receiving {
    pub(crate) number: u64,
    pub(crate) from: NodeNumber,
    pub(crate) original: Original,
    pub(crate) app: AppId,
    pub(crate) copy: VolumeId,
    pub(crate) rounds: u32,
    pub(crate) contents: VolumeScratch,
    /// `None` below format level 6.
    pub(crate) replica: Option<Replica>,
}
