//! The network of openraft: its messages go over the [`Links`].

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, Vote};

use super::appends::Appends;
use super::link::{CallError, Link, Links};
use super::snapshots;
use super::types::{Id, Snapshot, Types};

impl RaftNetworkFactory<Types> for Links {
    type Network = RaftClient;

    async fn new_client(&mut self, target: Id, _: &EmptyNode) -> RaftClient {
        RaftClient { link: self.to(target), appends: Appends::default() }
    }
}

/// Sends openraft's messages to one node.
pub(super) struct RaftClient {
    link: Link,
    appends: Appends,
}

type RpcError = RPCError<Id, EmptyNode, RaftError<Id>>;

fn unreachable(error: CallError) -> Unreachable {
    Unreachable::new(&error)
}

impl RaftNetwork<Types> for RaftClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<Id>, RpcError> {
        Ok(self.appends.send(&self.link, rpc).await.map_err(unreachable)?)
    }

    async fn vote(&mut self, rpc: VoteRequest<Id>, option: RPCOption) -> Result<VoteResponse<Id>, RpcError> {
        Ok(self.link.vote(rpc, option.hard_ttl()).await.map_err(unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<Id>,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Id>, StreamingError<Types, Fatal<Id>>> {
        // openraft retries this without end for a node that is disconnected and behind the purged
        // log.
        if !self.link.is_reachable() {
            return Err(unreachable(self.link.error("not reachable; no snapshot is sent")).into());
        }
        let cancel = pin!(cancel);
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = snapshots::send(&self.link, vote, snapshot) => Ok(SnapshotResponse::new(sent.map_err(unreachable)?)),
        }
    }

    fn backoff(&self) -> Backoff {
        let doubling = std::iter::successors(Some(Duration::from_millis(100)), |last| {
            Some((*last * 2).min(Duration::from_millis(500)))
        });
        Backoff::new(doubling)
    }
}
