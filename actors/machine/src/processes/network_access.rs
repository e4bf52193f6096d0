//! The node's access to the network namespace of a Machine: sockets that are made inside, and the packets of
//! its interface.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use procfs::net::TcpState;
use procfs::process::Process;
use skein_cluster::interface::{Interface, OpenConnections, Router};
use skein_cluster::statics::StaticFiles;
use skein_cluster::{BoxFuture, NamespaceSockets};
use skein_model::sixpn::{FlowAddresses, GLOBAL_SERVICES_V6};
use skein_model::{MachineId, NetworkId};
use tokio::task::spawn_blocking;

use crate::config::ApiSocketDirectory;
use crate::proc_files;
use crate::protocol::ToInit;

/// How often the connections of an adopted Machine are listed at least, and at most. The kernel can leave a connection
/// out of a list while others are opened and closed.
const RESET_ROUNDS: (u32, u32) = (2, 10);
/// The pause between two lists. Linux answers one stray segment of a connection in 500 ms (`tcp_invalid_ratelimit`).
const RESET_INTERVAL: Duration = Duration::from_millis(600);
/// The number of connections after which the Machine's answers are read, so that its interface can hold them.
const RESET_BATCH: usize = 32;

/// The access of one run. The sockets are closed when it is dropped.
pub(crate) struct NetworkAccess {
    pub(crate) sockets: Arc<NamespaceSockets>,
    pub(crate) machine: MachineId,
    pub(crate) network: NetworkId,
    pub(crate) address: Ipv6Addr,
    pub(crate) router: Arc<dyn Router>,
    /// The socket by which the Machine reaches the API. It is open until this is dropped.
    pub(crate) api: Option<ApiSocketDirectory>,
    /// Gets the root of the Machine's file system.
    pub(crate) statics: Option<Arc<StaticFiles>>,
}

impl Drop for NetworkAccess {
    fn drop(&mut self) {
        self.sockets.close();
    }
}

impl NetworkAccess {
    /// Waits until sockets are needed, and returns the message that asks machine-init for them. Waits forever
    /// for a Machine without a network of its own.
    pub(crate) async fn next_request(access: Option<&Self>) -> ToInit {
        match access {
            Some(access) => ToInit::Sockets(access.sockets.needed().await as u32),
            None => std::future::pending().await,
        }
    }

    /// Passes the Machine's packets to the router until the interface is gone. `init` is the process id of the
    /// machine-init, and `adopted_init` too if an earlier process of this node started it.
    pub(crate) async fn relay(&self, device: OwnedFd, init: i32, adopted_init: Option<i32>) {
        let connections = Box::new(ConnectionsOfProcess(init));
        let interface = match Interface::new(self.machine, self.network, self.address, device, connections) {
            Ok(interface) => Arc::new(interface),
            Err(error) => {
                return tracing::error!(machine = %self.machine, %error, "the counters of the Machine's network interface can't be read");
            }
        };
        let relaying = async {
            self.router.until_open().await;
            self.router.attach(&interface);
            let resetting = async {
                if adopted_init.is_some()
                    && let Err(error) = self.reset_stale_connections(&interface).await
                {
                    tracing::warn!(machine = %self.machine, %error, "connections from before the node's restart can't be reset");
                }
                Ok(())
            };
            if let Err(error) = tokio::try_join!(interface.relay(&*self.router), resetting) {
                tracing::debug!(machine = %self.machine, %error, "the Machine's network interface no longer exists");
            }
        };
        let upgrading = async {
            if let Some(init) = adopted_init
                && let Err(error) = self.add_missing_address(init).await
            {
                tracing::warn!(machine = %self.machine, %error, "the proxy can't reach the Machine by IPv6; restart the Machine");
            }
        };
        tokio::join!(relaying, upgrading);
    }

    /// Resets the TCP connections that ended at an earlier process of this node. A program that only reads would wait
    /// on them for ever.
    async fn reset_stale_connections(&self, interface: &Interface) -> io::Result<()> {
        let (min_rounds, max_rounds) = RESET_ROUNDS;
        for round in 1..=max_rounds {
            let connections = interface.connections.list().await?;
            let mut stale = 0;
            for batch in connections.chunks(RESET_BATCH) {
                stale += batch
                    .iter()
                    .filter(|connection| self.router.reset_if_stale(interface, **connection))
                    .count();
                tokio::task::yield_now().await;
            }
            if stale == 0 && round >= min_rounds {
                return Ok(());
            }
            tokio::time::sleep(RESET_INTERVAL).await;
        }
        Err(io::Error::other("the Machine keeps some of them open"))
    }

    /// Gives the Machine the address at which the proxy reaches it by IPv6. A machine-init of an earlier version has
    /// not done that.
    async fn add_missing_address(&self, init: i32) -> io::Result<()> {
        let addresses = tokio::fs::read_to_string(format!("/proc/{init}/net/if_inet6")).await?;
        if addresses.contains(&format!("{:032x}", GLOBAL_SERVICES_V6.to_bits())) {
            return Ok(());
        }
        self.sockets.add_address(GLOBAL_SERVICES_V6).await
    }
}

/// The connections in the network of the process with this id.
#[derive(Debug)]
struct ConnectionsOfProcess(i32);

impl OpenConnections for ConnectionsOfProcess {
    fn list(&self) -> BoxFuture<'_, io::Result<Vec<FlowAddresses>>> {
        let pid = self.0;
        Box::pin(async move { spawn_blocking(move || external_connections(pid)).await? })
    }
}

/// The TCP connections in the network of a process whose other end is outside of it. Reads `/proc`, which blocks.
fn external_connections(pid: i32) -> io::Result<Vec<FlowAddresses>> {
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let sockets = Process::new(pid).and_then(|process| proc_files::tcp_sockets(&process));
    let sockets = sockets.map_err(io::Error::other)?.into_iter();
    // In the other states, the kernel has sent the last packet or repeats one by itself.
    let waiting = sockets.filter(|socket| {
        matches!(socket.state, TcpState::Established | TcpState::FinWait2 | TcpState::CloseWait)
    });
    let connections = waiting.map(|socket| FlowAddresses {
        from: canonical(socket.local_address),
        to: canonical(socket.remote_address),
    });
    Ok(connections
        .filter(|FlowAddresses { from, to }| from.ip() != to.ip() && !to.ip().is_loopback())
        .collect())
}
