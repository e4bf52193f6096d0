//! The static egress addresses of a testbed's nodes: the addresses from which Machines connect to other
//! hosts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The number of address pairs of each node, unless the user has given addresses.
const PAIRS: u8 = 8;

/// The addresses of node number `index` (from 0) of `nodes`, as `egress_addresses` in `node.toml` expects them.
///
/// If the user has given addresses of this host, the nodes get them in turn. Otherwise they get loopback addresses,
/// which only servers on this host see, with IPv6 addresses from the documentation prefix (RFC 3849).
pub(crate) fn addresses(given: &[IpAddr], index: usize, nodes: usize) -> Vec<IpAddr> {
    if !given.is_empty() {
        let of_version = |is_ipv4: bool| given.iter().filter(move |ip| ip.is_ipv4() == is_ipv4).copied();
        let own = |version| of_version(version).skip(index).step_by(nodes.max(1));
        return own(true).chain(own(false)).collect();
    }
    // The IPv4 addresses are in 127.128.0.0/9, apart from those that other programs on this host use.
    let [high, low] = (index as u16).to_be_bytes();
    let pair = |number: u8| {
        let v4 = Ipv4Addr::new(127, 128 | high, low, number);
        let v6 = Ipv6Addr::new(0x2001, 0xdb8, 0xe9e5, index as u16, 0, 0, 0, number.into());
        [v4.into(), v6.into()]
    };
    (1..=PAIRS).flat_map(pair).collect()
}

/// Whether this is one of the IPv4 addresses that a node gets if the user has given none.
pub(crate) fn is_stand_in(ip: Ipv4Addr) -> bool {
    matches!(ip.octets(), [127, 128..=255, _, _])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn given_addresses_are_shared_out_in_pairs() {
        let given: Vec<IpAddr> =
            ["192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1", "2001:db8::2", "2001:db8::3"]
                .map(|ip| ip.parse().unwrap())
                .into();
        let own = |index| addresses(&given, index, 2).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(own(0), ["192.0.2.1", "192.0.2.3", "2001:db8::1", "2001:db8::3"]);
        assert_eq!(own(1), ["192.0.2.2", "2001:db8::2"]);
    }

    #[test]
    fn nodes_without_given_addresses_have_different_addresses() {
        let all: std::collections::BTreeSet<IpAddr> =
            (0..300).flat_map(|index| addresses(&[], index, 300)).collect();
        assert_eq!(all.len(), 300 * 2 * usize::from(PAIRS));
        assert!(all.iter().all(|ip| ip.is_ipv6() || ip.is_loopback()));
    }
}
