//! TUN interfaces of Machines, and the router that receives their packets.
//!
//! The packets that leave the network namespace of a Machine arrive here as whole IP packets, unless the kernel takes
//! them to another Machine through [`HUB_LINK`]. Connections from the proxy to the Machine stay inside the namespace
//! ([`crate::sockets`]). The interface determines the network and the permitted source of a packet; the packet's own
//! source address is not trusted.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv6Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use skein_model::machine::MachineConfig;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_model::{AppId, MachineId, NetworkId};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio_util::sync::CancellationToken;

use crate::{BoxFuture, packet_batch};
pub use skein_tun::offload::TcpFrame;
use skein_tun::{self as tun, offload};

/// The name of a Machine's TUN interface.
pub const MACHINE_DEVICE: &str = "eth0";
/// The name of the interface through which a Machine may reach the other Machines of its node.
pub const HUB_LINK: &str = "skein0";

/// The number of packets or whole frames after which the task that reads an interface yields to others.
const BURST: usize = 64;

/// A Machine of this node, with everything by which network policies select it.
#[derive(Debug, Clone)]
pub struct NetworkMember {
    pub app: AppId,
    pub address: PrivateAddress,
    /// The Machine's configuration, which has its metadata.
    pub config: Arc<MachineConfig>,
}

/// Routes the packets that Machines send, and writes packets to their interfaces.
pub trait Router: fmt::Debug + Send + Sync {
    /// Adds or updates a Machine, or removes it with `None`. Its network policies apply when this returns, so it has to
    /// be called before a process of the Machine starts.
    fn set_member(&self, machine: MachineId, member: Option<NetworkMember>);

    /// Waits until the router of a node that has just started takes packets. They wait in the interfaces meanwhile.
    fn until_open(&self) -> BoxFuture<'_, ()>;

    /// Registers a Machine's interface. The router must hold it weakly: the interface is removed
    /// when its last owner drops it.
    fn attach(&self, interface: &Arc<Interface>);

    /// Routes a packet that came from an interface. The task that reads the interface calls this
    /// method, so it must not block.
    fn route(&self, from: &Interface, packet: &[u8]);

    /// Routes all packets of a frame at once, or returns `false` and gets them one by one.
    fn route_frame(&self, from: &Interface, frame: TcpFrame<'_>) -> bool;

    /// Begins to reset a TCP connection of a Machine if it ended at an earlier process of this node, and returns
    /// whether it did. The packets for that can be lost, so the caller repeats this while the connection exists.
    fn reset_if_stale(&self, interface: &Interface, connection: FlowAddresses) -> bool;
}

/// Lists the TCP connections of a Machine whose other end is outside of it. The Machine is `from` in each.
pub trait OpenConnections: fmt::Debug + Send + Sync {
    fn list(&self) -> BoxFuture<'_, io::Result<Vec<FlowAddresses>>>;
}

/// Has the runtime report when a non-blocking TUN descriptor can be read.
///
/// # Errors
/// An error if the runtime cannot watch the descriptor.
pub fn watch_device(device: OwnedFd) -> io::Result<AsyncFd<File>> {
    #[allow(unsafe_code, reason = "the file keeps its descriptor open until it is dropped")]
    let device = unsafe { AsyncFd::register_with_interest(File::from(device), Interest::READABLE) }?;
    Ok(device)
}

/// Offers a frame of an interface with offloads to `whole`, or else gives its packets to `single`. Returns the number of
/// pieces.
pub fn route_frame(
    frame: &mut [u8],
    whole: impl FnOnce(TcpFrame<'_>) -> bool,
    single: impl Fn(&[u8]),
) -> usize {
    if TcpFrame::parse(frame).is_some_and(whole) {
        return 1;
    }
    let mut count = 0;
    let mut route = |packet: &[u8]| {
        count += 1;
        single(packet);
    };
    if offload::split(frame, &mut route).is_none() {
        // The router counts it as malformed.
        route(&[]);
    }
    count
}

/// The network interface of a Machine, open while the Machine's process runs.
#[derive(Debug)]
pub struct Interface {
    pub machine: MachineId,
    /// The network to which all packets of the interface belong.
    pub network: NetworkId,
    /// The Machine's address in the private IPv6 network. The whole /112 around the address belongs to the Machine.
    pub address: Ipv6Addr,
    pub connections: Box<dyn OpenConnections>,
    device: Arc<AsyncFd<File>>,
    has_offloads: bool,
    removed: CancellationToken,
}

impl Drop for Interface {
    fn drop(&mut self) {
        self.removed.cancel();
    }
}

impl Interface {
    /// Wraps a non-blocking TUN descriptor.
    ///
    /// # Errors
    /// An error if the runtime cannot watch the descriptor.
    pub fn new(
        machine: MachineId,
        network: NetworkId,
        address: Ipv6Addr,
        device: OwnedFd,
        connections: Box<dyn OpenConnections>,
    ) -> io::Result<Self> {
        let has_offloads = tun::has_header(&device);
        if has_offloads && let Err(error) = tun::enable_offloads(&device) {
            tracing::warn!(%machine, %error, "the Machine's network is slower, because the kernel refuses offloads");
        }
        let device = Arc::new(watch_device(device)?);
        Ok(Self {
            machine,
            network,
            address,
            connections,
            device,
            has_offloads,
            removed: CancellationToken::new(),
        })
    }

    /// A token that is cancelled when the interface is dropped.
    pub fn removed(&self) -> CancellationToken {
        self.removed.child_token()
    }

    /// The network namespace of the Machine.
    ///
    /// # Errors
    /// If this process may not change it.
    pub fn namespace(&self) -> io::Result<OwnedFd> {
        tun::namespace_of(self.device.get_ref())
    }

    /// Passes each packet from the Machine to the router until the interface is removed.
    ///
    /// # Errors
    /// The read error that ended the loop.
    pub async fn relay(&self, router: &dyn Router) -> io::Result<()> {
        let mut buffer = vec![0; offload::MAX_FRAME];
        loop {
            self.device.async_io(Interest::READABLE, |_| self.route_burst(&mut buffer, router)).await?;
            tokio::task::yield_now().await;
        }
    }

    /// Routes [`BURST`] packets, or fails with [`io::ErrorKind::WouldBlock`] after fewer.
    fn route_burst(&self, buffer: &mut [u8], router: &dyn Router) -> io::Result<()> {
        packet_batch::run(|| {
            let mut count = 0;
            while count < BURST {
                let length = self.device.get_ref().read(buffer)?;
                let route = |packet: &[u8]| router.route(self, packet);
                if self.has_offloads {
                    count +=
                        route_frame(&mut buffer[..length], |frame| router.route_frame(self, frame), route);
                } else {
                    route(&buffer[..length]);
                    count += 1;
                }
            }
            Ok(())
        })
    }

    pub fn has_offloads(&self) -> bool {
        self.has_offloads
    }

    /// Writes a frame to an interface that [has offloads](Self::has_offloads), without waiting.
    ///
    /// # Errors
    /// As [`Self::deliver`].
    pub fn deliver_frame(&self, frame: TcpFrame<'_>) -> io::Result<()> {
        packet_batch::flush_segments();
        self.device.get_ref().write(frame.bytes()).map(drop)
    }

    /// Writes a packet to the Machine's interface without waiting.
    ///
    /// # Errors
    /// An error from the kernel: its queue is full, or the bytes are not an IP packet.
    pub fn deliver(&self, packet: &[u8]) -> io::Result<()> {
        if self.has_offloads {
            packet_batch::write(&self.device, packet)
        } else {
            self.device.get_ref().write(packet).map(drop)
        }
    }
}

/// A router that drops all packets.
#[derive(Debug, Clone, Copy, Default)]
pub struct DropRouter;

impl Router for DropRouter {
    fn set_member(&self, _: MachineId, _: Option<NetworkMember>) {}

    fn until_open(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn attach(&self, _: &Arc<Interface>) {}

    fn route(&self, _: &Interface, _: &[u8]) {}

    fn route_frame(&self, _: &Interface, _: TcpFrame<'_>) -> bool {
        true
    }

    fn reset_if_stale(&self, _: &Interface, _: FlowAddresses) -> bool {
        false
    }
}
