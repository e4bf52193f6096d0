//! The address of this server from which Machines without static egress addresses connect.
//!
//! The kernel chooses among all addresses of an interface. Those that apps can get must not be used: another app's
//! provider may admit them.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use nix::ifaddrs::getifaddrs;
use skein_cluster::netlink::Netlink;

/// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE` (`linux/if_addr.h`): an address with
/// one of these flags disappears soon, or can't be used.
const UNSUITED: u32 = 0x01 | 0x08 | 0x20 | 0x40;

/// The source address of a connection to `to`: the one that the kernel chooses or, if that is reserved, another one of
/// the same interface.
///
/// # Errors
/// If no route leads to `to`, or if the interface has only reserved addresses.
pub(super) fn source_for(to: IpAddr, is_reserved: impl Fn(IpAddr) -> bool) -> io::Result<IpAddr> {
    let chosen = Netlink::open()?.source_for(to)?;
    if !is_reserved(chosen) {
        return Ok(chosen);
    }
    let unsuited = unsuited_addresses();
    let is_free = |ip: IpAddr| !is_reserved(ip) && !unsuited.contains(&ip);
    replacement(chosen, &interface_addresses()?, is_free).ok_or_else(|| {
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
    addresses: &[(String, IpAddr)],
    is_free: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    let (interface, _) = addresses.iter().find(|(_, ip)| *ip == chosen)?;
    let same_interface = addresses.iter().filter(|(other, _)| other == interface).map(|(_, ip)| *ip);
    let candidates = same_interface.filter(|ip| kind(*ip) == kind(chosen) && is_free(*ip));
    candidates.max_by_key(|ip| (bits(*ip) ^ bits(chosen)).leading_zeros())
}

/// The version of an address and the range in which it is valid. Other computers could not answer an address of another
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

/// The addresses of this server, each with the name of its interface.
fn interface_addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let addresses = getifaddrs()?.filter_map(|found| {
        let address = found.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        let v6 = || address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip()));
        let ip = v4.or_else(v6)?;
        // An IPv4 address can have a label instead, for example `eth0:1`.
        let interface = found.interface_name.split(':').next()?.to_owned();
        Some((interface, ip))
    });
    Ok(addresses.collect())
}

/// The IPv6 addresses of this server that new connections should not use.
fn unsuited_addresses() -> BTreeSet<IpAddr> {
    // The file is missing where IPv6 is disabled. A line is, for example,
    // `20010db8000000000000000000000010 02 40 00 80 eth0`: the address, the index of the interface, the length of the
    // prefix, the scope, the flags and the name of the interface. All numbers are hexadecimal.
    let text = std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
    let unsuited = text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let ip = Ipv6Addr::from_bits(u128::from_str_radix(words.next()?, 16).ok()?);
        let flags = u32::from_str_radix(words.nth(3)?, 16).ok()?;
        (flags & UNSUITED != 0).then_some(IpAddr::V6(ip))
    });
    unsuited.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_address_is_replaced_by_the_nearest_one_of_its_interface() {
        let addresses = [
            ("lo", "::1"),
            ("eth0", "198.51.100.10"),
            ("eth0", "203.0.113.1"),
            ("eth0", "198.51.100.1"),
            ("eth0", "10.0.0.1"),
            ("eth0", "2001:db8::10"),
            ("eth0", "2001:db8::1"),
            ("eth0", "fd77:9::1"),
            ("eth0", "fe80::1"),
            ("eth1", "192.0.2.10"),
            ("eth1", "10.0.0.2"),
            ("docker0", "192.0.2.11"),
        ];
        let addresses =
            addresses.map(|(interface, ip)| (interface.to_owned(), ip.parse::<IpAddr>().unwrap()));
        let is_free = |ip: IpAddr| !ip.to_string().ends_with("10");
        let replacement = |ip: &str| replacement(ip.parse().unwrap(), &addresses, is_free);
        assert_eq!(replacement("198.51.100.10"), "198.51.100.1".parse().ok());
        assert_eq!(replacement("2001:db8::10"), "2001:db8::1".parse().ok());
        assert_eq!(replacement("192.0.2.10"), None, "eth1 has only a private address besides");
    }
}
