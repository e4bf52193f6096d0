//! Where clients reach the nodes, and so the apps.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::types::addresses::AddressKind;
use super::types::operations::Entrance;
use crate::id::{AppId, NodeNumber};

/// Whether the address is one of the default pools, which are reserved for documentation (RFC 5737, RFC 3849).
pub fn is_placeholder(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [203, 0, 113],
        IpAddr::V6(ip) => ip.segments()[..4] == [0x2001, 0xdb8, 0x5ce1, 0],
    }
}

impl Facts {
    pub fn entrance(&self, node: NodeNumber) -> Option<&Arc<Entrance>> {
        self.entrances.get(&node)
    }

    /// The addresses that belong into DNS for an app. The addresses of the servers take the place of placeholders, and
    /// count as shared.
    pub fn dns_addresses(&self, app: AppId) -> Vec<(IpAddr, AddressKind)> {
        let mut addresses: Vec<_> =
            self.addresses_of(app).iter().map(|address| (address.ip, address.kind)).collect();
        let servers: BTreeSet<IpAddr> =
            self.entrances.values().flat_map(|node| node.addresses.clone()).collect();
        if servers.is_empty() {
            return addresses;
        }
        let is_shared_by_servers =
            addresses.iter().any(|(ip, kind)| *kind == AddressKind::SharedV4 && is_placeholder(*ip));
        addresses.retain(|(ip, _)| !is_placeholder(*ip));
        addresses.extend(
            servers.into_iter().filter(|_| is_shared_by_servers).map(|ip| (ip, AddressKind::SharedV4)),
        );
        addresses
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
