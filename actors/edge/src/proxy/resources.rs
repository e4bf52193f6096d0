//! Implements the interface through which [`skein_routing::routing`] uses the state that requests share: the
//! queue, the retry budget, starts, metrics and the replay cache.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use skein_model::wire::Route as InvalidatedRoute;
use skein_model::{AppId, MachineId};
use skein_routing::autostop::wake;
use skein_routing::queue::{MachineFilter, QueueFull, ServiceKey};
use skein_routing::replay::Replay;
use skein_routing::replay::cache::cache_fields::{CacheKey, CachePlan};
use skein_routing::replay::cache::table::{Entry, InsertResult};
use skein_routing::routing;
use skein_routing::routing::{EdgeResources, Event};

use crate::proxy::demand::StartGuard;
use crate::proxy::state::ProxyState;
use crate::worker::queue::QueueGuard;

impl EdgeResources for ProxyState {
    type Place = QueueGuard;
    type Start = StartGuard;

    fn has_waiting(&self, service: ServiceKey, filter: impl FnOnce() -> MachineFilter) -> bool {
        self.queue.has_waiting(service, filter)
    }

    fn join(
        &self,
        service: ServiceKey,
        filter: MachineFilter,
        arrived_at: Instant,
    ) -> Result<QueueGuard, QueueFull> {
        self.queue.join(service, filter, arrived_at)
    }

    fn count_request(&self, app: AppId, now_ms: u64) {
        self.metrics.app(app).retry_budget.record_request(now_ms);
    }

    fn take_retry(&self, app: AppId, now_ms: u64) -> bool {
        self.metrics.app(app).retry_budget.try_retry(now_ms)
    }

    fn can_start(&self) -> bool {
        self.demands.is_some()
    }

    fn request_start(&self, app: AppId, port: u16, target: wake::StartTarget) {
        if let Some(demands) = &self.demands {
            demands.request_start(app, port, target);
        }
    }

    fn await_start(&self, app: AppId, port: u16, target: wake::StartTarget) -> Option<StartGuard> {
        self.demands.as_ref().map(|demands| demands.wait(app, port, target))
    }

    fn count(&self, event: Event) {
        let metrics = &self.metrics;
        let counter = match event {
            Event::Retried => &metrics.retries,
            Event::BudgetSpent => &metrics.retry_budget_spent,
            Event::Replayed => &metrics.replays,
            Event::NotReplayed => &metrics.replays_not_followed,
            Event::FellBack => &metrics.fallbacks,
            Event::PreferredMissed => &metrics.preferred_missed,
            Event::StartWanted => &metrics.starts_wanted,
            Event::Relayed => &metrics.relayed,
            Event::CacheHit | Event::CacheMiss | Event::CacheBypassed => {
                return self.replay_cache.count(event);
            }
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    fn find_cached_replay(&self, origin: AppId, key: &CacheKey, now_ms: u64) -> Option<Arc<Entry>> {
        self.replay_cache.find(origin, key, now_ms)
    }

    fn cache_replay(
        &self,
        origin: AppId,
        key: &CacheKey,
        (plan, replay): (CachePlan, &Replay),
        source: MachineId,
        mark: u64,
        now_ms: u64,
    ) -> InsertResult {
        self.replay_cache.insert(origin, key, (plan, replay), source, mark, now_ms)
    }

    fn invalidate(&self, origin: AppId, route: InvalidatedRoute) -> u64 {
        let route = Arc::new(route);
        self.replay_cache.forget_route(origin, &route);
        self.edges.invalidate(origin, &route);
        self.replay_cache.mark()
    }

    fn forget_entry(&self, origin: AppId, entry: &Entry) {
        self.replay_cache.drop_entry(origin, entry);
    }
}

impl routing::QueuePlace for QueueGuard {
    fn on_more_slots(&self) {
        Self::on_more_slots(self);
    }

    fn keep_waiting(&self, filter: MachineFilter) {
        Self::keep_waiting(self, filter);
    }
}

impl routing::Start for StartGuard {
    fn is_for(&self, app: AppId, target: wake::StartTarget) -> bool {
        Self::is_for(self, app, target)
    }
}
