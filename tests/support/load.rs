//! Keeps the clusters of other tests away from a test that needs the whole computer.
//!
//! A test counts as running from its first [`TestEnvironment`](super::cluster::TestEnvironment) until its thread ends.

use std::cell::OnceCell;
use std::sync::{Condvar, Mutex};

/// The number of tests that run.
static RUNNING: Mutex<usize> = Mutex::new(0);
static TEST_ENDED: Condvar = Condvar::new();
/// A test that runs alone, or waits for that, holds this lock. Other tests take it for a moment before they begin.
static ENTRANCE: Mutex<()> = Mutex::new(());

thread_local! {
    static TURN: OnceCell<Turn> = const { OnceCell::new() };
}

/// A running test.
struct Turn {
    _entrance: Option<std::sync::MutexGuard<'static, ()>>,
}

impl Turn {
    fn take(is_alone: bool) -> Self {
        // A test that has failed while it ran alone does not concern the next one.
        let entrance = ENTRANCE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let running = RUNNING.lock().unwrap();
        *TEST_ENDED.wait_while(running, |running| is_alone && *running > 0).unwrap() += 1;
        Self { _entrance: is_alone.then_some(entrance) }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap() -= 1;
        TEST_ENDED.notify_all();
    }
}

/// Waits until no other test has a cluster, and lets none start one until this test ends. It must be the first call of
/// the test.
pub(crate) fn run_alone() {
    TURN.with(|turn| {
        assert!(turn.get().is_none(), "the test has begun to run beside others");
        turn.get_or_init(|| Turn::take(true));
    });
}

/// Waits while another test runs alone.
pub(super) fn run_beside_others() {
    TURN.with(|turn| {
        turn.get_or_init(|| Turn::take(false));
    });
}
