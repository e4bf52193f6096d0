//! Work for another node that can take hours. It goes on for as long as that node keeps asking for its result.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, SetOnce};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::error::BackupError;
use crate::requests::Outcome;

const LONGEST_WAIT: Duration = Duration::from_secs(20);
const ABANDONED: Duration = Duration::from_secs(300);

#[derive(Default)]
struct Job {
    result: SetOnce<Result<Outcome, BackupError>>,
    asked: Notify,
}

#[derive(Clone, Default)]
pub(crate) struct Jobs {
    all: Arc<Mutex<BTreeMap<u64, Arc<Job>>>>,
    tasks: TaskTracker,
}

impl Jobs {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Job>>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does nothing if the job has begun already.
    pub(crate) fn begin(
        &self,
        number: u64,
        work: impl Future<Output = Result<Outcome, BackupError>> + Send + 'static,
    ) {
        let mut all = self.all();
        let Entry::Vacant(entry) = all.entry(number) else { return };
        let job = Arc::clone(entry.insert(Arc::default()));
        let this = self.clone();
        self.tasks.spawn(async move {
            let mut wanted = Box::pin(async { while timeout(ABANDONED, job.asked.notified()).await.is_ok() {} });
            let mut work = this.tasks.spawn(work);
            tokio::select! {
                ended = &mut work => {
                    job.result.set(ended.unwrap_or_else(|error| Err(error.into()))).expect("invariant: a job ends once");
                    wanted.await;
                }
                () = &mut wanted => work.abort(),
            }
            this.all().remove(&number);
        });
    }

    pub(crate) async fn wait(&self, number: u64) -> Result<Outcome, BackupError> {
        let job = self.all().get(&number).cloned();
        let job = job
            .ok_or_else(|| BackupError::Unavailable("its node was restarted or cut off meanwhile".into()))?;
        job.asked.notify_one();
        timeout(LONGEST_WAIT, job.result.wait()).await.map_or(Ok(Outcome::UnderWay), Clone::clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn job_runs_once_and_only_while_it_is_asked_for() {
        let jobs = Jobs::default();
        let work = || async {
            tokio::time::sleep(ABANDONED * 10).await;
            Ok(Outcome::Done)
        };
        jobs.begin(1, work());
        jobs.begin(1, async { Err(BackupError::Invalid("repeated".into())) });
        jobs.begin(2, work());
        while matches!(jobs.wait(1).await, Ok(Outcome::UnderWay)) {}
        assert!(matches!(jobs.wait(1).await, Ok(Outcome::Done)));
        assert!(jobs.wait(2).await.is_err());
    }
}
