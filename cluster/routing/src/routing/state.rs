//! The data of a request that is being routed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skein_model::code::ErrorCode;
use skein_model::id::{AppId, MachineId, NodeNumber};
use skein_model::region::RegionCode;
use skein_model::service::PublicPort;

use super::resources::EdgeResources;
use super::rewrite::RequestRewrite;
use super::step::RoutingError;
use crate::autostop::wake;
use crate::autostop::wake::{TemporaryRefusal, WaitHistory};
use crate::balance::Constraint;
use crate::explain::Steps;
use crate::replay::cache::cache_fields::{CacheFields, CacheKey};
use crate::replay::cache::table::Entry;
use crate::replay::client_selection::ClientSelection;
use crate::replay::fallback::FallbackTarget;
use crate::replay::{Form, Replay};
use crate::retry::Repetition;

/// The time limits for routing a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Time from reading the request head until a worker admits the request.
    pub route: Duration,
    /// Time in the queue for a free slot.
    pub queue: Duration,
}

/// The routing state of one request or connection, grouped by when it is reset.
#[derive(Debug)]
pub struct Routing<S: EdgeResources> {
    pub(super) arrival: Arrival,
    pub(super) history: History,
    pub(super) replay: ReplayState,
    pub(super) route: Route,
    pub(super) tries: AttemptResults,
    pub(super) refusals: Refusals,
    pub(super) waiting: Waiting<S::Place, S::Start>,
    /// The deadline for admission by a worker. Each replay and each return from one moves it.
    pub(super) deadline: Instant,
    /// The error that [`Self::next`] returns, unless a fallback is possible.
    pub(super) ended: Option<RoutingError>,
    pub(super) cache_state: Option<Box<ReplayCacheState>>,
    /// The events that `skein explain` shows. They are not the steps that [`Self::next`] has returned.
    pub(super) log: Steps,
}

/// What is fixed when the request arrives.
#[derive(Debug)]
pub(super) struct Arrival {
    pub(super) began_at: Instant,
    pub(super) timeouts: Timeouts,
    pub(super) port: PublicPort,
    pub(super) repetition: Repetition,
    /// The mark of the replay cache, which is its number of invalidations.
    pub(super) mark: u64,
}

/// What has happened to the request at all its targets. It is never reset.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) attempts: u32,
    /// The Machine and node of the last attempt.
    pub(super) target: Option<(MachineId, NodeNumber)>,
    pub(super) last_failure: Option<ErrorCode>,
    /// Whether any part of the request may have reached an app.
    pub(super) has_reached_app: bool,
    /// Whether the part of the body that was sent can be sent again.
    pub(super) is_replayable: bool,
    pub(super) time_in_queues: Option<Duration>,
}

/// The current replay. Each instruction and each return from a replay changes it.
#[derive(Debug, Default)]
pub(super) struct ReplayState {
    /// Number of replays that were followed.
    pub(super) count: u32,
    pub(super) rewrite: Option<Box<RequestRewrite>>,
    pub(super) fallback: Option<Box<FallbackRoute>>,
    /// The instruction to follow after the client's body has been read.
    pub(super) accepted: Option<Box<Accepted>>,
    /// The deadline that the instruction sets.
    pub(super) until: Option<Instant>,
}

/// Where the request has to go. Each replay replaces it.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) app: AppId,
    pub(super) constraint: Constraint,
    pub(super) named: Option<Box<NamedMachine>>,
}

/// The results of the attempts on the current route. Each replay resets them.
#[derive(Debug, Default)]
pub(super) struct AttemptResults {
    pub(super) has_tried: bool,
    /// Number of failed attempts, without refusals before admission.
    pub(super) failures: u32,
    /// Number of attempts that failed without saying anything about the Machine.
    pub(super) stale_failures: u32,
    /// The error code for the client if no Machine is left to try.
    pub(super) failed_attempts_code: Option<ErrorCode>,
    pub(super) relay_state: RelayState,
    /// Whether the next attempt consumes a retry from the app's budget.
    pub(super) must_charge_retry: bool,
}

/// The refusals before admission. Each wait and each replay resets them.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// The constraint excludes these Machines, too.
    pub(super) machines: Vec<MachineId>,
    /// Those of `machines` that may be able to serve soon.
    pub(super) available_soon: Vec<(MachineId, TemporaryRefusal)>,
    pub(super) by_full_machines: u32,
}

/// The wait for a slot or a start. It is reset by each replay, and when a preferred Machine is given up.
#[derive(Debug)]
pub(super) struct Waiting<P, T> {
    pub(super) queued: Option<Box<Queued<P>>>,
    pub(super) start: Option<AwaitedStart<T>>,
    pub(super) history: WaitHistory,
}

/// Whether an intermediate node may forward the request when the direct link is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum RelayState {
    /// An intermediate node may be used.
    #[default]
    Allowed,
    /// The last intermediate node could not reach the Machine's node either.
    Failed,
    /// No further intermediate node is tried.
    Disabled,
}

/// How to use the Machine in the constraint. [`Routing`] boxes this, since most requests name no Machine.
#[derive(Debug, Default)]
pub(super) struct NamedMachine {
    pub(super) choice: MachineChoice,
    /// The preferred Machine that cannot take the request, as the client or the instruction named it.
    pub(super) unavailable: Option<Box<str>>,
    /// Whether the request returns to its source from a failed replay.
    pub(super) has_returned: bool,
    /// The pause before the next decision.
    pub(super) pause: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum MachineChoice {
    /// Only this Machine.
    #[default]
    Require,
    /// Only this Machine, with retries after pauses. The number is how many retries there were.
    Force(u8),
    /// This Machine, or another one with a header that names this Machine.
    Prefer,
    /// The Machine to which the request returns, or another Machine of its app.
    Return,
}

#[derive(Debug)]
pub(super) struct Queued<P> {
    pub(super) place: P,
    pub(super) since: Instant,
    pub(super) until: Instant,
    pub(super) turn_wait_began: Instant,
    /// When the last turn began.
    pub(super) turn_began: Instant,
}

#[derive(Debug)]
pub(super) struct AwaitedStart<T> {
    pub(super) guard: T,
    pub(super) target: wake::StartTarget,
    /// Whether the request waits only for this start, because no running Machine could take it.
    pub(super) is_only_option: bool,
}

/// An instruction that is followed after the client's body has been read.
#[derive(Debug)]
pub(super) struct Accepted {
    pub(super) replay: Replay,
    pub(super) form: Form,
    pub(super) cache: CacheFields,
    /// The app of the Machine that sent the instruction.
    pub(super) app: AppId,
    pub(super) source: MachineId,
    pub(super) region: RegionCode,
    pub(super) fallback_target: Option<FallbackTarget>,
    /// The request changes that were in effect for that Machine.
    pub(super) source_rewrite: Option<Box<RequestRewrite>>,
    /// Why the target is unavailable, if the request then returns to its source.
    pub(super) refused: Option<RoutingError>,
}

/// How a request returns to its source if the replay fails.
#[derive(Debug)]
pub(super) struct FallbackRoute {
    pub(super) fallback_target: FallbackTarget,
    /// Number of replays, including this one.
    pub(super) replays: u32,
    pub(super) since: Instant,
    /// Number of attempts before the replay.
    pub(super) attempts: u32,
    /// The request changes that were in effect for the Machine that sent the instruction.
    pub(super) source_rewrite: Option<Box<RequestRewrite>>,
}

/// The state of a request in the replay cache.
#[derive(Debug)]
pub struct ReplayCacheState {
    /// The app that the client addressed. Its instructions are cached.
    pub(super) origin: AppId,
    pub(super) key: CacheKey,
    /// The Machines and regions that the client selects, needed if the cached target is unavailable.
    pub(super) selection: ClientSelection,
    /// The entry that routed the request, until an app sends a new instruction or the request returns to its
    /// origin.
    pub(super) hit: Option<Arc<Entry>>,
    /// Whether the client bypasses the cache and is allowed to.
    pub(super) is_bypassed: bool,
    /// Whether the next instruction of the origin may be cached under `key`.
    pub(super) may_cache: bool,
    /// The mark of the cache when the request was sent to the origin.
    pub(super) mark: u64,
}

impl ReplayCacheState {
    /// Creates the state of a request for `origin`. `mark` is the mark of the cache when the request arrived.
    pub fn new(origin: AppId, key: CacheKey, selection: ClientSelection, mark: u64) -> Box<Self> {
        Box::new(Self { origin, key, selection, hit: None, is_bypassed: false, may_cache: true, mark })
    }
}
