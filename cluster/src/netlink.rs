//! Reads and changes the kernel's network configuration over rtnetlink (`man 7 rtnetlink`).
//!
//! The existing crates need an async runtime. `machine-init`, the process that starts and supervises the
//! processes of a Machine, also uses this module and has no such runtime. Numbers in messages have the native
//! byte order.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket,
};
use skein_model::sixpn::outside::Route;

/// The length in bytes of `nlmsghdr`, the header of each message.
const HEADER_LENGTH: usize = 16;
/// The length in bytes of `rtmsg`, which precedes the attributes of a route.
const ROUTE_LENGTH: usize = 12;
/// Makes the kernel return the matching entry of the routing table instead of the resolved route
/// (`linux/rtnetlink.h`).
const RTM_F_FIB_MATCH: u32 = 0x2000;

/// An rtnetlink socket of the network namespace in which it was opened.
#[derive(Debug)]
pub struct Netlink(OwnedFd);

/// A request to the kernel.
#[derive(Debug)]
pub struct Request(Vec<u8>);

impl Request {
    /// Creates a request of type `kind` with the given `NLM_F_` flags. `body` is the structure for this type, in parts.
    pub fn new(kind: u16, flags: libc::c_int, body: &[&[u8]]) -> Self {
        let flags = (libc::NLM_F_REQUEST | flags) as u16;
        // The header: length (set when the request is sent), type, flags, sequence number and port.
        let header: [&[u8]; 5] = [&[0; 4], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 4], &[0; 4]];
        Self([&header[..], body].concat().concat())
    }

    /// Adds an attribute. The length of `value` must be a multiple of four bytes, because no
    /// padding is added.
    #[must_use]
    pub fn attribute(mut self, kind: u16, value: &[u8]) -> Self {
        debug_assert!(value.len().is_multiple_of(4), "attributes are padded to four bytes");
        let length = 4 + value.len() as u16;
        self.0.extend([length.to_ne_bytes(), kind.to_ne_bytes()].concat());
        self.0.extend(value);
        self
    }
}

impl Netlink {
    /// Opens a socket in the network namespace of this thread.
    ///
    /// # Errors
    /// An error from the kernel, for example if the process has no file descriptors left.
    pub fn open() -> io::Result<Self> {
        let protocol = SockProtocol::NetlinkRoute;
        Ok(Self(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?))
    }

    /// Sends a request and returns the body of the answer. The body is empty if the request only
    /// asks for an acknowledgement.
    ///
    /// # Errors
    /// An error from the kernel, with its `errno`.
    pub fn ask(&self, Request(mut bytes): Request) -> io::Result<Vec<u8>> {
        let length = bytes.len() as u32;
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        sendto(self.0.as_raw_fd(), &bytes, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        let mut answer = [0; 4 << 10];
        let read = recv(self.0.as_raw_fd(), &mut answer, MsgFlags::empty())?;
        let malformed = || io::Error::from_raw_os_error(libc::EBADMSG);
        let (header, body) = answer[..read].split_first_chunk::<HEADER_LENGTH>().ok_or_else(malformed)?;
        if u16::from_ne_bytes([header[4], header[5]]) != libc::NLMSG_ERROR as u16 {
            return Ok(body.to_vec());
        }
        // The code is 0 or a negative `errno`.
        match body.first_chunk().map(|code| i32::from_ne_bytes(*code)).ok_or_else(malformed)? {
            0 => Ok(Vec::new()),
            code => Err(io::Error::from_raw_os_error(-code)),
        }
    }

    /// Returns the route of a new connection from this host to `ip`.
    ///
    /// # Errors
    /// An error if there is no route, or if the route rejects packets.
    pub fn route_to(&self, ip: IpAddr) -> io::Result<Route> {
        let answer = self.ask(route_request(ip, RTM_F_FIB_MATCH))?;
        let [_, prefix_bits, _, _, _, _, _, kind, ..] = answer[..] else {
            return Err(io::Error::from_raw_os_error(libc::EBADMSG));
        };
        match kind {
            libc::RTN_UNICAST => Ok(Route::Unicast { prefix_bits }),
            libc::RTN_LOCAL | libc::RTN_ANYCAST => Ok(Route::Local),
            libc::RTN_BROADCAST | libc::RTN_MULTICAST => Ok(Route::Group),
            // For example `unreachable` and `prohibit`. Most kernels report them as an error
            // already.
            _ => Err(io::ErrorKind::NetworkUnreachable.into()),
        }
    }

    /// Returns the source address of new connections from this host to `ip`.
    ///
    /// # Errors
    /// As [`Self::route_to`].
    pub fn source_for(&self, ip: IpAddr) -> io::Result<IpAddr> {
        let answer = self.ask(route_request(ip, 0))?;
        let source = attribute(answer.get(ROUTE_LENGTH..).unwrap_or_default(), libc::RTA_PREFSRC);
        let source = source.and_then(|octets| match ip {
            IpAddr::V4(_) => <[u8; 4]>::try_from(octets).ok().map(IpAddr::from),
            IpAddr::V6(_) => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
        });
        source.ok_or_else(|| io::ErrorKind::NetworkUnreachable.into())
    }
}

/// Creates a request for the route to an address.
fn route_request(ip: IpAddr, flags: u32) -> Request {
    let (family, octets) = match ip {
        IpAddr::V4(ip) => (libc::AF_INET, ip.octets().to_vec()),
        IpAddr::V6(ip) => (libc::AF_INET6, ip.octets().to_vec()),
    };
    let bits = octets.len() as u8 * 8;
    // `rtmsg`: family, prefix lengths of destination and source, TOS, table, protocol, scope, type,
    // flags.
    let body: [&[u8]; 2] = [&[family as u8, bits, 0, 0, 0, 0, 0, 0], &flags.to_ne_bytes()];
    Request::new(libc::RTM_GETROUTE, 0, &body).attribute(libc::RTA_DST, &octets)
}

/// Returns the value of an attribute.
fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let [length_low, length_high, kind_low, kind_high, ..] = *attributes else { return None };
        let length = usize::from(u16::from_ne_bytes([length_low, length_high]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([kind_low, kind_high]) == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the route to each address in a network namespace configured by the shell script
    /// `setup`. `None` if the test lacks the permission to create namespaces.
    fn routes<const N: usize>(setup: &str, addresses: [&str; N]) -> Option<[io::Result<Route>; N]> {
        let addresses = addresses.map(|address| address.parse().unwrap());
        in_namespace(setup, move |netlink| addresses.map(|address| netlink.route_to(address)))
    }

    /// Runs `query` in a network namespace configured by the shell script `setup`. `None` if the test lacks the
    /// permission to create namespaces.
    fn in_namespace<T: Send + 'static>(
        setup: &str,
        query: impl FnOnce(&Netlink) -> T + Send + 'static,
    ) -> Option<T> {
        let setup = setup.to_owned();
        // The namespace belongs to this thread and is removed when the thread ends.
        let query_thread = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).ok()?;
            let output = Command::new("sh").args(["-ec", &setup]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let netlink = Netlink::open().unwrap();
            Some(query(&netlink))
        });
        query_thread.join().unwrap()
    }

    /// One interface with a subnet, and a default gateway in this subnet.
    const ONE_INTERFACE: &str = "ip link set lo up; ip link add near type veth peer name far; ip link set near up; ip link set far up; \
         ip addr add 10.77.9.1/24 dev near; ip addr add fd77:9::1/64 dev near nodad; \
         ip route add default via 10.77.9.2; ip -6 route add default via fd77:9::2; ";

    #[test]
    fn local_addresses_are_recognized_by_their_routes() {
        let setup = "ip -6 route add local 2001:db8:7::/64 dev lo; ip route add local 198.51.100.0/24 dev lo; \
                     sysctl -qw net.ipv6.conf.all.forwarding=1 net.ipv4.ip_nonlocal_bind=1 net.ipv6.ip_nonlocal_bind=1";
        let own = ["10.77.9.1", "fd77:9::1", "2001:db8:7::dead", "198.51.100.9", "fd77:9::"];
        let Some(found) = routes(&format!("{ONE_INTERFACE}{setup}"), own) else { return skipped() };
        for (address, route) in own.iter().zip(found) {
            assert_eq!(route.unwrap(), Route::Local, "{address}");
        }
        let others = ["10.77.9.2", "192.0.2.1", "fd77:9::2", "2001:db8::1"];
        let found = routes(&format!("{ONE_INTERFACE}{setup}"), others).unwrap().map(Result::unwrap);
        assert_eq!(found, [24, 0, 64, 0].map(|prefix_bits| Route::Unicast { prefix_bits }));
    }

    #[test]
    fn broadcast_addresses_and_missing_routes_are_recognized() {
        let setup = format!("{ONE_INTERFACE} ip -6 route add unreachable 2001:db8:bad::/48");
        let addresses = ["10.77.9.255", "255.255.255.255", "ff02::1", "2001:db8:bad::1"];
        let Some([subnet, all, multicast, unreachable]) = routes(&setup, addresses) else { return skipped() };
        assert_eq!([subnet, all, multicast].map(Result::unwrap), [Route::Group; 3]);
        assert_eq!(unreachable.unwrap_err().kind(), io::ErrorKind::HostUnreachable);
    }

    #[test]
    fn source_of_connections_is_the_address_of_the_route() {
        for (to, expected) in [("3fff::1", "fd77:9::1"), ("192.0.2.1", "10.77.9.1")] {
            let [to, expected]: [IpAddr; 2] = [to, expected].map(|ip| ip.parse().unwrap());
            let Some(found) = in_namespace(ONE_INTERFACE, move |netlink| netlink.source_for(to)) else {
                return skipped();
            };
            assert_eq!(found.unwrap(), expected);
            let found = in_namespace("ip link set lo up", move |netlink| netlink.source_for(to)).unwrap();
            assert!(found.is_err(), "there is no route");
        }
    }

    fn skipped() {
        skein_testing::skipped("routes of the kernel", "no permission to create network namespaces");
    }
}
