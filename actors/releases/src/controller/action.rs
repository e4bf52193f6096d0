//! What the controller can decide.

use std::collections::BTreeMap;
use std::fmt;

use skein_api_types::releases::Assignment;
use skein_model::facts::{DueRestart, Mounts, ReleasedMachine};
use skein_model::{AppId, MachineId, VolumeId};

use crate::fleet::LocalTask;
use crate::history::UnreadableRelease;
use crate::machine::Role;

/// What an action is about. Each subject has one action at a time, and none waits for another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Machine(MachineId),
    Volume(VolumeId),
    App(AppId),
    Snapshots,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    LocalTask(LocalTask),
    /// Gives the processes of an app the secrets that changed while the node was unreachable.
    Restart(DueRestart, Vec<LocalTask>),
    Repair {
        app: AppId,
        number: u32,
        repairs: Vec<Repair>,
    },
    /// Tells the latest release which Machines the node has, and that none is behind.
    Report {
        app: AppId,
        number: u32,
        machines: BTreeMap<MachineId, ReleasedMachine>,
    },
    /// Tells it which volumes they have.
    ReportMounts {
        app: AppId,
        number: u32,
        mounts: Mounts,
    },
    /// Gives the app its first release. If several nodes try that, the cluster store takes one.
    Adopt(AppId),
    Complain(UnreadableRelease),
}

/// A step of a release that did not reach this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Repair {
    Update { wanted: Assignment, starts: bool },
    Uncordon(Assignment),
    Remove(Assignment, Role),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LocalTask(LocalTask::Deferred(deferred)) => {
                write!(f, "do the deferred work on Machine {}", deferred.machine)
            }
            Self::LocalTask(LocalTask::DestroyOrphan(id)) => {
                write!(f, "destroy Machine {id}, whose app is gone")
            }
            Self::LocalTask(LocalTask::Start(id)) => write!(f, "start Machine {id}"),
            Self::LocalTask(LocalTask::StepIn { standby, .. }) => write!(f, "start the standby {standby}"),
            Self::LocalTask(LocalTask::SetMetadata { machine, key, .. }) => {
                write!(f, "set {key} of Machine {machine}")
            }
            Self::LocalTask(LocalTask::Restart(id)) => write!(f, "restart Machine {id}"),
            Self::LocalTask(LocalTask::Stop(id)) => write!(f, "stop Machine {id}"),
            Self::LocalTask(LocalTask::Uncordon(id)) => write!(f, "uncordon Machine {id}"),
            Self::LocalTask(LocalTask::RemoveFiles(id)) => write!(f, "remove the files of volume {id}"),
            Self::LocalTask(LocalTask::Sweep) => write!(f, "remove old snapshots and copies"),
            Self::Restart(..) => write!(f, "give Machines their secrets"),
            Self::Repair { number, .. } => write!(f, "reconcile Machines with release v{number}"),
            Self::Report { number, .. } => write!(f, "report the Machines of release v{number}"),
            Self::ReportMounts { number, .. } => write!(f, "report the volumes of release v{number}"),
            Self::Adopt(_) => write!(f, "record the first release"),
            Self::Complain(_) => write!(f, "read the releases"),
        }
    }
}
