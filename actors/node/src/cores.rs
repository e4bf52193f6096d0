//! The runtimes that handle requests: single-threaded, one per core. Client connections and backhaul connections are
//! distributed over them. Each connection stays on its core, and a slow API call does not delay requests.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::thread;

use anyhow::Context as _;
use skein_cluster::metrics::Durations;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;

use super::watchdog;

/// A single-threaded runtime that can handle requests.
pub(crate) fn single() -> anyhow::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().on_thread_park(skein_edge::flush_before_park).build().context("start a runtime")
}

/// The runtimes that handle requests. They run until this value is dropped.
#[derive(Debug)]
pub(super) struct Cores {
    handles: Vec<Handle>,
    delays: Arc<Durations>,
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
        let delays = Arc::<Durations>::default();
        if !handles.is_empty() {
            let handles = handles.clone();
            let delays = Arc::clone(&delays);
            let end = end.clone();
            let watchdog = thread::Builder::new().name("watchdog".into());
            watchdog.spawn(move || watchdog::run(handles, &delays, &end)).context("start a thread")?;
        }
        Ok(Self { handles, delays, end })
    }

    pub(super) fn handles(&self) -> Vec<Handle> {
        self.handles.clone()
    }

    /// How long work has waited for the runtimes, sampled once a second.
    pub(super) fn delays(&self) -> Arc<Durations> {
        Arc::clone(&self.delays)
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
