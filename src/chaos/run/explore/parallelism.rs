//! Decides how many runs of a search go on at once.

use std::num::NonZeroUsize;

use anyhow::Context as _;
use procfs::{Current as _, Meminfo};

/// A run waits most of its time. One with three small apps in three regions uses a third of a core.
const JOBS_PER_CORE: usize = 2;
/// Such a run uses 400 MB.
const BYTES_PER_JOB: u64 = 1 << 30;
const MAX_DEFAULT_JOBS: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Parallelism {
    pub(super) jobs: usize,
    /// Why runs could disturb each other.
    pub(super) reason: Option<String>,
}

impl Parallelism {
    pub(super) fn choose(given: Option<NonZeroUsize>, reason: Option<String>) -> anyhow::Result<Self> {
        let jobs = match (given, &reason) {
            (Some(given), _) => given.get(),
            (None, Some(_)) => 1,
            (None, None) => {
                let cores = std::thread::available_parallelism().context("count the cores; set --jobs")?;
                let memory = Meminfo::current().context("read the free memory; set --jobs")?;
                default_jobs(cores.get(), memory.mem_available.unwrap_or(memory.mem_free))
            }
        };
        Ok(Self { jobs, reason })
    }

    pub(super) fn describe(&self) -> String {
        match (self.jobs, &self.reason) {
            (1, None) => "one run at a time".to_owned(),
            (1, Some(reason)) => format!("one run at a time, because {reason}"),
            (jobs, None) => format!("{jobs} runs at a time"),
            (jobs, Some(reason)) => {
                format!("warning: {jobs} runs at a time may disturb each other, because {reason}")
            }
        }
    }
}

fn default_jobs(cores: usize, free_bytes: u64) -> usize {
    (cores * JOBS_PER_CORE).min((free_bytes / BYTES_PER_JOB) as usize).clamp(1, MAX_DEFAULT_JOBS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_limited_by_the_cores_and_by_the_memory() {
        let jobs = [(2, 16 << 30), (8, 3 << 30), (8, 100 << 20), (64, 256 << 30)];
        assert_eq!(jobs.map(|(cores, free)| default_jobs(cores, free)), [4, 3, 1, 16]);
    }

    #[test]
    fn shared_state_allows_one_job_unless_the_user_asks_for_more() {
        let describe = |given| {
            Parallelism::choose(NonZeroUsize::new(given), Some("it is shared".to_owned())).unwrap().describe()
        };
        assert_eq!(describe(0), "one run at a time, because it is shared");
        assert!(describe(3).starts_with("warning: 3 runs at a time"));
    }
}
