//! The inputs of a routing decision, and the state that the requests of one edge share.

use std::sync::Arc;
use std::time::Instant;

use skein_model::cluster_view::ClusterView;
use skein_model::code::ErrorCode;
use skein_model::id::{AppId, MachineId, NodeNumber};
use skein_model::region::Regions;
use skein_model::suspicion::Proximity;
use skein_model::wire::Route as InvalidatedRoute;

use crate::autostop::wake;
use crate::balance::{Constraint, Pick, Verdict};
use crate::estimate::Estimates;
use crate::queue::{MachineFilter, QueueFull, ServiceKey};
use crate::replay::Replay;
use crate::replay::cache::cache_fields::{CacheKey, CachePlan};
use crate::replay::cache::table::{Entry, InsertResult};

/// The edge's knowledge at the time of a decision.
pub struct RoutingInputs<'a, S> {
    pub cluster_view: &'a ClusterView,
    /// Round-trip times to nodes, and which nodes are suspect.
    pub proximity: &'a (dyn Proximity + Sync),
    pub regions: &'a Regions,
    /// The edge's estimates of the load of Machines.
    pub estimates: &'a Estimates,
    /// Shared state: queues, retry budgets, starts and the replay cache.
    pub shared: &'a S,
    pub node: NodeNumber,
    /// Whether the edge's own node is draining. Its Machines admit no requests then, and the cluster view may not
    /// show the drain yet.
    pub is_draining: bool,
    /// The time of the decision.
    pub now: Instant,
    /// The same time in milliseconds on the clock of the estimates. Never 0.
    pub now_ms: u64,
}

impl<S> std::fmt::Debug for RoutingInputs<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RoutingInputs")
            .field("cluster_view", &self.cluster_view.version)
            .finish_non_exhaustive()
    }
}

/// State that the requests of one edge share. No method blocks.
pub trait EdgeResources {
    /// A position in a queue. Dropping it leaves the queue.
    type Place: QueuePlace;
    /// The wait for the start of a Machine. Dropping it ends the wait.
    type Start: Start;

    /// Whether requests with the same `filter` are waiting, so that a new request must wait behind them.
    fn has_waiting(&self, service: ServiceKey, filter: impl FnOnce() -> MachineFilter) -> bool;

    /// Adds a request to a queue, behind those that arrived before it.
    fn join(
        &self,
        service: ServiceKey,
        filter: MachineFilter,
        arrived_at: Instant,
    ) -> Result<Self::Place, QueueFull>;

    /// Counts a request towards an app's retry budget.
    fn count_request(&self, app: AppId, now_ms: u64);

    /// Takes one retry out of an app's budget. Returns false if the budget is exhausted.
    fn take_retry(&self, app: AppId, now_ms: u64) -> bool;

    fn can_start(&self) -> bool;

    /// Asks for the start of a Machine without waiting for it.
    fn request_start(&self, app: AppId, port: u16, target: wake::StartTarget);

    /// Asks for the start of a Machine and waits for it until the guard is dropped. Returns `None` if the
    /// edge cannot have Machines started.
    fn await_start(&self, app: AppId, port: u16, target: wake::StartTarget) -> Option<Self::Start>;

    fn count(&self, _event: Event) {}

    /// Reports a routing decision to an observer.
    fn on_decision(&self, _decision: &DecisionReport<'_, '_>) {}

    fn find_cached_replay(&self, _origin: AppId, _key: &CacheKey, _now_ms: u64) -> Option<Arc<Entry>> {
        None
    }

    /// Caches a replay that a Machine asked for, unless its route was invalidated since `mark`.
    fn cache_replay(
        &self,
        _: AppId,
        _: &CacheKey,
        _: (CachePlan, &Replay),
        _: MachineId,
        _mark: u64,
        _now_ms: u64,
    ) -> InsertResult {
        InsertResult::NoRoom
    }

    /// Invalidates the cached replays for a route, at this edge and at all others. Returns the new mark.
    fn invalidate(&self, _origin: AppId, _route: InvalidatedRoute) -> u64 {
        0
    }

    /// Removes a cached replay whose target is no longer valid.
    fn forget_entry(&self, _origin: AppId, _entry: &Entry) {}
}

/// A position in a queue.
pub trait QueuePlace: std::fmt::Debug {
    /// The request goes to a Machine with more than one free slot, so the next request may try, too.
    fn on_more_slots(&self);
    /// The request found no free slot and keeps waiting, now for `filter`.
    fn keep_waiting(&self, filter: MachineFilter);
}

/// A pending start of a Machine.
pub trait Start: std::fmt::Debug {
    fn is_for(&self, app: AppId, target: wake::StartTarget) -> bool;
}

/// An event that is counted for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A request was sent again after a failed attempt.
    Retried,
    /// The retry budget was exhausted.
    BudgetSpent,
    /// A replay instruction is followed.
    Replayed,
    /// A replay instruction is not followed.
    NotReplayed,
    /// A request returned to the Machine whose replay failed.
    FellBack,
    /// Another Machine was used instead of the preferred one.
    PreferredMissed,
    StartWanted,
    /// An attempt goes through an intermediate node.
    Relayed,
    /// A cached replay was used.
    CacheHit,
    /// A request was replayed without a cached replay.
    CacheMiss,
    /// The client of a replayed request bypassed the cache.
    CacheBypassed,
}

/// The inputs and the result of a routing decision, for observers such as the simulator's checks.
#[derive(Debug)]
pub struct DecisionReport<'a, 's> {
    pub constraint: &'a Constraint,
    pub verdicts: &'a [Verdict<'s>],
    /// The selected Machine, or the error code if there is none.
    pub picked: Result<&'a Pick<'s>, ErrorCode>,
    /// Whether the request is sent to the selected Machine instead of waiting.
    pub should_send: bool,
}
