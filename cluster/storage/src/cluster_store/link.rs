//! Sends messages to the cluster store of another node, and remembers which nodes have answered this node as their
//! leader.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::Vote;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use skein_model::{NodeNumber, codec};
use tokio::sync::watch;
use tokio::task::JoinSet;
use ulid::Ulid;

use super::appends::LEARNER_PAUSE;
use super::message::{Request, Response};
use super::transfer::transfer_time;
use super::types::{Id, Types};
use skein_clock as clock;
use skein_cluster::BoxFuture;

/// The timeout of an append, besides the time for its bytes: a round trip and a write to the follower's disk.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends messages to the cluster stores of other nodes. A node uses backhaul; tests use function calls.
pub trait RaftTransport: Send + Sync + 'static {
    /// Passes `message` to [`ClusterStore::handle`](super::ClusterStore::handle) on node `to`.
    /// Returns the answer, or the reason why there is none within `timeout`.
    fn call(
        &self,
        to: NodeNumber,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>>;

    /// Whether `to` is believed to be reachable. This is only a hint: it affects how soon a write is refused,
    /// whether a snapshot is sent, which nodes become voters, and when a voter may start an election.
    fn reachable(&self, to: NodeNumber) -> bool;

    /// Returns once the transport knows the other nodes. Before that, their silence means nothing.
    fn until_open(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// Why a message got no valid answer.
#[derive(Debug, thiserror::Error)]
#[error("node {to}: {reason}")]
pub(super) struct CallError {
    to: Id,
    reason: String,
}

/// The links to all other nodes. Clones share what they have learned.
#[derive(Clone)]
pub(super) struct Links {
    pub(super) transport: Arc<dyn RaftTransport>,
    own: Id,
    heartbeat: Duration,
    followers: Arc<Mutex<BTreeMap<Id, Follower>>>,
    /// The learners of a large cluster. They need no heartbeats to keep them from elections.
    pub(super) quiet_learners: watch::Sender<BTreeSet<Id>>,
    pub(super) collected_votes: watch::Sender<Option<CollectedVotes>>,
}

/// The answers to a request that openraft is about to make.
pub(super) struct CollectedVotes {
    pub(super) request: VoteRequest<Id>,
    pub(super) answers: BTreeMap<Id, VoteResponse<Id>>,
}

struct Follower {
    /// The file id that the node reported first. A node that reports another id has lost its log and its votes.
    /// openraft's leader would treat that as a broken invariant and panic.
    file_id: Ulid,
    /// The vote of the last append that the node accepted, and when that was sent.
    accepted: Option<(Vote<Id>, Instant)>,
}

impl Links {
    pub(super) fn new(transport: Arc<dyn RaftTransport>, own: Id, heartbeat: Duration) -> Self {
        Self {
            transport,
            own,
            heartbeat,
            followers: Arc::default(),
            quiet_learners: watch::Sender::default(),
            collected_votes: watch::Sender::default(),
        }
    }

    pub(super) fn to(&self, target: Id) -> Link {
        Link { links: self.clone(), target }
    }

    /// The latest time at which a quorum of each set of voters still followed this node's `vote`. No other leader has
    /// committed an entry before that time.
    pub(super) fn led_at(&self, vote: Vote<Id>, quorums: &[BTreeSet<Id>], now: Instant) -> Option<Instant> {
        let followers = self.followers.lock().unwrap_or_else(PoisonError::into_inner);
        let followed_at = |id: &Id| {
            let accepted = followers.get(id).and_then(|follower| follower.accepted);
            let at = accepted.filter(|(accepted, _)| *accepted == vote).map(|(_, at)| at);
            if *id == self.own { Some(now) } else { at }
        };
        let by_quorum = |voters: &BTreeSet<Id>| {
            let mut times: Vec<Option<Instant>> = voters.iter().map(followed_at).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(voters.len() / 2).copied().flatten()
        };
        quorums.iter().map(by_quorum).min().flatten()
    }
}

#[derive(Clone)]
pub(super) struct Link {
    links: Links,
    target: Id,
}

impl Link {
    pub(super) fn error(&self, reason: impl ToString) -> CallError {
        CallError { to: self.target, reason: reason.to_string() }
    }

    pub(super) fn unexpected(&self) -> CallError {
        self.error("unexpected answer")
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.links.transport.reachable(NodeNumber(self.target))
    }

    pub(super) fn is_quiet_learner(&self) -> bool {
        self.links.quiet_learners.borrow().contains(&self.target)
    }

    /// Sends a request and decodes the answer. The time for the request's bytes is added to `timeout`.
    pub(super) async fn call(&self, request: &Request, timeout: Duration) -> Result<Response, CallError> {
        let message = Bytes::from(codec::encode(request));
        let timeout = timeout + transfer_time(message.len());
        let answer = self.links.transport.call(NodeNumber(self.target), message, timeout).await;
        codec::decode(&answer.map_err(|reason| self.error(reason))?).map_err(|error| self.error(error))
    }

    /// Asks for a vote, unless the answer was collected before.
    pub(super) async fn vote(
        &self,
        request: VoteRequest<Id>,
        timeout: Duration,
    ) -> Result<VoteResponse<Id>, CallError> {
        if let Some(collected) = &*self.links.collected_votes.borrow()
            && collected.request == request
            && let Some(answer) = collected.answers.get(&self.target)
        {
            return Ok(answer.clone());
        }
        let Response::Vote(answer) = self.call(&Request::Vote(request), timeout).await? else {
            return Err(self.unexpected());
        };
        Ok(answer)
    }

    /// Sends entries or a heartbeat.
    pub(super) async fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<Id>, CallError> {
        if request.entries.is_empty() {
            return self.append_once(request).await;
        }
        self.with_heartbeats(request.vote, self.append_once(request)).await
    }

    /// Sends heartbeats until `transfer` ends. openraft sends none during a transfer, so the follower would start an
    /// election, and the new leader would begin the transfer again.
    pub(super) async fn with_heartbeats<T>(&self, vote: Vote<Id>, transfer: impl Future<Output = T>) -> T {
        tokio::select! {
            result = transfer => result,
            never = self.send_heartbeats(vote) => match never {},
        }
    }

    async fn send_heartbeats(&self, vote: Vote<Id>) -> Infallible {
        // A heartbeat does not wait for the one before, which may be lost.
        let mut unanswered = JoinSet::new();
        loop {
            let pause = if self.is_quiet_learner() { LEARNER_PAUSE } else { self.links.heartbeat };
            tokio::time::sleep(pause).await;
            while unanswered.try_join_next().is_some() {}
            let empty =
                AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
            let link = self.clone();
            unanswered.spawn(async move {
                if let Err(error) = link.append_once(empty).await {
                    tracing::debug!(%error, "a heartbeat beside a transfer got no answer");
                }
            });
        }
    }

    async fn append_once(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<Id>, CallError> {
        let vote = request.vote;
        let sent = clock::now();
        let Response::Append(answer, file_id) = self.call(&Request::Append(request), APPEND_TIMEOUT).await?
        else {
            return Err(self.unexpected());
        };
        let mut followers = self.links.followers.lock().unwrap_or_else(PoisonError::into_inner);
        let follower = followers.entry(self.target).or_insert(Follower { file_id, accepted: None });
        if follower.file_id != file_id {
            let reason = "its cluster store's file is not the one it had; it must join again as a new node";
            tracing::warn!(node = self.target, reason);
            return Err(self.error(reason));
        }
        if let AppendEntriesResponse::HigherVote(higher) = answer {
            return Ok(AppendEntriesResponse::HigherVote(self.adoptable(higher, vote)));
        }
        let earlier = follower.accepted.filter(|(accepted, _)| *accepted == vote);
        follower.accepted = Some((vote, earlier.map_or(sent, |(_, at)| at.max(sent))));
        Ok(answer)
    }

    /// Returns the vote with which the other node has answered `sent`, in the form in which this node may adopt it.
    pub(super) fn adoptable(&self, answer: Vote<Id>, sent: Vote<Id>) -> Vote<Id> {
        if answer > sent { ending_leadership(answer, self.links.own) } else { answer }
    }
}

/// Turns a later vote for `own` into one for no node, so that a leader that adopts it becomes a follower.
///
/// A follower has such a vote if the node asked for it while its last election was still under way. With a vote for itself,
/// openraft would end the replication, but stay the leader and ignore each new election.
fn ending_leadership(higher: Vote<Id>, own: Id) -> Vote<Id> {
    if higher.leader_id().node_id == own { Vote::new(higher.leader_id().term, Id::MAX) } else { higher }
}

/// Turns a vote that made `own` the leader into one that only names it. openraft resumes such a leadership without an
/// election. If the log is a restored copy, the node would then give new entries the ids of entries that it has lost.
pub(super) fn without_leadership(vote: Vote<Id>, own: Id) -> Vote<Id> {
    if vote.leader_id().node_id == own { Vote::new(vote.leader_id().term, own) } else { vote }
}
