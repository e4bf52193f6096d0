//! The runtimes that handle requests: single-threaded, one per core. Client connections and backhaul connections are
//! distributed over them. Each connection stays on its core, and a slow API call does not delay requests.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;

use super::watchdog;

/// How often a thread with an injected stall checks whether the fault has ended.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A single-threaded runtime that can handle requests.
pub(crate) fn single() -> anyhow::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().on_thread_park(skein_edge::flush_before_park).build().context("start a runtime")
}

/// The runtimes that handle requests. They run until this value is dropped.
#[derive(Debug)]
pub(super) struct Cores {
    handles: Vec<Handle>,
    end: CancellationToken,
}

impl Cores {
    /// Starts `threads` runtimes; by default one per core that the process may use. With 1, no runtime is started: the
    /// caller's own runtime handles requests, and must come from [`single`].
    pub(super) fn start(threads: Option<NonZeroU32>) -> anyhow::Result<Self> {
        let count = match threads.map(NonZeroU32::get) {
            None => thread::available_parallelism().map_or(1, usize::from),
            Some(1) => 0,
            Some(count) => count as usize,
        };
        let end = CancellationToken::new();
        let mut handles = Vec::with_capacity(count);
        for core in 0..count {
            let runtime = single()?;
            handles.push(runtime.handle().clone());
            let end = end.clone();
            thread::Builder::new()
                .name(format!("edge-{core}"))
                .spawn(move || runtime.block_on(end.cancelled()))
                .context("start a thread")?;
        }
        if !handles.is_empty() {
            let (handles, end) = (handles.clone(), end.clone());
            let watchdog = thread::Builder::new().name("watchdog".into());
            watchdog.spawn(move || watchdog::run(handles, &end)).context("start a thread")?;
        }
        Ok(Self { handles, end })
    }

    /// Handles to the runtimes.
    pub(super) fn handles(&self) -> Vec<Handle> {
        self.handles.clone()
    }
}

/// Imitates a deadlock of the threads that handle requests, for `skein chaos`.
#[derive(Debug)]
pub(super) struct Stall {
    runtimes: Vec<Handle>,
    is_active: Arc<AtomicBool>,
}

impl Stall {
    pub(super) fn new(cores: &Cores) -> Self {
        Self { runtimes: cores.handles(), is_active: Arc::default() }
    }

    /// Blocks the threads, or lets them continue.
    pub(super) fn set(&self, is_active: bool) {
        let was_active = self.is_active.swap(is_active, Ordering::Relaxed);
        if was_active || !is_active {
            return;
        }
        for runtime in &self.runtimes {
            let is_active = Arc::clone(&self.is_active);
            runtime.spawn(async move {
                while is_active.load(Ordering::Relaxed) {
                    thread::sleep(STALL_POLL_INTERVAL);
                }
            });
        }
    }
}

impl Drop for Cores {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::Cores;

    #[test]
    fn every_runtime_runs_its_tasks() {
        let cores = Cores::start(None).unwrap();
        let wait = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for (n, core) in cores.handles().iter().enumerate() {
            let task = core.spawn(async move { (n, std::thread::current().name().map(str::to_owned)) });
            assert_eq!(wait.block_on(task).unwrap(), (n, Some(format!("edge-{n}"))));
        }
    }
}
