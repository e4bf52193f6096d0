//! TUN interfaces of Machines, and the router that receives their packets.
//!
//! All packets that leave the network namespace of a Machine arrive here as whole IP packets. Connections
//! from the proxy to the Machine stay inside the namespace ([`crate::sockets`]). The interface determines the
//! network and the permitted source of a packet; the packet's own source address is not trusted.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv6Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use skein_model::machine::MachineConfig;
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_model::{AppId, MachineId, NetworkId};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::BoxFuture;

/// The size of the read buffer, in bytes. It exceeds the MTU of the interfaces, which Machines
/// cannot change.
const READ_BUFFER: usize = 2048;
/// The number of packets read before the task yields to others.
const BURST: u32 = 64;

/// An IP packet.
#[derive(Debug, Clone, Copy)]
pub struct Packet<'a> {
    /// The packet, starting with its IP header.
    pub bytes: &'a [u8],
    /// The `virtio_net_hdr` (10 bytes) if the reader must complete checksums or segmentation;
    /// otherwise `None`.
    pub offload: Option<&'a [u8; 10]>,
}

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
    fn route(&self, from: &Interface, packet: Packet<'_>);

    /// Begins to reset a TCP connection of a Machine if it ended at an earlier process of this node, and returns
    /// whether it did. The packets for that can be lost, so the caller repeats this while the connection exists.
    fn reset_if_stale(&self, interface: &Interface, connection: FlowAddresses) -> bool;
}

/// The network interface of a Machine, open while the Machine's process runs.
#[derive(Debug)]
pub struct Interface {
    pub machine: MachineId,
    /// The network to which all packets of the interface belong.
    pub network: NetworkId,
    /// The Machine's address in the private IPv6 network. The whole /112 around the address belongs to the Machine.
    pub address: Ipv6Addr,
    device: AsyncFd<File>,
    packets: AtomicU64,
    bytes: AtomicU64,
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
    ) -> io::Result<Self> {
        let device = File::from(device);
        #[allow(unsafe_code, reason = "the file keeps its descriptor open until it is dropped")]
        let device = unsafe { AsyncFd::register_with_interest(device, Interest::READABLE) }?;
        Ok(Self { machine, network, address, device, packets: AtomicU64::new(0), bytes: AtomicU64::new(0) })
    }

    /// Passes each packet from the Machine to the router until the interface is removed.
    ///
    /// # Errors
    /// The read error that ended the loop.
    pub async fn relay(&self, router: &dyn Router) -> io::Result<()> {
        let (mut bytes, mut since_yield) = (vec![0; READ_BUFFER], 0);
        loop {
            let read = self.device.async_io(Interest::READABLE, |mut device| device.read(&mut bytes)).await?;
            self.packets.fetch_add(1, Ordering::Relaxed);
            self.bytes.fetch_add(read as u64, Ordering::Relaxed);
            router.route(self, Packet { bytes: &bytes[..read], offload: None });
            since_yield += 1;
            if since_yield == BURST {
                since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Writes a packet to the Machine's interface without waiting.
    ///
    /// # Errors
    /// An error from the kernel: its queue is full, or the bytes are not an IP packet.
    pub fn deliver(&self, packet: Packet<'_>) -> io::Result<()> {
        // These interfaces have no offload header, so the pending checksum or segmentation would be
        // lost.
        if packet.offload.is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.device.get_ref().write(packet.bytes).map(drop)
    }

    /// Returns the number of packets and bytes that the Machine has sent.
    pub fn sent(&self) -> (u64, u64) {
        (self.packets.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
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

    fn route(&self, _: &Interface, _: Packet<'_>) {}

    fn reset_if_stale(&self, _: &Interface, _: FlowAddresses) -> bool {
        false
    }
}
