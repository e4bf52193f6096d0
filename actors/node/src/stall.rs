//! Imitates a deadlock or an overload of the threads that handle requests, for `skein chaos`.

use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How often a thread that is blocked all the time checks whether the fault has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// An overloaded thread is blocked for a share of each such period. It does not divide a second, so that the watchdog's
/// checks meet all phases.
const PERIOD: Duration = Duration::from_millis(370);

/// Blocks the threads of some runtimes.
#[derive(Debug)]
pub(super) struct Stall {
    runtimes: Vec<Handle>,
    /// The current share, and the guard that ends its tasks.
    current: Mutex<Option<(f64, DropGuard)>>,
}

impl Stall {
    pub(super) fn new(runtimes: Vec<Handle>) -> Self {
        Self { runtimes, current: Mutex::default() }
    }

    /// Blocks the threads for a share of the time, from 0 to 1.
    pub(super) fn set(&self, share: f64) {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|(current_share, _)| *current_share != share);
        if current.is_some() || share <= 0.0 {
            return;
        }
        let end = CancellationToken::new();
        for runtime in &self.runtimes {
            runtime.spawn(block_thread(share, end.clone()));
        }
        *current = Some((share, end.drop_guard()));
    }
}

async fn block_thread(share: f64, end: CancellationToken) {
    while !end.is_cancelled() {
        if share >= 1.0 {
            thread::sleep(POLL_INTERVAL);
        } else {
            thread::sleep(PERIOD.mul_f64(share));
            tokio::time::sleep(PERIOD.mul_f64(1.0 - share)).await;
        }
    }
}
