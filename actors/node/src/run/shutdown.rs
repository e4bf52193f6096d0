//! The shutdown of a node: its causes, and the order in which its components stop.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use folder_tree::Anchor;
use ractor::ActorRef;
use skein_machine::Machines;
use skein_supervise::{SupervisorMessage, TaskGroup};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::restart::{CLOSE_TIMEOUT, Handover};
use crate::config::NodeConfig;
use crate::handle::NodeHandle;
use crate::removed::Removed;
use crate::{kept_connections, own_address};

/// How long each component may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long systemd may take to tell whether the server shuts down.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the node checks that it still has its data directory.
const DATA_DIR_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownCause {
    /// SIGTERM: the next process takes the clients and the Machines over.
    Restart,
    /// SIGQUIT; or SIGTERM while the server shuts down, or if Machines end with their node. The node drains first.
    Quit,
    /// SIGINT, or the launcher has closed the standard input: the node stops at once.
    Interrupted,
    /// Another process with this node's identity has taken its place. It answers at this address.
    Replaced(SocketAddr),
    Removed,
    /// The path of the data directory leads to another directory than at the start, or to none.
    DataDirChanged,
    /// A supervised task kept failing, so the supervisor has ended with all its tasks.
    Failed,
}

impl ShutdownCause {
    /// Waits for a cause to shut down.
    pub(super) async fn wait(
        signals: Signals,
        config: &NodeConfig,
        node: &NodeHandle,
        root: &ActorRef<SupervisorMessage>,
    ) -> anyhow::Result<Self> {
        let own = node.record.borrow().backhaul;
        let mut cause = tokio::select! {
            cause = wait_for_signal(signals, config.exit_with_stdin) => cause?,
            address = own_address::run(node.cluster_store.clone(), node.backhaul.clone(), node.number, own) => {
                Self::Replaced(address)
            }
            () = node.until_removed() => Self::Removed,
            () = until_replaced(&node.data_dir) => Self::DataDirChanged,
            _ = root.wait(None) => Self::Failed,
        };
        if cause == Self::Restart && (config.adopt_grace().is_zero() || is_server_shutting_down().await) {
            cause = Self::Quit;
        }
        tracing::info!(node = %node.name, reason = cause.reason(), "the node shuts down");
        Ok(cause)
    }

    /// The error that the process ends with, if the operator has to do something.
    pub(super) fn result(self, node: &NodeHandle) -> anyhow::Result<()> {
        let name = &node.name;
        match self {
            Self::Restart | Self::Quit | Self::Interrupted => Ok(()),
            Self::Replaced(address) => anyhow::bail!(
                "another process runs with the identity of node {name} and has taken its place in the cluster; it answers \
                 at {address}. A copied data directory is not a separate node: stop one of the two processes, or start it \
                 with an empty directory and `--join`"
            ),
            Self::Removed => Err(removed(node).into()),
            Self::DataDirChanged => anyhow::bail!(
                "{} is no longer the directory with which the node {name} has started: a disk was mounted or unmounted \
                 there, or it was moved or removed. Start the node again",
                node.config.data_dir.display()
            ),
            Self::Failed => anyhow::bail!(
                "a task of the node {name} failed repeatedly; the node's log names the task and the error"
            ),
        }
    }

    fn reason(self) -> &'static str {
        match self {
            Self::Restart => "SIGTERM",
            Self::Quit => "a signal, after which its Machines stop too",
            Self::Interrupted => "interrupted, or its launcher is gone",
            Self::Replaced(_) => "another process runs with its identity",
            Self::Removed => "the cluster removed it",
            Self::DataDirChanged => "its data directory was replaced",
            Self::Failed => "one of its tasks failed repeatedly",
        }
    }
}

fn removed(node: &NodeHandle) -> Removed {
    Removed::new(&node.config.data_dir, &node.identity, &node.cluster_store.state())
}

/// Ends changes, clients and Machines at once, since a Machine can take minutes to stop.
async fn stop_after_removal(node: &NodeHandle) {
    node.record.send_modify(|record| record.draining = true);
    if let Err(error) = skein_cluster::disk::blocking(|| removed(node).record(&node.identity)) {
        tracing::warn!(
            error = format!("{error:#}"),
            "at its next start the node runs until a member refuses it"
        );
    }
    tokio::join!(
        node.cluster_store.stop_writes(),
        node.edge.shutdown(STOP_TIMEOUT),
        node.machines.stop_all(Machines::LONGEST_STOP)
    );
    skein_control::destroy_everything(&node.machines, STOP_TIMEOUT).await;
}

async fn until_replaced(data_dir: &Arc<Anchor>) {
    loop {
        tokio::time::sleep(DATA_DIR_INTERVAL).await;
        let data_dir = Arc::clone(data_dir);
        let checking = tokio::task::spawn_blocking(move || data_dir.is_replaced());
        match checking.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(true) => return,
            Ok(false) => {}
            // A node with a failing disk still serves.
            Err(error) => tracing::debug!(%error, "the data directory can't be checked"),
        }
    }
}

/// Asks systemd whether the server shuts down. Machines that the node stops keep their network until they have ended.
/// Without an answer, their own unit stops them after the node.
async fn is_server_shutting_down() -> bool {
    let mut command = tokio::process::Command::new("systemctl");
    command.arg("is-system-running").env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(SYSTEMD_TIMEOUT, command.output()).await;
    match output.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        // The server has another init system.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
        Err(error) => {
            tracing::warn!(%error, "systemd does not tell whether the server shuts down, so the node leaves its Machines running");
            false
        }
    }
}

/// The signals that shut a node down.
pub(super) struct Signals {
    terminate: Signal,
    quit: Signal,
    interrupt: Signal,
}

impl Signals {
    /// From now on, these signals do not end the process, and are kept for [`ShutdownCause::wait`].
    pub(super) fn listen() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            quit: signal(SignalKind::quit())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }
}

/// Waits for a signal, or for the end of the standard input.
async fn wait_for_signal(signals: Signals, exit_with_stdin: bool) -> anyhow::Result<ShutdownCause> {
    let Signals { mut terminate, mut quit, mut interrupt } = signals;
    let (launcher_alive, mut launcher_gone) = tokio::sync::oneshot::channel::<()>();
    // Without a launcher to follow, the sender is kept, so the channel never closes.
    let mut launcher_alive = Some(launcher_alive);
    if exit_with_stdin {
        let launcher_alive = launcher_alive.take();
        // A separate thread: a read of standard input can't be cancelled, and it must not delay the shutdown of the
        // runtime.
        std::thread::Builder::new().name("stdin".into()).spawn(move || {
            // A read error also means that the launcher is gone.
            let result = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            if let Err(error) = result {
                tracing::debug!(%error, "reading the standard input failed");
            }
            drop(launcher_alive);
        })?;
    }
    tokio::select! {
        biased;
        _ = quit.recv() => Ok(ShutdownCause::Quit),
        _ = terminate.recv() => Ok(ShutdownCause::Restart),
        _ = interrupt.recv() => Ok(ShutdownCause::Interrupted),
        _ = &mut launcher_gone => Ok(ShutdownCause::Interrupted),
    }
}

/// Stops the components of a node: first those that serve clients, last the backhaul.
pub(super) async fn stop(
    cause: ShutdownCause,
    node: &NodeHandle,
    handover: &Handover,
    root: &ActorRef<SupervisorMessage>,
    tasks: &TaskGroup,
) {
    let config = &node.config;
    let close_timeout = if cause == ShutdownCause::Restart { CLOSE_TIMEOUT } else { STOP_TIMEOUT };
    if cause == ShutdownCause::Restart {
        handover.run(node).await;
    } else if cause == ShutdownCause::Failed && !config.adopt_grace().is_zero() {
        node.edge.hand_over(Duration::ZERO, std::future::ready(())).await;
    } else if let Err(error) = handover.keeper.sockets.dismiss() {
        tracing::warn!(%error, "the node's ports may stay open for some seconds");
    }
    if cause == ShutdownCause::Quit
        && let Err(error) = node.drain(Duration::from_millis(config.drain_ms)).await
    {
        tracing::warn!(%error, "the drain did not finish");
    }
    if cause == ShutdownCause::Removed {
        stop_after_removal(node).await;
    } else {
        node.edge.shutdown(close_timeout).await;
    }
    // Otherwise the Machines keep running, and a node that restarts within the grace period takes them over.
    if config.adopt_grace().is_zero()
        || matches!(
            cause,
            ShutdownCause::Quit
                | ShutdownCause::Replaced(_)
                | ShutdownCause::Removed
                | ShutdownCause::DataDirChanged
        )
    {
        node.machines.shutdown(Machines::LONGEST_STOP).await;
    }
    if cause == ShutdownCause::Restart {
        kept_connections::leave(&node.packet_router, handover.keeper.sockets.clone()).await;
    }
    if tokio::time::timeout(STOP_TIMEOUT, node.packet_router.close()).await.is_err() {
        tracing::warn!("some connections of Machines were not reset");
    }
    // The tasks stop before their data sources: a task whose source is gone would count as failed.
    skein_supervise::shutdown(root, STOP_TIMEOUT).await;
    skein_supervise::shutdown(node.packet_router.supervisor(), STOP_TIMEOUT).await;
    tasks.drain(close_timeout).await;
    node.gossip.shutdown().await;
    node.cluster_store.shutdown().await;
    node.backhaul.close(close_timeout).await;
    if let Err(error) = node.machines.save_logs().await {
        tracing::warn!(%error, "the last output of Machines is lost");
    }
}
