//! Addresses under which a Machine sees clients whose real address can't be the source of its packets.
//!
//! Linux drops packets from loopback addresses that arrive at another interface, and a Machine that listens on
//! IPv4 only cannot receive IPv6 packets. The client keeps its port, so several clients of one host remain
//! distinguishable.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The network of IPv4 stand-ins: TEST-NET-2 (RFC 5737). No host has these addresses.
const V4: [u8; 3] = [198, 51, 100];
/// The stand-in for `::1`, in the documentation prefix (RFC 3849).
const V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

/// The address under which a Machine sees the client, if it receives packets of the client's family.
pub(crate) fn seen_as(client: SocketAddr) -> SocketAddr {
    match client.ip() {
        IpAddr::V4(ip) if ip.is_loopback() => as_v4(client, 0),
        IpAddr::V6(ip) if ip.is_loopback() => (V6, client.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => client,
    }
}

/// Returns an IPv4 stand-in for the client. Clients with the same port need different stand-ins. If the one
/// for `attempt` 0 is in use, the caller tries the others, up to 253.
pub(crate) fn as_v4(client: SocketAddr, attempt: u8) -> SocketAddr {
    let [a, b, c] = V4;
    let last = match client.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    // The first and the last address of a network can't be hosts.
    let host = 1 + (u16::from(last.saturating_sub(1)) + u16::from(attempt)) % 254;
    (Ipv4Addr::new(a, b, c, host as u8), client.port()).into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_loopback_clients_have_another_address() {
        for (client, seen) in [
            ("127.0.0.1:5", "198.51.100.1:5"),
            ("127.0.0.9:5", "198.51.100.9:5"),
            ("[::1]:5", "[2001:db8::1]:5"),
            ("192.0.2.7:5", "192.0.2.7:5"),
            ("[2001:db8:7::1]:5", "[2001:db8:7::1]:5"),
        ] {
            assert_eq!(seen_as(client.parse().unwrap()), seen.parse().unwrap(), "{client}");
        }
        let client = "[2001:db8::ff]:5".parse().unwrap();
        let all: BTreeSet<SocketAddr> = (0..254).map(|attempt| as_v4(client, attempt)).collect();
        assert_eq!(all.len(), 254);
        assert!(all.iter().all(|address| !address.to_string().contains(".100.0:") && address.port() == 5));
    }
}
