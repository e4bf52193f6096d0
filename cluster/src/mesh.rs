//! The UDP socket of the private network between nodes. Datagrams pass through the simulated links
//! and faults.

use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::AsyncUdpSocket;
use quinn::udp::RecvMeta;

use crate::backhaul::{Backhaul, enlarge_buffers};
use crate::{LinkTable, link, packet_batch};
use skein_entropy::Entropy;

/// The size of the receive buffer, in bytes. The kernel can return many datagrams of one sender at
/// once.
const RECEIVE_BUFFER: usize = 64 << 10;

/// A UDP socket for WireGuard packets between nodes.
#[derive(Debug)]
pub struct MeshSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    backhaul: Option<Backhaul>,
}

impl MeshSocket {
    /// Wraps a bound socket. The returned future sends delayed datagrams and must be spawned.
    ///
    /// # Errors
    /// An error from the operating system.
    ///
    /// # Panics
    /// If it is called outside a Tokio runtime.
    pub fn new(
        socket: UdpSocket,
        links: LinkTable,
    ) -> io::Result<(Self, impl Future<Output = ()> + Send + 'static)> {
        let cloned = socket.try_clone()?;
        let inner = Arc::new(link::Datagrams::new(socket)?);
        allow_fragmentation(&cloned)?;
        // Traffic comes in bursts, and a flood from one sender must not displace the datagrams of
        // others.
        enlarge_buffers(&cloned);
        let (socket, deliver) = link::shape(inner, links, Entropy::default());
        Ok((Self { socket, backhaul: None }, deliver))
    }

    /// Passes the [notices of peers that have ended](Backhaul::end_notices) on.
    #[must_use]
    pub fn with_notices_for(self, backhaul: Backhaul) -> Self {
        Self { backhaul: Some(backhaul), ..self }
    }

    /// Sends a datagram without waiting. The datagram may be lost, which the protocols above it
    /// handle.
    ///
    /// # Errors
    /// An error from the kernel, for example if its queue is full.
    pub fn send(&self, destination: SocketAddr, contents: &[u8]) -> io::Result<()> {
        packet_batch::send(&self.socket, destination, contents)
    }

    /// Calls `handle` for each received datagram until the socket fails. Answers [probes](crate::echo) itself.
    pub async fn receive(&self, mut handle: impl FnMut(SocketAddr, &[u8])) -> io::Result<()> {
        let mut buffer = vec![0; RECEIVE_BUFFER];
        loop {
            let mut meta = [RecvMeta::default()];
            poll_fn(|cx| self.socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta)).await?;
            let [RecvMeta { addr, len, stride, .. }] = meta;
            packet_batch::run(|| {
                for datagram in buffer[..len].chunks(stride.max(1)) {
                    match crate::echo::answer(datagram) {
                        // The sender repeats a probe whose answer is lost.
                        Some(answer) => self.send(addr, &answer).unwrap_or_default(),
                        None if self
                            .backhaul
                            .as_ref()
                            .is_some_and(|backhaul| backhaul.take_end_notice(datagram)) => {}
                        None => handle(addr, datagram),
                    }
                }
            });
        }
    }
}

/// Allows the kernel to fragment datagrams that exceed the path MTU, as the kernel's own WireGuard
/// does: Machines send packets of the private network's full size even where a link carries less
/// than 1,500 bytes. quinn's path MTU discovery forbids fragmentation by default.
#[cfg(target_os = "linux")]
fn allow_fragmentation(socket: &UdpSocket) -> io::Result<()> {
    use rustix::net::sockopt::{
        Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
    };
    set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT)?;
    if socket.local_addr()?.is_ipv6() {
        set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::DONT)?;
        // This option, which quinn also sets, takes precedence.
        nix::sys::socket::setsockopt(socket, nix::sys::socket::sockopt::Ipv6DontFrag, &false)?;
    }
    Ok(())
}

/// Other systems allow fragmentation by default.
#[cfg(not(target_os = "linux"))]
fn allow_fragmentation(_: &UdpSocket) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::net::sockopt::{
        Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, ip_mtu_discover, ipv6_mtu_discover,
    };

    use super::*;

    #[tokio::test]
    async fn socket_gets_the_largest_buffer_that_the_system_allows() {
        let largest = UdpSocket::bind("127.0.0.1:0").unwrap();
        enlarge_buffers(&largest);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let cloned = socket.try_clone().unwrap();
        let _mesh_socket = MeshSocket::new(socket, LinkTable::default()).unwrap();
        let buffer_size = |socket: &UdpSocket| socket2::SockRef::from(socket).recv_buffer_size().unwrap();
        assert_eq!(buffer_size(&cloned), buffer_size(&largest));
    }

    #[tokio::test]
    async fn datagrams_longer_than_the_path_mtu_may_be_fragmented() {
        for bind in ["127.0.0.1:0", "[::1]:0"] {
            let socket = UdpSocket::bind(bind).unwrap();
            let cloned = socket.try_clone().unwrap();
            let _mesh_socket = MeshSocket::new(socket, LinkTable::default()).unwrap();
            assert_eq!(ip_mtu_discover(&cloned).unwrap(), Ipv4PathMtuDiscovery::DONT);
            if cloned.local_addr().unwrap().is_ipv6() {
                assert_eq!(ipv6_mtu_discover(&cloned).unwrap(), Ipv6PathMtuDiscovery::DONT);
                assert_eq!(
                    nix::sys::socket::getsockopt(&cloned, nix::sys::socket::sockopt::Ipv6DontFrag),
                    Ok(false)
                );
            }
        }
    }
}
