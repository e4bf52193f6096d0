//! One run of a Machine's process: the conversation with its machine-init, which is the parent of the
//! Machine's processes, from the first message to the exit.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use skein_model::MachineId;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::commands::RunningCommands;
use super::connection::{InitConnection, Received};
use super::freezer::Freezer;
use super::network_access::NetworkAccess;
use super::spawner::Spawner;
use super::{namespace_error, orphans};
use crate::log::MachineLog;
use crate::protocol::{self, FromInit, Launch, ToInit};
use crate::restart::Exit;

/// How long machine-init may take to end after its last message. It lasts as long as any process of its namespace.
const EXIT_TIMEOUT: Duration = Duration::from_secs(35);
/// Orders that may wait for a machine-init that does not read.
pub(crate) const MAX_ORDERS: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProcessEvent {
    Running,
    /// The process could not be started, with the reason.
    LaunchFailed(String),
    /// The process ended, and no descendant of it is left. The text is the reason, from its standard error;
    /// it may be empty.
    Ended(Exit, String),
    /// All processes are stopped and keep their memory.
    Suspended,
    /// Some process could not be stopped, so all of them run.
    SuspendFailed,
    /// The process was lost, with the reason. For example, machine-init ended without reporting an exit, or
    /// the process to adopt is gone.
    Lost(String),
}

impl ProcessEvent {
    /// Whether the run ends with it.
    pub(crate) fn is_last(&self) -> bool {
        matches!(self, Self::LaunchFailed(_) | Self::Ended(..) | Self::Lost(_))
    }
}

/// The receiving end of the orders of the Machine's actor.
pub(crate) struct Orders {
    pub(crate) messages: mpsc::Receiver<ToInit>,
    /// Whether to suspend all processes. The lifecycle waits for the answer without a deadline, so this order
    /// must not be lost when the queue of messages is full.
    pub(crate) suspension: watch::Receiver<bool>,
    /// Cancelled to kill all processes. It has to work while the queue of messages is full.
    pub(crate) kill: CancellationToken,
    /// `None` for a Machine without a network of its own.
    pub(crate) network: Option<NetworkAccess>,
    /// The commands that run beside the process.
    pub(crate) commands: Arc<RunningCommands>,
    pub(crate) freezer: Freezer,
    /// Gets the process id of machine-init, while that runs.
    pub(crate) init_pid: Arc<AtomicI32>,
}

impl Drop for Orders {
    fn drop(&mut self) {
        self.commands.clear();
        self.init_pid.store(0, Ordering::Relaxed);
    }
}

/// Starts a process under a new machine-init and follows it to its end. When this future is dropped, the
/// socket closes and machine-init kills everything.
pub(crate) async fn launch(
    spawner: Spawner,
    machine: MachineId,
    launch: Launch,
    orders: Orders,
    log: &MachineLog,
    report: impl Fn(ProcessEvent),
) {
    let (mut stream, mut child) = match spawner.spawn(machine.to_string()).await {
        Ok(started) => started,
        Err(error) => {
            return report(ProcessEvent::Lost(format!("machine-init could not be started: {error}")));
        }
    };
    orders.init_pid.store(child.id().unwrap_or(0).cast_signed(), Ordering::Relaxed);
    let first = protocol::frame(&ToInit::Launch(Box::new(launch)));
    let event = match stream.write_all(&first).await {
        Ok(()) => exchange_messages(InitConnection::new(stream), orders, log, &report).await,
        Err(error) => ProcessEvent::Lost(format!("machine-init did not accept the launch message: {error}")),
    };
    // machine-init exits once its socket is closed, or once it has reported the exit.
    match tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::warn!(%error, "machine-init could not be waited for"),
        Err(_) => tracing::warn!(%machine, "a killed process of the Machine hangs in the kernel"),
    }
    finish(machine, event, report).await;
}

/// Follows a process that an earlier process of this node started.
pub(crate) async fn adopt(
    connection: InitConnection,
    machine: MachineId,
    orders: Orders,
    log: &MachineLog,
    report: impl Fn(ProcessEvent),
) {
    orders.init_pid.store(connection.adopted_pid.unwrap_or(0), Ordering::Relaxed);
    let event = exchange_messages(connection, orders, log, &report).await;
    finish(machine, event, report).await;
}

/// Reports the last event of a run. The next run may begin right after that, so the orphans of a lost
/// machine-init are killed before.
async fn finish(machine: MachineId, event: ProcessEvent, report: impl Fn(ProcessEvent)) {
    if matches!(event, ProcessEvent::Lost(_)) {
        let killed = spawn_blocking(move || orphans::kill_all(&BTreeSet::from([machine]))).await;
        // Fails only while the runtime shuts down. The node looks for orphans again at its next start.
        if let Ok(count @ 1..) = killed {
            tracing::warn!(%machine, count, "processes without their machine-init were killed");
        }
    }
    report(event);
}

async fn exchange_messages(
    connection: InitConnection,
    mut orders: Orders,
    log: &MachineLog,
    report: &impl Fn(ProcessEvent),
) -> ProcessEvent {
    let (read, mut write) = connection.stream.into_split();
    let Orders { messages, suspension, kill, network, commands, freezer, init_pid } = &mut orders;
    let network: Option<&NetworkAccess> = network.as_ref();
    let commands: &RunningCommands = commands;
    let (device_sender, device) = oneshot::channel();
    let relay = async {
        if let (Some(network), Ok(device)) = (network, device.await) {
            network.relay(device, init_pid.load(Ordering::Relaxed), connection.adopted_pid).await;
        }
        std::future::pending::<()>().await;
    };
    let send = async {
        loop {
            let message = tokio::select! {
                biased;
                () = kill.cancelled() => ToInit::Kill,
                Some(message) = messages.recv() => message,
                Ok(()) = suspension.changed() => {
                    if *suspension.borrow_and_update() { ToInit::Suspend } else { ToInit::Resume }
                }
                message = NetworkAccess::next_request(network) => message,
                message = freezer.next_order() => message,
            };
            // A failed write means that machine-init is gone. The read below reports that.
            if write.write_all(&protocol::frame(&message)).await.is_err() || message == ToInit::Kill {
                break;
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        event = receive(&read, connection.received, (network, commands), device_sender, log, report) => event,
        () = send => ProcessEvent::Lost("the connection to machine-init was closed".into()),
        () = relay => ProcessEvent::Lost("the connection to machine-init was closed".into()),
    }
}

async fn receive(
    read: &OwnedReadHalf,
    mut received: Received,
    (network, commands): (Option<&NetworkAccess>, &RunningCommands),
    device: oneshot::Sender<OwnedFd>,
    log: &MachineLog,
    report: &impl Fn(ProcessEvent),
) -> ProcessEvent {
    let mut device = Some(device);
    let mut writer = log.writer();
    loop {
        loop {
            match received.next() {
                Ok(Some(FromInit::Started { .. } | FromInit::Resumed)) => report(ProcessEvent::Running),
                Ok(Some(FromInit::Suspended)) => report(ProcessEvent::Suspended),
                Ok(Some(FromInit::SuspendFailed)) => report(ProcessEvent::SuspendFailed),
                Ok(Some(FromInit::Output(output, bytes))) => writer.write(output, &bytes),
                Ok(Some(FromInit::Refused { text, .. })) => return ProcessEvent::LaunchFailed(text),
                Ok(Some(FromInit::Exited(ended))) => return ProcessEvent::Ended(ended.into(), writer.end()),
                Ok(Some(FromInit::NamespacesReady)) => {
                    if let (Some(sender), Some(interface)) =
                        (device.take(), received.take_descriptors().pop())
                    {
                        // The receiver lives as long as this future.
                        let _ = sender.send(interface);
                    }
                }
                Ok(Some(FromInit::Root)) => {
                    let statics = network.and_then(|network| network.statics.as_ref());
                    if let (Some(root), Some(statics)) = (received.take_descriptors().pop(), statics) {
                        statics.set_root(root.into());
                    }
                }
                Ok(Some(FromInit::Sockets(count))) => {
                    let sockets = if count > 0 { received.take_descriptors() } else { Vec::new() };
                    if let Some(network) = network {
                        network.sockets.add(sockets);
                    }
                }
                Ok(Some(FromInit::Exec(id))) => commands.on_started(id, Ok(received.take_descriptors())),
                Ok(Some(FromInit::ExecRefused(id, text))) => commands.on_started(id, Err(text)),
                Ok(Some(FromInit::ExecEnded(id, ended))) => commands.on_ended(id, ended.into()),
                Ok(Some(FromInit::NotAdoptable(error))) => {
                    tracing::warn!(
                        machine = %log.machine, error,
                        "the Machine will end with its node: the socket for a restarted node can't be created"
                    );
                }
                // The exit follows.
                Ok(Some(FromInit::Stopping)) => {}
                Ok(Some(FromInit::NamespacesFailed(error))) => {
                    return ProcessEvent::LaunchFailed(namespace_error::start_error(error));
                }
                Ok(None) => break,
                Err(error) => {
                    return ProcessEvent::Lost(format!("machine-init sent an invalid message: {error}"));
                }
            }
        }
        match received.read_from(read.as_ref()).await {
            Ok(0) => return ProcessEvent::Lost("machine-init ended without reporting an exit status".into()),
            Ok(_) => {}
            Err(error) => return ProcessEvent::Lost(format!("the socket to machine-init broke: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::UnixStream;

    use super::*;
    use crate::faults::FaultTable;

    #[tokio::test]
    async fn suspension_is_ordered_although_the_queue_of_messages_is_full() {
        let machine = MachineId::from_bits(1);
        let (sender, messages) = mpsc::channel(1);
        sender.try_send(ToInit::Signal(1)).unwrap();
        let (suspension, suspension_orders) = watch::channel(false);
        suspension.send_replace(true);
        let orders = Orders {
            init_pid: Arc::default(),
            messages,
            suspension: suspension_orders,
            kill: CancellationToken::new(),
            network: None,
            commands: Arc::default(),
            freezer: Freezer::new(FaultTable::default().watch(machine)),
        };
        let log = MachineLog::new("an-app".parse().unwrap(), machine, "iad".parse().unwrap());
        let (node_end, mut init_end) = UnixStream::pair().unwrap();
        let reading = async {
            let mut bytes = Vec::new();
            let mut received = Vec::new();
            while received.len() < 2 {
                assert_ne!(init_end.read_buf(&mut bytes).await.unwrap(), 0);
                while let Some(order) = protocol::take::<ToInit>(&mut bytes).unwrap() {
                    received.push(order);
                }
            }
            received
        };
        let connection = InitConnection::new(node_end);
        let received = tokio::select! {
            event = exchange_messages(connection, orders, &log, &|_| {}) => panic!("{event:?}"),
            received = reading => received,
        };
        assert_eq!(received, [ToInit::Signal(1), ToInit::Suspend]);
    }
}
