//! Ends a group of tasks: requests their end, waits until a deadline, and then forces it.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A group of tasks that end together.
///
/// Clones share the tasks. No task outlives [`TaskGroup::drain`]: a task that does not end by itself is
/// dropped at its next await point.
#[derive(Debug, Clone, Default)]
pub struct TaskGroup {
    tracker: TaskTracker,
    /// Cancelled when draining starts.
    shutdown: CancellationToken,
    /// Cancelled after the grace period.
    forced: CancellationToken,
}

impl TaskGroup {
    pub fn new() -> Self {
        Self::default()
    }

    /// Runs `task` until it ends or is forced to end. If the group has already been drained, the task ends
    /// at once.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let forced = self.forced.clone();
        self.tracker.spawn(async move {
            tokio::select! {
                biased;
                () = forced.cancelled() => {}
                () = task => {}
            }
        })
    }

    /// Returns a token that is cancelled when draining starts. A task should then finish its current work
    /// and accept no new work.
    pub fn shutdown_token(&self) -> &CancellationToken {
        &self.shutdown
    }

    /// Requests the end of all tasks, waits at most `grace_period`, and then forces the remaining ones.
    /// Returns the number of forced tasks. No task is left when this returns.
    pub async fn drain(&self, grace_period: Duration) -> usize {
        self.tracker.close();
        self.shutdown.cancel();
        let forced_count = match tokio::time::timeout(grace_period, self.tracker.wait()).await {
            Ok(()) => 0,
            Err(_) => self.tracker.len(),
        };
        self.forced.cancel();
        self.tracker.wait().await;
        forced_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_that_ignore_the_drain_are_forced_to_end() {
        let group = TaskGroup::new();
        let shutdown = group.shutdown_token().clone();
        group.spawn(async move { shutdown.cancelled().await });
        group.spawn(std::future::pending());
        assert_eq!(group.tracker.len(), 2);
        assert_eq!(group.drain(Duration::from_secs(1)).await, 1);
        assert_eq!(group.tracker.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn empty_group_is_drained_at_once() {
        assert_eq!(TaskGroup::new().drain(Duration::from_secs(3600)).await, 0);
    }
}
