//! Releases: what an app should run, and how its Machines get there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skein_model::facts::ReleaseStatus;
use skein_model::machine::{GoDuration, Guest, MachineConfig};
use skein_model::{MachineId, NodeName, ProcessGroup, VolumeId};

use crate::volumes::CreateVolume;

pub type Groups = BTreeMap<ProcessGroup, Group>;

/// What the Machines of a process group run.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    /// Without mounts, because each Machine has volumes of its own.
    pub config: MachineConfig,
    pub mounts: Vec<GroupMount>,
    /// Machines that test a new one, and must exit with code 0.
    pub checks: Vec<MachineConfig>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupMount {
    /// The name of the volume.
    pub source: String,
    pub destination: String,
    pub size_gb: Option<u32>,
    pub snapshot_retention_days: Option<u32>,
}

impl GroupMount {
    pub fn volume_on(&self, node: &NodeName) -> CreateVolume {
        CreateVolume {
            name: self.source.clone(),
            node: Some(node.clone()),
            size_gb: self.size_gb,
            snapshot_retention: self.snapshot_retention_days,
            ..CreateVolume::default()
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Strategy {
    #[default]
    Rolling,
    Immediate,
    Canary,
    Bluegreen,
}

impl FromStr for Strategy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.to_ascii_lowercase().as_str() {
            "rolling" => Ok(Self::Rolling),
            "immediate" => Ok(Self::Immediate),
            "canary" => Ok(Self::Canary),
            "bluegreen" => Ok(Self::Bluegreen),
            _ => Err("write rolling, immediate, canary or bluegreen"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    pub strategy: Strategy,
    /// A share of a group's Machines below 1, or their number.
    pub max_unavailable: Option<f64>,
    pub wait_timeout: Option<GoDuration>,
    pub no_rollback: bool,
    pub release_command: Option<ReleaseCommand>,
    /// The time for requests in flight, where another Machine serves meanwhile.
    pub drain_timeout: Option<GoDuration>,
    /// That of `fly.toml`, without the options of one command.
    pub usual_pace: Option<Pace>,
}

impl Options {
    pub fn return_to_usual_pace(&mut self) {
        if let Some(usual) = self.usual_pace {
            self.strategy = usual.strategy;
            self.max_unavailable = usual.max_unavailable;
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Pace {
    pub strategy: Strategy,
    pub max_unavailable: Option<f64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReleaseCommand {
    /// As the user has written it.
    pub line: String,
    pub config: MachineConfig,
    pub region: Option<String>,
    pub timeout: Option<GoDuration>,
}

/// The request for a release. It has no `Debug` output, because it can contain secrets.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Change {
    Deploy(Box<Deployment>),
    /// To the complete release before the current one, unless a number is given.
    Rollback {
        to: Option<u32>,
        strategy: Option<Strategy>,
        /// Whether other volumes may replace those that are gone, and the app may lose all Machines, or a volume its Machine.
        #[serde(default)]
        may_replace_volumes: bool,
    },
    /// The numbers of Machines in `regions` together, or in all regions if none is named.
    Count {
        counts: BTreeMap<ProcessGroup, u32>,
        regions: Vec<String>,
        max_per_region: Option<u32>,
        /// Whether other volumes may replace those that were lost with a node.
        #[serde(default)]
        may_replace_volumes: bool,
    },
    /// The fields of `guest` that are set, for one group or for all.
    Size {
        group: Option<ProcessGroup>,
        guest: Guest,
    },
    /// Changes these secrets, and gives every process the app's secrets.
    Restart {
        #[serde(default)]
        set: BTreeMap<String, String>,
        #[serde(default)]
        unset: BTreeSet<String>,
    },
    /// Adds a Machine with these free volumes, to the named group or else to the one that mounts them. Groups without
    /// volumes that have lost all their Machines since the last release get one too.
    Attach {
        volumes: Vec<VolumeId>,
        group: Option<ProcessGroup>,
    },
    /// Gives a deployed Machine these free volumes, in place of those with the same names.
    Exchange {
        machine: MachineId,
        volumes: Vec<VolumeId>,
    },
    /// Creates the missing Machines that need no volume, and replaces such Machines on a node that is `leaving`. Only
    /// for the operator.
    Replace {
        leaving: Option<NodeName>,
    },
    /// Moves the volumes of one Machine of a node, or else those without a Machine. Only for the operator.
    Move {
        from: NodeName,
        to: NodeName,
        /// By default the oldest Machine with volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        machine: Option<MachineId>,
    },
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Deployment {
    pub groups: Groups,
    /// Each group gets a Machine for each entry. An empty string is any region.
    pub regions: Vec<String>,
    /// Whether `regions` apply only to groups without Machines.
    pub is_default_region: bool,
    pub options: Options,
    #[serde(default)]
    pub scope: Scope,
    #[serde(default)]
    pub may_detach_volumes: bool,
    /// Whether other volumes may replace those that were lost with a node.
    #[serde(default)]
    pub may_replace_volumes: bool,
}

/// The Machines that a deploy reaches. An empty list sets no limit.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    pub only_regions: Vec<String>,
    pub exclude_regions: Vec<String>,
    pub only_machines: Vec<MachineId>,
    pub process_groups: Vec<ProcessGroup>,
    /// Whether groups and regions get no further Machines.
    pub update_only: bool,
}

impl Scope {
    pub fn has_region(&self, region: &str) -> bool {
        let is_in =
            |regions: &[String]| regions.iter().any(|other| other.trim().eq_ignore_ascii_case(region.trim()));
        (self.only_regions.is_empty() || is_in(&self.only_regions)) && !is_in(&self.exclude_regions)
    }

    pub fn has_group(&self, group: &ProcessGroup) -> bool {
        self.process_groups.is_empty() || self.process_groups.contains(group)
    }

    pub fn has_machine(&self, machine: &Assignment) -> bool {
        self.has_region(&machine.region)
            && self.has_group(&machine.group)
            && (self.only_machines.is_empty() || self.only_machines.contains(&machine.id))
    }
}

/// What one Machine should be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub id: MachineId,
    pub group: ProcessGroup,
    pub region: String,
    pub node: NodeName,
    /// By their names.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeId>,
    /// The number of the release that has its configuration.
    pub version: u32,
    /// The number of the release that has last given it the app's secrets.
    pub secrets: u32,
    pub takes_requests: bool,
}

impl Assignment {
    /// Whether this has another volume than `other` under one of their names.
    pub fn exchanges_volume_of(&self, other: &Self) -> bool {
        self.volumes.iter().any(|(name, own)| other.volumes.get(name).is_some_and(|id| id != own))
    }

    pub fn has_volume(&self, volume: &VolumeId) -> bool {
        self.volumes.values().any(|own| own == volume)
    }
}

pub fn find(machines: &[Assignment], id: MachineId) -> Option<&Assignment> {
    machines.iter().find(|machine| machine.id == id)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    Running,
    /// It crashes, has used up its restarts, or fails a check.
    Failing,
    Suspended,
    /// A user or autostop has stopped it, or its work is done.
    Resting,
}

impl Condition {
    pub fn is_asleep(self) -> bool {
        matches!(self, Self::Suspended | Self::Resting)
    }
}

/// The process of a Machine at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub condition: Condition,
    /// Changes with each start.
    pub run: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub from: NodeName,
    pub to: NodeName,
    /// The id of each copy, by that of its original.
    pub copies: BTreeMap<VolumeId, VolumeId>,
    pub machine: Option<MovedMachine>,
    /// Whether it began at format level 6. The successor then inherits the names of its Machine, and the state that this
    /// has when it is stopped.
    #[serde(default)]
    pub inherits: bool,
}

/// What the Machine of restored volumes gets from the lost one, beside its names in the cluster store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inheritance {
    pub original: MachineId,
    pub name: String,
    pub metadata: BTreeMap<String, String>,
}

/// A Machine that would fail together with another, although its region has a better server for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrowdedJson {
    pub machine: MachineId,
    /// A Machine of the same group, or one that it is a standby for.
    pub beside: MachineId,
    pub node: NodeName,
    pub better_node: NodeName,
    pub has_volumes: bool,
    /// The Machines that it is a standby for.
    pub standby_for: Vec<MachineId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedMachine {
    pub id: MachineId,
    pub successor: MachineId,
    pub process: Process,
    pub takes_requests: bool,
}

/// The Machine in which a command runs once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandMachine {
    pub id: MachineId,
    pub node: NodeName,
}

/// The configuration of a deployed Machine that differs from that of its release.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Edit {
    /// It holds for as long as the Machine has this version.
    pub version: u32,
    pub config: MachineConfig,
    /// Whether the edit is the operator's, because no tenant can change the app.
    pub by_operator: bool,
}

/// What an app should have, and has lost with removed nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingJson {
    pub machines: Vec<Assignment>,
    pub volumes: Vec<LostVolumeJson>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostVolumeJson {
    pub id: VolumeId,
    pub name: String,
    /// Absent if the node was removed below format level 5.
    pub node: Option<NodeName>,
    pub region: Option<String>,
    /// Whether the backups keep its last copy, if they have one.
    pub is_kept: bool,
    /// Whether it was made after the last backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_no_backup: bool,
}

impl fmt::Display for LostVolumeJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, name, node, .. } = self;
        write!(
            f,
            "volume {id} ({name}) was lost with {}",
            node.as_ref().map_or("its node", NodeName::as_str)
        )?;
        if self.has_no_backup {
            write!(f, ", and is newer than the last backup; `skein backup forget {id}` gives it up")
        } else if self.is_kept {
            write!(f, "; `skein backup restore --volume {id} --key FILE` brings it back")
        } else {
            write!(f, ", and no backup is kept for it; `skein volumes attach` puts another in its place")
        }
    }
}

/// What a release wants.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Target {
    /// The number of the release that has brought these configurations; 0 for Machines from before the first release.
    pub version: u32,
    /// Whether the release changes configurations, and not only numbers of Machines.
    pub has_new_version: bool,
    pub groups: Groups,
    /// The numbers of Machines, by group and region.
    pub counts: BTreeMap<ProcessGroup, BTreeMap<String, u32>>,
    pub options: Options,
    /// The id that the client gave its call. Another call with this id begins no second release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call_id: Option<u64>,
    /// The deployed Machines after the release, the oldest first. `None` below format level 4.
    pub machines: Option<Vec<Assignment>>,
    /// Those before it. `None` if a node of an earlier version has begun it.
    pub before: Option<Vec<Assignment>>,
    /// The groups of which a Machine has accepted connections before.
    pub listening: BTreeSet<ProcessGroup>,
    /// If the release restarts all Machines, their processes before it.
    pub restart: Option<BTreeMap<MachineId, Process>>,
    pub moved: Option<Move>,
    /// The first lines of its log.
    pub notes: Vec<String>,
    /// Where the release command runs, so that another driver can follow it. `None` below format level 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<CommandMachine>,
    /// The Machines of removed nodes that were missing before the release.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Assignment>,
    /// Those of them that it replaces or gives up.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub settled: BTreeSet<MachineId>,
    /// The new Machines of [`Change::Replace`] and of a restore, by the ids of the old ones.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub successors: BTreeMap<MachineId, MachineId>,
    /// By the id of a new Machine. Empty below format level 6.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub inheritances: BTreeMap<MachineId, Inheritance>,
    /// The lost volumes, by the ids of the others that the user accepts in their place.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub substitutes: BTreeMap<VolumeId, VolumeId>,
    /// The volumes that their Machines had exchanged for others before the release.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_volumes: BTreeSet<VolumeId>,
    /// The Machines that were changed by hand before the release, and their successors.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub edits: BTreeMap<MachineId, Edit>,
    /// The Machines that did not run before it, and their successors.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped: BTreeSet<MachineId>,
}

impl Target {
    pub fn wanted(&self) -> &[Assignment] {
        self.machines.as_deref().unwrap_or_default()
    }

    pub fn before(&self) -> &[Assignment] {
        self.before.as_deref().unwrap_or_default()
    }

    /// Whether the release creates this Machine, or gives it another configuration.
    pub fn changes(&self, wanted: &Assignment) -> bool {
        find(self.before(), wanted.id)
            .is_none_or(|before| before.version != wanted.version || wanted.exchanges_volume_of(before))
    }

    /// Whether some Machines keep another version.
    pub fn is_partial(&self) -> bool {
        self.wanted().iter().any(|machine| machine.version != self.version)
    }

    /// Known for the Machines of a restart, and for the successor in a move.
    pub fn process_before(&self, id: MachineId) -> Option<Process> {
        let moved =
            self.moved.as_ref().and_then(|moved| moved.machine).filter(|machine| machine.successor == id);
        moved.map(|machine| machine.process).or_else(|| self.restart.as_ref()?.get(&id).copied())
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReleaseJson {
    pub number: u32,
    pub status: ReleaseStatus,
    pub is_current: bool,
    pub description: String,
    pub who: String,
    /// RFC 3339.
    pub created_at: String,
    /// The image with its digest, or the directory.
    pub source: String,
    #[serde(default)]
    pub counts: BTreeMap<ProcessGroup, BTreeMap<String, u32>>,
    /// The Machines that have yet to get it, and their nodes.
    #[serde(default)]
    pub behind: BTreeMap<MachineId, NodeName>,
    /// Whether some Machines keep another version.
    #[serde(default)]
    pub is_partial: bool,
    /// What each Machine should be. Empty below format level 4.
    #[serde(default)]
    pub machines: Vec<Assignment>,
    /// Its steps so far. In a list, only the last one.
    pub log: Vec<String>,
    pub error: Option<String>,
}
