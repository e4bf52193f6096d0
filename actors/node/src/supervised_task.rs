//! Runs a background task of the node as a supervised actor.
//!
//! A task of [`add`] processes a data source (a watch, a channel) until it is cancelled. If it returns early or panics,
//! the actor fails, and the node's supervisor restarts it. A task of [`NodeTaskSupervisor`] can also complete.

use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use skein_clock as clock;
use skein_cluster::supervision::{self, TaskSupervisor};
use skein_progress::{self as progress, Progress};
use skein_supervise::{
    ActorTasks, AddError, Child, OnRestartLimit, RestartLimit, RestartPolicy, Supervised, SupervisorMessage,
};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The actor of a background task. The task writes its own [`Progress`], so the only message shows that the actor lives.
#[derive(Clone, Copy)]
struct TaskActor;

impl Actor for TaskActor {
    type Msg = RpcReplyPort<String>;
    type State = (CancellationToken, ActorTasks);
    type Arguments = supervision::RestartableTask;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        work: supervision::RestartableTask,
    ) -> Result<Self::State, ActorProcessingErr> {
        let cancel = CancellationToken::new();
        let mut tasks = ActorTasks::new(myself.get_cell());
        let task = work(cancel.clone());
        tasks.spawn(async move { task.await.map(|()| myself.stop(None)) });
        Ok((cancel, tasks))
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        reply: Self::Msg,
        _: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        // Fails if the caller has given up.
        drop(reply.send(String::new()));
        Ok(())
    }

    async fn post_stop(
        &self,
        _: ActorRef<Self::Msg>,
        (cancel, _): &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        cancel.cancel();
        Ok(())
    }
}

impl Supervised for TaskActor {
    const KIND: &str = "task";

    fn report(reply: RpcReplyPort<String>) -> Self::Msg {
        reply
    }
}

fn child(name: String, work: supervision::RestartableTask) -> Child {
    let progress = Progress::default();
    let of_task = progress.clone();
    let work: supervision::RestartableTask = Arc::new(move |cancel| {
        let work = work(cancel);
        Box::pin(of_task.scope(async { work.await.inspect_err(|reason| progress::failed(reason)) }))
    });
    Child { progress: Some(progress), ..Child::of(name, TaskActor, work) }
}

/// Starts the node's root supervisor. A task that keeps failing ends the node, so that the launcher or service manager
/// notices.
pub(super) async fn root() -> anyhow::Result<ActorRef<SupervisorMessage>> {
    Ok(skein_supervise::spawn(clock::now, None).await?)
}

/// Starts a task under the root supervisor.
pub(super) async fn add<F: Future<Output = ()> + Send + 'static>(
    root: &ActorRef<SupervisorMessage>,
    name: &'static str,
    work: impl Fn(CancellationToken) -> F + Send + Sync + 'static,
) -> anyhow::Result<()> {
    let work: supervision::RestartableTask = Arc::new(move |cancel| {
        let work = work(cancel);
        Box::pin(async move {
            work.await;
            Err("the task returned before it was cancelled".to_owned())
        })
    });
    let child = Child {
        restart_policy: RestartPolicy::Permanent,
        restart_limit: RestartLimit::default(),
        on_restart_limit: OnRestartLimit::Escalate,
        ..child(name.to_owned(), work)
    };
    Ok(skein_supervise::add(root, child).await?)
}

/// The restart policy for tasks that a faulty peer can make fail. They are restarted without limit, because a peer must
/// not be able to end this node, and at most every five seconds once they keep failing.
const UNLIMITED_RESTARTS: RestartLimit = RestartLimit {
    restarts: u32::MAX,
    within: Duration::from_secs(60),
    first_wait: Duration::from_millis(100),
    max_wait: Duration::from_secs(5),
};

/// Runs the tasks of gossip, the cluster store's membership and the links to peers as actors under the root supervisor.
#[derive(Debug, Clone)]
pub(super) struct NodeTaskSupervisor {
    root: ActorRef<SupervisorMessage>,
    tasks: TaskTracker,
}

impl NodeTaskSupervisor {
    /// Returns a supervisor whose actors run under `root`.
    pub(super) fn under(root: &ActorRef<SupervisorMessage>) -> Self {
        Self { root: root.clone(), tasks: TaskTracker::new() }
    }
}

impl TaskSupervisor for NodeTaskSupervisor {
    fn supervise(&self, name: String, task: supervision::RestartableTask) {
        let child = Child {
            restart_limit: UNLIMITED_RESTARTS,
            on_restart_limit: OnRestartLimit::Escalate,
            ..child(name.clone(), task)
        };
        let root = self.root.clone();
        self.tasks.spawn(async move {
            match skein_supervise::add(&root, child).await {
                Ok(()) => {}
                // The node is shutting down.
                Err(AddError::Closing) => {
                    tracing::debug!(name, "the task was not started, because the node is shutting down")
                }
                Err(error) => tracing::error!(name, %error, "a supervised task did not start"),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::watch;

    use skein_cluster::BoxFuture;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_that_keeps_failing_ends_the_root_supervisor() {
        let root = root().await.unwrap();
        add(&root, "broken", |_| async { panic!("as a defect would") }).await.unwrap();
        root.wait(Some(Duration::from_secs(600))).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn failed_tasks_are_restarted_without_limit_and_completed_ones_are_not() {
        let root = root().await.unwrap();
        let supervisor = NodeTaskSupervisor::under(&root);
        let (runs, mut run_count) = watch::channel(0);
        let runs = Arc::new(runs);
        let first_task = move |_: CancellationToken| -> BoxFuture<'static, Result<(), String>> {
            let runs = Arc::clone(&runs);
            Box::pin(async move {
                runs.send_modify(|runs| *runs += 1);
                let run = *runs.borrow();
                match run {
                    20 => Ok(()),
                    7 => panic!("as a library does on malformed input"),
                    _ => Err("it broke".to_owned()),
                }
            })
        };
        supervisor.supervise("gossip".to_owned(), Arc::new(first_task));
        // More failures than the default policy tolerates.
        run_count.wait_for(|runs| *runs == 20).await.unwrap();
        // The name can be reused once the task has completed.
        let second_starts = Arc::new(AtomicU32::new(0));
        let starts = Arc::clone(&second_starts);
        let cancelled_sender = watch::Sender::new(());
        let mut cancelled = cancelled_sender.subscribe();
        let cancelled_sender = Arc::new(cancelled_sender);
        let second_task = move |cancel: CancellationToken| -> BoxFuture<'static, Result<(), String>> {
            let starts = Arc::clone(&starts);
            let cancelled_sender = Arc::clone(&cancelled_sender);
            Box::pin(async move {
                starts.fetch_add(1, Ordering::SeqCst);
                cancel.cancelled().await;
                cancelled_sender.send_replace(());
                Ok(())
            })
        };
        let second_task: supervision::RestartableTask = Arc::new(second_task);
        while second_starts.load(Ordering::SeqCst) == 0 {
            supervisor.supervise("gossip".to_owned(), Arc::clone(&second_task));
            tokio::task::yield_now().await;
        }
        assert_eq!(*run_count.borrow(), 20);
        assert_eq!(second_starts.load(Ordering::SeqCst), 1, "a name stays in use while its task runs");
        skein_supervise::shutdown(&root, Duration::from_secs(5)).await;
        cancelled.changed().await.expect("the shutdown of the node cancels the task");
    }
}
