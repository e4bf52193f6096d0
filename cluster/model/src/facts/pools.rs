//! The pools from which dedicated public addresses are assigned to apps.
//!
//! A cluster that never changed its pools uses those of its [`Settings`](super::Settings).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use super::Facts;
use super::command::Refusal;

/// The longest prefix of an IPv6 pool, in bits. Such a pool has 65,536 addresses.
const LONGEST_V6: u8 = 112;
/// The IPv4 addresses that cannot be public: unspecified, loopback, multicast and broadcast.
const NOT_PUBLIC_V4: [Ipv4Net; 4] = [
    Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 32),
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4),
    Ipv4Net::new_assert(Ipv4Addr::BROADCAST, 32),
];
/// The IPv6 addresses that cannot be public: unspecified, loopback, multicast and those of private networks.
const NOT_PUBLIC_V6: [Ipv6Net; 4] = [
    Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 128),
    Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128),
    Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8),
    Ipv6Net::new_assert(Ipv6Addr::new(0xfdaa, 0, 0, 0, 0, 0, 0, 0), 16),
];

/// The pools of dedicated addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pools {
    /// The networks from which dedicated IPv4 addresses are taken, in this order. The first and the last
    /// address of a network are not used, unless the network has at most two addresses. If this is empty,
    /// there are no dedicated IPv4 addresses.
    pub v4: Vec<Ipv4Net>,
    /// The network from which dedicated IPv6 addresses are taken, in ascending order. Each address is
    /// assigned only once.
    pub v6: Ipv6Net,
}

/// Why pools are not valid. The operator caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPools {
    /// The IPv6 pool is too small.
    #[error("an IPv6 pool has a prefix of at most {LONGEST_V6}, unlike {0}")]
    Small(Ipv6Net),
    /// A pool contains addresses that cannot be public.
    #[error(
        "{0} is not a range of public addresses: it overlaps with loopback, multicast or the private network"
    )]
    NotPublic(ipnet::IpNet),
}

impl Pools {
    /// Checks that all addresses of the pools can be public, and that the IPv6 pool is large enough.
    ///
    /// # Errors
    /// [`InvalidPools`].
    pub fn check(&self) -> Result<(), InvalidPools> {
        let Self { v4, v6 } = self;
        // Two networks overlap only if one contains the other.
        let is_not_public =
            |net: &&Ipv4Net| NOT_PUBLIC_V4.iter().any(|other| other.contains(*net) || net.contains(other));
        if let Some(net) = v4.iter().find(is_not_public) {
            return Err(InvalidPools::NotPublic((*net).into()));
        }
        if v6.prefix_len() > LONGEST_V6 {
            return Err(InvalidPools::Small(*v6));
        }
        if NOT_PUBLIC_V6.iter().any(|other| other.contains(v6) || v6.contains(other)) {
            return Err(InvalidPools::NotPublic((*v6).into()));
        }
        Ok(())
    }
}

impl Facts {
    /// The pools; `None` before the cluster is initialized.
    pub fn pools(&self) -> Option<Pools> {
        if let Some(pools) = &self.pools {
            return Some(Pools::clone(pools));
        }
        let settings = self.settings.as_ref()?;
        let [a, b, c] = settings.v4_pool;
        let v4 = Ipv4Net::new(Ipv4Addr::new(a, b, c, 0), 24).ok()?;
        let v6 = Ipv6Net::new(settings.v6_pool, 64).ok()?;
        Some(Pools { v4: vec![v4], v6 })
    }

    /// The first dedicated IPv4 address of the pools that no app has.
    pub(super) fn free_v4(&self, shared: Ipv4Addr) -> Result<Ipv4Addr, Refusal> {
        let pools = self.pools().ok_or(Refusal::NotInitialized)?;
        let free = |ip: &Ipv4Addr| *ip != shared && self.dedicated_address((*ip).into()).is_none();
        let found = pools.v4.iter().flat_map(Ipv4Net::hosts).find(free);
        found.ok_or_else(|| Refusal::PoolEmpty("dedicated IPv4 address".into()))
    }

    /// The next IPv6 address of the pool that no app has. The number in the address only grows, so released addresses
    /// are not assigned again.
    pub(super) fn next_v6(&mut self) -> Result<IpAddr, Refusal> {
        let Pools { v6, .. } = self.pools().ok_or(Refusal::NotInitialized)?;
        loop {
            self.counters.v6 += 1;
            let host = u128::from(self.counters.v6);
            // A larger host part would change the network part.
            if host > u128::from(v6.hostmask()) {
                return Err(Refusal::PoolEmpty("dedicated IPv6 address".into()));
            }
            let ip = IpAddr::from(Ipv6Addr::from(u128::from(v6.network()) | host));
            // Skip addresses of an earlier pool that overlaps with this one.
            if self.dedicated_address(ip).is_none() {
                return Ok(ip);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools(v4: &[&str], v6: &str) -> Pools {
        Pools { v4: v4.iter().map(|net| net.parse().unwrap()).collect(), v6: v6.parse().unwrap() }
    }

    #[test]
    fn pools_with_addresses_that_cannot_be_public_are_refused() {
        assert_eq!(pools(&["203.0.113.0/24", "198.51.100.7/32"], "2001:db8::/64").check(), Ok(()));
        assert_eq!(pools(&[], "2001:db8::/112").check(), Ok(()));
        for (v4, v6, named) in [
            ("127.0.0.0/8", "2001:db8::/64", "127.0.0.0/8"),
            ("126.0.0.0/7", "2001:db8::/64", "126.0.0.0/7"),
            ("224.0.0.0/24", "2001:db8::/64", "224.0.0.0/24"),
            ("192.0.0.0/2", "2001:db8::/64", "192.0.0.0/2"),
            ("0.0.0.0/32", "2001:db8::/64", "0.0.0.0/32"),
            ("255.255.255.255/32", "2001:db8::/64", "255.255.255.255/32"),
            ("192.0.2.0/24", "fdaa:1::/64", "fdaa:1::/64"),
            ("192.0.2.0/24", "fc00::/7", "fc00::/7"),
            ("192.0.2.0/24", "2001:db8::/120", "2001:db8::/120"),
            ("192.0.2.0/24", "ff02::/64", "ff02::/64"),
            ("192.0.2.0/24", "fe00::/7", "fe00::/7"),
            ("192.0.2.0/24", "::/64", "::/64"),
        ] {
            let message = pools(&[v4], v6).check().unwrap_err().to_string();
            assert!(message.contains(named), "{message}");
        }
    }
}
