//! The nodes of the cluster: admission, changes of address, and removal.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use imbl::OrdSet;

use super::command::{Outcome, Refusal};
use super::fact::{Fact, FactKey};
use super::level::PLACEMENT_LEVEL;
use super::tables::Facts;
use super::types::cluster::{JoinToken, Node};
use crate::id::{NodeName, NodeNumber, TokenId};
use crate::node_label::NodeLabel;
use crate::region::RegionCode;

/// A node that asks to be admitted.
pub(super) struct NewNode {
    pub(super) name: Option<NodeName>,
    pub(super) region: RegionCode,
    pub(super) key: [u8; 32],
    pub(super) backhaul: SocketAddr,
}

impl Facts {
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    pub fn node(&self, number: NodeNumber) -> Option<&Arc<Node>> {
        self.nodes.get(&number)
    }

    pub fn node_named(&self, name: &NodeName) -> Option<&Arc<Node>> {
        self.nodes().find(|node| node.name == *name)
    }

    pub fn node_label(&self, number: NodeNumber) -> NodeLabel {
        NodeLabel::new(number, self.node(number).map(|node| &node.name))
    }

    /// Whether a node had that number and was removed. `false` for a number that was never assigned.
    pub fn was_removed(&self, number: NodeNumber) -> bool {
        (1..=self.counters.node).contains(&number.0) && !self.nodes.contains_key(&number)
    }

    /// `None` also for a node that was removed below format level 5.
    pub fn removed_node(&self, number: NodeNumber) -> Option<&Arc<Node>> {
        self.removed_nodes.get(&number)
    }

    /// The last node with this name that was removed.
    pub fn removed_node_named(&self, name: &NodeName) -> Option<&Arc<Node>> {
        self.removed_nodes.values().rfind(|node| node.name == *name)
    }

    /// The keys (SHA-256 of the public key) of removed nodes that have not been admitted again.
    pub fn fenced(&self) -> &OrdSet<[u8; 32]> {
        &self.fenced
    }

    pub(super) fn join_node(
        &mut self,
        new: NewNode,
        token: TokenId,
        secret_hash: &[u8; 32],
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let join = self.join_tokens.get(&token).ok_or(Refusal::JoinTokenInvalid)?;
        if join.hash != *secret_hash {
            return Err(Refusal::JoinTokenInvalid);
        }
        let known = self.nodes.values().find(|node| node.key == new.key);
        if let Some(node) = known {
            let node = Node { region: new.region, backhaul: new.backhaul, ..Node::clone(node) };
            return Ok(self.put_node(node, changed));
        }
        if join.expires_ms <= now_ms {
            return Err(Refusal::JoinTokenExpired);
        }
        let uses_left = join.uses_left.checked_sub(1).ok_or(Refusal::JoinTokenUsed)?;
        let join = JoinToken { uses_left, ..JoinToken::clone(join) };
        self.join_tokens.insert(token, Arc::new(join));
        changed.insert(FactKey::JoinToken(token));
        self.add_node(new, now_ms, changed)
    }

    pub(super) fn add_first_node(
        &mut self,
        new: NewNode,
        now_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        if !self.nodes.is_empty() {
            return Err(Refusal::AlreadyInitialized);
        }
        self.add_node(new, now_ms, changed)
    }

    pub(super) fn move_node(
        &mut self,
        number: NodeNumber,
        backhaul: SocketAddr,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let node = self.nodes.get(&number).ok_or_else(|| Refusal::NotFound("node".into()))?;
        let node = Node { backhaul, ..Node::clone(node) };
        self.nodes.insert(number, Arc::new(node));
        changed.insert(FactKey::Node(number));
        Ok(Outcome::Done)
    }

    pub(super) fn remove_node(
        &mut self,
        number: NodeNumber,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let node = self.nodes.remove(&number).ok_or_else(|| Refusal::NotFound("node".into()))?;
        self.fenced.insert(node.key);
        if self.level() >= PLACEMENT_LEVEL {
            self.put(Fact::RemovedNode(Node::clone(&node)), changed);
            self.forget_destroyed_machines(number, changed);
        }
        self.remove_deferred_if(|deferred| deferred.node == number, changed);
        self.remove_volumes_on(number, changed);
        self.remove_image_roles_of(number, changed);
        self.remove_due_restarts_if(|restart| restart.node == number, changed);
        self.unassign_egress_on_node(number, changed);
        changed.extend(self.entrances.remove(&number).map(|_| FactKey::Entrance(number)));
        self.index_server_addresses();
        changed.extend([FactKey::Node(number), FactKey::Fenced(node.key)]);
        Ok(Outcome::Done)
    }

    fn add_node(
        &mut self,
        NewNode { name, region, key, backhaul }: NewNode,
        joined_ms: u64,
        changed: &mut BTreeSet<FactKey>,
    ) -> Result<Outcome, Refusal> {
        let taken = |name: &NodeName| self.nodes.values().any(|node| node.name == *name);
        let name = match name {
            Some(name) if taken(&name) => return Err(Refusal::NameTaken(name.to_string())),
            Some(name) => name,
            None => (1u32..)
                .filter_map(|n| format!("{region}-{n}").parse().ok())
                .find(|name| !taken(name))
                .ok_or_else(|| Refusal::PoolEmpty("node name".into()))?,
        };
        self.counters.node += 1;
        let number = NodeNumber(self.counters.node);
        changed.insert(FactKey::Counters);
        if self.fenced.remove(&key).is_some() {
            changed.insert(FactKey::Fenced(key));
        }
        Ok(self.put_node(Node { number, name, region, key, backhaul, joined_ms }, changed))
    }

    fn put_node(&mut self, node: Node, changed: &mut BTreeSet<FactKey>) -> Outcome {
        let outcome = Outcome::Node(node.number, node.name.clone());
        if self.nodes.get(&node.number).is_none_or(|known| **known != node) {
            changed.insert(FactKey::Node(node.number));
            self.nodes.insert(node.number, Arc::new(node));
        }
        outcome
    }
}
