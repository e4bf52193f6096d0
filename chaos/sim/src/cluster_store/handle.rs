//! The model's implementation of the production's [`ClusterStore`] trait, in place of
//! `skein_cluster::RaftStore`.

use std::sync::{Arc, Mutex};

use skein_cluster::BoxFuture;
use skein_model::NodeNumber;
use skein_model::facts::{Facts, Outcome, Proposal};
use skein_storage::cluster_store::{ClusterStore, ProposeError};
use tokio::sync::{oneshot, watch};

use super::message::Answer;
use crate::async_bridge::{PendingNodes, lock};

/// The registry handle of one node, for one incarnation of the node. Clones share their state.
/// [`ClusterStoreReplicas`](super::ClusterStoreReplicas) carries out the submitted writes.
#[derive(Debug, Clone)]
pub struct ClusterStoreHandle {
    number: NodeNumber,
    published: watch::Sender<(u64, Arc<Facts>)>,
    submitted: Arc<Mutex<Vec<Submitted>>>,
    pending: PendingNodes,
}

/// A proposal, and the channel for its result.
pub(super) type Submitted = (Proposal, oneshot::Sender<Answer>);

impl ClusterStoreHandle {
    pub(super) fn new(number: NodeNumber, applied: usize, state: &Arc<Facts>, pending: PendingNodes) -> Self {
        let published = watch::Sender::new((applied as u64, Arc::clone(state)));
        Self { number, published, submitted: Arc::default(), pending }
    }

    pub(super) fn publish(&self, applied: usize, state: &Arc<Facts>) {
        self.published.send_replace((applied as u64, Arc::clone(state)));
    }

    pub(super) fn take_submitted(&self) -> Vec<Submitted> {
        std::mem::take(&mut *lock(&self.submitted))
    }
}

impl ClusterStore for ClusterStoreHandle {
    fn watch(&self) -> watch::Receiver<(u64, Arc<Facts>)> {
        self.published.subscribe()
    }

    fn submit(&self, proposal: Proposal) -> BoxFuture<'_, Result<(Outcome, u64), ProposeError>> {
        Box::pin(async move {
            let (reply, answer) = oneshot::channel();
            lock(&self.submitted).push((proposal, reply));
            self.pending.mark(self.number);
            answer.await.unwrap_or_else(|_| Err(ProposeError::Stopped("the node was killed".to_owned())))
        })
    }
}
