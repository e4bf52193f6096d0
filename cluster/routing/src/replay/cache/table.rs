//! The replay cache of one edge: a bounded, persistent map of instructions, with a record of recent
//! invalidations. A clone is cheap, so readers keep a consistent table while a writer builds the next. The
//! current time is a parameter.
//!
//! Invariants: the table never exceeds its [`Bounds`]. Eviction removes the entry that expires soonest from
//! the app that uses the most bytes, so an app below its fair share loses nothing to others. An instruction
//! for a request that arrived before an invalidation (see [`Table::mark`]) is not stored. The last
//! [`MAX_INVALIDATED`] invalidations of an app are matched by route. An older invalidation rejects every
//! instruction from before it.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet, Vector};
use skein_model::id::{AppId, MachineId};
use skein_model::wire::{Route, SessionKey};

use super::cache_fields::{self, CacheKey, CachePlan};
use super::pattern::{covers, prefixes};
use crate::explain::CachedReplay;
use crate::replay::Replay;

/// Number of invalidated routes that are kept for each app.
pub const MAX_INVALIDATED: usize = 64;
/// Minimum time between two sweeps for expired entries, in milliseconds.
const SWEEP_MS: u64 = 10_000;
/// Memory of an entry without its strings, in bytes: measured with 60,000 entries and rounded up.
const ENTRY_BYTES: usize = 1_024;

/// Limits of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub entries: usize,
    /// Maximum memory in bytes, approximately.
    pub bytes: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { entries: 65_536, bytes: 64 << 20 }
    }
}

/// A cached instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The instruction.
    pub replay: Replay,
    /// The Machine that sent the instruction.
    pub source: MachineId,
    /// Whether clients may bypass the entry. For a session, the rule in the configuration decides instead.
    pub allow_bypass: bool,
    /// The instruction and its scope as text, for `skein explain`.
    pub description: Arc<CachedReplay>,
    key: EntryKey,
    expires_ms: u64,
    /// Makes entries with the same expiry distinct.
    number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum EntryKey {
    Path(Arc<str>, Arc<[u8]>),
    Session(SessionKey),
}

impl Entry {
    /// Whether the entry is for a session instead of a path.
    pub fn is_of_session(&self) -> bool {
        matches!(self.key, EntryKey::Session(_))
    }

    fn weight(&self) -> usize {
        let key_bytes = match &self.key {
            EntryKey::Path(host, prefix) => host.len() + prefix.len(),
            EntryKey::Session(_) => 0,
        };
        ENTRY_BYTES
            + cache_fields::weight(&self.replay)
            + self.description.to.len()
            + self.description.of.len()
            + key_bytes
    }
}

/// The result of [`Table::insert`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsertResult {
    /// The instruction is cached.
    Inserted {
        /// Number of other entries that were evicted to make room.
        evicted: usize,
    },
    /// The route was invalidated after the request arrived.
    Outdated,
    /// The instruction does not fit even into an empty table.
    NoRoom,
}

type ExpiryKey = (u64, u64);
type Paths = OrdMap<Arc<[u8]>, Arc<Entry>>;

/// The cached data of one app.
#[derive(Debug, Clone, Default)]
struct App {
    hosts: OrdMap<Arc<str>, Paths>,
    sessions: OrdMap<SessionKey, Arc<Entry>>,
    by_expiry: OrdMap<ExpiryKey, EntryKey>,
    /// Invalidated routes with their marks, oldest first.
    invalidated: Vector<(u64, Arc<Route>)>,
    /// The newest mark whose route is no longer in `invalidated`.
    min_mark: u64,
    bytes: usize,
}

/// The replay cache of one edge.
#[derive(Debug, Clone)]
pub struct Table {
    bounds: Bounds,
    apps: OrdMap<AppId, App>,
    /// Apps by the number of bytes that they use.
    sizes: OrdSet<(usize, AppId)>,
    entries: usize,
    bytes: usize,
    /// The number of the next entry.
    next: u64,
    /// Number of invalidations so far.
    mark: u64,
    /// Like [`App::min_mark`], for apps that are no longer in the table.
    min_mark: u64,
    /// When expired entries were last removed.
    swept_ms: u64,
}

impl Table {
    pub fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            apps: OrdMap::new(),
            sizes: OrdSet::new(),
            entries: 0,
            bytes: 0,
            next: 0,
            mark: 0,
            min_mark: 0,
            swept_ms: 0,
        }
    }

    /// Number of entries, including expired entries that were not swept yet.
    pub fn len(&self) -> usize {
        self.entries
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// Approximate memory in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of invalidations so far. The caller reads the mark when a request arrives, and passes it to
    /// [`Self::insert`] with the app's instruction.
    pub fn mark(&self) -> u64 {
        self.mark
    }

    /// Whether any entry of the app exists.
    pub fn has_entries(&self, app: AppId) -> bool {
        self.apps.get(&app).is_some_and(|app| !app.by_expiry.is_empty())
    }

    /// Finds the entry for a request. The longest path wins; for equal lengths, a session entry wins over a
    /// path entry.
    pub fn find(&self, app: AppId, request: &CacheKey, now_ms: u64) -> Option<&Arc<Entry>> {
        let app = self.apps.get(&app)?;
        let is_valid = |entry: &&Arc<Entry>| entry.expires_ms > now_ms;
        let session = request.session.as_ref();
        let session = session.and_then(|own_session| {
            Some((app.sessions.get(&own_session.key).filter(is_valid)?, own_session.prefix.len()))
        });
        let paths = app.hosts.get(&*request.host);
        let path = paths.and_then(|paths| {
            let mut prefixes = prefixes(&request.path);
            prefixes.find_map(|prefix| Some((paths.get(prefix).filter(is_valid)?, prefix.len())))
        });
        match (session, path) {
            (Some((_, rule)), Some((entry, prefix))) if prefix > rule => Some(entry),
            (Some((entry, _)), _) | (None, Some((entry, _))) => Some(entry),
            (None, None) => None,
        }
    }

    /// Stores an instruction that `source` sent. `mark` is the table's mark when the request arrived.
    #[expect(clippy::too_many_arguments, reason = "an entry has so many parts")]
    pub fn insert(
        &mut self,
        app: AppId,
        request: &CacheKey,
        plan: CachePlan,
        replay: Replay,
        source: MachineId,
        mark: u64,
        now_ms: u64,
    ) -> InsertResult {
        let scope_text = plan.scope_text(request);
        let key = match (plan.scope, &request.session) {
            (cache_fields::CacheScope::Path(prefix), _) => {
                EntryKey::Path(Arc::from(&*request.host), prefix.into())
            }
            (cache_fields::CacheScope::Session, Some(session)) => EntryKey::Session(session.key),
            (cache_fields::CacheScope::Session, None) => return InsertResult::NoRoom,
        };
        if mark < self.min_mark || self.apps.get(&app).is_some_and(|app| app.is_invalidated(&key, mark)) {
            return InsertResult::Outdated;
        }
        let expires_ms = now_ms.saturating_add(plan.ttl_secs.saturating_mul(1_000));
        let replay = Replay { cache: None, allow_bypass: false, ..replay };
        let allow_bypass = plan.allow_bypass;
        let number = self.next;
        let description = Arc::new(CachedReplay::new(&scope_text, &replay.to_string()));
        let entry = Entry { replay, source, allow_bypass, description, key, expires_ms, number };
        let weight = entry.weight();
        if self.bounds.entries == 0 || weight > self.bounds.bytes {
            return InsertResult::NoRoom;
        }
        self.next += 1;
        self.sweep(now_ms);
        self.change(app, |app| app.remove(&entry.key));
        let entries_before = self.entries;
        while self.entries >= self.bounds.entries || self.bytes + weight > self.bounds.bytes {
            if !self.evict() {
                return InsertResult::NoRoom;
            }
        }
        let evicted = entries_before - self.entries;
        self.change(app, |app| app.insert(Arc::new(entry)));
        InsertResult::Inserted { evicted }
    }

    /// Removes every entry whose path covers the request's path, and the entry of its session. Returns the
    /// number of removed entries. Entries for shorter paths are removed too: edges hold different entries,
    /// and an invalidation must have the same effect on all of them.
    pub fn forget(&mut self, app: AppId, route: &Arc<Route>) -> usize {
        self.forget_by(app, |app, mark| app.forget(mark, route))
    }

    /// Removes all entries of an app. Returns their number.
    pub fn forget_all(&mut self, app: AppId) -> usize {
        self.forget_by(app, |app, mark| {
            *app = App { min_mark: mark, bytes: INVALIDATED_APP_BYTES, ..App::default() }
        })
    }

    fn forget_by(&mut self, app: AppId, forget: impl FnOnce(&mut App, u64)) -> usize {
        self.mark += 1;
        let mark = self.mark;
        let entries_before = self.entries;
        self.change(app, |app| forget(app, mark));
        let forgotten = entries_before - self.entries;
        // The record of invalidations uses memory, too.
        while self.bytes > self.bounds.bytes && self.evict() {}
        forgotten
    }

    /// Removes an entry whose target is no longer valid. Returns whether the entry was still in the table.
    pub fn drop_entry(&mut self, app: AppId, entry: &Entry) -> bool {
        let before = self.entries;
        self.change(app, |app| {
            if app.get(&entry.key).is_some_and(|known| known.number == entry.number) {
                app.remove(&entry.key);
            }
        });
        before > self.entries
    }

    /// Removes expired entries, at most once in ten seconds.
    pub fn sweep(&mut self, now_ms: u64) {
        if now_ms < self.swept_ms.saturating_add(SWEEP_MS) {
            return;
        }
        self.swept_ms = now_ms;
        // An app without entries may still have records of invalidations.
        let needs_sweep =
            |app: &App| app.by_expiry.get_min().is_none_or(|((expires_ms, _), _)| *expires_ms <= now_ms);
        let apps: Vec<AppId> =
            self.apps.iter().filter(|(_, app)| needs_sweep(app)).map(|(id, _)| *id).collect();
        for id in apps {
            self.change(id, |app| {
                while let Some(((expires_ms, _), key)) = app.by_expiry.get_min().cloned()
                    && expires_ms <= now_ms
                {
                    app.remove(&key);
                }
            });
            if self.apps.get(&id).is_some_and(|app| app.by_expiry.is_empty()) {
                self.change(id, App::drop_invalidations);
            }
        }
    }

    /// Evicts the entry that expires soonest from the app that uses the most bytes, or the app's oldest
    /// record of an invalidation if the app has no entries. Returns false if the table is empty.
    fn evict(&mut self) -> bool {
        let Some((_, largest)) = self.sizes.get_max().copied() else { return false };
        self.change(largest, |app| match app.by_expiry.get_min().map(|(_, key)| key.clone()) {
            Some(key) => app.remove(&key),
            None => app.drop_oldest_invalidation(),
        });
        true
    }

    /// Changes an app's data and updates the totals.
    fn change(&mut self, id: AppId, change: impl FnOnce(&mut App)) {
        let mut app = self.apps.get(&id).cloned().unwrap_or_default();
        let entries = app.by_expiry.len();
        let bytes = app.bytes;
        change(&mut app);
        self.entries = self.entries + app.by_expiry.len() - entries;
        self.bytes = self.bytes + app.bytes - bytes;
        if bytes > 0 {
            self.sizes.remove(&(bytes, id));
        }
        if app.bytes > 0 {
            self.sizes.insert((app.bytes, id));
            self.apps.insert(id, app);
        } else {
            // Instructions from before the app's newest invalidation must still be rejected.
            self.min_mark = self.min_mark.max(app.newest_mark());
            self.apps.remove(&id);
        }
    }
}

/// Memory of an app after all its entries were invalidated, in bytes.
const INVALIDATED_APP_BYTES: usize = 256;

impl App {
    fn get(&self, key: &EntryKey) -> Option<&Arc<Entry>> {
        match key {
            EntryKey::Path(host, prefix) => self.hosts.get(host)?.get(prefix),
            EntryKey::Session(key) => self.sessions.get(key),
        }
    }

    fn insert(&mut self, entry: Arc<Entry>) {
        self.bytes += entry.weight();
        self.by_expiry.insert((entry.expires_ms, entry.number), entry.key.clone());
        match &entry.key {
            EntryKey::Path(host, prefix) => {
                let mut paths = self.hosts.get(host).cloned().unwrap_or_default();
                paths.insert(Arc::clone(prefix), Arc::clone(&entry));
                self.hosts.insert(Arc::clone(host), paths);
            }
            EntryKey::Session(key) => drop(self.sessions.insert(*key, entry)),
        }
    }

    fn remove(&mut self, key: &EntryKey) {
        let removed = match key {
            EntryKey::Path(host, prefix) => self.hosts.get_mut(host).and_then(|paths| paths.remove(prefix)),
            EntryKey::Session(key) => self.sessions.remove(key),
        };
        if let EntryKey::Path(host, _) = key
            && self.hosts.get(host).is_some_and(OrdMap::is_empty)
        {
            self.hosts.remove(host);
        }
        if let Some(entry) = removed {
            self.bytes -= entry.weight();
            self.by_expiry.remove(&(entry.expires_ms, entry.number));
        }
    }

    fn forget(&mut self, mark: u64, route: &Arc<Route>) {
        let paths = self.hosts.get(&*route.host).into_iter().flat_map(|paths| {
            prefixes(&route.path).filter_map(|prefix| paths.get(prefix)).map(|entry| entry.key.clone())
        });
        let session = route.session.map(EntryKey::Session);
        for key in paths.chain(session).collect::<Vec<_>>() {
            self.remove(&key);
        }
        self.invalidated.push_back((mark, Arc::clone(route)));
        self.bytes += route.weight();
        if self.invalidated.len() > MAX_INVALIDATED {
            self.drop_oldest_invalidation();
        }
    }

    /// Removes the oldest invalidated route and raises the minimum mark to its mark.
    fn drop_oldest_invalidation(&mut self) {
        match self.invalidated.pop_front() {
            Some((mark, route)) => {
                self.min_mark = mark;
                self.bytes -= route.weight();
            }
            // Only the minimum mark is left.
            None => self.bytes = 0,
        }
    }

    /// Drops the list of invalidated routes when the app has no entries, and keeps the newest mark as the
    /// minimum mark.
    fn drop_invalidations(&mut self) {
        self.min_mark = self.newest_mark();
        self.invalidated.clear();
        self.bytes = 0;
    }

    fn newest_mark(&self) -> u64 {
        self.invalidated.back().map_or(self.min_mark, |(mark, _)| *mark)
    }

    /// Whether the entry of this key was invalidated after `mark`.
    fn is_invalidated(&self, key: &EntryKey, mark: u64) -> bool {
        let matches = |route: &Route| match key {
            EntryKey::Path(host, prefix) => *route.host == **host && covers(prefix, &route.path),
            EntryKey::Session(key) => route.session == Some(*key),
        };
        mark < self.min_mark
            || self.invalidated.iter().rev().any(|(invalidated, route)| *invalidated > mark && matches(route))
    }
}

#[cfg(test)]
mod tests;
