//! What only one node has, and the handover of it before the node's server leaves.

use skein_api_types::servers::{HoldingJson, HoldingKind};
use skein_backups::BackupError;
use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::facts::{Facts, PLACEMENT_LEVEL};
use skein_model::{AppId, NodeNumber};
use skein_releases::Role;

use crate::caller::Caller;
use crate::control::Control;
use crate::error::ControlError;

struct Holdings<'a> {
    facts: &'a Facts,
    node: NodeNumber,
    found: Vec<HoldingJson>,
}

impl Holdings<'_> {
    fn add(&mut self, kind: HoldingKind, description: String, is_movable: bool) {
        self.found.push(HoldingJson { kind, description, is_movable });
    }

    /// What a destroyed app has left is no loss.
    fn add_of_app(&mut self, kind: HoldingKind, what: String, app: AppId, is_movable: bool) {
        if let Some(app) = self.facts.app(app) {
            self.add(kind, format!("{what} of {}", app.name), is_movable);
        }
    }

    fn add_facts(&mut self) {
        let Self { facts, node, .. } = *self;
        for volume in facts.all_volumes().filter(|volume| volume.node == node && !volume.is_destroyed) {
            self.add_of_app(HoldingKind::Volumes, format!("the volume {}", volume.id), volume.app, true);
        }
        if let Some(plan) = facts.backup_plan().filter(|plan| plan.node == Some(node)) {
            self.add(HoldingKind::Backups, format!("the backups in {}", plan.location), true);
        }
        for pair in facts.egress().filter(|pair| pair.node == node) {
            self.add_of_app(
                HoldingKind::Egress,
                format!("the egress address {}", pair.addresses.v4),
                pair.app,
                false,
            );
        }
        for peer in facts.peers().filter(|peer| peer.node == node) {
            self.add(HoldingKind::Peers, format!("the gateway of the WireGuard peer {}", peer.name), false);
        }
        let serves_names = |node: &NodeNumber| {
            facts.entrance(*node).is_some_and(|entrance| !entrance.name_server.is_empty())
        };
        if facts.nodes().map(|node| node.number).filter(serves_names).eq([node]) {
            self.add(HoldingKind::Dns, "the name server of the base domain".to_owned(), false);
        }
    }

    /// Machines with volumes go with those. The cluster remembers deployed ones, so only the last of a group count.
    fn add_machines(&mut self, cluster_view: &ClusterView) {
        let Self { facts, node, .. } = *self;
        let Some(own) = cluster_view.nodes.get(&node) else { return };
        let others =
            || cluster_view.nodes.values().filter(|other| other.alive && other.record.number != node);
        let exists = |machine: &MachineView| {
            !machine.record.state.is_final() && !facts.is_destroyed(machine.record.id)
        };
        for machine in own.machines.values().filter(|machine| exists(machine)) {
            let record = &machine.record;
            let config = machine.last_config();
            if config.is_some_and(|config| !config.mounts.is_empty()) {
                continue;
            }
            let mut elsewhere =
                others().flat_map(|other| other.machines.values()).filter(|other| exists(other));
            let role = config.map_or(Role::Unmanaged, |config| Role::of(config));
            if role == Role::Unmanaged {
                self.add_of_app(HoldingKind::Machines, format!("Machine {}", record.id), record.app, false);
            } else if role == Role::Member
                && !elsewhere
                    .any(|other| other.record.app == record.app && other.record.group == record.group)
            {
                let has_neighbour = others().any(|other| other.record.region == own.record.region);
                let what = format!("Machine {}, and with it the group {}", record.id, record.group);
                self.add_of_app(HoldingKind::Machines, what, record.app, has_neighbour);
            }
        }
    }
}

impl Control {
    /// What the cluster would lose with a node. Only that node knows its snapshots.
    pub async fn holdings(&self, caller: Caller, node: NodeNumber) -> Result<Vec<HoldingJson>, ControlError> {
        caller.require_operator()?;
        let own = self.node();
        own.cluster_store.catch_up().await?;
        let snapshots = if node == own.number { own.machines.all_snapshots().await? } else { Vec::new() };
        let mut holdings = Holdings { facts: &self.facts(), node, found: Vec::new() };
        holdings.add_facts();
        holdings.add_machines(&own.reader.load());
        for image in own.images.only_on(node) {
            holdings.add_of_app(
                HoldingKind::Images,
                format!("the image {:.12}", image.digest.hex()),
                image.app,
                true,
            );
        }
        for snapshot in snapshots {
            holdings.add_of_app(
                HoldingKind::Snapshots,
                format!("the snapshot {}", snapshot.id),
                snapshot.app,
                false,
            );
        }
        Ok(holdings.found)
    }

    /// Gives other nodes the images or the backups that only this one has.
    pub async fn hand_over(&self, caller: Caller, kind: HoldingKind) -> Result<(), ControlError> {
        caller.require_operator()?;
        if self.facts().level() < PLACEMENT_LEVEL {
            return Err(ControlError::Unsupported("until every node is upgraded, a handover"));
        }
        if kind == HoldingKind::Images {
            Ok(self.node().images.hand_over().await?)
        } else if kind == HoldingKind::Backups {
            self.hand_over_backups().await
        } else {
            Err(ControlError::Unsupported("a handover of anything but images and backups"))
        }
    }

    /// They go to the node with the fewest volumes, since a backup beside its volume is lost with it.
    async fn hand_over_backups(&self) -> Result<(), ControlError> {
        let facts = self.facts();
        let own = self.node();
        if facts.backup_plan().is_none_or(|plan| plan.node != Some(own.number)) {
            return Ok(());
        }
        let nodes = self.nodes_from(own.region);
        let able = nodes.iter().filter(|node| node.accepts_machines() && node.check_room().is_ok());
        let others = able
            .filter_map(|node| Some(facts.node_named(&node.name)?.number))
            .filter(|node| *node != own.number);
        let successor =
            others.min_by_key(|node| facts.all_volumes().filter(|volume| volume.node == *node).count());
        let successor = successor
            .ok_or_else(|| BackupError::Unavailable("no other live node has room for the backups".into()))?;
        Ok(own.backups.hand_over(successor).await?)
    }
}
