//! Receives queries and sends responses over UDP, many in one system call.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd as _, RawFd};

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg,
    setsockopt, sockopt,
};

/// The maximum length of a query over UDP, in bytes. Queries rarely exceed 300 bytes.
const MAX_QUERY: usize = 4_096;
pub(crate) const MAX_QUERIES: usize = 32;

/// The two ends of a query.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Path {
    pub(crate) client: SocketAddr,
    /// The address that the client has asked, if the socket has several. Clients ignore responses from another one.
    local: Option<IpAddr>,
}

/// Has a socket that listens on all addresses report the destination of each query.
pub(crate) fn report_destinations(socket: &UdpSocket) -> io::Result<()> {
    match socket.local_addr()?.ip() {
        ip if !ip.is_unspecified() => Ok(()),
        IpAddr::V4(_) => Ok(setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?),
        IpAddr::V6(_) => Ok(setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?),
    }
}

/// The queries of the last system call.
pub(crate) struct Queries {
    buffer: Vec<u8>,
    received: Vec<(usize, Option<Path>)>,
}

impl Queries {
    pub(crate) fn new() -> Self {
        Self { buffer: vec![0; MAX_QUERIES * MAX_QUERY], received: Vec::new() }
    }

    /// Replaces the queries by those that wait in a non-blocking socket.
    pub(crate) fn receive(&mut self, socket: RawFd) -> io::Result<()> {
        // Preparing room for a query has a cost too, so the room follows the load.
        let room = (2 * self.received.len()).clamp(4, MAX_QUERIES);
        let mut headers =
            MultiHeaders::<SockaddrStorage>::preallocate(room, Some(nix::cmsg_space!(in6_pktinfo)));
        let mut slices: Vec<_> =
            self.buffer.chunks_mut(MAX_QUERY).take(room).map(|part| [IoSliceMut::new(part)]).collect();
        let messages = recvmmsg(socket, &mut headers, &mut slices, MsgFlags::empty(), None)?;
        self.received.clear();
        self.received.extend(messages.map(|message| {
            let local = message.cmsgs().ok().and_then(|mut all| all.next()).and_then(destination);
            (
                message.bytes,
                message.address.as_ref().and_then(socket_address).map(|client| Path { client, local }),
            )
        }));
        Ok(())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Path)> {
        let all = self.buffer.chunks(MAX_QUERY).zip(&self.received);
        all.filter_map(|(bytes, (length, path))| Some((bytes.get(..*length)?, (*path)?)))
    }
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|address| SocketAddr::from(*address));
    v4.or_else(|| address.as_sockaddr_in6().map(|address| SocketAddr::from(*address)))
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the socket reports nothing else")]
fn destination(message: ControlMessageOwned) -> Option<IpAddr> {
    match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(info.ipi_spec_dst.s_addr.to_ne_bytes().into()),
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
        _ => None,
    }
}

/// Sends responses without waiting. A client whose response is lost repeats its query.
pub(crate) fn send(socket: &impl std::os::fd::AsFd, responses: &[(Vec<u8>, Path)]) {
    for mut rest in responses.chunk_by(|(_, one), (_, other)| one.local == other.local) {
        while let Some((_, first)) = rest.first() {
            let sent = send_from(socket.as_fd().as_raw_fd(), first.local, rest).unwrap_or_else(|error| {
                tracing::debug!(%error, to = %first.client, "a DNS answer was not sent");
                1
            });
            rest = &rest[sent.max(1)..];
        }
    }
}

/// Sends responses up to the first that fails, and returns their number.
fn send_from(socket: RawFd, local: Option<IpAddr>, responses: &[(Vec<u8>, Path)]) -> io::Result<usize> {
    let (v4, v6);
    let (source, space) = match local {
        None => (None, None),
        Some(IpAddr::V4(ip)) => {
            let address = in_addr { s_addr: u32::from_ne_bytes(ip.octets()) };
            v4 = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: address };
            (Some(ControlMessage::Ipv4PacketInfo(&v4)), Some(nix::cmsg_space!(in_pktinfo)))
        }
        Some(IpAddr::V6(ip)) => {
            v6 = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: ip.octets() }, ipi6_ifindex: 0 };
            (Some(ControlMessage::Ipv6PacketInfo(&v6)), Some(nix::cmsg_space!(in6_pktinfo)))
        }
    };
    let slices: Vec<_> = responses.iter().map(|(bytes, _)| [IoSlice::new(bytes)]).collect();
    let clients: Vec<_> =
        responses.iter().map(|(_, path)| Some(SockaddrStorage::from(path.client))).collect();
    let mut headers = MultiHeaders::preallocate(responses.len(), space);
    Ok(sendmmsg(socket, &mut headers, &slices, clients, source.as_slice(), MsgFlags::empty())?.count())
}
