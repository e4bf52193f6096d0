//! The Machines of this node, as the Machine actors publish them for the proxy.
//!
//! A published value is immutable and is replaced when the state changes. All versions of a Machine
//! share its [`Slots`], so requests in flight stay counted.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use imbl::OrdMap;
use skein_model::load::Slots;
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::sixpn::GLOBAL_SERVICES_V6;
use skein_model::{AppId, MachineId};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::metrics::MachineCounters;
use crate::sockets::NamespaceSockets;
use crate::statics::StaticFiles;
use skein_descriptors::{DescriptorUse, connect};

/// How the proxy reaches a Machine's process.
#[derive(Debug, Clone)]
pub enum Upstream {
    /// Portable mode: the loopback address for each internal port. The process gets the port
    /// numbers in `PORT` and `SKEIN_PORT_<internal port>`.
    Loopback(BTreeMap<u16, SocketAddr>),
    /// `netns` mode: the process listens on the internal port itself, in its own network namespace.
    Inside(OwnAddresses, Arc<NamespaceSockets>),
    /// A server that already runs. All internal ports lead to any of these addresses, which its name has.
    External(Vec<SocketAddr>),
}

/// The addresses that a Machine has in its own network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnAddresses {
    /// The IPv4 address, which is the same in each namespace.
    pub v4: Ipv4Addr,
    /// The address in the private IPv6 network.
    pub v6: Ipv6Addr,
}

/// An address together with its network: Machines in separate namespaces may have the same address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// [`NamespaceSockets::id`], or 0 for the network of the host.
    pub network: u64,
    pub address: SocketAddr,
}

impl std::fmt::Display for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(&self.address, f)
    }
}

impl From<SocketAddr> for Destination {
    /// Creates a destination in the network of the host.
    fn from(address: SocketAddr) -> Self {
        Self { network: 0, address }
    }
}

impl Upstream {
    pub fn destination(&self, internal_port: u16) -> Option<Destination> {
        match self {
            Self::Loopback(ports) => ports.get(&internal_port).copied().map(Destination::from),
            Self::Inside(addresses, sockets) => {
                Some(Destination { network: sockets.id(), address: (addresses.v4, internal_port).into() })
            }
            Self::External(addresses) => addresses.first().copied().map(Destination::from),
        }
    }

    /// Connects to a destination of this Machine.
    ///
    /// # Errors
    /// An error from the kernel, or a
    /// [`DescriptorShortage`](skein_descriptors::DescriptorShortage). There is no timeout; the
    /// caller must set one.
    pub async fn connect(&self, to: Destination) -> io::Result<TcpStream> {
        match self {
            Self::Inside(_, sockets) => match sockets.connect(to.address).await {
                // The process may listen only on IPv6. A socket that is bound to the 6PN address is not reached.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    let ipv6_result = sockets.connect((GLOBAL_SERVICES_V6, to.address.port()).into()).await;
                    ipv6_result.map_err(|_| error)
                }
                result => result,
            },
            Self::External(addresses) if addresses.len() > 1 => {
                let connect = |address| connect(address, DescriptorUse::Machine);
                // Boxed: this future is large, and most connections do not need it.
                Box::pin(skein_tcp::connect_to_any(addresses.clone(), connect)).await
            }
            Self::Loopback(_) | Self::External(_) => connect(to.address, DescriptorUse::Machine).await,
        }
    }
}

/// A Machine of this node.
#[derive(Debug, Clone)]
pub struct LocalMachine {
    pub id: MachineId,
    pub app: AppId,
    pub config: Arc<MachineConfig>,
    pub state: MachineState,
    /// Whether the Machine is ready for requests: its process accepts connections, or has not begun to in
    /// time, and the checks that decide routing pass.
    pub healthy: bool,
    /// Whether the Machine is cordoned and gets no new requests.
    pub cordoned: bool,
    /// When the state, the health or the cordon last changed.
    pub since: Instant,
    /// How the Machine's process is reached.
    pub upstream: Upstream,
    /// The slots of each service, in the order of the configuration.
    pub slots: Vec<Arc<Slots>>,
    /// Counters of the traffic between the Machine and this node's proxy.
    pub counters: Arc<MachineCounters>,
    /// How the Machine's last process ended; `None` if no process has ended yet.
    pub last_exit: Option<LastExit>,
    /// The files that the proxy serves instead of the process; `None` without `statics`.
    pub statics: Option<Arc<StaticFiles>>,
}

/// How a Machine's process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastExit {
    /// The exit code: 128 plus the signal number for a killed process, or -1 if the exit was not
    /// observed.
    pub code: i64,
    /// Whether the kernel killed the process because it ran out of memory.
    pub is_out_of_memory: bool,
}

type Machines = OrdMap<MachineId, Arc<LocalMachine>>;

/// Reads the Machines of this node.
#[derive(Debug, Clone)]
pub struct LocalReader(Arc<Published>);

/// Publishes the Machines of this node. Each node has one publisher.
#[derive(Debug)]
pub struct LocalPublisher(Arc<Published>);

#[derive(Debug, Default)]
struct Published {
    machines: ArcSwap<Machines>,
    changed: Notify,
}

/// Returns a publisher without Machines, and its reader.
pub fn channel() -> (LocalPublisher, LocalReader) {
    let current = Arc::new(Published::default());
    (LocalPublisher(Arc::clone(&current)), LocalReader(current))
}

impl LocalPublisher {
    pub fn publish(&self, machines: Machines) {
        self.0.machines.store(Arc::new(machines));
        self.0.changed.notify_waiters();
    }
}

impl LocalReader {
    /// Returns the current Machines.
    pub fn load(&self) -> Arc<Machines> {
        self.0.machines.load_full()
    }

    /// Waits until a Machine is no longer started: it stops, is suspended or is removed.
    pub async fn until_stopped(&self, id: MachineId) {
        self.until(id, |machine| machine.is_none_or(|machine| machine.state != MachineState::Started)).await;
    }

    /// Waits until a Machine is suspended. Connections to a suspended Machine stay open but get no
    /// answer.
    pub async fn until_suspended(&self, id: MachineId) {
        self.until(id, |machine| machine.is_some_and(|machine| machine.state == MachineState::Suspended))
            .await;
    }

    async fn until(&self, id: MachineId, condition: impl Fn(Option<&Arc<LocalMachine>>) -> bool) {
        loop {
            let mut changed = pin!(self.0.changed.notified());
            // Registers for notifications before the state is read, so that no change is missed.
            changed.as_mut().enable();
            if condition(self.load().get(&id)) {
                return;
            }
            changed.await;
        }
    }
}
