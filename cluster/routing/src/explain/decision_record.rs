//! The record of one routing decision for `skein explain`: the Machines, the data about each of them, and the
//! verdicts.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skein_model::code::ErrorCode;
use skein_model::id::{MachineId, NodeNumber};
use skein_model::region::RegionCode;
use smallvec::SmallVec;

use super::{MAX_TEXT, bounded};
use crate::balance::{PassedOver, PickReason};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionRecord {
    /// When the decision was made, in microseconds since the request's head.
    pub at_us: u32,
    /// The number of Machines that could have taken the request.
    pub candidates: u32,
    /// Why the Machine was chosen; `None` when no Machine was.
    pub reason: Option<PickReason>,
    /// The error code, when no Machine was chosen. The client only receives it if the request does not wait and
    /// no other attempt is possible.
    pub code: Option<ErrorCode>,
    /// The replay cache entry that the decision follows, if any.
    #[serde(default)]
    pub by: Option<Arc<CachedReplay>>,
    /// The chosen Machine, then the other candidates, then the Machines that were passed over. If no Machine
    /// was chosen, the Machines have the order of their ids.
    pub machines: SmallVec<MachineVerdict, 1>,
    /// The number of Machines that are not listed.
    pub more: u32,
    /// Whether the attempt before this decision still waited for its response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hedge: bool,
}

/// A replay cache entry. It is created once and shared by the records of all requests that use the entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedReplay {
    /// The key of the entry: `/x/*`, or `/api/* by cookie sid`. At most half of
    /// [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub of: Box<str>,
    /// The replay instruction. At most half of [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub to: Box<str>,
}

impl CachedReplay {
    /// Truncates strings that are too long.
    pub fn new(of: &str, to: &str) -> Self {
        Self { of: bounded(of, MAX_TEXT / 2), to: bounded(to, MAX_TEXT / 2) }
    }
}

/// A Machine in a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineVerdict {
    pub machine: MachineId,
    pub node: NodeNumber,
    pub region: RegionCode,
    pub verdict: Verdict,
    /// The data behind the verdict; `None` for a Machine that was passed over.
    pub facts: Option<MachineFacts>,
    /// Whether the request names the Machine's region before that of the chosen Machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_preferred: bool,
}

/// The verdict on a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The Machine was chosen. If it seemed full, or if another Machine had to start first, the request waited
    /// instead, and another decision follows.
    Chosen,
    /// The Machine could have taken the request, but a better one was chosen, or the request asks for another
    /// region.
    Worse(NotChosenReason),
    /// The Machine could not take the request.
    PassedOver(PassedOver),
}

/// Why a Machine that could have taken the request was not chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotChosenReason {
    /// The Machine is outside the region that the request asks for or prefers.
    Elsewhere,
    /// Gossip counts the Machine's node as dead.
    Dead,
    Suspect,
    /// Connections to the Machine fail, or its responses are overdue.
    #[serde(rename = "out")]
    Unresponsive,
    OnProbation,
    Leaving,
    /// The data about the Machine is old.
    Old,
    /// The Machine seems to be at its hard limit.
    Full,
    Further,
    /// The Machine is at or above its soft limit.
    AboveSoft,
    /// The Machine has more load relative to its soft limit.
    MoreLoaded,
    /// The Machine is equally good. The choice was random.
    Tie,
}

impl NotChosenReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Elsewhere => "outside the region asked for",
            Self::Dead => "its node is dead",
            Self::Suspect => "its node does not respond",
            Self::Unresponsive => "it accepts no connections or does not respond",
            Self::OnProbation => "its check has failed lately",
            Self::Leaving => "its node is about to restart",
            Self::Old => "its data is outdated",
            Self::Full => "at its hard limit",
            Self::Further => "further away",
            Self::AboveSoft => "at its soft limit",
            Self::MoreLoaded => "more loaded",
            Self::Tie => "equally good: chosen at random",
        }
    }
}

/// The data about a Machine that the edge had when it decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineFacts {
    /// The round trip to the Machine's node, in microseconds.
    pub rtt_us: u32,
    /// The estimated number of requests in flight.
    pub load: u32,
    pub soft: u32,
    /// The Machine's hard limit; `None` means no limit.
    pub hard: Option<u32>,
    /// The time since the node last confirmed this data, in milliseconds; `u32::MAX` means never.
    pub age_ms: u32,
}
