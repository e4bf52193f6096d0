//! Runs for leader, and answers the candidacies of other voters.
//!
//! openraft drops a vote that takes longer than its shortest election timeout, and a longer timeout would delay every
//! failover. A candidate therefore collects the votes for the next term first, and then lets openraft begin that term.
//! Its requests are answered at once from what was collected, which to Raft is only a delayed message. A candidate that
//! is refused keeps its term, so it does not disturb a working leader.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::Vote;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use skein_entropy::Entropy;
use skein_model::Random as _;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::candidacy::{CHECK_INTERVAL, ElectionTimer, Observation};
use super::comparison::Comparison;
use super::link::CollectedVotes;
use super::types::{Id, Metrics, Raft};
use super::view::RaftView;

/// The time for a round trip and for the writes that a voter's disk has queued.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Clones share their state.
#[derive(Clone)]
pub(super) struct Elections {
    comparison: Comparison,
    /// The range of the random election timeout.
    timeouts: (Duration, Duration),
    leader_messages: Arc<AtomicU64>,
    /// Held while a vote is written, so that this node does not run against the candidate that it votes for.
    ballot: Arc<Mutex<Ballot>>,
}

#[derive(Default)]
struct Ballot {
    /// The request for which this node is collecting votes.
    own: Option<VoteRequest<Id>>,
    last_granted: Option<Vote<Id>>,
    granted_votes: u64,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum VoteError {
    #[error("the candidate may lack entries that this node has confirmed")]
    MayLackEntries,
    #[error("this node is a candidate too, and takes precedence")]
    Outranked,
    #[error(transparent)]
    Stopped(Box<RaftError<Id>>),
}

impl Elections {
    pub(super) fn new(comparison: Comparison, timeouts: (Duration, Duration)) -> Self {
        Self { comparison, timeouts, leader_messages: Arc::default(), ballot: Arc::default() }
    }

    pub(super) fn record_leader_message(&self) {
        self.leader_messages.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) async fn answer(&self, request: VoteRequest<Id>) -> Result<VoteResponse<Id>, VoteError> {
        let Comparison { raft, log, freshness, .. } = &self.comparison;
        let VoteRequest { vote, last_log_id } = request;
        let end = log.mark.end();
        // Raft itself refuses a shorter log than the stored one.
        if last_log_id >= end.stored && !freshness.borrow().may_vote_for(last_log_id, &end) {
            return Err(VoteError::MayLackEntries);
        }
        let mut ballot = self.ballot.lock().await;
        // Two candidates that voted for each other would both lose.
        if ballot.own.as_ref().is_some_and(|own| own.vote > vote && own.last_log_id >= last_log_id) {
            return Err(VoteError::Outranked);
        }
        let answer = raft.vote(request).await.map_err(|error| VoteError::Stopped(Box::new(error)))?;
        if answer.vote_granted && ballot.last_granted.replace(vote) != Some(vote) {
            ballot.granted_votes += 1;
        }
        Ok(answer)
    }

    pub(super) async fn run(&self) -> Infallible {
        let Err(error) = self.run_until_stopped().await;
        tracing::debug!(%error, "no further election is started, because Raft has stopped");
        // The membership task reports the stop.
        std::future::pending().await
    }

    #[expect(clippy::result_large_err, reason = "the error is openraft's")]
    async fn run_until_stopped(&self) -> Result<Infallible, Fatal<Id>> {
        let Comparison { raft, links, log, .. } = &self.comparison;
        // An earlier run of this task may have ended while the timer was off, or during a campaign.
        raft.runtime_config().tick(true);
        self.ballot.lock().await.own = None;
        let mut entropy = Entropy::default();
        let mut timer = ElectionTimer::new(self.timeouts, entropy.fraction());
        let mut freshness = self.comparison.freshness.subscribe();
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut was_unopposed = false;
        loop {
            let is_check = tokio::select! {
                _ = checks.tick() => true,
                // The sender lives as long as `self`.
                _ = freshness.changed() => false,
            };
            let mut ballot = self.ballot.lock().await;
            let view = RaftView::of(&raft.metrics());
            let end = log.mark.end();
            let may_campaign = freshness.borrow().may_campaign(&end);
            // The only voter needs no answer, so openraft's own timer serves it.
            let is_unopposed = may_campaign && view.is_only_voter();
            raft.runtime_config().elect(is_unopposed);
            if !std::mem::replace(&mut was_unopposed, is_unopposed) && is_unopposed && !view.leads {
                raft.trigger().elect().await?;
            }
            if view.learners.contains(&view.me) && !view.leads {
                drop(ballot);
                rest_while_learner(raft).await?;
                continue;
            }
            let reaches_quorum =
                view.count_reached(&*links.transport).is_some_and(|(reached, voters)| reached * 2 > voters);
            let has_rivals = view.voters.contains(&view.me) && !view.is_only_voter();
            let observation = Observation {
                leader_messages: self.leader_messages.load(Ordering::Relaxed),
                granted_votes: ballot.granted_votes,
                needs_leader: !view.leads && has_rivals && reaches_quorum,
            };
            let is_due = is_check && timer.check(observation, entropy.fraction());
            if is_due && may_campaign && !log.disk.disk_space.is_full() {
                // This waits for a write that is under way, during which no heartbeat is counted.
                let vote = current_vote(raft).await?;
                if log.mark.end() == end && !RaftView::of(&raft.metrics()).leads {
                    let request = VoteRequest::new(Vote::new(vote.leader_id.term + 1, view.me), end.stored);
                    ballot.own = Some(request.clone());
                    drop(ballot);
                    self.campaign(&view, vote, request).await?;
                }
            }
        }
    }

    /// Collects votes, and begins their term if they are a quorum and this node's vote is still `before`.
    #[expect(clippy::result_large_err, reason = "the error is openraft's")]
    async fn campaign(
        &self,
        view: &RaftView,
        before: Vote<Id>,
        request: VoteRequest<Id>,
    ) -> Result<(), Fatal<Id>> {
        let Comparison { raft, links, .. } = &self.comparison;
        let answers = self.collect(view, &request).await;
        // Raft learns a later term only from the answers of an election.
        let is_behind = answers.values().any(|answer| answer.vote > request.vote);
        let mut ballot = self.ballot.lock().await;
        ballot.own = None;
        if (has_won(view, &answers) || is_behind) && current_vote(raft).await? == before {
            links.collected_votes.send_replace(Some(CollectedVotes { request, answers }));
            raft.trigger().elect().await?;
        }
        Ok(())
    }

    async fn collect(&self, view: &RaftView, request: &VoteRequest<Id>) -> BTreeMap<Id, VoteResponse<Id>> {
        let links = &self.comparison.links;
        let mut awaited: BTreeSet<Id> = view.voters.iter().copied().filter(|id| *id != view.me).collect();
        let mut calls = JoinSet::new();
        for id in awaited.iter().copied() {
            let link = links.to(id);
            let request = request.clone();
            calls.spawn(async move { (id, link.vote(request, VOTE_TIMEOUT).await) });
        }
        let mut answers = BTreeMap::new();
        while !has_won(view, &answers) && awaited.iter().any(|id| links.to(*id).is_reachable()) {
            let Ok(ended) = timeout(CHECK_INTERVAL, calls.join_next()).await else { continue };
            let Some(Ok((id, answer))) = ended else { break };
            awaited.remove(&id);
            match answer {
                Ok(answer) => _ = answers.insert(id, answer),
                Err(error) => tracing::debug!(%error, "a voter has not voted"),
            }
        }
        answers
    }
}

fn has_won(view: &RaftView, answers: &BTreeMap<Id, VoteResponse<Id>>) -> bool {
    let has_granted = |id: &&Id| **id == view.me || answers.get(id).is_some_and(|answer| answer.vote_granted);
    view.quorums.iter().all(|voters| voters.iter().filter(has_granted).count() * 2 > voters.len())
}

#[expect(clippy::result_large_err, reason = "the error is openraft's")]
async fn current_vote(raft: &Raft) -> Result<Vote<Id>, Fatal<Id>> {
    raft.with_raft_state(|state| *state.vote_ref()).await
}

/// Turns openraft's timer off until this node is no longer a learner.
#[expect(clippy::result_large_err, reason = "the error is openraft's")]
async fn rest_while_learner(raft: &Raft) -> Result<(), Fatal<Id>> {
    raft.runtime_config().tick(false);
    let is_learner = |now: &Metrics| now.membership_config.membership().learner_ids().any(|id| id == now.id);
    raft.metrics().wait_for(|now| !is_learner(now)).await.map_err(|_| Fatal::Stopped)?;
    raft.runtime_config().tick(true);
    Ok(())
}
