//! Compares this node's cluster store with those of the other nodes, and keeps its [`Freshness`].
//!
//! After a start the node asks all others how far their logs reach, before it takes part in an election. From then on
//! it asks the leader regularly for its last entry and the digest of its facts.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::raft::AppendEntriesRequest;
use openraft::{LogId, LogIdOptionExt as _, RaftLogReader as _, StorageError, Vote};
use skein_model::NodeNumber;
use skein_model::facts::NEWEST_LEVEL;
use skein_progress as progress;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::freshness::{Divergence, Freshness, Outdated, OwnClusterStore, Report, contradict, lender};
use super::link::{CallError, Link, Links};
use super::log::Log;
use super::message::{Request, Response};
use super::snapshots;
use super::state_machine::AppliedLog;
use super::types::{Id, Raft, Types};
use super::view::RaftView;
use skein_clock as clock;

/// How long a starting node waits for the reports of the others.
const SURVEY_TIME: Duration = Duration::from_secs(2);
/// The first pause after a failure. It doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The number of confirmations within the bound, so that a few may fail.
const CONFIRMATIONS: u32 = 5;
/// The timeout for all facts of another node.
const LEND_TIMEOUT: Duration = Duration::from_secs(600);
/// The format level from which every node answers [`Request::Report`].
const REPORT_LEVEL: u32 = 3;

/// The parts of a cluster store that reports are made of and compared with. Clones share them.
#[derive(Clone)]
pub(super) struct Comparison {
    pub(super) raft: Raft,
    pub(super) log: Log,
    pub(super) links: Links,
    pub(super) freshness: watch::Sender<Freshness>,
    /// How long the facts are trusted after they were confirmed.
    pub(super) bound: Duration,
}

/// A confirmation that counts once its entries have arrived. While changes keep coming, a busy node may always be a few
/// seconds behind, and would otherwise never be confirmed.
struct Awaited {
    next_index: u64,
    current_at: Instant,
}

fn release() -> String {
    format!("{}/{NEWEST_LEVEL}", env!("CARGO_PKG_VERSION"))
}

impl Comparison {
    fn view(&self) -> RaftView {
        RaftView::of(&self.raft.metrics())
    }

    fn applied(&self) -> Arc<AppliedLog> {
        Arc::clone(&self.log.applied.borrow())
    }

    pub(super) fn outdated(&self) -> Option<Outdated> {
        let view = self.view();
        let applied = self.applied();
        self.confirm_as_leader(&view, &applied);
        let own = OwnClusterStore {
            log: self.log.mark.end(),
            is_listed: applied.state.node(NodeNumber(view.me)).is_some(),
            is_alone: applied.state.nodes().nth(1).is_none(),
            is_only_voter: view.is_only_voter(),
        };
        self.freshness.borrow().outdated(&own, self.bound, clock::now())
    }

    pub(super) fn current_ago(&self) -> Option<Duration> {
        self.confirm_as_leader(&self.view(), &self.applied());
        self.freshness.borrow().current_at.map(|at| clock::now().saturating_duration_since(at))
    }

    /// Records when a quorum last followed this node, if it leads. Returns whether it does.
    fn confirm_as_leader(&self, view: &RaftView, applied: &AppliedLog) -> bool {
        // A new leader has applied the entries of earlier ones once it has applied one of its own.
        let leads = view.leads && applied.last().is_some_and(|last| last.leader_id == view.vote.leader_id);
        if leads && let Some(at) = self.links.led_at(view.vote, &view.quorums, clock::now()) {
            self.record_current(at);
        }
        leads
    }

    fn record_current(&self, at: Instant) {
        // Watchers wait only for the first confirmation.
        self.freshness.send_if_modified(|freshness| {
            let is_first = !freshness.was_current_since_start();
            freshness.record_current(at);
            is_first
        });
    }

    /// Answers [`Request::Report`].
    pub(super) fn report(&self, caller: Id) -> Report {
        let view = self.view();
        let leads = self.confirm_as_leader(&view, &self.applied());
        self.freshness.send_if_modified(|freshness| freshness.callers.insert(caller));
        let freshness = self.freshness.borrow().clone();
        let current_at = freshness.current_at.filter(|_| freshness.diverged.is_none());
        // Read after the time of the confirmation, so that the facts are at least that new.
        let applied = self.applied();
        Report {
            vote: view.vote,
            voters: view.voters,
            last: self.log.mark.end().stored.max(applied.last()),
            applied: applied.last(),
            digest: applied.digests.newest(),
            release: release(),
            current_ago: current_at.map(|at| clock::now().saturating_duration_since(at)),
            leads,
        }
    }

    /// Refuses an append that would replace entries which this node has applied. Only a leader that has lost entries
    /// sends one, and this node may have the last copy of them.
    pub(super) fn check_append(&self, request: &AppendEntriesRequest<Types>) -> Result<(), Outdated> {
        let Some(applied) = self.applied().last() else { return Ok(()) };
        let mut sent =
            request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        // A former leader may have entries that were never committed. Raft refuses those by itself.
        let is_former = request.vote.leader_id < self.log.mark.end().confirmed.vote.leader_id;
        match sent.find(|sent| !is_former && contradict(*sent, applied)) {
            Some(sent) => {
                Err(self.record_divergence(request.vote.leader_id.node_id, sent.index.min(applied.index)))
            }
            None => Ok(()),
        }
    }

    /// Takes an accepted append as a confirmation while the leader may run a version that gives no reports.
    pub(super) fn on_append(&self, committed: Option<LogId<Id>>) {
        let applied = self.applied();
        if applied.state.level() < REPORT_LEVEL && committed.is_some() && applied.last() >= committed {
            self.record_current(clock::now());
        }
    }

    fn record_divergence(&self, leader: Id, index: u64) -> Outdated {
        let leader = self.applied().state.node(NodeNumber(leader)).map(|node| node.name.clone());
        let divergence = self.freshness.borrow().diverged.clone().unwrap_or(Divergence { leader, index });
        self.freshness.send_if_modified(|freshness| freshness.diverged.replace(divergence.clone()).is_none());
        Outdated::Diverged(divergence)
    }

    /// The facts after this node's last entry, which need not be committed.
    #[expect(clippy::result_large_err, reason = "the error is openraft's")]
    pub(super) async fn at_log_end(&self) -> Result<AppliedLog, StorageError<Id>> {
        let mut facts = AppliedLog::clone(&self.applied());
        for entry in self.log.clone().try_get_log_entries(facts.last().next_index()..).await? {
            facts.apply(entry, &mut Vec::new());
        }
        Ok(facts)
    }

    /// Answers [`Request::Lend`]: sends the only voter the facts after this node's last entry.
    pub(super) async fn lend(&self, to: Id, vote: Vote<Id>) -> Result<(), String> {
        if self.view().voters != BTreeSet::from([to]) {
            return Err(format!("node {to} is not the only voter"));
        }
        let facts = self.at_log_end().await.map_err(|error| error.to_string())?;
        let sent = snapshots::send(&self.links.to(to), vote, facts.snapshot()).await;
        sent.map(drop).map_err(|error| error.to_string())
    }

    pub(super) async fn run(&self) -> Infallible {
        self.links.transport.until_open().await;
        tokio::join!(self.survey_until_current(), self.keep_current()).1
    }

    async fn survey_until_current(&self) {
        let mut freshness = self.freshness.subscribe();
        tokio::select! {
            // The sender lives as long as `self`.
            _ = freshness.wait_for(Freshness::was_current_since_start) => {}
            never = self.keep_surveying() => match never {},
        }
    }

    async fn keep_surveying(&self) -> Infallible {
        loop {
            let view = self.view();
            let own = self.log.mark.end();
            let mut others: BTreeSet<Id> = view.voters.union(&view.learners).copied().collect();
            if own.is_restored() {
                others.extend(&self.freshness.borrow().callers);
            }
            others.retain(|node| *node != view.me && (view.voters.contains(&view.me) || own.is_restored()));
            let reports = self.survey(others).await;
            self.freshness.send_modify(|freshness| freshness.record_survey(&reports));
            if let Some(node) = lender(view.me, self.log.mark.end().stored, &reports) {
                let term = reports[&node].vote.leader_id.term.max(self.view().term) + 1;
                self.borrow_from(node, term).await;
            }
            sleep(LONGEST_PAUSE).await;
        }
    }

    /// Returns the reports that arrive within [`SURVEY_TIME`].
    async fn survey(&self, nodes: BTreeSet<Id>) -> BTreeMap<Id, Report> {
        let mut asking = JoinSet::new();
        for node in nodes {
            let link = self.links.to(node);
            asking.spawn(timeout(SURVEY_TIME, async move {
                let mut pause = FIRST_PAUSE;
                loop {
                    match ask(&link, SURVEY_TIME).await {
                        Ok(report) => return (node, report),
                        Err(error) => {
                            tracing::debug!(%error, "a node has not reported its cluster store yet")
                        }
                    }
                    sleep(pause).await;
                    pause *= 2;
                }
            }));
        }
        asking.join_all().await.into_iter().filter_map(Result::ok).collect()
    }

    /// Lets `node` send its facts as if it were the leader of `term`. That is safe because no node but this one can be
    /// elected, and this one then begins a later term.
    async fn borrow_from(&self, node: Id, term: u64) {
        tracing::warn!(
            node,
            "this node's cluster store is an older copy; it takes the missing changes from another node"
        );
        let request = Request::Lend(Vote::new_committed(term, node));
        if let Err(error) = self.links.to(node).call(&request, LEND_TIMEOUT).await {
            tracing::warn!(%error, "the missing changes have not arrived; they are requested again");
        }
    }

    async fn keep_current(&self) -> Infallible {
        let mut metrics = self.raft.metrics();
        let mut failures = 0;
        let mut awaited = Vec::new();
        loop {
            self.record_reached(&mut awaited);
            let view = self.view();
            let is_current = self.confirm_as_leader(&view, &self.applied())
                || self.confirm(&view, failures, &mut awaited).await;
            failures = if is_current { 0 } else { failures + 1 };
            if is_current {
                progress::succeeded();
            } else {
                progress::failed("no node has confirmed that these facts are current");
            }
            progress::step("write to the disk", self.log.mark.sync()).await;
            let pause = match failures {
                0 => self.bound / CONFIRMATIONS,
                _ => (FIRST_PAUSE * (1 << failures.min(8))).min(LONGEST_PAUSE),
            };
            tokio::select! {
                () = sleep(pause) => {}
                // An error means that Raft has stopped, which ends this task.
                true = async { metrics.wait_for(|now| now.current_leader != view.leader).await.is_ok() } => {}
            }
        }
    }

    /// Records the confirmations whose entries have arrived, and forgets those that are too old to matter.
    fn record_reached(&self, awaited: &mut Vec<Awaited>) {
        let next_index = self.applied().last().next_index();
        for reached in awaited.extract_if(.., |awaited| awaited.next_index <= next_index) {
            self.record_current(reached.current_at);
        }
        awaited.retain(|awaited| clock::now().saturating_duration_since(awaited.current_at) < self.bound);
    }

    /// Asks another node how new its facts are, and waits until this node has the same entries. After a failure, every
    /// second attempt goes to another node than the leader: only the link to the leader may be cut.
    async fn confirm(&self, view: &RaftView, failures: usize, awaited: &mut Vec<Awaited>) -> bool {
        let others = view.voters.union(&view.learners).copied();
        let others: Vec<Id> =
            others.filter(|node| *node != view.me && self.links.to(*node).is_reachable()).collect();
        let in_turn = others.get(failures / 2 % others.len().max(1)).copied();
        let leader = view.leader.filter(|leader| *leader != view.me && failures.is_multiple_of(2));
        let Some(node) = leader.filter(|leader| others.contains(leader)).or(in_turn).or(leader) else {
            return false;
        };
        let asked_at = clock::now();
        let applied_before = self.applied().last();
        let patience = self.bound / CONFIRMATIONS;
        let report = match ask(&self.links.to(node), patience).await {
            Ok(report) => report,
            Err(error) => {
                tracing::debug!(%error, "this node's cluster store was not confirmed");
                return false;
            }
        };
        // A leader has every entry that was committed in its own term or before.
        if let Some(applied) = applied_before.filter(|applied| applied.leader_id <= report.vote.leader_id)
            && report.leads
            && report.last.next_index() <= applied.index
        {
            self.record_divergence(node, applied.index);
            return false;
        }
        let mut applied = self.log.applied.clone();
        let reached = applied.wait_for(|applied| applied.last().next_index() >= report.applied.next_index());
        let current_at = report.current_ago.and_then(|ago| asked_at.checked_sub(ago));
        if !timeout(patience, reached).await.is_ok_and(|reached| reached.is_ok()) {
            let next_index = report.applied.next_index();
            awaited.extend(current_at.map(|current_at| Awaited { next_index, current_at }));
            return false;
        }
        if report.leads && report.release == release() {
            self.compare_digests(node, &report);
        }
        current_at.into_iter().for_each(|at| self.record_current(at));
        report.current_ago.is_some_and(|ago| ago < patience)
    }

    fn compare_digests(&self, leader: Id, report: &Report) {
        let Some(LogId { index, .. }) = report.applied else { return };
        let applied = self.applied();
        let Some(own) = applied.digests.at(index) else { return };
        if own != report.digest {
            self.record_divergence(leader, index);
        } else if applied.last().is_some_and(|last| last.leader_id == report.vote.leader_id) {
            // Equal facts are not enough: the node must also follow this leader's log.
            self.freshness.send_if_modified(|freshness| freshness.diverged.take().is_some());
        }
    }
}

async fn ask(link: &Link, timeout: Duration) -> Result<Report, CallError> {
    let Response::Report(report) = link.call(&Request::Report, timeout).await? else {
        return Err(link.unexpected());
    };
    Ok(*report)
}
