//! Ends the process when a thread that handles requests is stuck, for example in a deadlock.
//!
//! Such a node keeps the connections of its clients open without answering, and its API still works. When the process
//! ends, the clients connect again, and a service manager restarts the node. The checks also measure how long work
//! waits for these threads, which shows an overloaded node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::metrics::Durations;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// The time between two checks. Checks are counted instead of the time, so a pause of the whole process, such as a
/// suspended host, counts as one check.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A thread that has missed this many checks is reported in the log.
const MISSED_UNTIL_WARNING: u32 = 2;
/// A thread that has missed this many checks ends the process.
const MISSED_UNTIL_EXIT: u32 = 10;
/// The exit code of the process: `EX_SOFTWARE` of `sysexits.h`.
const EXIT_CODE: i32 = 70;
/// How long the exit waits for its log line.
const LOG_TIMEOUT: Duration = Duration::from_millis(200);

/// Checks whether a runtime still runs its tasks.
struct Probe {
    runtime: Handle,
    /// The number of checks since the runtime has last run the task of a check.
    pending: Arc<AtomicU32>,
    /// The times that the tasks of checks have waited.
    delays: Arc<Durations>,
}

impl Probe {
    fn new(runtime: Handle, delays: Arc<Durations>) -> Self {
        Self { runtime, pending: Arc::default(), delays }
    }

    /// Begins a check, and returns the number of earlier checks that the runtime has missed in a row.
    fn check(&self) -> u32 {
        let missed = self.pending.fetch_add(1, Ordering::Relaxed);
        if missed == 0 {
            let pending = Arc::clone(&self.pending);
            let delays = Arc::clone(&self.delays);
            let began = clock::now();
            self.runtime.spawn(async move {
                pending.store(0, Ordering::Relaxed);
                delays.add(clock::now().saturating_duration_since(began));
            });
        }
        missed
    }
}

/// Checks the runtimes until `end` is cancelled. Blocks the calling thread, which must not belong to a runtime.
pub(super) fn run(runtimes: Vec<Handle>, delays: &Arc<Durations>, end: &CancellationToken) {
    let probes: Vec<Probe> =
        runtimes.into_iter().map(|runtime| Probe::new(runtime, Arc::clone(delays))).collect();
    while !end.is_cancelled() {
        for (core, probe) in probes.iter().enumerate() {
            match probe.check() {
                MISSED_UNTIL_WARNING => tracing::warn!(
                    "the thread edge-{core} has handled no request for {MISSED_UNTIL_WARNING} s: it is stuck"
                ),
                MISSED_UNTIL_EXIT => {
                    tracing::error!(
                        "the thread edge-{core} has been stuck for {MISSED_UNTIL_EXIT} s, so the node ends; start it again"
                    );
                    std::thread::sleep(LOG_TIMEOUT);
                    // An orderly shutdown would wait for the stuck thread.
                    std::process::exit(EXIT_CODE);
                }
                _ => {}
            }
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_checks_are_counted_until_the_runtime_runs_again() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let probe = Probe::new(runtime.handle().clone(), Arc::default());
        assert_eq!([probe.check(), probe.check(), probe.check()], [0, 1, 2]);

        runtime.block_on(tokio::task::yield_now());

        assert_eq!((probe.check(), probe.delays.count()), (0, 1));
    }
}
