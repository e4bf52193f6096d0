//! Tasks that pass changes of the cluster store, of Machines and of this node's record on to other parts of the node.

use std::sync::Arc;

use imbl::OrdMap;
use skein_cluster::backhaul::{Backhaul, PeerRecord};
use skein_cluster::gossip::{Gossip, Membership as _};
use skein_machine::Machines;
use skein_model::MachineId;
use skein_model::NodeNumber;
use skein_model::facts::{FAILOVER_LEVEL, Facts};
use skein_model::key::NodeRecord;
use skein_model::record::{MachineRecord, Standing};
use skein_progress as progress;
use skein_storage::cluster_store::ClusterStore;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::links::LinkRules;

/// The format level from which every node keeps to the credits of streams.
const CREDITS_LEVEL: u32 = 3;

/// Passes the cluster store's nodes, and the keys of removed nodes, to the backhaul, the link rules and gossip.
pub(super) fn apply_nodes(
    state: &Facts,
    own: NodeNumber,
    backhaul: &Backhaul,
    links: &LinkRules,
    gossip: &Gossip,
) {
    let others = || state.nodes().filter(|node| node.number != own);
    let peers: OrdMap<NodeNumber, PeerRecord> = others()
        .map(|node| {
            let record = PeerRecord {
                name: node.name.clone(),
                addr: node.backhaul,
                region: node.region,
                key_hash: node.key,
            };
            (node.number, record)
        })
        .collect();
    // The certificate of a removed node is still valid. It is fenced before it leaves the list of peers, or else the
    // backhaul could take it for a new node that this cluster store does not know yet.
    backhaul.set_fenced(state.fenced().iter().copied().collect());
    // A node that has just joined has no facts yet.
    backhaul.allow_wide_windows(state.settings().is_none() || state.level() >= CREDITS_LEVEL);
    let is_large = state.is_large_cluster_for(own);
    backhaul.connect_on_demand(is_large);
    gossip.set_large(is_large);
    backhaul.set_peers(&peers);
    links.update_peers(state, own);
    gossip.set_regions(state.nodes().map(|node| (node.number, node.region)).collect());
    gossip.set_seeds(others().map(|node| node.number).collect());
}

/// Whether [`apply_nodes`] would do the same for both. Most entries change no node, and it is costly for many nodes.
fn has_same_nodes(before: &Facts, after: &Facts) -> bool {
    before.nodes().eq(after.nodes())
        && before.fenced() == after.fenced()
        && before.level() == after.level()
        && before.settings().is_some() == after.settings().is_some()
}

/// Follows the cluster store's nodes, and their deaths, until cancelled.
pub(super) async fn nodes(
    cluster_store: ClusterStore,
    own: NodeNumber,
    backhaul: Backhaul,
    links: Arc<LinkRules>,
    gossip: Gossip,
    cancel: CancellationToken,
) {
    let mut states = cluster_store.watch();
    let mut members = gossip.members();
    let mut applied: Option<Arc<Facts>> = None;
    states.mark_changed();
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = states.changed() => {
                if changed.is_err() {
                    return;
                }
                let (_, state) = states.borrow_and_update().clone();
                backhaul.set_membership(Arc::clone(&state), cluster_store.status().voters);
                if !applied.is_some_and(|applied| has_same_nodes(&applied, &state)) {
                    apply_nodes(&state, own, &backhaul, &links, &gossip);
                }
                applied = Some(state);
            }
            Ok(()) = members.changed() => {}
        }
        let known = members.borrow_and_update().clone();
        backhaul.set_dead(&known.iter().filter(|(_, node)| !node.alive).map(|(number, _)| *number).collect());
        progress::succeeded();
    }
}

/// The records without what some nodes of a cluster at this format level can't read.
pub(crate) fn readable_at(
    level: u32,
    records: &OrdMap<MachineId, MachineRecord>,
) -> OrdMap<MachineId, MachineRecord> {
    if level >= FAILOVER_LEVEL {
        return records.clone();
    }
    records
        .values()
        .map(|record| (record.id, MachineRecord { standing: Standing::Normal, ..record.clone() }))
        .collect()
}

/// Gives gossip the current records of the Machines. They stay borrowed meanwhile, so that they cannot overwrite later ones.
fn gossip_machines(machines: &Machines, gossip: &Gossip, level: u32) {
    let result = gossip.set_machines(&readable_at(level, &machines.records().borrow()));
    progress::record(&result);
    if let Err(error) = result {
        tracing::error!(%error, "a Machine's record can't be gossiped");
    }
}

/// As [`gossip_machines`], for the node's own record.
fn gossip_record(record: &watch::Receiver<NodeRecord>, gossip: &Gossip) {
    let result = gossip.set_node(&record.borrow());
    progress::record(&result);
    if let Err(error) = result {
        tracing::error!(%error, "this node's record can't be gossiped");
    }
}

/// Publishes the records of this node's Machines through gossip until cancelled.
pub(super) async fn machines(
    machines: Machines,
    gossip: Gossip,
    cluster_store: ClusterStore,
    cancel: CancellationToken,
) {
    let mut records = machines.records();
    loop {
        gossip_machines(&machines, &gossip, cluster_store.state().level());
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = records.changed() => if changed.is_err() { return },
        }
    }
}

/// Publishes this node's own record through gossip until cancelled.
pub(super) async fn record(
    mut record: watch::Receiver<NodeRecord>,
    gossip: Gossip,
    cancel: CancellationToken,
) {
    loop {
        gossip_record(&record, &gossip);
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = record.changed() => if changed.is_err() { return },
        }
    }
}

#[cfg(test)]
mod tests;
