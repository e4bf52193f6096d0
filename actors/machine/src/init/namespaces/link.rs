//! The Machine's interface `eth0`, with its addresses and routes. It is a TUN device: the node reads and
//! writes its packets. The module `sixpn` has the constants of the private IPv6 network, which Fly.io calls
//! 6PN.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::net::if_::if_nametoindex;
use skein_cluster::netlink::{Netlink, Request};
use skein_model::sixpn;

const NAME: &str = "eth0";
/// The index of the loopback interface, which is the first one in every network namespace.
const LOOPBACK: u32 = 1;
const UP: u32 = libc::IFF_UP as u32;
/// The packets that can wait for the node; further ones are lost. A TCP connection that ends at the node has up to 48
/// in flight, so the default of 500 suffices for only ten of them.
const QUEUE_LENGTH: u32 = 2_048;
/// Flags of a request that adds something and is acknowledged.
const CREATE: libc::c_int = libc::NLM_F_ACK | libc::NLM_F_CREATE | libc::NLM_F_EXCL;

/// Opens the device that makes interfaces. The interface will belong to this process's network namespace.
pub(super) fn open_device() -> io::Result<OwnedFd> {
    let device: File =
        OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    Ok(device.into())
}

/// Makes the interface: whole IP packets, without a header before them.
pub(super) fn make_interface(device: &OwnedFd) -> io::Result<()> {
    let mut name = [0; libc::IFNAMSIZ];
    for (to, from) in name.iter_mut().zip(NAME.bytes()) {
        *to = from as libc::c_char;
    }
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    let request =
        libc::ifreq { ifr_name: name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: flags } };
    #[allow(unsafe_code, reason = "the request is of the type that the call reads, and outlives it")]
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw const request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Adds the addresses, brings the interface up, and adds default routes: the node routes all packets.
pub(super) fn configure(ipv6: Ipv6Addr, (ipv4, ipv4_bits): (Ipv4Addr, u8)) -> io::Result<()> {
    // Otherwise the kernel gives the interface a link-local address and sends router solicitations.
    fs::write(format!("/proc/sys/net/ipv6/conf/{NAME}/addr_gen_mode"), "1")?;
    let index = if_nametoindex(NAME)?;
    let netlink = Netlink::open()?;
    let send = |request: Request| netlink.ask(request).map(drop);
    send(up(LOOPBACK))?;
    send(
        up(index)
            .attribute(libc::IFLA_MTU, &sixpn::MTU.to_ne_bytes())
            .attribute(libc::IFLA_TXQLEN, &QUEUE_LENGTH.to_ne_bytes()),
    )?;
    // No other computer is on this link, so duplicate address detection would only cost time.
    let no_dad = libc::IFA_F_NODAD.to_ne_bytes();
    // Added first, so that programs that list the addresses find the 6PN address before it.
    send(
        address(libc::AF_INET6, 128, index)
            .attribute(libc::IFA_LOCAL, &sixpn::GLOBAL_SERVICES_V6.octets())
            .attribute(libc::IFA_ADDRESS, &sixpn::GLOBAL_SERVICES_V6.octets())
            .attribute(libc::IFA_FLAGS, &no_dad),
    )?;
    send(
        address(libc::AF_INET6, sixpn::MACHINE_BITS, index)
            .attribute(libc::IFA_LOCAL, &ipv6.octets())
            .attribute(libc::IFA_ADDRESS, &ipv6.octets())
            .attribute(libc::IFA_FLAGS, &no_dad),
    )?;
    send(
        address(libc::AF_INET, ipv4_bits, index)
            .attribute(libc::IFA_LOCAL, &ipv4.octets())
            .attribute(libc::IFA_ADDRESS, &ipv4.octets()),
    )?;
    send(default_route(libc::AF_INET6, index).attribute(libc::RTA_PREFSRC, &ipv6.octets()))?;
    send(default_route(libc::AF_INET, index).attribute(libc::RTA_PREFSRC, &ipv4.octets()))
}

/// The request that brings an interface up.
fn up(index: u32) -> Request {
    // `ifinfomsg`: family, padding, type, index, flags, which flags.
    let (index, up) = (index.to_ne_bytes(), UP.to_ne_bytes());
    let body: [&[u8]; 5] = [&[libc::AF_UNSPEC as u8, 0], &[0; 2], &index, &up, &up];
    Request::new(libc::RTM_NEWLINK, libc::NLM_F_ACK, &body)
}

/// The request that adds an address to an interface. The subnet has a prefix of `bits` bits.
fn address(family: libc::c_int, bits: u8, index: u32) -> Request {
    // `ifaddrmsg`: family, prefix, flags, scope, index.
    let body: [&[u8]; 2] = [&[family as u8, bits, 0, libc::RT_SCOPE_UNIVERSE], &index.to_ne_bytes()];
    Request::new(libc::RTM_NEWADDR, CREATE, &body)
}

/// The request that adds a default route through an interface, without a gateway.
fn default_route(family: libc::c_int, index: u32) -> Request {
    let scope = if family == libc::AF_INET { libc::RT_SCOPE_LINK } else { libc::RT_SCOPE_UNIVERSE };
    // `rtmsg`: family, bits of destination and source, service, table, origin, scope, type, flags.
    let route = [family as u8, 0, 0, 0, libc::RT_TABLE_MAIN, libc::RTPROT_BOOT, scope, libc::RTN_UNICAST];
    Request::new(libc::RTM_NEWROUTE, CREATE, &[&route, &[0; 4]])
        .attribute(libc::RTA_OIF, &index.to_ne_bytes())
}
