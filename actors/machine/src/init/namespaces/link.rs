//! The Machine's interface `eth0`, with its addresses and routes. It is a TUN device: the node reads and
//! writes its packets. The module `sixpn` has the constants of the private IPv6 network, which Fly.io calls
//! 6PN.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use nix::net::if_::if_nametoindex;
use skein_cluster::interface::MACHINE_DEVICE as NAME;
use skein_model::sixpn;
use skein_netlink::Netlink;
pub(super) use skein_tun::open_device;

/// The index of the loopback interface, which is the first one in every network namespace.
const LOOPBACK: u32 = 1;
/// The packets that can wait for the node; further ones are lost. A TCP connection can have dozens in flight, so the
/// default of 500 suffices for only about ten of them.
const QUEUE_LENGTH: u32 = 2_048;

pub(super) fn make_interface(device: &OwnedFd) -> io::Result<()> {
    skein_tun::make_interface(device, NAME, true)
}

/// Adds the addresses, brings the interface up, and adds default routes: the node routes all packets.
pub(super) fn configure(ipv6: Ipv6Addr, (ipv4, ipv4_bits): (Ipv4Addr, u8)) -> io::Result<()> {
    // Otherwise the kernel gives the interface a link-local address and sends router solicitations.
    fs::write(format!("/proc/sys/net/ipv6/conf/{NAME}/addr_gen_mode"), "1")?;
    let index = if_nametoindex(NAME)?;
    let netlink = Netlink::open()?;
    netlink.bring_up(LOOPBACK)?;
    netlink.set_limits(index, sixpn::MTU, QUEUE_LENGTH)?;
    netlink.bring_up(index)?;
    // Added first, so that programs that list the addresses find the 6PN address before it.
    netlink.add_address(index, sixpn::GLOBAL_SERVICES_V6.into(), 128)?;
    netlink.add_address(index, ipv6.into(), sixpn::MACHINE_BITS)?;
    // Programs can't add addresses, so the Machine accepts its whole range. The kernel lets a socket bind an address of
    // such a route only with this setting.
    let range = Ipv6Addr::from_bits(ipv6.to_bits() & !(u128::MAX >> sixpn::MACHINE_BITS));
    netlink.add_local_route(range.into(), sixpn::MACHINE_BITS)?;
    fs::write("/proc/sys/net/ipv6/ip_nonlocal_bind", "1")?;
    netlink.add_address(index, ipv4.into(), ipv4_bits)?;
    netlink.add_default_route(index, ipv6.into())?;
    netlink.add_default_route(index, ipv4.into())
}

/// Tells the node whether it may add a link to a hub. With this setting, such a link gets no link-local address.
pub(super) fn permit_hub_link(is_permitted: bool) -> io::Result<()> {
    fs::write("/proc/sys/net/ipv6/conf/default/addr_gen_mode", if is_permitted { "1" } else { "0" })
}
