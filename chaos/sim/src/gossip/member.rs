//! The model's implementation of the production's [`Membership`] trait, in place of
//! `skein_cluster::Gossip`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use imbl::OrdMap;
use skein_cluster::Members;
use skein_cluster::gossip::{MAX_VALUE, Membership, ValueTooLong};
use skein_model::key::NodeRecord;
use skein_model::record::MachineRecord;
use skein_model::{MachineId, NodeNumber, codec};
use tokio::sync::watch;

use super::node_state::base64_len;
use crate::async_bridge::{PendingNodes, lock};

/// A node's handle to gossip. Clones share their state. The [`Gossiper`](super::Gossiper) applies changes
/// when it next evaluates its state.
#[derive(Debug, Clone)]
pub struct Member {
    pub(super) number: NodeNumber,
    pub(super) published: Arc<Mutex<PublishedState>>,
    pub(super) members: watch::Sender<Members>,
    pending: PendingNodes,
}

/// The records to announce, and the seeds.
#[derive(Debug, Default)]
pub(super) struct PublishedState {
    pub(super) node: Option<NodeRecord>,
    pub(super) machines: OrdMap<MachineId, MachineRecord>,
    pub(super) changed: bool,
    pub(super) seeds: BTreeSet<NodeNumber>,
    pub(super) new_seeds: bool,
}

/// Checks that a value of this size is not too long.
fn check_length(bytes: usize) -> Result<(), ValueTooLong> {
    let length = base64_len(bytes);
    if length > MAX_VALUE { Err(ValueTooLong(length)) } else { Ok(()) }
}

impl Member {
    pub(super) fn new(number: NodeNumber, pending: PendingNodes) -> Self {
        Self { number, published: Arc::default(), members: watch::Sender::new(Members::new()), pending }
    }

    fn change(&self, change: impl FnOnce(&mut PublishedState) -> bool) {
        if change(&mut lock(&self.published)) {
            self.pending.mark(self.number);
        }
    }
}

impl Membership for Member {
    fn set_node(&self, record: &NodeRecord) -> Result<(), ValueTooLong> {
        check_length(codec::encode(record).len())?;
        self.change(|published| {
            let changed = published.node.as_ref() != Some(record);
            published.node = Some(record.clone());
            published.changed |= changed;
            changed
        });
        Ok(())
    }

    fn set_machines(&self, records: &OrdMap<MachineId, MachineRecord>) -> Result<(), ValueTooLong> {
        records.values().try_for_each(|record| check_length(record.encode().len()))?;
        self.change(|published| {
            let changed = published.machines != *records;
            published.machines = records.clone();
            published.changed |= changed;
            changed
        });
        Ok(())
    }

    fn set_seeds(&self, mut seeds: BTreeSet<NodeNumber>) {
        seeds.remove(&self.number);
        self.change(|published| {
            let new = !seeds.is_subset(&published.seeds);
            published.seeds = seeds;
            published.new_seeds |= new;
            new
        });
    }

    fn members(&self) -> watch::Receiver<Members> {
        self.members.subscribe()
    }
}
