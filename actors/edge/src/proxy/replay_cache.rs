//! The replay cache of this edge: `fly-replay` instructions that apply to later requests, too. All requests share
//! one table of [`skein_routing::replay::cache`]. Lookups take no lock: the table is immutable, and each change
//! publishes a new one. A lock serializes the changes. Each request keeps the mark of its start, which is the number
//! of invalidations until then, so that its response cannot restore an entry that was invalidated in the meantime.

mod edges;
mod key;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
pub(crate) use edges::Edges;
pub(crate) use key::{key, key_for_app};
use skein_cluster::metrics::Families;
use skein_model::wire::{Invalidation, Route};
use skein_model::{AppId, MachineId};
use skein_routing::replay::Replay;
use skein_routing::replay::cache::cache_fields::{CacheKey, CachePlan};
use skein_routing::replay::cache::table::{Bounds, Entry, InsertResult, Table};
use skein_routing::routing::Event;

#[derive(Debug)]
pub(crate) struct ReplayCache {
    table: ArcSwap<Table>,
    /// Held while the next table is built.
    change_lock: Mutex<()>,
    /// The number of entries in the table, for a check without loading it.
    entries: AtomicUsize,
    mark: AtomicU64,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    hits: AtomicU64,
    misses: AtomicU64,
    bypasses: AtomicU64,
    inserted: AtomicU64,
    evicted: AtomicU64,
    unavailable_targets: AtomicU64,
    invalidations: AtomicU64,
}

impl ReplayCache {
    pub(crate) fn new(bounds: Bounds) -> Self {
        Self {
            table: ArcSwap::from_pointee(Table::new(bounds)),
            change_lock: Mutex::default(),
            entries: AtomicUsize::new(0),
            mark: AtomicU64::new(0),
            counts: Counts::default(),
        }
    }

    /// The current mark, which a request passes to [`Self::insert`] with its response. An invalidation after
    /// this call is newer than the request.
    pub(crate) fn mark(&self) -> u64 {
        self.mark.load(Ordering::Acquire)
    }

    pub(crate) fn has_entries(&self, app: AppId) -> bool {
        self.entries.load(Ordering::Relaxed) > 0 && self.table.load().has_entries(app)
    }

    /// The entry for a request.
    pub(crate) fn find(&self, app: AppId, key: &CacheKey, now_ms: u64) -> Option<Arc<Entry>> {
        self.table.load().find(app, key, now_ms).cloned()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let change_lock = self.change_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut table = Table::clone(&self.table.load());
        let changed = change(&mut table);
        self.entries.store(table.len(), Ordering::Relaxed);
        // Store the mark first: a request that begins between the two stores then has the new mark, and the
        // table accepts an entry from its response.
        self.mark.store(table.mark(), Ordering::Release);
        self.table.store(Arc::new(table));
        drop(change_lock);
        changed
    }

    /// Caches the instruction of a Machine, unless it was invalidated since `mark` or there is no room for it.
    pub(crate) fn insert(
        &self,
        app: AppId,
        key: &CacheKey,
        (plan, replay): (CachePlan, &Replay),
        source: MachineId,
        mark: u64,
        now_ms: u64,
    ) -> InsertResult {
        let result = self.change(|table| table.insert(app, key, plan, replay.clone(), source, mark, now_ms));
        if let InsertResult::Inserted { evicted } = result {
            self.counts.inserted.fetch_add(1, Ordering::Relaxed);
            self.counts.evicted.fetch_add(evicted as u64, Ordering::Relaxed);
        }
        result
    }

    /// Counts a hit, miss or bypass.
    pub(crate) fn count(&self, event: Event) {
        let counter = match event {
            Event::CacheHit => &self.counts.hits,
            Event::CacheMiss => &self.counts.misses,
            Event::CacheBypassed => &self.counts.bypasses,
            Event::Retried
            | Event::BudgetSpent
            | Event::Replayed
            | Event::NotReplayed
            | Event::FellBack
            | Event::PreferredMissed
            | Event::StartWanted
            | Event::Relayed => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes the entries for a route.
    pub(crate) fn forget_route(&self, app: AppId, route: &Arc<Route>) {
        self.counts.invalidations.fetch_add(1, Ordering::Relaxed);
        self.change(|table| table.forget(app, route));
    }

    /// Removes the entries that were invalidated at another edge.
    pub(crate) fn forget(&self, message: Vec<Invalidation>) {
        let routes = message
            .iter()
            .map(|invalidation| invalidation.routes.as_ref().map_or(1, Vec::len))
            .sum::<usize>();
        self.counts.invalidations.fetch_add(routes as u64, Ordering::Relaxed);
        let forgotten: usize = self.change(|table| {
            let forgotten = message.iter().map(|Invalidation { app, routes }| match routes {
                Some(routes) => routes.iter().map(|route| table.forget(*app, route)).sum(),
                None => table.forget_all(*app),
            });
            forgotten.sum()
        });
        tracing::debug!(routes, forgotten, "another edge invalidated cached replays");
    }

    /// Removes an entry whose target is unavailable.
    pub(crate) fn drop_entry(&self, app: AppId, entry: &Entry) {
        self.counts.unavailable_targets.fetch_add(1, Ordering::Relaxed);
        self.change(|table| table.drop_entry(app, entry));
    }

    /// The cache's metrics.
    pub(crate) fn render(&self, now_ms: u64, undelivered: &AtomicU64, region: &str, host: &str) -> Families {
        if self.entries.load(Ordering::Relaxed) > 0 {
            self.change(|table| table.sweep(now_ms));
        }
        let table = self.table.load_full();
        let entries = table.len() as u64;
        let bytes = table.bytes() as u64;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let Counts { hits, misses, bypasses, inserted, evicted, unavailable_targets, invalidations } =
            &self.counts;
        let node = || vec![("region", region.to_owned()), ("host", host.to_owned())];
        let mut families = Families::default();
        for (name, help, value) in [
            ("hits_count", "Requests that were sent directly to a cached replay target.", count(hits)),
            ("misses_count", "Replayed requests without an entry in the replay cache.", count(misses)),
            ("bypasses_count", "Replayed requests whose clients bypassed the replay cache.", count(bypasses)),
            ("kept_count", "Replay instructions that were cached.", count(inserted)),
            (
                "evictions_count",
                "Entries evicted before they expired, to make room for others.",
                count(evicted),
            ),
            (
                "nowhere_count",
                "Entries dropped because their target was not available.",
                count(unavailable_targets),
            ),
            (
                "invalidations_count",
                "Invalidations of cached replays, by responses at this edge and at others.",
                count(invalidations),
            ),
            (
                "untold_count",
                "Messages with invalidations that were not delivered to a node.",
                count(undelivered),
            ),
        ] {
            families.counters(&format!("skein_edge_replay_cache_{name}"), help, [(node(), value)]);
        }
        for (name, help, value) in [
            ("entries", "Replay instructions in the cache.", entries),
            ("bytes", "Approximate memory of the cached instructions, in bytes.", bytes),
        ] {
            families.gauges(&format!("skein_edge_replay_cache_{name}"), help, [(node(), value as f64)]);
        }
        families
    }
}
