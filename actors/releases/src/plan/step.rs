//! The steps of a plan.

use std::fmt;

use serde::Serialize;
use skein_api_types::releases::Assignment;
use skein_model::{MachineId, ProcessGroup};

use crate::machine::Role;

/// Steps that run at the same time. A stage begins when the one before it has succeeded.
pub type Stage = Vec<Step>;

/// A step that starts a process succeeds when the Machine is healthy. A step for a Machine whose node is unreachable is
/// skipped, and left to that node's controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum Step {
    Create {
        /// A temporary Machine gets another id, and is like this one.
        #[serde(skip)]
        id: MachineId,
        group: ProcessGroup,
        region: String,
        role: Role,
        is_cordoned: bool,
    },
    Update {
        id: MachineId,
        group: ProcessGroup,
        region: String,
    },
    /// For a Machine that an interrupted run has created or updated.
    Verify {
        id: MachineId,
        group: ProcessGroup,
    },
    Restart {
        id: MachineId,
    },
    Stop {
        id: MachineId,
    },
    /// Uncordons the new Machines and the surge Machines that are healthy.
    Open,
    /// Stops and destroys a Machine. It can't fail the release.
    Remove {
        id: MachineId,
        region: String,
    },
    /// The same for all Machines with this role.
    RemoveAll {
        role: Role,
    },
}

impl Step {
    pub(super) fn create(machine: &Assignment, role: Role, is_cordoned: bool) -> Self {
        Self::Create {
            id: machine.id,
            group: machine.group.clone(),
            region: machine.region.clone(),
            role,
            is_cordoned,
        }
    }

    pub(super) fn verify(machine: &Assignment) -> Self {
        Self::Verify { id: machine.id, group: machine.group.clone() }
    }

    pub(super) fn remove(machine: &Assignment) -> Self {
        Self::Remove { id: machine.id, region: machine.region.clone() }
    }

    /// The existing Machine that the step is about.
    pub(crate) fn machine(&self) -> Option<MachineId> {
        match self {
            Self::Update { id, .. }
            | Self::Verify { id, .. }
            | Self::Restart { id }
            | Self::Stop { id }
            | Self::Remove { id, .. } => Some(*id),
            Self::Create { .. } | Self::Open | Self::RemoveAll { .. } => None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { group, region, role, is_cordoned, .. } => {
                let state = if *is_cordoned { "cordoned " } else { "" };
                write!(f, "create a {state}{} of group {group} in {region}", role.name())
            }
            Self::Update { id, group, region } => {
                write!(f, "update Machine {id} of group {group} in {region}")
            }
            Self::Verify { id, group } => write!(f, "wait for Machine {id} of group {group}"),
            Self::Restart { id } => write!(f, "restart Machine {id}"),
            Self::Stop { id } => write!(f, "stop Machine {id}"),
            Self::Open => write!(f, "send requests to the new Machines"),
            Self::Remove { id, region } => write!(f, "destroy Machine {id} in {region}"),
            Self::RemoveAll { role } => write!(f, "destroy each {}", role.name()),
        }
    }
}
