//! The socket, with its requests and their answers.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use netlink_packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkBuffer, NetlinkMessage, NetlinkPayload, NlasIterator,
};
use netlink_packet_route::RouteNetlinkMessage;
use nix::sys::socket::{self, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType};

/// Flags of a request that adds something and is acknowledged.
pub(crate) const CREATE: u16 = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
/// The same for a request that may be repeated.
pub(crate) const REPLACE: u16 = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;

/// An rtnetlink socket of the network namespace in which it was opened. Errors of the kernel keep their `errno`.
#[derive(Debug)]
pub struct Netlink(OwnedFd);

/// Takes a socket that another process has opened. The rights of this process apply to its requests.
impl From<OwnedFd> for Netlink {
    fn from(socket: OwnedFd) -> Self {
        Self(socket)
    }
}

impl From<Netlink> for OwnedFd {
    fn from(netlink: Netlink) -> Self {
        netlink.0
    }
}

impl Netlink {
    /// Opens a socket in the network namespace of this thread.
    pub fn open() -> io::Result<Self> {
        let family = socket::AddressFamily::Netlink;
        let protocol = SockProtocol::NetlinkRoute;
        Ok(Self(socket::socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?))
    }

    fn send(&self, request: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        let mut request = NetlinkMessage::from(request);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut bytes = Vec::new();
        request.emit(&mut bytes).map_err(io::Error::other)?;
        socket::sendto(self.0.as_raw_fd(), &bytes, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        Ok(())
    }

    pub(crate) fn ask(
        &self,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> io::Result<NetlinkPayload<RouteNetlinkMessage>> {
        self.send(request, flags)?;
        let mut answer = [0; 32 << 10];
        let read = socket::recv(self.0.as_raw_fd(), &mut answer, MsgFlags::empty())?;
        let answer = take_message(&mut &answer[..read])?;
        if let NetlinkPayload::Error(error) = &answer
            && !error.is_ack()
        {
            return Err(error.to_io());
        }
        Ok(answer)
    }

    /// Asks for all objects of a kind.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a list has no other messages")]
    pub(crate) fn list(&self, request: RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
        self.send(request, NLM_F_DUMP)?;
        let mut messages = Vec::new();
        let mut datagram = vec![0; 32 << 10];
        loop {
            let read = socket::recv(self.0.as_raw_fd(), &mut datagram, MsgFlags::empty())?;
            let mut rest = &datagram[..read];
            while !rest.is_empty() {
                match take_message(&mut rest)? {
                    NetlinkPayload::InnerMessage(message) => messages.push(message),
                    NetlinkPayload::Error(error) => return Err(error.to_io()),
                    _ => return Ok(messages),
                }
            }
        }
    }
}

/// Reads the first message of a datagram. Only the attributes that this crate uses are parsed: the library refuses a
/// whole message for one that it misreads, such as the congestion control of a route.
fn take_message(datagram: &mut &[u8]) -> io::Result<NetlinkPayload<RouteNetlinkMessage>> {
    let header = NetlinkBuffer::new(*datagram).map_err(io::Error::other)?;
    let (message, rest) = datagram.split_at(header.length() as usize);
    *datagram = rest;
    // The attributes follow `nlmsghdr`, and `rtmsg`, `ifaddrmsg` or `ifinfomsg`.
    let (start, used): (usize, &[u16]) = match header.message_type() {
        libc::RTM_NEWROUTE => (16 + 12, &[libc::RTA_PREFSRC]),
        libc::RTM_NEWADDR => (16 + 8, &[libc::IFA_ADDRESS, libc::IFA_LOCAL]),
        libc::RTM_NEWLINK => (16 + 16, &[]),
        _ => (message.len(), &[]),
    };
    let (headers, attributes) = message.split_at_checked(start).ok_or(io::ErrorKind::InvalidData)?;
    let mut kept = headers.to_vec();
    for attribute in NlasIterator::new(attributes).map_err(io::Error::other)? {
        if used.contains(&attribute.kind_bare()) {
            // An address needs no padding.
            kept.extend(attribute.length().to_ne_bytes());
            kept.extend(attribute.kind().to_ne_bytes());
            kept.extend(attribute.value());
        }
    }
    // The length is the first field of `nlmsghdr`.
    let length = (kept.len() as u32).to_ne_bytes();
    kept[..length.len()].copy_from_slice(&length);
    Ok(NetlinkMessage::deserialize(&kept).map_err(io::Error::other)?.payload)
}
