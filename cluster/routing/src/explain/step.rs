//! The steps of a [`RequestRecord`](super::RequestRecord), as data.

use serde::{Deserialize, Serialize};
use skein_model::code::ErrorCode;
use skein_model::id::{MachineId, NodeName, NodeNumber};
use skein_model::region::RegionCode;

use super::DecisionRecord;
use crate::autostop::wake::StartTarget;
use crate::replay::Form;
use crate::replay::fallback::Reason;
use crate::retry::Failure;

/// A decision or event during a request. A new kind needs a variant here, a method of
/// [`DecisionLog`](super::DecisionLog) that records it, and its text in `text.rs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum RecordedStep {
    /// The edge judged the Machines of the app and chose one, or none.
    Decided(DecisionRecord),
    /// An attempt to send the request to a Machine failed.
    Failed(Failed),
    /// The request was relayed by another node, because the edge could not reach the Machine's node.
    Relayed(Relayed),
    /// The request waited for a Machine with room, or for a start.
    Queued(Queued),
    /// A Machine responded with a replay instruction, and the edge followed it.
    Replayed(Replayed),
    /// A Machine responded with a replay instruction, and the edge did not follow it.
    NotReplayed(NotReplayed),
    /// The preferred Machine was not available, so the edge looked for another one.
    #[serde(rename = "settled")]
    PreferredUnavailable(PreferredUnavailable),
    /// A replay failed, and the request returned to the Machine that asked for the replay.
    #[serde(rename = "went_back")]
    FellBack(ReplayFallback),
    /// The replay cache was used or changed.
    Cached(Cached),
}

impl RecordedStep {
    pub(super) fn decision(&self) -> Option<&DecisionRecord> {
        match self {
            Self::Decided(decided) => Some(decided),
            Self::Failed(_)
            | Self::Queued(_)
            | Self::Relayed(_)
            | Self::Replayed(_)
            | Self::NotReplayed(_)
            | Self::PreferredUnavailable(_)
            | Self::FellBack(_)
            | Self::Cached(_) => None,
        }
    }

    pub(super) fn listed(&self) -> usize {
        self.decision().map_or(0, |decided| decided.machines.len())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    /// When the attempt ended, in microseconds since the request's head.
    pub at_us: u32,
    /// How long the attempt took, in microseconds.
    pub took_us: u32,
    pub machine: MachineId,
    pub region: RegionCode,
    /// How the attempt failed.
    pub failure: Failure,
    pub code: ErrorCode,
    /// The number of requests in flight at the Machine, if the worker reported it.
    pub load: Option<u32>,
    /// Whether the failure says nothing about the Machine: it had closed an idle connection, or there is another
    /// path to it.
    pub stale: bool,
    /// Whether the Machine had a free slot that is reserved for a request which waits at another edge.
    #[serde(default, rename = "kept")]
    pub is_reserved: bool,
}

/// An attempt that another node relays.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relayed {
    /// When the attempt began, in microseconds since the request's head.
    pub at_us: u32,
    pub machine: MachineId,
    /// The node that relays the request.
    pub via: NodeNumber,
    #[serde(default)]
    pub via_name: Option<NodeName>,
}

/// A wait for a Machine with room, or for a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queued {
    /// When the wait ended, in microseconds since the request's head.
    pub at_us: u32,
    /// How long the wait took, in microseconds.
    pub took_us: u32,
    /// How often the request was allowed to try a Machine. A failed attempt that led to another wait is part of
    /// [`Self::failed_attempts`], and the last attempt has its own steps.
    pub turns: u32,
    /// Whether the wait ended because the request was allowed to try a Machine. Otherwise it timed out.
    pub turn: bool,
    /// The start that the request waited for, if any.
    #[serde(default)]
    pub start: Option<Awaited>,
    /// The failed attempts during the wait, if any.
    #[serde(default, rename = "in_vain")]
    pub failed_attempts: Option<FailedAttempts>,
}

/// The attempts that failed while a request waited, usually because the Machines were full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempts {
    /// The number of attempts.
    pub times: u32,
    /// The Machine of the last of these attempts.
    pub machine: MachineId,
    /// How the last of these attempts failed.
    pub failure: Failure,
    /// See [`Failed::is_reserved`].
    #[serde(default, rename = "kept")]
    pub is_reserved: bool,
}

/// The start that a request waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Awaited {
    /// The region in which Machines are started. The deciding node of the region selects them.
    pub region: Option<RegionCode>,
    /// The Machine that is started, when the request can use no other.
    pub machine: Option<MachineId>,
    /// Whether the request could also use a running Machine with room.
    pub or_room: bool,
}

impl Awaited {
    /// `only` is whether the request can only be served after this start.
    pub fn new(target: StartTarget, only: bool) -> Self {
        let (region, machine) = match target {
            StartTarget::Region(region) => (Some(region), None),
            StartTarget::Machine(machine, _) => (None, Some(machine)),
        };
        Self { region, machine, or_room: !only }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replayed {
    /// When the Machine responded, in microseconds since the request's head.
    pub at_us: u32,
    /// The Machine that responded with the instruction.
    pub machine: MachineId,
    pub region: RegionCode,
    /// The number of replays of the request, including this one.
    pub hop: u32,
    /// The instruction without its state; at most [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub to: Box<str>,
    /// The format of the instruction.
    #[serde(default)]
    pub form: Form,
}

/// A replay instruction that was not followed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotReplayed {
    /// When the Machine responded, in microseconds since the request's head.
    pub at_us: u32,
    /// The Machine that responded with the instruction.
    pub machine: MachineId,
    pub region: RegionCode,
    pub code: ErrorCode,
    /// Details of the reason; at most [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub why: Option<Box<str>>,
}

/// A preferred Machine that was not available.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreferredUnavailable {
    /// When the edge looked for another Machine, in microseconds since the request's head.
    pub at_us: u32,
    /// The preferred Machine, as the request named it; at most [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub machine: Box<str>,
}

/// A failed replay, after which the request returned to the Machine that asked for the replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayFallback {
    /// When the replay failed, in microseconds since the request's head.
    pub at_us: u32,
    /// How long the replay was tried, in microseconds.
    pub took_us: u32,
    pub machine: MachineId,
    /// Why the replay failed.
    pub reason: Reason,
    pub code: ErrorCode,
}

/// A use or change of the replay cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cached {
    /// When the event happened, in microseconds since the request's head.
    pub at_us: u32,
    pub what: CacheEvent,
    /// The key of the cache entry: a path, or a path and the name of a cookie or header. At most half of
    /// [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub of: Box<str>,
    /// Details: the lifetime of the entry, an error code, or a reason. At most half of
    /// [`MAX_TEXT`](super::MAX_TEXT) bytes.
    pub more: Box<str>,
}

/// The kinds of replay cache events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheEvent {
    /// The target of the cached replay was not available. The entry was removed.
    #[serde(rename = "nowhere")]
    TargetUnavailable,
    Bypassed,
    #[serde(rename = "kept")]
    Cached,
    /// A replay could not be cached, although the instruction asked for that.
    #[serde(rename = "not_kept")]
    NotCached,
    /// The matching entries were removed.
    #[serde(rename = "forgotten")]
    Invalidated,
    /// The matching entries could not be removed, although the instruction asked for that.
    #[serde(rename = "not_forgotten")]
    NotInvalidated,
}
