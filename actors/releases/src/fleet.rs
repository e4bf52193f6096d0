//! What rollouts and the controller need of a cluster. A node provides it, and so does the simulator.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skein_api_types::releases::GroupMount;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::{Command, Deferred, Facts};
use skein_model::machine::{MachineConfig, MachineJson};
use skein_model::{AppId, MachineId, NodeName, NodeNumber, VolumeId};
use tokio::sync::watch;

use crate::inventory::KnownVolume;
use crate::placement::KnownNode;

/// The time without a network that the copy of a move outlasts, as do the streams of a link.
pub const OUTAGE_TIME: Duration = Duration::from_secs(60);

/// Each has the message of the node that was asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FleetError {
    #[error("{0}")]
    NotFound(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Refused(String),
}

impl FleetError {
    pub fn of_status(status: u16, message: String) -> Self {
        match status {
            404 => Self::NotFound(message),
            503 => Self::Unavailable(message),
            _ => Self::Refused(message),
        }
    }
}

/// The future of a call.
pub trait Reply<T>: Future<Output = Result<T, FleetError>> + Send {}

impl<T, F: Future<Output = Result<T, FleetError>> + Send> Reply<T> for F {}

/// A new Machine, or a new configuration of one.
#[derive(Debug, Clone)]
pub struct Launch {
    /// Only for a new Machine. Its node makes one up if this is empty.
    pub name: String,
    pub config: MachineConfig,
    /// Whether the operator vouches for the configuration.
    pub by_operator: bool,
    pub starts: bool,
    /// An update never lifts a cordon.
    pub is_cordoned: bool,
    pub drain: Option<Duration>,
}

impl Launch {
    /// For a Machine that starts and takes requests.
    pub fn new(config: MachineConfig, by_operator: bool) -> Self {
        Self { name: String::new(), config, by_operator, starts: true, is_cordoned: false, drain: None }
    }
}

/// `drain` is the time for requests in flight, if that is longer than the Machine's `kill_timeout`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Start,
    Stop {
        drain: Option<Duration>,
    },
    /// Starts a Machine that does not run.
    Restart {
        drain: Option<Duration>,
    },
    Cordon,
    Uncordon,
    /// Kills its process. If its node is unreachable, the Machine counts as destroyed, and ends when the node is back.
    Destroy,
}

/// The Machines and volumes of one app, on all nodes.
pub trait Fleet: Clone + Send + Sync + 'static {
    /// Those of nodes that do not answer are as they were last known.
    fn machines(&self) -> impl Reply<Vec<MachineJson>>;
    fn volumes(&self) -> impl Reply<Vec<KnownVolume>>;
    /// The nearest first.
    fn nodes(&self) -> impl Reply<Vec<KnownNode>>;
    fn machine(&self, id: MachineId, node: &NodeName) -> impl Reply<MachineJson>;
    /// Whether edges know that the Machine accepts connections.
    fn is_routed(&self, machine: &MachineJson) -> impl Reply<bool>;
    /// Whether Machines share the ports of their host.
    fn is_portable(&self) -> impl Reply<bool>;
    /// The lines with numbers above `after`.
    fn logs(&self, id: MachineId, node: &NodeName, after: u64) -> impl Reply<Vec<(u64, String)>>;
    /// Returns the Machine if it exists already. Nodes of earlier versions choose another id.
    fn create(&self, id: MachineId, node: &NodeName, launch: Launch) -> impl Reply<MachineJson>;
    fn update(&self, id: MachineId, node: &NodeName, launch: Launch) -> impl Reply<MachineJson>;
    fn order(&self, id: MachineId, node: &NodeName, order: Order) -> impl Reply<()>;
    /// Returns the id, which nodes of earlier versions choose themselves.
    fn create_volume(&self, id: &VolumeId, node: &NodeName, mount: &GroupMount) -> impl Reply<VolumeId>;
    /// Waits until all live edges know the changes so far.
    fn spread(&self) -> impl Reply<()>;
    fn now_ms(&self) -> u64;
    fn random(&self) -> u64;
}

/// What a node knows beside the cluster store's facts.
#[derive(Debug, Clone, Default)]
pub struct LocalStatus {
    pub now_ms: u64,
    pub cluster_view: Arc<ClusterView>,
    pub is_leader: bool,
    pub trusts_cluster_store: bool,
    /// How long ago it was last known to be on the side of the cluster store's quorum.
    pub confirmed_ago: Option<Duration>,
    /// The stored Machines that get no process until the controller has compared them with the cluster store.
    pub held: BTreeSet<MachineId>,
}

/// Work on a node's own Machines and files that belongs to no release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalTask {
    /// Carries it out, unless that has become impossible.
    Deferred(Arc<Deferred>),
    DestroyOrphan(MachineId),
    Start(MachineId),
    /// Starts a standby, unless the nodes answer of which gossip has no news.
    StepIn {
        standby: MachineId,
        silent: Vec<NodeNumber>,
    },
    SetMetadata {
        machine: MachineId,
        key: String,
        value: String,
    },
    Restart(MachineId),
    Stop(MachineId),
    Uncordon(MachineId),
    RemoveFiles(VolumeId),
    /// Removes old snapshots, and what interrupted copies have left.
    Sweep,
}

/// The node on which the driver and the controller run.
pub trait Host: Clone + Send + Sync + 'static {
    type Fleet: Fleet;
    type MachineChange: Send + Sync;

    fn number(&self) -> NodeNumber;
    /// Each with the index of its entry in the cluster store.
    fn facts(&self) -> watch::Receiver<(u64, Arc<Facts>)>;
    fn local_status(&self) -> LocalStatus;
    fn is_alive(&self, node: NodeNumber) -> bool;
    fn own_machines(&self) -> Vec<(AppId, MachineJson)>;
    fn machine_changes(&self) -> watch::Receiver<Self::MachineChange>;
    /// Sleeps for at most `period`.
    fn next_tick(&self, period: Duration) -> tokio::time::Sleep;
    /// Nodes obey it only while `release` is the app's latest, and no other node drives that.
    fn fleet(&self, app: AppId, release: u32) -> Self::Fleet;
    fn propose(&self, command: Command) -> impl Reply<()>;
    /// Waits until this node has all facts that the cluster store has now.
    fn catch_up(&self) -> impl Reply<()>;
    /// The same for the facts that it had when this node started.
    fn catch_up_with_start(&self) -> impl Reply<()> {
        self.catch_up()
    }
    fn copy_volume(
        &self,
        fleet: &Self::Fleet,
        from: &VolumeId,
        to: &VolumeId,
        node: &NodeName,
    ) -> impl Reply<()>;
    /// Sends most of the files for [`Self::copy_volume`] while they are still in use.
    fn send_ahead(&self, from: &VolumeId, to: &VolumeId, node: &NodeName) -> impl Reply<()>;
    /// Gives the original of a move the files that its copy has now.
    fn copy_back(&self, original: &VolumeId, copy: &VolumeId) -> impl Reply<()>;
    /// The volume's node refuses this while a Machine has the volume.
    fn destroy_volume(&self, fleet: &Self::Fleet, id: &VolumeId) -> impl Reply<()>;
    fn lift_hold(&self, machine: MachineId);
    fn perform(&self, local_task: LocalTask) -> impl Reply<()>;

    fn current_facts(&self) -> Arc<Facts> {
        Arc::clone(&self.facts().borrow().1)
    }
}
