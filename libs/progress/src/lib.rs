//! What a background task tells about its work, for `skein node actors`.
//!
//! The functions write to the [`Progress`] in whose [scope](Progress::scope) they are called. Elsewhere they do nothing.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A task is stuck if a [`step`] takes longer than this.
const STEP_LIMIT: Duration = Duration::from_secs(30);
/// The same for work that stays [`pending`].
const PENDING_LIMIT: Duration = Duration::from_secs(15 * 60);
const MAX_SHOWN: usize = 3;

tokio::task_local! {
    static CURRENT: Progress;
}

/// Clones share it. It outlives the restarts of its task.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Mutex<ProgressState>>);

#[derive(Debug, Default)]
struct ProgressState {
    succeeded_at: Option<Instant>,
    error: Option<(String, Instant)>,
    is_failing: bool,
    pending: BTreeMap<String, Instant>,
    steps: BTreeMap<&'static str, Instant>,
}

/// Each duration is the time since then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgressReport {
    pub last_success: Option<Duration>,
    /// The oldest first.
    pub pending: Vec<(String, Duration)>,
    pub last_error: Option<(String, Duration)>,
    /// Whether nothing has succeeded since the last error.
    pub is_failing: bool,
    pub is_stuck: bool,
}

impl Progress {
    pub fn scope<F: Future>(&self, task: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), task)
    }

    fn notes(&self) -> MutexGuard<'_, ProgressState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn report(&self) -> ProgressReport {
        let notes = self.notes();
        let steps = notes.steps.iter().map(|(what, since)| ((*what).to_owned(), since.elapsed()));
        let mut pending: Vec<_> =
            notes.pending.iter().map(|(what, since)| (what.clone(), since.elapsed())).chain(steps).collect();
        pending.sort_by_key(|(_, age)| std::cmp::Reverse(*age));
        ProgressReport {
            last_success: notes.succeeded_at.map(|time| time.elapsed()),
            last_error: notes.error.as_ref().map(|(error, time)| (error.clone(), time.elapsed())),
            is_failing: notes.is_failing,
            is_stuck: notes.steps.values().any(|since| since.elapsed() > STEP_LIMIT)
                || pending.iter().any(|(_, age)| *age > PENDING_LIMIT),
            pending,
        }
    }
}

fn current() -> Option<Progress> {
    CURRENT.try_with(Progress::clone).ok()
}

fn write(change: impl FnOnce(&mut ProgressState)) {
    if let Some(progress) = current() {
        change(&mut progress.notes());
    }
}

pub fn succeeded() {
    write(|notes| {
        notes.succeeded_at = Some(Instant::now());
        notes.is_failing = false;
    });
}

pub fn failed(error: impl Display) {
    write(|notes| {
        notes.error = Some((format!("{error:#}"), Instant::now()));
        notes.is_failing = true;
    });
}

pub fn record<T, E: Display>(result: &Result<T, E>) {
    result.as_ref().map_or_else(failed, |_| succeeded());
}

/// Replaces the list of what the task has yet to do.
pub fn pending(work: impl IntoIterator<Item = impl Display>) {
    write(|notes| {
        let since = |what: String| {
            let since = notes.pending.get(&what).copied().unwrap_or_else(Instant::now);
            (what, since)
        };
        notes.pending = work.into_iter().map(|what| what.to_string()).map(since).collect();
    });
}

/// Awaits work that should take seconds at most.
pub async fn step<T>(what: &'static str, work: impl Future<Output = T>) -> T {
    struct Step(Progress, &'static str);
    impl Drop for Step {
        fn drop(&mut self) {
            self.0.notes().steps.remove(self.1);
        }
    }
    write(|notes| _ = notes.steps.insert(what, Instant::now()));
    let _step = current().map(|progress| Step(progress, what));
    work.await
}

/// Awaits work that may take minutes. It is all that is [`pending`] meanwhile.
pub async fn during<T>(what: &'static str, work: impl Future<Output = T>) -> T {
    pending([what]);
    let result = work.await;
    write(|notes| notes.pending.clear());
    result
}

/// Awaits a [`step`], and records its result.
pub async fn attempt<T, E: Display>(
    what: &'static str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let result = step(what, work).await;
    record(&result);
    result
}

/// Lets a future that is spawned write to the progress of the task that spawns it.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    current().unwrap_or_default().scope(work)
}

impl Display for ProgressReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |age: &Duration| match age.as_secs() {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7_200 => format!("{} min", seconds / 60),
            seconds => format!("{} h", seconds / 3_600),
        };
        match &self.last_success {
            Some(age) => write!(f, "last success {} ago", time(age))?,
            None => write!(f, "no success yet")?,
        }
        for (what, age) in self.pending.iter().take(MAX_SHOWN) {
            write!(f, "; pending for {}: {what}", time(age))?;
        }
        match self.pending.len() {
            0 => write!(f, "; nothing pending")?,
            1..=MAX_SHOWN => {}
            count => write!(f, "; {} more pending", count - MAX_SHOWN)?,
        }
        match &self.last_error {
            Some((error, age)) => write!(f, "; last error {} ago: {error}", time(age)),
            None => write!(f, "; no error"),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_is_stuck_while_a_step_overruns_and_keeps_its_last_error() {
        let progress = Progress::default();
        let mut task = Box::pin(progress.scope(async {
            failed("the disk is full");
            step("write", sleep(STEP_LIMIT * 3)).await;
            succeeded();
        }));

        timeout(STEP_LIMIT * 2, &mut task).await.unwrap_err();
        let report = progress.report();
        assert!(report.is_stuck && report.is_failing);
        assert_eq!(
            report.to_string(),
            "no success yet; pending for 60 s: write; last error 60 s ago: the disk is full"
        );

        task.await;
        let report = progress.report();
        assert!(!report.is_stuck && !report.is_failing);
        assert_eq!(
            report.to_string(),
            "last success 0 s ago; nothing pending; last error 90 s ago: the disk is full"
        );
    }
}
