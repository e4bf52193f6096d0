//! Decides which addresses outside the private network a Machine may connect to through its node.
//!
//! The node makes the connection from its own host. Services that are open only to this host must therefore
//! be refused: services on its own addresses, and the metadata services from which clouds give
//! credentials to a server.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The route of the host's kernel to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Through an interface, by a route whose network prefix has this many bits; 0 for the default route.
    Unicast { prefix_bits: u8 },
    /// To the host itself: an address of an interface, a route of type `local`, or an anycast address.
    Local,
    /// To several hosts: broadcast or multicast.
    Group,
}

/// Why a Machine may not connect to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The host's own services would answer.
    #[error("it is an address of this host")]
    ThisHost,
    /// Broadcast and multicast have no single receiver.
    #[error("it is a broadcast or multicast address")]
    Group,
    /// Hosts on the same link answer at link-local addresses, among them the metadata services of most
    /// clouds.
    #[error("it is a link-local address")]
    LinkLocal,
    /// A cloud's metadata service at an address that is not link-local.
    #[error("a cloud's metadata service has that address")]
    Metadata,
    /// Unique-local addresses are not routed on the public internet (RFC 4193 section 4.3), and clouds use
    /// them for services of the server itself.
    #[error("it is a unique-local address, and this host has no route to its network but the default one")]
    UniqueLocal,
}

/// Unique-local addresses (RFC 4193).
const UNIQUE_LOCAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7);
/// IPv6 addresses that a NAT64 translator maps to IPv4 addresses (RFC 6052 section 2.1).
const NAT64: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0), 96);

/// Metadata services outside the link-local ranges.
const METADATA: [IpNet; 9] = [
    v4(Ipv4Addr::new(100, 100, 100, 200)), // Alibaba Cloud
    v4(Ipv4Addr::new(168, 63, 129, 16)),   // Azure's WireServer
    v4(Ipv4Addr::new(192, 0, 0, 192)),     // Oracle Cloud Classic
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0), 32)), // AWS
    v6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)), // Google Cloud
    v6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)), // Oracle Cloud
    v6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42)), // Scaleway
    v6(Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1)), // Akamai
    v6(Ipv6Addr::new(0xfd00, 0x100, 0, 0, 0, 0, 0x100, 0x200)), // Alibaba Cloud
];

const fn v4(ip: Ipv4Addr) -> IpNet {
    IpNet::V4(Ipv4Net::new_assert(ip, 32))
}

const fn v6(ip: Ipv6Addr) -> IpNet {
    IpNet::V6(Ipv6Net::new_assert(ip, 128))
}

/// Whether a Machine may connect to `ip`. `route` is the host's route to the address.
pub fn check(ip: IpAddr, route: Route) -> Result<(), Refused> {
    let ip = ip.to_canonical();
    check_range(ip)?;
    if let IpAddr::V6(translated) = ip
        && NAT64.contains(&translated)
    {
        let [.., a, b, c, d] = translated.octets();
        check_range(Ipv4Addr::new(a, b, c, d).into())?;
    }
    match route {
        Route::Local => Err(Refused::ThisHost),
        Route::Group => Err(Refused::Group),
        // A prefix shorter than that of the unique-local range also covers other addresses, so the route
        // counts as a default route.
        Route::Unicast { prefix_bits } if is_unique_local(ip) && prefix_bits < UNIQUE_LOCAL.prefix_len() => {
            Err(Refused::UniqueLocal)
        }
        Route::Unicast { .. } => Ok(()),
    }
}

/// Refuses addresses that have the same meaning on every host, independent of its routes.
fn check_range(ip: IpAddr) -> Result<(), Refused> {
    let (link_local, broadcast) = match ip {
        IpAddr::V4(ip) => (ip.is_link_local(), ip.is_broadcast()),
        IpAddr::V6(ip) => (ip.is_unicast_link_local(), false),
    };
    if ip.is_loopback() || ip.is_unspecified() {
        Err(Refused::ThisHost)
    } else if broadcast || ip.is_multicast() {
        Err(Refused::Group)
    } else if link_local {
        Err(Refused::LinkLocal)
    } else if METADATA.iter().any(|network| network.contains(&ip)) {
        Err(Refused::Metadata)
    } else {
        Ok(())
    }
}

fn is_unique_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if UNIQUE_LOCAL.contains(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT_ROUTE: Route = Route::Unicast { prefix_bits: 0 };

    fn check_address(route: Route, ip: &str) -> Result<(), Refused> {
        check(ip.parse().unwrap(), route)
    }

    #[test]
    fn machines_may_connect_to_public_addresses_and_private_ipv4_networks() {
        for ip in ["192.0.2.1", "10.1.2.3", "172.16.0.1", "192.168.1.1", "2001:db8::1", "64:ff9b::c000:201"] {
            assert_eq!(check_address(DEFAULT_ROUTE, ip), Ok(()), "{ip}");
        }
    }

    #[test]
    fn machines_cannot_connect_to_the_host() {
        for ip in ["127.0.0.1", "127.8.8.8", "0.0.0.0", "::1", "::", "::ffff:127.0.0.1", "64:ff9b::7f00:1"] {
            assert_eq!(check_address(DEFAULT_ROUTE, ip), Err(Refused::ThisHost), "{ip}");
        }
        for ip in ["192.0.2.1", "2001:db8::1", "fd77:9::"] {
            assert_eq!(check_address(Route::Local, ip), Err(Refused::ThisHost), "{ip}");
        }
    }

    #[test]
    fn machines_cannot_connect_to_broadcast_or_multicast() {
        for ip in ["224.0.0.1", "255.255.255.255", "ff02::1", "ff0e::1"] {
            assert_eq!(check_address(DEFAULT_ROUTE, ip), Err(Refused::Group), "{ip}");
        }
        assert_eq!(
            check_address(Route::Group, "192.0.2.255"),
            Err(Refused::Group),
            "the broadcast address of a subnet"
        );
    }

    #[test]
    fn machines_cannot_connect_to_cloud_metadata_services() {
        for ip in ["169.254.169.254", "169.254.42.42", "fe80::1", "64:ff9b::a9fe:a9fe"] {
            assert_eq!(check_address(DEFAULT_ROUTE, ip), Err(Refused::LinkLocal), "{ip}");
        }
        let specific_route = Route::Unicast { prefix_bits: 64 };
        for ip in ["100.100.100.200", "168.63.129.16", "fd00:ec2::254", "fd00:ec2::23", "fd20:ce::254"] {
            assert_eq!(check_address(specific_route, ip), Err(Refused::Metadata), "{ip}");
        }
    }

    #[test]
    fn unique_local_address_needs_a_specific_route() {
        assert_eq!(check_address(Route::Unicast { prefix_bits: 64 }, "fd77:9::2"), Ok(()));
        assert_eq!(check_address(Route::Unicast { prefix_bits: 7 }, "fd77:9::2"), Ok(()));
        assert_eq!(check_address(DEFAULT_ROUTE, "fd77:9::2"), Err(Refused::UniqueLocal));
        let half_of_everything = Route::Unicast { prefix_bits: 1 };
        assert_eq!(check_address(half_of_everything, "fd77:9::2"), Err(Refused::UniqueLocal));
    }
}
