//! The actor that owns the tasks of one listener. If a task ends unexpectedly, the actor fails and its
//! supervisor restarts it. The socket stays bound during a restart.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use skein_cluster::BoxFuture;
use skein_supervise::{Child, OnRestartLimit, RestartLimit, RestartPolicy, Start};
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// Makes the future of a listener's task, which ends when the edge shuts down.
pub(crate) type StartTask = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// A task that accepts connections or receives datagrams.
#[derive(Clone)]
pub(crate) struct ListenerTask {
    pub(crate) runtime: Handle,
    pub(crate) start: StartTask,
}

/// The arguments of a listener, which are reused after a restart.
#[derive(Clone)]
pub(crate) struct ListenerArguments {
    /// Cancelled when the edge shuts down. The tasks then end by themselves.
    closing: CancellationToken,
    /// Cancelled to close only this listener.
    close: CancellationToken,
    tasks: Vec<ListenerTask>,
    /// Dropped with the last clone of the arguments, after `tasks` and the socket that they hold.
    _closed: Arc<DropGuard>,
}

impl ListenerArguments {
    /// The arguments of a new listener, and the handle that closes it.
    pub(crate) fn new(closing: CancellationToken, tasks: Vec<ListenerTask>) -> (Self, ListenerHandle) {
        let (close, closed) = (CancellationToken::new(), CancellationToken::new());
        let arguments =
            Self { closing, close: close.clone(), tasks, _closed: Arc::new(closed.clone().drop_guard()) };
        (arguments, ListenerHandle { close, closed })
    }
}

/// Closes one listener. If the handle is dropped, the listener runs until the edge shuts down.
#[derive(Debug)]
pub(crate) struct ListenerHandle {
    close: CancellationToken,
    closed: CancellationToken,
}

impl ListenerHandle {
    /// Ends the listener, and waits until its supervisor has removed it. Accepted connections stay open.
    pub(crate) async fn close(&self) {
        self.close.cancel();
        self.closed.cancelled().await;
    }
}

/// The listener as a child of the edge's supervisor.
pub(crate) fn child(name: String, arguments: ListenerArguments) -> Child {
    let start: Start = Arc::new(move |parent| {
        let arguments = arguments.clone();
        Box::pin(async move {
            let (actor, _) = Actor::spawn_linked(None, Listener, arguments, parent).await?;
            Ok(actor.get_cell())
        })
    });
    Child {
        name,
        restart_policy: RestartPolicy::Transient,
        // Without a limit, because nothing else would serve the address again before the node restarts.
        restart_limit: RestartLimit { restarts: u32::MAX, ..RestartLimit::default() },
        on_restart_limit: OnRestartLimit::Abandon,
        start,
    }
}

/// The messages of a listener.
#[derive(Debug)]
pub(crate) enum ListenerMessage {
    /// A task ended unexpectedly.
    Ended,
}

/// Owns the tasks of one listener.
pub(crate) struct Listener;

pub(crate) struct ListenerState {
    stop: CancellationToken,
    tasks: TaskTracker,
    /// Ends the other tasks if the actor fails, which does not call `post_stop`.
    _guard: DropGuard,
}

/// Notifies the actor when a task ends, including by a panic.
struct ExitNotice {
    actor: ActorRef<ListenerMessage>,
    stop: CancellationToken,
    closing: CancellationToken,
}

impl Drop for ExitNotice {
    fn drop(&mut self) {
        if !self.stop.is_cancelled() && !self.closing.is_cancelled() {
            // An error means that the actor has stopped already.
            let _gone = self.actor.cast(ListenerMessage::Ended);
        }
    }
}

impl Actor for Listener {
    type Msg = ListenerMessage;
    type State = ListenerState;
    type Arguments = ListenerArguments;

    async fn pre_start(
        &self,
        actor: ActorRef<ListenerMessage>,
        arguments: ListenerArguments,
    ) -> Result<ListenerState, ActorProcessingErr> {
        let stop = CancellationToken::new();
        let state = ListenerState { _guard: stop.clone().drop_guard(), stop, tasks: TaskTracker::new() };
        for ListenerTask { runtime, start } in arguments.tasks {
            let closing = arguments.closing.clone();
            let notice = ExitNotice { actor: actor.clone(), stop: state.stop.clone(), closing };
            let stop = state.stop.clone();
            let task = async move {
                let _notice = notice;
                stop.run_until_cancelled(start()).await;
            };
            state.tasks.spawn_on(task, &runtime);
        }
        let (close, stop) = (arguments.close, state.stop.clone());
        state.tasks.spawn(stop.run_until_cancelled_owned(async move {
            close.cancelled().await;
            actor.stop(None);
        }));
        Ok(state)
    }

    async fn handle(
        &self,
        _: ActorRef<ListenerMessage>,
        message: ListenerMessage,
        _: &mut ListenerState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            ListenerMessage::Ended => Err("a task of the listener ended".into()),
        }
    }

    async fn post_stop(
        &self,
        _: ActorRef<ListenerMessage>,
        state: &mut ListenerState,
    ) -> Result<(), ActorProcessingErr> {
        state.stop.cancel();
        state.tasks.close();
        state.tasks.wait().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skein_cluster::clock;
    use tokio::sync::watch;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn listener_that_keeps_failing_is_restarted_without_limit_and_leaves_no_task() {
        let (starts, mut start_count) = watch::channel(0);
        let failing: StartTask = Arc::new(move || {
            starts.send_modify(|starts| *starts += 1);
            Box::pin(async {})
        });
        let running = Arc::new(());
        let working: StartTask = {
            let running = Arc::clone(&running);
            Arc::new(move || {
                let running = Arc::clone(&running);
                Box::pin(async move {
                    std::future::pending::<()>().await;
                    drop(running);
                })
            })
        };
        let tasks = [failing, working].map(|start| ListenerTask { runtime: Handle::current(), start });
        let (arguments, _handle) = ListenerArguments::new(CancellationToken::new(), tasks.into());
        let supervisor = skein_supervise::spawn(clock::now, None).await.unwrap();
        skein_supervise::add(&supervisor, child("listener".to_owned(), arguments)).await.unwrap();
        // More failures than the default limit permits.
        start_count.wait_for(|starts| *starts == 20).await.unwrap();
        // This function and `working` have one reference each, and so has the task of the last start.
        assert!(Arc::strong_count(&running) <= 3, "the tasks of earlier starts have ended");
        skein_supervise::shutdown(&supervisor, Duration::from_secs(5)).await;
    }
}
