//! The address of this server from which Machines without static egress addresses connect.
//!
//! The kernel chooses among all addresses of an interface. Those that apps can get must not be used: another app's
//! provider may admit them.

use std::io;
use std::net::IpAddr;

use skein_netlink::{HostAddress, Netlink};

/// The source address of a connection to `to`: the one that the kernel chooses or, if that is reserved, another one of
/// the same interface.
///
/// # Errors
/// If no route leads to `to`, or if the interface has only reserved addresses.
pub(super) fn source_for(to: IpAddr, is_reserved: impl Fn(IpAddr) -> bool) -> io::Result<IpAddr> {
    let netlink = Netlink::open()?;
    let chosen = netlink.source_for(to)?;
    if !is_reserved(chosen) {
        return Ok(chosen);
    }
    replacement(chosen, &netlink.addresses()?, |ip| !is_reserved(ip)).ok_or_else(|| {
        let error = format!(
            "the interface with the address {chosen} has only addresses that apps can get (`egress_addresses`): add another \
             to it, or allocate static egress addresses for this app"
        );
        io::Error::new(io::ErrorKind::AddrNotAvailable, error)
    })
}

/// The free address of the same interface that is nearest to `chosen`, and therefore most likely in the same network.
fn replacement(
    chosen: IpAddr,
    addresses: &[HostAddress],
    is_free: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    let interface = addresses.iter().find(|address| address.ip == chosen)?.interface;
    let same_interface =
        addresses.iter().filter(|address| address.interface == interface && address.is_lasting);
    let candidates =
        same_interface.map(|address| address.ip).filter(|ip| kind(*ip) == kind(chosen) && is_free(*ip));
    candidates.max_by_key(|ip| (bits(*ip) ^ bits(chosen)).leading_zeros())
}

/// The version of an address and the range in which it is valid. Other hosts could not answer an address of another
/// kind.
fn kind(ip: IpAddr) -> (bool, bool, bool, bool) {
    let (is_private, is_link_local) = match ip {
        IpAddr::V4(ip) => (ip.is_private(), ip.is_link_local()),
        IpAddr::V6(ip) => (ip.is_unique_local(), ip.is_unicast_link_local()),
    };
    (ip.is_ipv4(), ip.is_loopback(), is_private, is_link_local)
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_address_is_replaced_by_the_nearest_one_of_its_interface() {
        let addresses = [
            (1, "::1"),
            (2, "198.51.100.10"),
            (2, "203.0.113.1"),
            (2, "198.51.100.1"),
            (2, "10.0.0.1"),
            (2, "2001:db8::10"),
            (2, "2001:db8::1"),
            (2, "fd77:9::1"),
            (2, "fe80::1"),
            (3, "192.0.2.10"),
            (3, "10.0.0.2"),
            (4, "192.0.2.11"),
        ];
        let addresses = addresses.map(|(interface, ip)| HostAddress {
            interface,
            ip: ip.parse().unwrap(),
            is_lasting: true,
        });
        let is_free = |ip: IpAddr| !ip.to_string().ends_with("10");
        let replacement = |ip: &str| replacement(ip.parse().unwrap(), &addresses, is_free);
        assert_eq!(replacement("198.51.100.10"), "198.51.100.1".parse().ok());
        assert_eq!(replacement("2001:db8::10"), "2001:db8::1".parse().ok());
        assert_eq!(replacement("192.0.2.10"), None, "its interface has only a private address besides");
    }
}
