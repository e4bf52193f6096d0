//! What one process of a node passes to the next: the namespace, and the connections that go on in it.

use std::os::fd::OwnedFd;

use skein_splice::Checkpoint;

use crate::outside::OutboundFlow;

/// A network namespace with the addresses of [`layout`](super::layout). It exists as long as its descriptors do.
#[derive(Debug)]
pub struct TcpNamespace {
    /// A non-blocking TUN interface with offloads.
    pub device: OwnedFd,
    /// A non-blocking listener for both families. Its sockets send a reset when they are closed.
    pub listener: OwnedFd,
    /// The number of the next connection. The kernel may still remember those before it.
    pub next_number: u32,
    pub connections: Vec<KeptConnection>,
}

/// A connection of a Machine to another host. If it is dropped, no end takes a part of its stream for the whole.
#[derive(Debug)]
pub struct KeptConnection {
    pub flow: OutboundFlow,
    /// Its number in the namespace.
    pub number: u32,
    /// The sequence number of the Machine's SYN.
    pub first_sequence: u32,
    /// The socket in the namespace.
    pub client: OwnedFd,
    /// The socket to the other host. `None` if only the last bytes have to reach the Machine.
    pub server: Option<OwnedFd>,
    pub checkpoint: Checkpoint,
}
