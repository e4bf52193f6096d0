//! The two kinds of runs: a process of this node, or an external server, which the node does not start.

use std::sync::Arc;

use skein_cluster::statics::StaticFiles;
use skein_cluster::{BoxFuture, Upstream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::checks::Addresses;
use crate::processes::commands::CommandRunner;
use crate::processes::ports::ReservedPort;
use crate::state::row::Adoptable;
use crate::volumes::mounted::Mounts;

#[expect(clippy::large_enum_variant, reason = "nearly all Machines have a process")]
pub(super) enum Driver {
    Process {
        command_runner: CommandRunner,
        /// Whether machine-init has to suspend all processes. Each value that is sent is an order.
        suspension: watch::Sender<bool>,
        /// Cancelled to kill all processes.
        kill: CancellationToken,
        upstream: Upstream,
        statics: Option<Arc<StaticFiles>>,
        /// The loopback ports of the process, by internal port. Empty for a Machine with a network of its
        /// own.
        _ports: Vec<(u16, ReservedPort)>,
        _mounts: Arc<Mounts>,
    },
    /// The addresses of the server, once they are known.
    External(Addresses),
}

/// A run whose `task` was not started yet.
pub(super) struct Prepared {
    pub(super) driver: Driver,
    /// How a restarted node finds the process.
    pub(super) adoptable: Option<Adoptable>,
    /// Starts the run, and follows its process to the end.
    pub(super) task: BoxFuture<'static, ()>,
    pub(super) addresses: Addresses,
}
