//! Why an operation of the control plane has failed.

use skein_api_types::address_check::AddressMismatch;
use skein_backups::BackupError;
use skein_images::ImageError;
use skein_machine::MachineError;
use skein_machine::validate::InvalidConfig;
use skein_model::facts::Refusal;
use skein_model::id::InvalidId;
use skein_model::region::UnknownRegion;
use skein_model::{AppName, MachineId, NodeLabel, NodeName, ProcessGroup, RegionCode, VolumeId, VolumeName};
use skein_releases::TargetError;
use skein_releases::fleet::FleetError;
use skein_releases::placement::PlacementError;
use skein_storage::cluster_store::ProposeError;

use crate::lease::LeaseError;

#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error("{0} not found")]
    NotFound(&'static str),
    #[error("there is no node {name:?}; the nodes are {}", listed(.known))]
    UnknownNode { name: String, known: Vec<NodeName> },
    #[error("{0} is not supported by this version of Skein")]
    Unsupported(&'static str),
    #[error("unique machine name violation, machine ID {0} already exists with name \"{1}\"")]
    NameTaken(MachineId, String),
    #[error("the image {0} is gone; deploy it again")]
    ImageGone(String),
    #[error("the move was undone during the copy")]
    MoveUndone,
    #[error(
        "release v{0} can't be undone any more; `skein releases rollback -a APP` returns to the one before it"
    )]
    ReleaseCommitted(u32),
    #[error(
        "the Machines of {app} have no successors, so {node} stays; to remove it all the same, stop it first. Release v{number} has failed: {reason}"
    )]
    NotEvacuated { node: NodeName, app: AppName, number: u32, reason: String },
    /// Another node has refused the call, with this status of HTTP and this code of the Machines API.
    #[error("{message}")]
    Remote { status: u16, message: String, code: Option<String> },
    #[error("the work ended early: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Silence(#[from] SilenceError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Survey(#[from] FleetError),
    #[error(transparent)]
    Config(#[from] InvalidConfig),
    #[error(transparent)]
    Addresses(#[from] AddressMismatch),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Store(#[from] ProposeError),
    #[error(transparent)]
    Encoding(#[from] serde_json::Error),
}

/// What the caller may not do.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("this needs a token for the whole cluster")]
    NotOperator,
    #[error("this token belongs to another organization")]
    OtherOrg,
    #[error("this app belongs to another organization")]
    AppOfOtherOrg,
    #[error("this token is limited to another app")]
    OtherApp,
    #[error("without a token, a program in a Machine reaches its own app only")]
    NotOwnApp,
    #[error("another node drives the release now, or a later one has begun")]
    NotDriver,
    #[error(
        "the network policy {policy:?} selects Machines by the metadata key {key:?}; changing it needs a token"
    )]
    KeyOfPolicy { policy: String, key: String },
    #[error(
        "app {app} can't have the public port {port} on node {node}; choose another port, or ask the operator to list it in `app_ports` of node.toml"
    )]
    Port { app: AppName, port: u16, node: NodeName },
}

/// A request that is malformed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("{0} is needed")]
    Missing(&'static str),
    #[error("the Machine is in {0} and can't be moved; create one in the other region")]
    OtherRegion(RegionCode),
    #[error("the Machine's name is {0:?} and can't be changed")]
    OtherName(String),
    #[error("both snapshot_id and source_volume_id are given; leave one out")]
    TwoSources,
    #[error("the metadata of group {0} names another process group")]
    OtherGroup(ProcessGroup),
    #[error(transparent)]
    Name(InvalidId),
    #[error(transparent)]
    Region(UnknownRegion),
}

/// What can't be done or known while a node does not answer. Another attempt may succeed.
#[derive(Debug, thiserror::Error)]
pub enum SilenceError {
    #[error("{node} does not answer: {reason}; see `skein status`")]
    NoAnswer { node: NodeLabel, reason: String },
    #[error("{0} does not answer; see `skein status`")]
    Dead(NodeLabel),
    #[error("a node's answer can't be read: {0}")]
    Unreadable(serde_json::Error),
    /// A node that may have the Machine has refused the query for it.
    #[error(transparent)]
    OwnerUnknown(Box<ControlError>),
    #[error("the machine is on no node that answers, but there is no answer from {}; see `skein status`", listed(.0))]
    MachineUnknown(Vec<NodeLabel>),
    #[error(
        "the name \"{name}\" may belong to {holder}; leave the name out, or try again when the node is back or removed"
    )]
    NameUnknown { name: String, holder: String },
    #[error("its node is out of reach, and a configuration of more than {0} bytes can't wait for it")]
    TooLargeToDefer(usize),
    #[error("node {0} has the volume and does not answer")]
    VolumeAway(NodeName),
    #[error("volume {0} can only be destroyed by its node, and {1}")]
    VolumeStays(VolumeId, Box<Self>),
    #[error("the release has begun, but this node lags behind")]
    ReleaseUnknown,
}

/// A volume, or a mount of one, that can't be as requested.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VolumeError {
    #[error("size_gb is {size}, but the maximum is {most}")]
    TooLarge { size: u32, most: u32 },
    #[error("size_gb is {size}: a volume does not shrink, and this one has {current}")]
    Shrinks { size: u32, current: u32 },
    #[error("snapshot_retention is 0, but snapshots are kept for at least 1 day")]
    NoRetention,
    #[error(
        "invalid machine config: mounts: app {app} has no volume {volume:?}; `skein volumes list -a {app}` shows them"
    )]
    Unknown { app: AppName, volume: String },
    #[error(
        "invalid machine config: mounts: volume {id} ({name}) belongs to machine {holder}: each machine needs a volume of its own; `skein volumes create {name} -a {app}` creates one"
    )]
    Taken { app: AppName, id: VolumeId, name: VolumeName, holder: MachineId },
    #[error(
        "invalid machine config: mounts: the volumes are on different nodes; all volumes of a machine must be on the same node"
    )]
    Scattered,
    #[error("a volume of this configuration is on another node; destroy the machine and make one there")]
    OtherNode,
    #[error(
        "the machine was requested in {region}, but its volume is in {at}; create a volume in {region}, or leave the region out"
    )]
    OtherRegion { region: String, at: RegionCode },
}

pub(crate) fn listed(items: &[impl ToString]) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join(", ")
}

impl ControlError {
    pub fn unknown_node<'a>(name: &str, known: impl Iterator<Item = &'a NodeName>) -> Self {
        Self::UnknownNode { name: name.chars().take(80).collect(), known: known.cloned().collect() }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(
            self,
            Self::NotFound(_)
                | Self::UnknownNode { .. }
                | Self::Remote { status: 404, .. }
                | Self::Machine(MachineError::NotFound(_))
                | Self::Backup(BackupError::NotFound(_))
                | Self::Store(ProposeError::Refused(Refusal::NotFound(_)))
        )
    }

    /// Whether another attempt may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        if let Self::Store(error) = self {
            return !matches!(error, ProposeError::Refused(_));
        }
        matches!(
            self,
            Self::Silence(_)
                | Self::Remote { status: 503, .. }
                | Self::Machine(MachineError::Unavailable(_))
                | Self::Backup(BackupError::Store { .. } | BackupError::Unavailable(_))
        )
    }
}

impl From<ControlError> for FleetError {
    fn from(error: ControlError) -> Self {
        if error.is_not_found() {
            Self::NotFound(error.to_string())
        } else if error.is_transient() {
            Self::Unavailable(error.to_string())
        } else {
            Self::Refused(error.to_string())
        }
    }
}
