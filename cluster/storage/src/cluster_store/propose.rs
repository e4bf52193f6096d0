//! Writes to the cluster store: finds the leader, retries, and enforces a timeout.
//!
//! A write in openraft never returns on a leader that has lost its quorum, and a node may know a
//! dead leader for several seconds. Each attempt is therefore bounded and ends when the quorum
//! stops answering. Retries are safe because a request id is carried out only once.

use std::sync::PoisonError;
use std::time::Duration;

use openraft::EmptyNode;
use openraft::error::{ClientWriteError, InitializeError, RaftError};
use skein_cluster::BoxFuture;
use skein_model::facts::{Command, Outcome, Proposal, Refusal};
use skein_model::{NodeNumber, Random, codec};
use tokio::time::{Instant, timeout_at};
use ulid::Ulid;

use super::freshness::Freshness;
use super::leaving::HANDOVER_TIMEOUT;
use super::message::{Accepted, NotAccepted, Request, Response};
use super::transfer::transfer_time;
use super::types::Id;
use super::view::RaftView;
use super::{ClusterStore, ReplicationProblem};
use skein_clock as clock;

/// How often a proposal may be forwarded on its way to the leader.
const MAX_HOPS: u8 = 2;
/// The longest wait for a leader's answer before the leader is determined again.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for each of a cluster's first commands. They wait for no other node, only for a slow disk or processor, and
/// the node ends if one fails.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between attempts while Raft's metrics do not change.
const PAUSE: Duration = Duration::from_millis(100);

/// Why a command was not carried out, or why its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The facts do not allow the command. It changed nothing.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Too few voters can be reached. Existing facts stay readable, and the command may still be
    /// carried out once the voters are back.
    #[error(
        "only {reached} of the cluster store's {voters} voters are reached, which is no quorum: names and addresses \
         can't be allocated or released; existing apps keep running; if the others are lost for good, see `skein node recover --help`"
    )]
    NoQuorum { reached: usize, voters: usize },
    /// The cluster's format level does not allow this command yet, because some node may run a binary that
    /// cannot read it.
    #[error(
        "this needs all nodes to run this version of Skein (format level {needed}, the cluster is at {level}); upgrade \
         the others, and remove nodes that do not come back"
    )]
    LevelTooLow {
        /// The format level that the command needs.
        needed: u32,
        /// The format level of the cluster.
        level: u32,
    },
    /// No leader accepted the command in time. It may still be carried out.
    #[error("the cluster store did not answer in time")]
    Timeout,
    /// The disk of this node is full. The command may still be carried out once there is room.
    #[error(
        "the disk of this node's cluster store is full; free some disk space, then the node continues without a restart"
    )]
    DiskFull,
    /// The cluster store of this node or of the only voter has stopped: it was shut down, or its disk
    /// failed.
    #[error("the cluster store has stopped: {0}")]
    Stopped(String),
}

/// Why a cluster could not be started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// openraft refused to initialize.
    #[error("the cluster store cannot be initialized: {0}")]
    Raft(String),
    /// An initial command was not carried out.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The first node was given another number than that of this cluster store.
    #[error("the first node was given number {given}, but this cluster store is node {node}'s")]
    Number { given: NodeNumber, node: NodeNumber },
}

/// The time that a proposal gets in addition to the timeouts, because of its size.
fn time_to_send(proposal: &Proposal) -> Duration {
    transfer_time(codec::encode(&proposal.command).len())
}

impl ClusterStore {
    /// Starts a cluster with this node as the only voter and carries out `commands`, among them `Init`
    /// and `AddFirstNode`. The call can be repeated after a crash; existing facts are kept.
    pub async fn bootstrap(&self, commands: Vec<Command>) -> Result<(), BootstrapError> {
        let node = self.0.config.node;
        let first = std::collections::BTreeMap::from([(node.0, EmptyNode::new())]);
        match self.0.raft.initialize(first).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(BootstrapError::Raft(error.to_string())),
        }
        for command in commands {
            match self.propose_within(command, BOOTSTRAP_TIMEOUT).await {
                Ok((Outcome::Node(given, _), _)) if given != node => {
                    return Err(BootstrapError::Number { given, node });
                }
                Ok(_) | Err(ProposeError::Refused(Refusal::AlreadyInitialized)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Carries out a command and returns its outcome and the index of its entry. This node has
    /// usually applied the entry when this returns. If the node lost its connection meanwhile,
    /// `applied` can still be below the index after the timeout.
    ///
    /// # Errors
    /// [`ProposeError`]. Only [`ProposeError::Refused`] and [`ProposeError::LevelTooLow`] guarantee that
    /// nothing changed.
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<(Outcome, u64), ProposeError>> {
        let handover =
            if matches!(command, Command::RemoveNode { .. }) { HANDOVER_TIMEOUT } else { Duration::ZERO };
        Box::pin(self.propose_within(command, self.0.config.write_timeout + handover))
    }

    async fn propose_within(
        &self,
        command: Command,
        timeout: Duration,
    ) -> Result<(Outcome, u64), ProposeError> {
        let needed = command.level();
        let level = self.state().level();
        if needed > level {
            return Err(ProposeError::LevelTooLow { needed, level });
        }
        let now_ms = clock::unix_ms();
        let random = {
            let mut entropy = self.0.entropy.lock().unwrap_or_else(PoisonError::into_inner);
            (u128::from(entropy.next_u64()) << 64) | u128::from(entropy.next_u64())
        };
        let request = Ulid::from_parts(now_ms, random);
        self.carry_out(Proposal { request, now_ms, command }, timeout).await
    }

    /// Returns once this node has applied everything that was accepted before the call.
    ///
    /// This proposes an entry that changes nothing. A quorum accepts it after all earlier
    /// entries, and this node applies it after them. The applied index of another node would prove
    /// less, because a leader that has just started may be behind itself.
    ///
    /// # Errors
    /// [`ProposeError`]. This node may then be behind.
    pub fn catch_up(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            // No host name ends in `.invalid` (RFC 6761), so no challenge is removed. Nodes of all
            // versions can read this command.
            let host = "catch-up.invalid".parse().expect("invariant: a host name");
            let (_, index) = self.propose(Command::EndChallenge { host }).await?;
            if self.applied() < index { Err(ProposeError::Timeout) } else { Ok(()) }
        })
    }

    /// As [`Self::catch_up`], for what was accepted before this node started.
    ///
    /// In a large cluster this waits for the regular comparison with the leader, which takes some seconds. With an entry for
    /// each start, nodes that start together would make all nodes write that many entries.
    ///
    /// # Errors
    /// As [`Self::catch_up`].
    pub async fn catch_up_with_start(&self) -> Result<(), ProposeError> {
        if !self.state().is_large_cluster_for(self.0.config.node) {
            return self.catch_up().await;
        }

        let mut freshness = self.0.comparison.freshness.subscribe();
        let confirmed = freshness.wait_for(Freshness::was_current_since_start);
        match tokio::time::timeout(self.0.config.write_timeout, confirmed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(ProposeError::Timeout),
        }
    }

    pub(super) async fn carry_out(
        &self,
        proposal: Proposal,
        timeout: Duration,
    ) -> Result<(Outcome, u64), ProposeError> {
        let deadline = Instant::now() + timeout + time_to_send(&proposal);
        let accepted = self.until_accepted(&proposal, deadline).await?;
        let mut published = self.0.published.clone();
        let applied = published.wait_for(|(applied, _)| *applied >= accepted.index);
        match timeout_at(deadline, applied).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) | Err(_) => {
                tracing::warn!(
                    index = accepted.index,
                    "the proposal was accepted, but this node has not applied it yet"
                );
            }
        }
        Ok((accepted.outcome?, accepted.index))
    }

    async fn until_accepted(&self, proposal: &Proposal, deadline: Instant) -> Result<Accepted, ProposeError> {
        let mut metrics = self.0.raft.metrics();
        let mut minority_since = None;
        loop {
            metrics.mark_unchanged();
            if self.0.disk.disk_space.is_full() {
                return Err(ProposeError::DiskFull);
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            let failure = match self.attempt(proposal, 0, remaining).await {
                Ok(accepted) => return Ok(accepted),
                Err(failure) => failure,
            };
            let minority = self.minority(&self.view());
            match (failure, minority) {
                (NotAccepted::NoQuorum { reached, voters }, _) => {
                    let reached = reached as usize;
                    let voters = voters as usize;
                    return Err(ProposeError::NoQuorum { reached, voters });
                }
                (NotAccepted::Stopped(reason), _) => return Err(ProposeError::Stopped(reason)),
                (NotAccepted::NoLeader(reason), None) => {
                    tracing::debug!(reason, "no leader has accepted the proposal yet");
                    minority_since = None;
                }
                (NotAccepted::Timeout, None) => minority_since = None,
                (NotAccepted::NoLeader(_) | NotAccepted::Timeout, Some((reached, voters))) => {
                    // A node that has just started has not reached any voter yet, so it retries for
                    // a while.
                    let since: Instant = *minority_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= self.0.config.quorum_grace() || Instant::now() >= deadline {
                        return Err(ProposeError::NoQuorum { reached, voters });
                    }
                }
            }
            if Instant::now() >= deadline {
                return Err(ProposeError::Timeout);
            }
            let next = deadline.min(Instant::now() + PAUSE);
            match timeout_at(next, metrics.changed()).await {
                Ok(Ok(())) | Err(_) => {}
                Ok(Err(_)) => return Err(ProposeError::Stopped(stop_reason(&self.view()))),
            }
        }
    }

    /// Returns the number of reachable voters and of all voters if the reachable ones are no
    /// quorum.
    pub(super) fn minority(&self, view: &RaftView) -> Option<(usize, usize)> {
        view.count_reached(&*self.0.transport).filter(|(reached, voters)| reached * 2 <= *voters)
    }

    /// Makes one attempt: locally if this node leads, otherwise at the known leader if `hops`
    /// allows it.
    pub(super) async fn attempt(
        &self,
        proposal: &Proposal,
        hops: u8,
        timeout: Duration,
    ) -> Result<Accepted, NotAccepted> {
        let view = self.view();
        if let Some(reason) = view.stopped {
            return Err(NotAccepted::Stopped(reason));
        }
        if self.0.disk.disk_space.is_full() {
            // Another node will become the leader, because this node stops sending heartbeats.
            return Err(NotAccepted::NoLeader(ReplicationProblem::DiskFull.to_string()));
        }
        match view.leader {
            Some(leader) if leader == view.me => self.write_locally(proposal, timeout).await,
            Some(leader) if hops < MAX_HOPS => self.forward(leader, proposal, hops, timeout).await,
            Some(leader) => Err(NotAccepted::NoLeader(format!("node {leader} leads, after {hops} hops"))),
            None => Err(NotAccepted::NoLeader("no leader is known".into())),
        }
    }

    async fn write_locally(&self, proposal: &Proposal, timeout: Duration) -> Result<Accepted, NotAccepted> {
        if let Some(refusal) = self.quorum_lost(&self.view()) {
            return Err(refusal);
        }
        let mut full = self.0.disk.disk_space.watch_full();
        let write = async {
            let _turn;
            if let Command::RemoveNode { number } = proposal.command {
                let taken = self.0.leaving.take_vote(&self.0.raft, number.0).await;
                _turn = taken.ok_or_else(|| NotAccepted::NoLeader("this node no longer leads".into()))?;
            }
            Ok(self.0.raft.client_write(proposal.clone()).await)
        };
        let written = tokio::select! {
            written = tokio::time::timeout(timeout, write) => written.map_err(|_| NotAccepted::Timeout).flatten()?,
            refusal = self.until_quorum_lost() => return Err(refusal),
            _ = full.wait_for(|full| *full) => {
                return Err(NotAccepted::NoLeader(ReplicationProblem::DiskFull.to_string()));
            }
        };
        match written {
            Ok(response) => {
                let outcome = response.data.0.ok_or_else(|| NotAccepted::Stopped("no outcome".into()))?;
                Ok(Accepted { outcome, index: response.log_id.index })
            }
            Err(RaftError::APIError(
                error @ (ClientWriteError::ForwardToLeader(_) | ClientWriteError::ChangeMembershipError(_)),
            )) => Err(NotAccepted::NoLeader(error.to_string())),
            Err(RaftError::Fatal(error)) => Err(NotAccepted::Stopped(error.to_string())),
        }
    }

    /// Returns the refusal of a write if this node leads and has lost the quorum of the voters.
    fn quorum_lost(&self, view: &RaftView) -> Option<NotAccepted> {
        let silent = view.quorum_ack.is_some_and(|ago| ago > self.0.config.quorum_grace());
        if !view.leads || view.voters.len() < 2 || !silent {
            return None;
        }
        // Reachable voters may only be slow, for example on a busy host, and can still accept
        // the write.
        let (reached, voters) = self.minority(view)?;
        Some(NotAccepted::NoQuorum { reached: reached as u32, voters: voters as u32 })
    }

    async fn until_quorum_lost(&self) -> NotAccepted {
        let mut metrics = self.0.raft.metrics();
        loop {
            metrics.mark_unchanged();
            if let Some(refusal) = self.quorum_lost(&RaftView::of(&metrics)) {
                return refusal;
            }
            if metrics.changed().await.is_err() {
                return NotAccepted::Stopped(stop_reason(&RaftView::of(&metrics)));
            }
        }
    }

    async fn forward(
        &self,
        leader: Id,
        proposal: &Proposal,
        hops: u8,
        timeout: Duration,
    ) -> Result<Accepted, NotAccepted> {
        let timeout = timeout.min(FORWARD_TIMEOUT + time_to_send(proposal));
        let link = self.0.comparison.links.to(leader);
        let patience_ms = timeout.as_millis() as u32;
        let request = Request::Propose { proposal: proposal.clone(), hops: hops + 1, patience_ms };
        // The successor of a dead leader is known before the call to the dead leader times out.
        let answer = tokio::select! {
            answer = tokio::time::timeout(timeout, link.call(&request, timeout)) => {
                answer.unwrap_or_else(|_| Err(link.error("no answer in time")))
            }
            () = self.until_leader_changes(leader) => {
                return Err(NotAccepted::NoLeader(format!("node {leader} lost the lead")));
            }
        };
        match answer {
            // The other voters elect a successor.
            Ok(Response::Propose(Err(NotAccepted::Stopped(reason)))) if self.view().voters.len() > 1 => {
                Err(NotAccepted::NoLeader(format!("node {leader} has stopped: {reason}")))
            }
            Ok(Response::Propose(answer)) => answer,
            Ok(_) => Err(NotAccepted::NoLeader(format!("node {leader} gave an unexpected answer"))),
            Err(error) => Err(NotAccepted::NoLeader(error.to_string())),
        }
    }

    async fn until_leader_changes(&self, leader: Id) {
        let mut metrics = self.0.raft.metrics();
        let changed =
            metrics.wait_for(|metrics| metrics.current_leader.is_some_and(|current| current != leader));
        if changed.await.is_err() {
            tracing::debug!("Raft has stopped; the next attempt returns the error");
        }
    }
}

fn stop_reason(view: &RaftView) -> String {
    view.stopped.clone().unwrap_or_else(|| "shut down".into())
}
