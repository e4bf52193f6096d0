//! Why a release does not begin, and why one fails.

use skein_api_types::releases::LostVolumeJson;
use skein_model::{MachineId, NodeName, ProcessGroup, RegionCode, VolumeId};

use crate::fleet::FleetError;
use crate::health::Unhealthy;
use crate::history::UnreadableRelease;
use crate::placement::PlacementError;

/// Why a change is refused. Nothing has changed then.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("the app has no complete release; deploy it first")]
    NoRelease,
    #[error("there is no such complete release to return to; see `skein releases -a APP`")]
    NoEarlierRelease,
    #[error("the app has no process group {name}; it has {known}")]
    UnknownGroup { name: ProcessGroup, known: String },
    #[error("no deploy has made a Machine {0} of this app; see `skein machines list -a APP`")]
    UnknownMachine(MachineId),
    #[error("these options leave no Machine to deploy; see `skein machines list -a APP`")]
    EmptyScope,
    #[error("the current release is partial; deploy it to all Machines, or roll it back first")]
    Partial,
    #[error("an app may have at most {most} deployed Machines, not {count}")]
    TooManyMachines { count: u64, most: u64 },
    #[error("{total} Machines do not fit into {regions} regions of at most {most}")]
    RegionsTooSmall { total: u32, regions: usize, most: u32 },
    #[error(
        "the strategy {0} starts further Machines, which would lack the volumes of group {1}; use rolling"
    )]
    StrategyWithVolumes(&'static str, ProcessGroup),
    #[error("max_unavailable must be above 0")]
    NoneUnavailable,
    #[error("drain_timeout may be at most {0} s")]
    LongDrain(u64),
    #[error("the configurations of a release may have {0} MiB together")]
    TooLarge(usize),
    #[error("{0}{advice}", advice = if matches!(.0, PlacementError::EmptyRegion { .. }) { ": name regions with --regions" } else { "" })]
    Placement(PlacementError),
    #[error("node {1} has the volume {0} and does not answer; see `skein status`")]
    VolumeAway(VolumeId, NodeName),
    #[error(
        "volume {0} of that release is gone, or belongs to another Machine; with --yes another volume replaces it"
    )]
    VolumeGone(VolumeId),
    #[error("this deploy takes the app off its data: {0}; check [mounts], or confirm it with --yes")]
    TakesVolumes(String),
    #[error("the app has no volume {0}, or a Machine has it; see `skein volumes list -a APP`")]
    VolumeNotFree(VolumeId),
    #[error(
        "name one volume for each mount of a process group, all on one node, and with --process-group if several groups fit"
    )]
    VolumesFitNoGroup,
    #[error(
        "volume {0} is on another node than the Machine; copy it with `skein volumes fork {0} --node {1} -a APP`"
    )]
    VolumeElsewhere(VolumeId, NodeName),
    #[error("Machine {0} mounts no volume with the name {1}")]
    NoSuchMount(MachineId, String),
    #[error("{0}. With --yes the app gets an empty or an older volume instead")]
    VolumeLost(Box<LostVolumeJson>),
    #[error("a node has just been removed; try again")]
    NodesChanged,
    #[error("no Machine of the app can be replaced now; see `skein status -a APP`")]
    NothingToReplace,
    #[error("a rollback to v{to} would leave {loss}; confirm it with --yes{}", way_back(*.harmless))]
    RollbackLoses { to: u32, loss: RollbackLoss, harmless: Option<u32> },
    #[error("{0} has no volume of this app")]
    NothingToMove(NodeName),
    #[error(
        "{1} has no Machine {0} with a volume; a Machine without volumes moves by `skein machines clone`"
    )]
    NoVolumeToMove(MachineId, NodeName),
    #[error("{0} does not answer, so its volumes can't be read")]
    SourceAway(NodeName),
    #[error("until every node is upgraded, {0} has to be drained for a move; see `skein node drain {0}`")]
    NotDrained(NodeName),
    #[error("{0} accepts no Machines; see `skein status`")]
    NotAccepting(NodeName),
    #[error(transparent)]
    Unreadable(#[from] UnreadableRelease),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RollbackLoss {
    #[error("the app without Machines")]
    AllMachines,
    #[error("the volume {} unattached", Vec::from_iter(.0.iter().map(VolumeId::as_str)).join(" and "))]
    Volumes(Vec<VolumeId>),
}

fn way_back(harmless: Option<u32>) -> String {
    match harmless {
        Some(number) => format!(
            ". v{number} is the last release that would not: `skein releases rollback {number} -a APP`"
        ),
        None => ". No earlier release that is kept avoids that".to_owned(),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RolloutError {
    #[error("Machine {id} in {region} {reason}{hint}")]
    Unhealthy { id: MachineId, region: RegionCode, reason: Unhealthy, hint: &'static str },
    #[error("{step}: {error}")]
    Step { step: String, error: FleetError },
    #[error("{0} does not answer")]
    NodeAway(NodeName),
    #[error(
        "it can't be tried without {node}, which has not answered for {seconds} s; `wait_timeout` in [deploy] allows more time"
    )]
    NodeStaysAway { node: NodeName, seconds: u64 },
    #[error("{0} was removed from the cluster meanwhile")]
    NodeRemoved(NodeName),
    #[error("no Machine has tried it: each was stopped before it was healthy")]
    Untried,
    #[error("{what} failed; {reason}")]
    CommandFailed { what: String, reason: String },
    #[error("{what} was ended after {seconds} s; `{key}` in [deploy] gives it more time")]
    CommandLate { what: String, seconds: u64, key: &'static str },
    #[error("the {0} was interrupted")]
    Interrupted(&'static str),
    #[error(
        "Machine {0} uses a directory or a user of its server; fork its volume with `skein volumes fork`, and deploy again"
    )]
    Immovable(MachineId),
    #[error("Machine {0} has got the volume {1} just as its move began; repeat the command")]
    MountedDuringMove(MachineId, VolumeId),
    #[error("Machine {0} has got other volumes during the move; repeat the command")]
    RemountedDuringMove(MachineId),
    #[error("Machine {0} was started during the move, so the copy may lack data")]
    StartedDuringMove(MachineId),
    #[error(
        "of {0}, the copy has left the cluster; if it has taken writes, only the disk of its server has them"
    )]
    CopyLost(String),
    #[error("the move can be neither finished nor undone, so both volumes stay: {0}. The app has the copy")]
    BothVolumesStay(String),
    #[error("no release that is kept has the configuration of Machine {0}")]
    NoConfig(MachineId),
    #[error("it was cancelled")]
    Cancelled,
    #[error("a step has panicked: {0}")]
    Panicked(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Fleet(#[from] FleetError),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Unreadable(#[from] UnreadableRelease),
}

impl RolloutError {
    /// For `map_err`.
    pub(crate) fn of_step(step: String) -> impl FnOnce(FleetError) -> Self {
        |error| Self::Step { step, error }
    }
}
