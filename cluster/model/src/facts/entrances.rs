//! Where clients reach the nodes, and so the apps: the one table of addresses that the API, DNS, certificates and the
//! edge read.
//!
//! The cluster store stores placeholders while a cluster has no addresses of its own. A testbed maps them to local ports.
//! On servers, the servers' addresses take the place of the shared placeholder, and the others lead nowhere.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::types::addresses::{AddressKind, Pools};
use super::types::operations::Entrance;
use crate::id::{AppId, NodeNumber};

/// Whether the address is one of the default pools, which are reserved for documentation (RFC 5737, RFC 3849).
pub fn is_placeholder(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => Pools::PLACEHOLDER_V4.contains(&ip),
        IpAddr::V6(ip) => Pools::PLACEHOLDER_V6.contains(&ip),
    }
}

/// What an app got when it asked for a public address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allocation {
    /// What it asked for.
    pub kind: AddressKind,
    /// Where clients reach it; at least one address.
    pub ips: Vec<IpAddr>,
    /// Whether it got ports of the shared addresses instead of a dedicated one.
    pub is_claim: bool,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

impl Facts {
    pub fn entrance(&self, node: NodeNumber) -> Option<&Arc<Entrance>> {
        self.entrances.get(&node)
    }

    /// Whether clients reach some node from other hosts.
    pub fn is_on_servers(&self) -> bool {
        !self.server_addresses.is_empty()
    }

    /// Whether the cluster can answer DNS queries for its base domain. The names of a testbed exist only there.
    pub fn has_name_server(&self) -> bool {
        !self.is_on_servers() || self.entrances.values().any(|entrance| !entrance.name_server.is_empty())
    }

    /// Whether an address of an app is one that clients can use.
    pub fn is_reachable(&self, ip: IpAddr) -> bool {
        !self.is_on_servers() || !is_placeholder(ip)
    }

    /// The addresses at which clients reach one node.
    pub fn addresses_of_node(&self, node: NodeNumber) -> &[IpAddr] {
        self.entrance(node).map_or(&[], |entrance| &entrance.addresses)
    }

    /// Whether this is the shared address, or that of a server.
    pub fn is_shared(&self, ip: IpAddr) -> bool {
        self.settings().is_some_and(|settings| ip == settings.shared_v4)
            || self.server_addresses.binary_search(&ip).is_ok()
    }

    /// Whether the edge of a node serves this address for the node's own Machines.
    pub fn is_proxied_at(&self, node: NodeNumber, ip: IpAddr) -> bool {
        self.is_proxied(ip) || self.addresses_of_node(node).contains(&ip)
    }

    /// The addresses that apps share, IPv4 first.
    pub fn shared_addresses(&self) -> Vec<IpAddr> {
        let stored = self.settings().map(|settings| IpAddr::V4(settings.shared_v4));
        stored
            .filter(|ip| self.is_reachable(*ip))
            .map_or_else(|| self.server_addresses.to_vec(), |ip| vec![ip])
    }

    /// The shared addresses that lead to a node, or the first one if none does.
    pub fn shared_addresses_at(&self, node: NodeNumber) -> Vec<IpAddr> {
        let all = self.shared_addresses();
        let own: Vec<IpAddr> =
            all.iter().copied().filter(|ip| self.addresses_of_node(node).contains(ip)).collect();
        if own.is_empty() { all.into_iter().take(1).collect() } else { own }
    }

    /// The allocations of an app that clients can use, in the order dedicated IPv4, shared IPv4, IPv6.
    pub fn allocations(&self, app: AppId) -> Vec<Allocation> {
        let claim = self.claim_of(app).map(|claim| Allocation {
            kind: AddressKind::V4,
            ips: self.shared_addresses(),
            is_claim: true,
            created_ms: claim.created_ms,
        });
        let stored = self.addresses_of(app).into_iter().filter_map(|address| {
            let ips = match address.kind {
                AddressKind::SharedV4 => self.shared_addresses(),
                AddressKind::V4 | AddressKind::V6 => {
                    self.is_reachable(address.ip).then(|| vec![address.ip])?
                }
            };
            Some(Allocation { kind: address.kind, ips, is_claim: false, created_ms: address.created_ms })
        });
        claim.into_iter().chain(stored).collect()
    }

    /// The addresses at which clients reach an app. A server's address counts as shared, whatever its IP version.
    pub fn public_addresses(&self, app: AppId) -> Vec<(IpAddr, AddressKind)> {
        let mut allocations = self.allocations(app);
        if allocations.iter().any(|allocation| allocation.kind == AddressKind::SharedV4) {
            allocations.retain(|allocation| !allocation.is_claim);
        }
        let rows = allocations.into_iter().flat_map(|Allocation { kind, ips, is_claim, .. }| {
            ips.into_iter().map(move |ip| (ip, if is_claim { AddressKind::SharedV4 } else { kind }))
        });
        rows.collect()
    }

    /// An app's addresses in DNS. A dedicated address serves all ports, so it displaces the servers' addresses
    /// of its IP version.
    pub fn dns_addresses(&self, app: AppId) -> Vec<(IpAddr, AddressKind)> {
        let all = self.public_addresses(app);
        let has_dedicated =
            |is_ipv4| all.iter().any(|(ip, kind)| *kind != AddressKind::SharedV4 && ip.is_ipv4() == is_ipv4);
        let is_displaced = |ip: IpAddr| self.stands_for_shared(ip) && has_dedicated(ip.is_ipv4());
        all.iter()
            .copied()
            .filter(|(ip, kind)| *kind != AddressKind::SharedV4 || !is_displaced(*ip))
            .collect()
    }

    /// Whether this is the address of a server, in a cluster without a shared address of its own.
    pub fn stands_for_shared(&self, ip: IpAddr) -> bool {
        self.settings().is_some_and(|settings| is_placeholder(settings.shared_v4.into()))
            && self.server_addresses.binary_search(&ip).is_ok()
    }

    pub(super) fn index_server_addresses(&mut self) {
        let addresses: BTreeSet<_> = self.entrances.values().flat_map(|node| &node.addresses).collect();
        self.server_addresses = addresses.into_iter().copied().collect();
    }

    pub(super) fn set_entrance(
        &mut self,
        entrance: &Entrance,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        self.node(entrance.node).ok_or_else(|| Refusal::NotFound("node".into()))?;
        Ok(self.put(Fact::Entrance(entrance.clone()), changed))
    }
}
