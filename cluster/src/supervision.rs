//! Supervision of long-running tasks: gossip, the cluster store's membership, and the connection to each
//! peer.
//!
//! Such a task is a [`RestartableTask`]: it runs until it is cancelled, has finished, or fails with
//! a reason. The [`TaskSupervisor`] decides whether and when a failed task is restarted. A node uses
//! the supervisor of its actors; tests and tools use [`Tasks`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Starts the task; each call starts it again. The task ends soon after the token is cancelled.
/// `Ok` means that it has finished for good, an error is the reason of a failure.
pub type RestartableTask =
    Arc<dyn Fn(CancellationToken) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Runs long-running tasks and restarts them after a failure.
pub trait TaskSupervisor: fmt::Debug + Send + Sync + 'static {
    /// Runs `task` and restarts it after a failure. `name` appears in logs and must be unique among
    /// running tasks.
    fn supervise(&self, name: String, task: RestartableTask);
}

/// The pause before [`Tasks`] restarts a failed task.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs plain Tokio tasks and always restarts them after a failure. For tests and tools.
#[derive(Debug, Clone)]
pub struct Tasks {
    tasks: TaskTracker,
    runtime: Handle,
    stop: CancellationToken,
}

impl Tasks {
    /// Runs tasks on the current runtime until they finish.
    ///
    /// # Panics
    /// If it is called outside a Tokio runtime.
    pub fn current() -> Self {
        Self::on(Handle::current(), CancellationToken::new())
    }

    /// Runs tasks on `runtime` until `stop` is cancelled.
    pub fn on(runtime: Handle, stop: CancellationToken) -> Self {
        Self { tasks: TaskTracker::new(), runtime, stop }
    }
}

impl TaskSupervisor for Tasks {
    fn supervise(&self, name: String, task: RestartableTask) {
        let stop = self.stop.clone();
        let restarting = async move {
            while let Err(reason) = task(stop.child_token()).await {
                tracing::error!(name, reason, "a background task failed and is restarted");
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(PAUSE) => {}
                }
            }
        };
        self.tasks.spawn_on(restarting, &self.runtime);
    }
}
