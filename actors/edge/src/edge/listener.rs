//! The actor that owns a public port, for TCP or UDP.
//!
//! Its tasks accept connections or receive datagrams. If one of them or the actor fails, the socket stays bound, so
//! clients wait in the kernel until the next actor serves the same address. Accepted connections belong to the
//! connection handlers and continue. The flows of a UDP port are lost, and their next datagrams begin new ones.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use skein_cluster::BoxFuture;
use skein_supervise::{ActorTasks, AddError, Address, Child, Supervised, SupervisorMessage};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
enum ListenerMessage {
    /// The node knows the cluster well enough to serve clients. Until then they wait in the kernel.
    AcceptClients,
    /// No service has this port any more, or the edge shuts down. Connections that the kernel has already
    /// established are still accepted, because their clients would otherwise get a reset.
    Close,
    /// Asks for the local address and the number of clients, in words.
    Report(RpcReplyPort<String>),
}

/// A bound socket for TCP or UDP.
pub(crate) trait Port: Send + Sync {
    /// The tasks that serve the socket until `closing` is cancelled, each with its runtime.
    fn tasks(&self, closing: &CancellationToken) -> Vec<(Handle, BoxFuture<'static, io::Result<()>>)>;

    /// The number of its clients, in words.
    fn clients(&self) -> String;
}

/// The handle of one listener. If it is dropped, the listener runs until its supervisor stops it.
#[derive(Debug, Clone)]
pub(crate) struct ListenerHandle {
    name: String,
    pub(crate) bound: SocketAddr,
    /// Its order is whether the port is closed.
    address: Address<ListenerMessage, bool>,
    supervisor: ActorRef<SupervisorMessage>,
}

impl ListenerHandle {
    /// Starts a listener, which serves `port` once `accepting` is true. It is restarted without limit, because
    /// nothing else would serve the address again before the node restarts.
    pub(crate) async fn start(
        supervisor: &ActorRef<SupervisorMessage>,
        name: String,
        (port, bound): (Arc<dyn Port>, SocketAddr),
        accepting: watch::Receiver<bool>,
    ) -> Result<Self, AddError> {
        let address = Address::new(false);
        let arguments = ListenerArguments { port, bound, accepting, address: address.clone() };
        skein_supervise::add(supervisor, Child::of(name.clone(), Listener, arguments)).await?;
        Ok(Self { name, bound, address, supervisor: supervisor.clone() })
    }

    /// Sends [`ListenerMessage::Close`]. The future waits until the port is free.
    pub(crate) fn close(self) -> impl Future<Output = ()> {
        self.address.send(|is_closed| {
            *is_closed = true;
            ListenerMessage::Close
        });
        async move { skein_supervise::until_removed(&self.supervisor, self.name).await }
    }
}

#[derive(Clone, Copy)]
struct Listener;

#[derive(Clone)]
struct ListenerArguments {
    port: Arc<dyn Port>,
    bound: SocketAddr,
    accepting: watch::Receiver<bool>,
    address: Address<ListenerMessage, bool>,
}

struct ListenerState {
    port: Arc<dyn Port>,
    bound: SocketAddr,
    is_accepting: bool,
    closing: CancellationToken,
    tasks: ActorTasks,
}

impl ListenerState {
    fn accept_clients(&mut self) {
        if std::mem::replace(&mut self.is_accepting, true) {
            return;
        }
        for (runtime, task) in self.port.tasks(&self.closing) {
            let task = async { task.await.map_err(|error| format!("the socket can't be used: {error}")) };
            self.tasks.spawn_on(task, &runtime);
        }
    }
}

impl Actor for Listener {
    type Msg = ListenerMessage;
    type State = ListenerState;
    type Arguments = ListenerArguments;

    async fn pre_start(
        &self,
        myself: ActorRef<ListenerMessage>,
        ListenerArguments { port, bound, mut accepting, address }: ListenerArguments,
    ) -> Result<ListenerState, ActorProcessingErr> {
        if address.register(myself.clone()) {
            myself.cast(ListenerMessage::Close)?;
        }
        let closing = CancellationToken::new();
        let mut tasks = ActorTasks::new(myself.get_cell());
        let cancelled = closing.clone();
        tasks.spawn(async move {
            let waiting = async { accepting.wait_for(|accepting| *accepting).await.is_ok() };
            if cancelled.run_until_cancelled(waiting).await == Some(true) {
                // Fails if the actor has ended.
                drop(myself.cast(ListenerMessage::AcceptClients));
            }
            Ok(())
        });
        Ok(ListenerState { port, bound, is_accepting: false, closing, tasks })
    }

    async fn handle(
        &self,
        myself: ActorRef<ListenerMessage>,
        message: ListenerMessage,
        state: &mut ListenerState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            ListenerMessage::AcceptClients => state.accept_clients(),
            ListenerMessage::Close => {
                state.closing.cancel();
                state.accept_clients();
                myself.stop(None);
            }
            ListenerMessage::Report(reply) => {
                let clients = if state.is_accepting { state.port.clients() } else { "clients wait".into() };
                // Fails if the caller has given up.
                drop(reply.send(format!("on {}, {clients}", state.bound)));
            }
        }
        Ok(())
    }

    async fn post_stop(
        &self,
        _: ActorRef<ListenerMessage>,
        state: &mut ListenerState,
    ) -> Result<(), ActorProcessingErr> {
        // Without `Close` the tasks are aborted instead: they would shut down the socket that the next actor needs.
        if state.closing.is_cancelled() {
            state.tasks.join().await;
        }
        Ok(())
    }
}

impl Supervised for Listener {
    const KIND: &str = "listener";

    fn report(reply: RpcReplyPort<String>) -> ListenerMessage {
        ListenerMessage::Report(reply)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skein_clock as clock;

    use super::*;

    /// A port with a task that fails at once, and one that runs until it is aborted.
    struct BrokenPort {
        starts: watch::Sender<u32>,
        running: Arc<()>,
    }

    impl Port for BrokenPort {
        fn tasks(&self, _: &CancellationToken) -> Vec<(Handle, BoxFuture<'static, io::Result<()>>)> {
            self.starts.send_modify(|starts| *starts += 1);
            let running = Arc::clone(&self.running);
            let working = async move {
                let _running = running;
                std::future::pending().await
            };
            let failing = async { Err(io::ErrorKind::Other.into()) };
            vec![(Handle::current(), Box::pin(failing)), (Handle::current(), Box::pin(working))]
        }

        fn clients(&self) -> String {
            String::new()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listener_that_keeps_failing_is_restarted_without_limit_and_leaves_no_task() {
        let (starts, mut start_count) = watch::channel(0);
        let running = Arc::new(());
        let port = Arc::new(BrokenPort { starts, running: Arc::clone(&running) });
        let supervisor = skein_supervise::spawn(clock::now, None).await.unwrap();
        let bound = ([127, 0, 0, 1], 80).into();
        let accepting = watch::channel(true).1;
        ListenerHandle::start(&supervisor, "listener".to_owned(), (port, bound), accepting).await.unwrap();
        // More failures than the default limit permits.
        start_count.wait_for(|starts| *starts == 20).await.unwrap();
        // This function and the port have one reference each, and so has the task of the last start.
        assert!(Arc::strong_count(&running) <= 3, "the tasks of earlier starts have ended");
        skein_supervise::shutdown(&supervisor, Duration::from_secs(5)).await;
    }
}
