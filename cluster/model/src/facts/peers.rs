//! WireGuard peers: users' hosts on a private network. Each peer has one node as its gateway.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Facts;
use super::command::{Outcome, Refusal};
use super::fact::FactKey;
use super::types::addresses::{NewPeer, Peer};
use crate::id::{OrgId, PeerName};
use crate::sixpn;

/// The last value of `Facts::last_peer`, which is the number of peers that a cluster can ever create. A WireGuard
/// tunnel has a 24-bit index, and one bit of the index distinguishes peers from nodes.
const LAST_PEER: u32 = (1 << 23) - 1;

impl Facts {
    /// All peers, by organization and name.
    pub fn peers(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.peers.values()
    }

    pub(super) fn add_peer(
        &mut self,
        new: &NewPeer,
        created_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let NewPeer { org, network, name, node, key } = new;
        let found = self.network_by_name(*org, network.as_str()).map(|network| network.id);
        let network = found.ok_or_else(|| Refusal::NotFound("network".into()))?;
        if !self.nodes.contains_key(node) {
            return Err(Refusal::NotFound("node".into()));
        }
        let org_and_name = (*org, name.clone());
        if self.peers.contains_key(&org_and_name) {
            return Err(Refusal::NameTaken(name.to_string()));
        }
        if self.peers.values().any(|peer| peer.key == *key) {
            return Err(Refusal::KeyTaken);
        }
        if self.last_peer >= LAST_PEER {
            return Err(Refusal::PoolEmpty("number for a WireGuard peer".into()));
        }
        self.last_peer += 1;
        let number = sixpn::FIRST_PEER + self.last_peer;
        let peer =
            Peer { org: *org, name: name.clone(), network, node: *node, number, key: *key, created_ms };
        changed.extend([FactKey::LastPeer, FactKey::Peer(org_and_name.0, org_and_name.1.clone())]);
        self.peers.insert(org_and_name, Arc::new(peer.clone()));
        Ok(Outcome::Peer(peer))
    }

    pub(super) fn remove_peer(
        &mut self,
        org: OrgId,
        name: &PeerName,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let org_and_name = (org, name.clone());
        self.peers.remove(&org_and_name).ok_or_else(|| Refusal::NotFound("WireGuard peer".into()))?;
        changed.insert(FactKey::Peer(org_and_name.0, org_and_name.1));
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::{Command, Proposal};
    use crate::id::{NetworkName, NodeNumber};
    use crate::testing;
    use crate::testing::ORG;

    fn add(name: &str, key: u8, node: u32) -> Command {
        let network = NetworkName::default_network();
        let name = name.parse().unwrap();
        let node = NodeNumber(node);
        Command::AddPeer { peer: NewPeer { org: ORG, network, name, node, key: [key; 32] } }
    }

    #[test]
    fn peer_address_is_in_its_network_and_never_reused() {
        let node = Command::AddFirstNode {
            name: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            key: [9; 32],
            backhaul: "127.0.0.1:1".parse().unwrap(),
        };
        let mut state = testing::state([node]);
        let mut request = 100;
        let mut apply = |state: &mut Facts, command: Command| {
            request += 1;
            let proposal = Proposal { request: ulid::Ulid(request), now_ms: 5, command };
            state.apply(&proposal).0
        };
        let Ok(Outcome::Peer(first)) = apply(&mut state, add("laptop", 1, 1)) else { panic!() };
        let network = state.network_by_name(ORG, "default").unwrap().id;
        assert_eq!(sixpn::parts(first.address()), Some((network, NodeNumber(1), first.number)));
        let taken = |name: &str| Err(Refusal::NameTaken(name.to_owned()));
        assert_eq!(apply(&mut state, add("laptop", 2, 1)), taken("laptop"));
        assert_eq!(apply(&mut state, add("other", 1, 1)), Err(Refusal::KeyTaken));
        assert_eq!(apply(&mut state, add("other", 2, 7)), Err(Refusal::NotFound("node".into())));

        let name = first.name.clone();
        assert_eq!(
            apply(&mut state, Command::RemovePeer { org: ORG, name: name.clone() }),
            Ok(Outcome::Done)
        );
        let gone = Err(Refusal::NotFound("WireGuard peer".into()));
        assert_eq!(apply(&mut state, Command::RemovePeer { org: ORG, name }), gone);
        // The number is not reused after a restart either, when the state is read from its facts.
        let mut state = Facts::from_facts(state.facts());
        let Ok(Outcome::Peer(second)) = apply(&mut state, add("laptop", 1, 1)) else { panic!() };
        assert_ne!(second.address(), first.address());
        assert_eq!(Facts::from_facts(state.facts()), state);
    }
}
