//! Limits how many tests have clusters at once, so that tests with load do not disturb the others.
//!
//! A test has its share of the host from its first cluster or browser until its thread ends.
//!
//! Under nextest each test is a process of its own, so these locks have no effect. There `.config/nextest.toml` gives
//! the shares, and a test fails if it asks for more than it gets.

use std::cell::OnceCell;
use std::sync::{Condvar, Mutex};

/// The number of shares of the host.
const ALL: u32 = 12;
/// The shares of a test that keeps a core busy.
const LOAD: u32 = 4;

static FREE: Mutex<u32> = Mutex::new(ALL);
static TEST_ENDED: Condvar = Condvar::new();
/// A test holds this lock while it waits, so that smaller tests do not pass it.
static ENTRANCE: Mutex<()> = Mutex::new(());

thread_local! {
    static TAKEN: OnceCell<Shares> = const { OnceCell::new() };
}

struct Shares(u32);

impl Drop for Shares {
    fn drop(&mut self) {
        *FREE.lock().unwrap() += self.0;
        TEST_ENDED.notify_all();
    }
}

/// Waits for the shares, unless the test has some already. Returns how many it has.
fn take(count: u32) -> u32 {
    let wait = || {
        let _entrance = ENTRANCE.lock().unwrap();
        *TEST_ENDED.wait_while(FREE.lock().unwrap(), |free| *free < count).unwrap() -= count;
        Shares(count)
    };
    TAKEN.with(|taken| taken.get_or_init(wait).0)
}

#[track_caller]
fn expect_nextest_group(groups: &[&str]) {
    if super::env("NEXTEST").is_some() {
        let group = super::env("NEXTEST_TEST_GROUP").unwrap_or_default();
        assert!(
            groups.contains(&group.as_str()),
            "add this test to the group {:?} in .config/nextest.toml",
            groups[0]
        );
    }
}

/// Waits until no other test runs, and lets none begin until this one ends.
#[track_caller]
pub(crate) fn run_alone() {
    expect_nextest_group(&["alone"]);
    assert_eq!(take(ALL), ALL, "the test has already begun");
}

/// Lets fewer tests run beside this one.
#[track_caller]
pub(crate) fn run_with_load() {
    expect_nextest_group(&["load", "alone"]);
    assert!(take(LOAD) >= LOAD, "the test has already begun");
}

/// Takes half of the host, for a search with several clusters or a scenario whose load must not queue.
#[track_caller]
pub(crate) fn run_beside_one_other() {
    expect_nextest_group(&["half", "alone"]);
    assert!(take(ALL / 2) >= ALL / 2, "the test has already begun");
}

/// Waits for the shares that the tests of this binary usually need.
pub(crate) fn run_beside_others() {
    take(match env!("CARGO_CRATE_NAME") {
        "soak" | "servers" | "rigs" => LOAD,
        "explore" => 3,
        "acceptance" => 2,
        _ => 1,
    });
}
