use std::collections::BTreeMap;

use proptest::prelude::*;
use ulid::Ulid;

use super::super::pattern::covers;
use super::*;
use crate::replay::cache::cache_fields::RequestSession;
use crate::replay::cache::invalidation::route_of;

const SECOND: u64 = 1_000;

fn app(number: u8) -> AppId {
    AppId(Ulid(number.into()))
}

fn cache_key(host: &str, path: &str) -> CacheKey {
    CacheKey { host: host.into(), path: path.as_bytes().into(), session: None }
}

/// A request with a session, by a rule for `prefix`.
fn with_session(path: &str, prefix: &str, key: u8) -> CacheKey {
    let session = RequestSession {
        key: SessionKey([key; 32]),
        prefix: prefix.as_bytes().into(),
        by: "cookie sid".into(),
        ttl_secs: 60,
        allow_bypass: false,
    };
    CacheKey { session: Some(session), ..cache_key("a", path) }
}

fn to(name: &str) -> Replay {
    Replay { app: Some(name.to_owned()), ..Replay::default() }
}

fn path(prefix: &str, ttl_secs: u64) -> CachePlan {
    CachePlan {
        scope: cache_fields::CacheScope::Path(prefix.as_bytes().into()),
        ttl_secs,
        allow_bypass: false,
    }
}

fn session(ttl_secs: u64) -> CachePlan {
    CachePlan { scope: cache_fields::CacheScope::Session, ttl_secs, allow_bypass: false }
}

fn table(entries: usize, bytes: usize) -> Table {
    Table::new(Bounds { entries, bytes })
}

impl Table {
    /// Stores an instruction to the app `name`, for a request that has just arrived.
    fn put(
        &mut self,
        source_app: AppId,
        cache_key: &CacheKey,
        plan: CachePlan,
        name: &str,
        now_ms: u64,
    ) -> InsertResult {
        let mark = self.mark();
        self.insert(source_app, cache_key, plan, to(name), MachineId::from_bits(1), mark, now_ms)
    }

    fn target(&self, source_app: AppId, cache_key: &CacheKey, now_ms: u64) -> Option<&str> {
        self.find(source_app, cache_key, now_ms).map(|entry| entry.replay.app.as_deref().unwrap())
    }

    /// Checks that the totals match the entries.
    fn check(&self) {
        let mut entries = 0;
        let mut bytes = 0;
        for (id, app) in &self.apps {
            let paths = app.hosts.values().flat_map(OrdMap::values);
            let all: Vec<&Arc<Entry>> = paths.chain(app.sessions.values()).collect();
            assert_eq!(all.len(), app.by_expiry.len());
            for entry in &all {
                assert_eq!(app.by_expiry.get(&(entry.expires_ms, entry.number)), Some(&entry.key));
            }
            let invalidated: usize = app.invalidated.iter().map(|(_, route)| route.weight()).sum();
            let expected = all.iter().map(|entry| entry.weight()).sum::<usize>() + invalidated;
            assert!(
                app.bytes == expected || app.bytes == expected + INVALIDATED_APP_BYTES,
                "{} is {expected}",
                app.bytes
            );
            assert!(
                app.hosts.values().all(|paths| !paths.is_empty()) && app.invalidated.len() <= MAX_INVALIDATED
            );
            assert!(self.sizes.contains(&(app.bytes, *id)));
            entries += all.len();
            bytes += app.bytes;
        }
        assert_eq!((self.entries, self.bytes, self.sizes.len()), (entries, bytes, self.apps.len()));
        assert!(entries <= self.bounds.entries && bytes <= self.bounds.bytes, "{entries} {bytes}");
    }
}

#[test]
fn longest_path_is_found_until_it_expires() {
    let mut table = table(100, 1 << 20);
    let one = app(1);
    assert_eq!(
        table.put(one, &cache_key("a", "/x/y"), path("/x", 10), "short", 0),
        InsertResult::Inserted { evicted: 0 }
    );
    table.put(one, &cache_key("a", "/x/y/z"), path("/x/y", 20), "long", 0);
    table.put(one, &cache_key("b", "/x"), path("", 10), "other host", 0);
    let find = |of, host, path: &str, now| table.target(of, &cache_key(host, path), now);
    assert_eq!(find(one, "a", "/x", 0), Some("short"));
    assert_eq!(find(one, "a", "/x/yy", 0), Some("short"));
    assert_eq!(find(one, "a", "/x/y/z", 0), Some("long"));
    assert_eq!(find(one, "a", "/", 0), None);
    assert_eq!(find(one, "b", "/x/y", 0), Some("other host"));
    assert_eq!(find(one, "c", "/x/y", 0), None, "hosts have separate entries");
    assert_eq!(find(app(2), "a", "/x/y", 0), None, "apps have separate entries");
    assert_eq!(find(one, "a", "/x", 10 * SECOND - 1), Some("short"));
    assert_eq!(find(one, "a", "/x", 10 * SECOND), None);
    assert_eq!(find(one, "a", "/x/y", 10 * SECOND), Some("long"));
    let entry = table.find(one, &cache_key("a", "/x/y"), 0).unwrap();
    assert_eq!(&*entry.description.of, "/x/y/*");
    table.check();
}

#[test]
fn session_entry_wins_over_a_path_of_equal_length() {
    let mut table = table(100, 1 << 20);
    let own = with_session("/x/y", "/x", 1);
    let other = with_session("/x/y", "/x", 2);
    table.put(app(1), &own, path("/x", 10), "all", 0);
    table.put(app(1), &own, session(10), "own", 0);
    assert_eq!(table.target(app(1), &own, 0), Some("own"));
    assert_eq!(table.target(app(1), &other, 0), Some("all"));
    assert_eq!(&*table.find(app(1), &own, 0).unwrap().description.of, "/x/* by cookie sid");
    table.put(app(1), &own, path("/x/y", 10), "below", 0);
    assert_eq!(table.target(app(1), &own, 0), Some("below"));
}

#[test]
fn new_instruction_replaces_the_entry_and_its_expiry() {
    let mut table = table(1, 1 << 20);
    let request = cache_key("a", "/x");
    table.put(app(1), &request, path("/x", 10), "first", 0);
    assert_eq!(
        table.put(app(1), &request, path("/x", 10), "second", 5 * SECOND),
        InsertResult::Inserted { evicted: 0 }
    );
    assert_eq!(table.target(app(1), &request, 14 * SECOND), Some("second"));
    table.check();
    assert_eq!(
        table.put(app(1), &request, path("/x", u64::MAX), "for ever", 0),
        InsertResult::Inserted { evicted: 0 }
    );
    assert_eq!(table.target(app(1), &request, u64::MAX - 1), Some("for ever"));
}

#[test]
fn full_table_evicts_from_the_largest_app() {
    let mut table = table(10, 1 << 20);
    let request = |number: u64| cache_key("a", &format!("/{number}"));
    let put = |table: &mut Table, of, number: u64, ttl| {
        table.put(app(of), &request(number), path(&format!("/{number}"), ttl), "x", 0)
    };
    for number in 0..3 {
        put(&mut table, 1, number, 10);
    }
    for number in 0..7 {
        put(&mut table, 2, number, 1_000 - number);
    }
    // An app that exceeds its share evicts its own entries.
    for number in 7..1_000 {
        assert_eq!(put(&mut table, 2, number, 100_000), InsertResult::Inserted { evicted: 1 });
    }
    let has = |table: &Table, of, number| table.find(app(of), &request(number), 0).is_some();
    assert!((0..3).all(|number| has(&table, 1, number)) && has(&table, 2, 999));
    // An app below its share evicts entries of the largest app, beginning with those that expire soonest.
    let mut again = Table::clone(&table);
    for number in 3..5 {
        put(&mut again, 1, number, 10);
    }
    assert!((0..5).all(|number| has(&again, 1, number)));
    assert_eq!((again.len(), again.bytes() < table.bytes() + 1), (10, true));
    assert!(has(&table, 2, 999) && !has(&table, 1, 3), "an older clone does not change");
    again.check();
}

#[test]
fn memory_is_bounded_and_oversized_entries_are_rejected() {
    let long = "/".to_owned() + &"x".repeat(1_000);
    let mut table = table(1_000, 4_000);
    for number in 0..50 {
        let request = cache_key("a", &format!("{long}/{number}"));
        table.put(app(number), &request, path(&long, 10), "x", 0);
        table.check();
    }
    assert!((1..=2).contains(&table.len()));
    let small = Table::new(Bounds { entries: 10, bytes: 100 });
    assert_eq!(small.clone().put(app(1), &cache_key("a", "/"), path("", 10), "x", 0), InsertResult::NoRoom);
    assert_eq!(
        Table::new(Bounds { entries: 0, bytes: 1 << 20 }).put(
            app(1),
            &cache_key("a", "/"),
            path("", 10),
            "x",
            0
        ),
        InsertResult::NoRoom
    );
}

#[test]
fn dropped_records_of_invalidations_do_not_count_as_evicted_entries() {
    let mut table = table(10, 4_000);
    let long = "/".to_owned() + &"x".repeat(300);
    for _ in 0..20 {
        table.forget(app(1), &Arc::new(route_of(&cache_key("a", &long))));
    }
    let before = table.bytes();
    assert!(before + ENTRY_BYTES > 4_000, "an entry fits only if records are dropped");
    let stored = table.put(app(2), &cache_key("a", "/x"), path("/x", 10), "x", 0);
    assert_eq!(stored, InsertResult::Inserted { evicted: 0 });
    table.check();
}

/// An invalidation removes every entry that covers the path, and the session entry.
#[test]
fn invalidation_removes_all_entries_for_a_request() {
    let mut table = table(100, 1 << 20);
    let own = with_session("/x/y/z", "", 1);
    for prefix in ["", "/x", "/x/y", "/x/y/z", "/x/y/z/below", "/q"] {
        table.put(app(1), &cache_key("a", prefix), path(prefix, 10), prefix, 0);
    }
    table.put(app(1), &own, session(10), "own", 0);
    table.put(app(1), &with_session("/", "", 2), session(10), "other", 0);
    table.put(app(1), &cache_key("b", "/x"), path("/x", 10), "other host", 0);
    table.put(app(2), &cache_key("a", "/x"), path("/x", 10), "other app", 0);
    assert_eq!(table.forget(app(1), &Arc::new(route_of(&own))), 5);
    table.check();
    assert_eq!(table.target(app(1), &own, 0), None);
    assert_eq!(table.target(app(1), &cache_key("a", "/x/y/z/below"), 0), Some("/x/y/z/below"));
    assert_eq!(table.target(app(1), &cache_key("a", "/q"), 0), Some("/q"));
    assert_eq!(table.target(app(1), &with_session("/", "", 2), 0), Some("other"));
    assert_eq!(table.target(app(1), &cache_key("b", "/x"), 0), Some("other host"));
    assert_eq!(table.target(app(2), &cache_key("a", "/x"), 0), Some("other app"));
    assert_eq!(table.forget_all(app(1)), 4);
    assert!(!table.has_entries(app(1)) && table.has_entries(app(2)));
    table.check();
}

/// An instruction for a request that arrived before an invalidation is not stored, and an instruction for a
/// later request is.
#[test]
fn instruction_from_before_an_invalidation_is_not_stored() {
    let mut table = table(1_000, 1 << 20);
    let own = with_session("/x/y", "", 1);
    let insert = |table: &mut Table, cache_key: &CacheKey, plan: CachePlan, mark| {
        table.insert(app(1), cache_key, plan, to("t"), MachineId::from_bits(1), mark, 0)
    };
    let before = table.mark();
    table.forget(app(1), &Arc::new(route_of(&own)));
    let after = table.mark();
    let stored = InsertResult::Inserted { evicted: 0 };
    for (cache_key, plan) in [(&own, path("/x", 10)), (&own, path("", 10)), (&own, session(10))] {
        assert_eq!(insert(&mut table, cache_key, plan.clone(), before), InsertResult::Outdated, "{plan:?}");
        assert_eq!(insert(&mut table, cache_key, plan.clone(), after), stored, "{plan:?}");
    }
    // The invalidation does not affect other requests.
    assert_eq!(insert(&mut table, &cache_key("a", "/x/q"), path("/x/q", 10), before), stored);
    assert_eq!(insert(&mut table, &cache_key("b", "/x/y"), path("/x", 10), before), stored);
    assert_eq!(insert(&mut table, &with_session("/", "", 2), session(10), before), stored);
    let other = table.insert(app(2), &own, path("/x", 10), to("t"), MachineId::from_bits(1), before, 0);
    assert_eq!(other, stored);
    // After more invalidations than the table keeps by route, every instruction for an earlier request is
    // rejected.
    for number in 0..MAX_INVALIDATED {
        table.forget(app(1), &Arc::new(route_of(&cache_key("a", &format!("/q/{number}")))));
    }
    assert_eq!(insert(&mut table, &cache_key("b", "/z"), path("/z", 10), before), InsertResult::Outdated);
    assert_eq!(insert(&mut table, &cache_key("b", "/z"), path("/z", 10), after), stored);
    table.forget_all(app(1));
    assert_eq!(insert(&mut table, &cache_key("b", "/z"), path("/z", 10), after), InsertResult::Outdated);
    let now = table.mark();
    assert_eq!(insert(&mut table, &cache_key("b", "/z"), path("/z", 10), now), stored);
    table.check();
}

#[test]
fn invalidations_hold_when_the_table_is_full() {
    let mut table = table(1_000, 2_000);
    let before = table.mark();
    for number in 0..100 {
        table.forget(app(number), &Arc::new(route_of(&cache_key("a", "/x"))));
        table.check();
    }
    for number in 0..100 {
        let late = table.insert(
            app(number),
            &cache_key("a", "/x"),
            path("/x", 10),
            to("t"),
            MachineId::from_bits(1),
            before,
            0,
        );
        assert_eq!(late, InsertResult::Outdated, "{number}");
    }
}

#[test]
fn drop_entry_keeps_a_newer_entry() {
    let mut table = table(10, 1 << 20);
    let request = cache_key("a", "/x");
    table.put(app(1), &request, path("/x", 10), "gone", 0);
    let gone = Arc::clone(table.find(app(1), &request, 0).unwrap());
    table.put(app(1), &request, path("/x", 10), "new", 0);
    assert!(!table.drop_entry(app(1), &gone));
    let new = Arc::clone(table.find(app(1), &request, 0).unwrap());
    assert!(table.drop_entry(app(1), &new));
    assert!(table.is_empty() && !table.has_entries(app(1)) && table.apps.is_empty());
}

#[test]
fn expired_entries_free_all_memory() {
    let mut table = table(100, 1 << 20);
    for number in 0..20 {
        table.put(app(number), &cache_key("a", "/x"), path("/x", 10), "x", 0);
    }
    table.forget(app(1), &Arc::new(route_of(&cache_key("a", "/q"))));
    table.sweep(10 * SECOND);
    assert!(table.is_empty() && table.apps.is_empty() && table.sizes.is_empty());
    assert_eq!(table.bytes(), 0);
    // The table still rejects instructions from before the invalidation.
    let late = table.insert(
        app(1),
        &cache_key("a", "/q"),
        path("/q", 10),
        to("t"),
        MachineId::from_bits(1),
        0,
        10 * SECOND,
    );
    assert_eq!(late, InsertResult::Outdated);
}

#[derive(Debug, Clone)]
enum Op {
    Keep { app: u8, path: Vec<u8>, prefix: usize, session: Option<u8>, ttl: u64, late: u64 },
    Forget { app: u8, path: Vec<u8>, session: Option<u8> },
    ForgetAll { app: u8 },
    Pass { ms: u64 },
}

fn paths() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(b'/'), Just(b'a'), Just(b'b')], 0..6)
        .prop_map(|rest| [b"/", &rest[..]].concat())
}

fn ops() -> impl Strategy<Value = Op> {
    let session = || proptest::option::of(0u8..4);
    prop_oneof![
        6 => (0u8..4, paths(), 0usize..6, session(), 10u64..60, 0u64..3)
            .prop_map(|(app, path, prefix, session, ttl, late)| Op::Keep { app, path, prefix, session, ttl, late }),
        2 => (0u8..4, paths(), session()).prop_map(|(app, path, session)| Op::Forget { app, path, session }),
        1 => (0u8..4).prop_map(|app| Op::ForgetAll { app }),
        1 => (0u64..30_000).prop_map(|ms| Op::Pass { ms }),
    ]
}

fn request(path: &[u8], session: Option<u8>) -> CacheKey {
    let plain = CacheKey { path: path.into(), ..cache_key("a", "/") };
    match session {
        Some(key) => CacheKey { session: with_session("/", "", key).session, ..plain },
        None => plain,
    }
}

/// The mark of an invalidation, its app, and the path and session, or `None` for the whole app.
type Forgotten = (u64, u8, Option<(Vec<u8>, Option<u8>)>);
/// The model has no limits. For each prefix or session of an app, it holds the last instruction, its expiry
/// and the time when it was stored.
type Model = BTreeMap<(u8, Result<Vec<u8>, u8>), (String, u64, u64)>;

proptest! {
    /// Compares the table with a model without limits. An entry is the last stored instruction, not expired
    /// and not invalidated. The limits hold, and only the largest app loses entries to others.
    #[test]
    fn table_agrees_with_an_unbounded_model(
        ops in proptest::collection::vec(ops(), 0..120),
        entries in 1usize..12,
        bytes in 1_100usize..14_000,
    ) {
        let mut table = table(entries, bytes);
        let mut model = Model::new();
        let mut forgotten: Vec<Forgotten> = Vec::new();
        let mut now = 0;
        for (step, op) in ops.into_iter().enumerate() {
            let before = table.clone();
            match op {
                Op::Pass { ms } => now += ms,
                Op::Keep { app: of, path, prefix, session: key, ttl, late } => {
                    let cache_key = request(&path, key);
                    let all: Vec<&[u8]> = prefixes(&path).collect();
                    let prefix = all[prefix % all.len()].to_vec();
                    let (keep, place) = match key {
                        Some(key) => (session(ttl), Err(key)),
                        None => (self::path(std::str::from_utf8(&prefix).unwrap(), ttl), Ok(prefix)),
                    };
                    let mark = table.mark().saturating_sub(late);
                    let name = format!("t{step}");
                    let result = table.insert(app(of), &cache_key, keep, to(&name), MachineId::from_bits(1), mark, now);
                    let outdated = forgotten.iter().any(|(gone, entry_app, scope)| {
                        let concerns = || match (scope, &place) {
                            (None, _) => true,
                            (Some((path, _)), Ok(prefix)) => covers(prefix, path),
                            (Some((_, session)), Err(key)) => *session == Some(*key),
                        };
                        *gone > mark && *entry_app == of && concerns()
                    });
                    prop_assert!(!outdated || result == InsertResult::Outdated);
                    if let InsertResult::Inserted { .. } = result {
                        model.insert((of, place), (name.clone(), now + ttl * SECOND, mark));
                        prop_assert_eq!(table.find(app(of), &cache_key, now).map(|entry| entry.source), Some(MachineId::from_bits(1)));
                    }
                    let new = table.find(app(of), &cache_key, now).map_or(0, |entry| entry.weight());
                    for (id, view) in before.apps.iter().filter(|(id, _)| **id != app(of)) {
                        let lost = |place: &EntryKey| table.apps.get(id).is_none_or(|now| now.get(place).is_none());
                        let early = view.by_expiry.iter().any(|((ends, _), place)| *ends > now && lost(place));
                        let has_its_share = view.bytes * before.apps.len() >= table.bytes() - new;
                        prop_assert!(!early || has_its_share, "{view:?} lost to another");
                    }
                }
                Op::Forget { app: of, path, session: key } => {
                    table.forget(app(of), &Arc::new(route_of(&request(&path, key))));
                    model.retain(|(entry_app, place), _| *entry_app != of || match place {
                        Ok(prefix) => !covers(prefix, &path),
                        Err(session) => key != Some(*session),
                    });
                    forgotten.push((table.mark(), of, Some((path, key))));
                }
                Op::ForgetAll { app: of } => {
                    table.forget_all(app(of));
                    model.retain(|(entry_app, _), _| *entry_app != of);
                    forgotten.push((table.mark(), of, None));
                }
            }
            table.check();
            for of in 0..4 {
                for path in ["/", "/a", "/a/b", "//", "/b/a/b"] {
                    for key in [None, Some(1)] {
                        if let Some(entry) = table.find(app(of), &request(path.as_bytes(), key), now) {
                            let place = match &entry.key {
                                EntryKey::Path(_, prefix) => Ok(prefix.to_vec()),
                                EntryKey::Session(key) => Err(key.0[0]),
                            };
                            prop_assert!(place.as_ref().map_or_else(|session| Some(*session) == key, |prefix| covers(prefix, path.as_bytes())));
                            let known = model.get(&(of, place));
                            prop_assert!(known.is_some_and(|(name, ends, _)| entry.replay.app.as_ref() == Some(name) && *ends > now), "{known:?} {entry:?}");
                        }
                    }
                }
            }
        }
    }
}
