//! Releases: what an app should run, and how its Machines get there.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skein_model::facts::ReleaseStatus;
use skein_model::machine::{GoDuration, Guest, MachineConfig};
use skein_model::{MachineId, NodeName, ProcessGroup};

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
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReleaseCommand {
    /// As the user has written it.
    pub line: String,
    pub config: MachineConfig,
    pub region: Option<String>,
    pub timeout: Option<GoDuration>,
}

/// The request for a release.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Change {
    Deploy {
        groups: Groups,
        /// Each group gets a Machine for each entry. An empty text is any region.
        regions: Vec<String>,
        /// Whether `regions` apply only to groups without Machines.
        is_default_region: bool,
        options: Box<Options>,
    },
    /// To the complete release before the current one, unless a number is given.
    Rollback { to: Option<u32>, strategy: Option<Strategy> },
    /// The numbers of Machines in `regions` together, or in all regions if none is named.
    Count { counts: BTreeMap<ProcessGroup, u32>, regions: Vec<String>, max_per_region: Option<u32> },
    /// The members of `guest` that are set, for one group or for all.
    Size { group: Option<ProcessGroup>, guest: Guest },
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
    /// The image with its digest, or the folder.
    pub source: String,
    #[serde(default)]
    pub counts: BTreeMap<ProcessGroup, BTreeMap<String, u32>>,
    /// The Machines that have yet to get it, and their nodes.
    #[serde(default)]
    pub behind: BTreeMap<MachineId, NodeName>,
    /// Its steps so far. In a list, only the last one.
    pub log: Vec<String>,
    pub error: Option<String>,
}
