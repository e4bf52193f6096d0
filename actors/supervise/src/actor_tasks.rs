//! The tasks of an actor, which fail and end together with it.

use ractor::ActorCell;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio_util::task::TaskTracker;

/// The long-running tasks of one actor. If one of them returns an error or panics, the actor fails. They are
/// aborted when this value is dropped with the actor's state.
#[derive(Debug)]
pub struct ActorTasks {
    actor: ActorCell,
    tracker: TaskTracker,
    running: Vec<AbortHandle>,
}

impl ActorTasks {
    /// An empty set for `actor`.
    pub fn new(actor: ActorCell) -> Self {
        Self { actor, tracker: TaskTracker::new(), running: Vec::new() }
    }

    /// Runs a task on the actor's runtime.
    pub fn spawn(&mut self, task: impl Future<Output = Result<(), String>> + Send + 'static) {
        self.spawn_on(task, &Handle::current());
    }

    /// Runs a task on `runtime`.
    pub fn spawn_on(
        &mut self,
        task: impl Future<Output = Result<(), String>> + Send + 'static,
        runtime: &Handle,
    ) {
        let task = self.tracker.spawn_on(task, runtime);
        let actor = self.actor.clone();
        self.running.retain(|task| !task.is_finished());
        self.running.push(task.abort_handle());
        self.tracker.spawn(async move {
            // The supervisor counts a stop with a reason as a failure.
            match task.await {
                Ok(Err(error)) => actor.stop(Some(error)),
                Err(error) if error.is_panic() => actor.stop(Some(error.to_string())),
                Ok(Ok(())) | Err(_) => {}
            }
        });
    }

    /// Waits until all tasks have ended.
    pub async fn join(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}

impl Drop for ActorTasks {
    fn drop(&mut self) {
        self.running.iter().for_each(AbortHandle::abort);
    }
}
