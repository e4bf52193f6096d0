//! The actor that owns the client connections of one thread.
//!
//! The thread's listeners start the task of each connection in the handler's [`Connections`], without a message. If
//! the actor fails, these connections are closed, and those of other threads continue.

use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use skein_supervise::{ActorTasks, Address, Child, Supervised};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::DropGuard;

use crate::shared::connections::Connections;

#[derive(Debug)]
pub(crate) enum HandlerMessage {
    /// Asks the open connections to end, and closes those that are left after `timeout`. The reply is their
    /// number. Later connections get one response each.
    Drain { timeout: Duration, reply: oneshot::Sender<usize> },
    /// Sets whether connections stay open after a response.
    KeepAlive(bool),
    /// The listeners have closed. The actor stops when its last connection has ended.
    Finish,
    /// Asks for the number of open connections, in words.
    Report(RpcReplyPort<String>),
}

/// The orders that a restarted handler still follows.
#[derive(Debug, Clone, Copy)]
struct Orders {
    keeps_alive: bool,
    is_finishing: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct HandlerHandle {
    pub(crate) name: String,
    address: Address<HandlerMessage, Orders>,
    /// Each actor publishes its connections here, for the listeners.
    pub(crate) connections: watch::Sender<Arc<Connections>>,
}

impl HandlerHandle {
    /// The handle for the thread with this number. Its actor runs once [`Self::child`] is added to a supervisor.
    pub(crate) fn new(thread: usize) -> Self {
        Self {
            name: format!("connection-handler {thread}"),
            address: Address::new(Orders { keeps_alive: true, is_finishing: false }),
            connections: watch::Sender::default(),
        }
    }

    pub(crate) fn child(&self) -> Child {
        Child::of(self.name.clone(), ConnectionHandler, self.clone())
    }

    /// Sends [`HandlerMessage::Drain`]. The future returns the number of connections that had to be closed.
    pub(crate) fn drain(&self, timeout: Duration) -> impl Future<Output = usize> + use<> {
        let (reply, closed) = oneshot::channel();
        self.address.send(|orders| {
            orders.keeps_alive = false;
            HandlerMessage::Drain { timeout, reply }
        });
        // A handler that has ended has no connections.
        async { closed.await.unwrap_or(0) }
    }

    pub(crate) fn set_keep_alive(&self, keeps_alive: bool) {
        self.address.send(|orders| {
            orders.keeps_alive = keeps_alive;
            HandlerMessage::KeepAlive(keeps_alive)
        });
    }

    pub(crate) fn finish(&self) {
        self.address.send(|orders| {
            orders.is_finishing = true;
            HandlerMessage::Finish
        });
    }
}

#[derive(Clone, Copy)]
struct ConnectionHandler;

struct HandlerState {
    connections: Arc<Connections>,
    keeps_alive: bool,
    /// The tasks that wait for the connections to end.
    waits: ActorTasks,
    /// Closes the connections when the actor ends, for any reason.
    _force_close: DropGuard,
}

impl Actor for ConnectionHandler {
    type Msg = HandlerMessage;
    type State = HandlerState;
    type Arguments = HandlerHandle;

    async fn pre_start(
        &self,
        myself: ActorRef<HandlerMessage>,
        handle: HandlerHandle,
    ) -> Result<HandlerState, ActorProcessingErr> {
        let Orders { keeps_alive, is_finishing } = handle.address.register(myself.clone());
        if is_finishing {
            myself.stop(None);
        }
        let connections = Arc::new(Connections::default());
        connections.drain.set_keep_alive(keeps_alive);
        handle.connections.send_replace(Arc::clone(&connections));
        let _force_close = connections.force_close.clone().drop_guard();
        Ok(HandlerState { connections, keeps_alive, waits: ActorTasks::new(myself.get_cell()), _force_close })
    }

    async fn handle(
        &self,
        myself: ActorRef<HandlerMessage>,
        message: HandlerMessage,
        state: &mut HandlerState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            HandlerMessage::Drain { timeout, mut reply } => {
                state.keeps_alive = false;
                let draining = state.connections.drain.end_connections(timeout);
                state.waits.spawn(async move {
                    // A drain whose caller has given up closes no connections.
                    tokio::select! {
                        () = reply.closed() => {}
                        closed = draining => { let _abandoned = reply.send(closed); }
                    }
                    Ok(())
                });
            }
            HandlerMessage::KeepAlive(keeps_alive) => {
                state.keeps_alive = keeps_alive;
                state.connections.drain.set_keep_alive(keeps_alive);
            }
            HandlerMessage::Finish => {
                let tasks = state.connections.tasks.clone();
                tasks.close();
                state.waits.spawn(async move {
                    tasks.wait().await;
                    myself.stop(None);
                    Ok(())
                });
            }
            HandlerMessage::Report(reply) => {
                let draining = if state.keeps_alive { "" } else { ", draining" };
                // Fails if the caller has given up.
                drop(reply.send(format!("connections: {}{draining}", state.connections.tasks.len())));
            }
        }
        Ok(())
    }
}

impl Supervised for ConnectionHandler {
    const KIND: &str = "connection-handler";

    fn report(reply: RpcReplyPort<String>) -> HandlerMessage {
        HandlerMessage::Report(reply)
    }
}

#[cfg(test)]
mod tests {
    use skein_clock as clock;

    use super::*;

    #[tokio::test]
    async fn crash_closes_only_the_own_connections_and_does_not_end_a_drain() {
        let supervisor = skein_supervise::spawn(clock::now, None).await.unwrap();
        let crashing = HandlerHandle::new(0);
        let other = HandlerHandle::new(1);
        for handler in [&crashing, &other] {
            skein_supervise::add(&supervisor, handler.child()).await.unwrap();
        }
        let mut published = crashing.connections.subscribe();
        let lost = Arc::clone(&published.borrow_and_update());
        let _open = lost.drain.enter();
        let draining = crashing.drain(Duration::from_secs(3_600));

        assert!(skein_supervise::crash(&supervisor, crashing.name.clone()).await);

        assert_eq!(draining.await, 0);
        published.changed().await.unwrap();
        assert!(lost.force_close.is_cancelled());
        assert!(published.borrow().drain.enter().is_last_response());
        assert!(!published.borrow().force_close.is_cancelled());
        assert!(!other.connections.borrow().force_close.is_cancelled());
    }
}
