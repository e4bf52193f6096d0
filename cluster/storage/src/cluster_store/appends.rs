//! Lets an append take longer than openraft waits for it.
//!
//! openraft gives each append one heartbeat interval, whatever its size, and then repeats it. The append therefore runs
//! in a task, and a repetition waits for that task instead of sending the same bytes again.
//!
//! openraft also sends all its heartbeats to learners. In a large cluster, most of those that repeat the last one are left out,
//! and so are those that repeat one in flight.
//! While entries keep coming, such a learner gets them in batches, because each append costs it a write to its disk.

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{LogId, Vote};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::link::{CallError, Link};
use super::types::{Id, Types};

type Answer = Result<AppendEntriesResponse<Id>, CallError>;

/// How long a learner of a large cluster gets no heartbeat while there is nothing new. One that has restarted may need it
/// to learn what is committed.
pub(super) const LEARNER_PAUSE: Duration = Duration::from_millis(3_500);
/// The time between two such batches. It is shorter than the time that openraft waits for an append.
const BATCH_PAUSE: Duration = Duration::from_millis(250);

/// What a heartbeat says: the vote, the last entry, and the last committed one.
type Heartbeat = (Vote<Id>, Option<LogId<Id>>, Option<LogId<Id>>);

/// The appends to one node that have no answer yet.
#[derive(Default)]
pub(super) struct Appends {
    entries: InFlight,
    /// Kept apart, so that a heartbeat does not end a long transfer.
    heartbeats: InFlight,
    /// The last append if it was a heartbeat that succeeded, and when.
    accepted: Option<(Heartbeat, Instant)>,
}

#[derive(Default)]
struct InFlight {
    /// The vote and the previous entry, which an append and its repetitions have in common.
    start: (Vote<Id>, Option<LogId<Id>>),
    /// The last entry that was sent. A repetition may have more.
    last: Option<LogId<Id>>,
    /// The committed entry that the last append has named.
    committed: Option<LogId<Id>>,
    tasks: JoinSet<Answer>,
}

impl Appends {
    /// Sends `request`, unless it repeats entries that are in flight. This is cancel safe.
    pub(super) async fn send(&mut self, link: &Link, request: AppendEntriesRequest<Types>) -> Answer {
        let heartbeat =
            request.entries.is_empty().then_some((request.vote, request.prev_log_id, request.leader_commit));
        let is_repeated =
            |(last, at): (Heartbeat, Instant)| Some(last) == heartbeat && at.elapsed() < LEARNER_PAUSE;
        if self.accepted.is_some_and(is_repeated) && link.is_quiet_learner() {
            // The answers of learners count for no quorum.
            return Ok(AppendEntriesResponse::Success);
        }
        self.accepted = None;
        let answer = self.send_or_join(link, request).await?;
        if answer.is_success() {
            self.accepted = heartbeat.map(|heartbeat| (heartbeat, Instant::now()));
        }
        Ok(answer)
    }

    async fn send_or_join(&mut self, link: &Link, request: AppendEntriesRequest<Types>) -> Answer {
        let start = (request.vote, request.prev_log_id);
        let last = request.entries.last().map(|entry| entry.log_id);
        let in_flight = if last.is_some() { &mut self.entries } else { &mut self.heartbeats };
        if in_flight.start != start || in_flight.tasks.is_empty() {
            *in_flight = InFlight { start, last, committed: None, tasks: JoinSet::new() };
        }
        // Each heartbeat is sent, because the one before may be lost. The first new answer counts. A learner of a large
        // cluster gets no repetitions, which would only add to the load that makes it slow.
        let is_repetition = in_flight.committed == request.leader_commit && link.is_quiet_learner();
        let is_new_heartbeat = last.is_none() && !is_repetition;
        while is_new_heartbeat && in_flight.tasks.try_join_next().is_some() {}
        if is_new_heartbeat || in_flight.tasks.is_empty() {
            in_flight.committed = request.leader_commit;
            in_flight.tasks.spawn(paced_append(link.clone(), request));
        }
        let joined = in_flight.tasks.join_next().await.and_then(Result::ok);
        let answer = joined.ok_or_else(|| link.error("the append's task has failed"))??;
        let is_partial = answer.is_success() && in_flight.last < last;
        Ok(if is_partial { AppendEntriesResponse::PartialSuccess(in_flight.last) } else { answer })
    }
}

/// Sends an append. In a flood of entries, it holds the answer of a large cluster's learner back, and so the next append.
async fn paced_append(link: Link, request: AppendEntriesRequest<Types>) -> Answer {
    let next_batch = Instant::now() + BATCH_PAUSE;
    let is_flood = shows_flood(&request);

    let answer = link.append(request).await?;
    if is_flood && answer.is_success() && link.is_quiet_learner() {
        sleep_until(next_batch).await;
    }
    Ok(answer)
}

/// Whether entries come faster than the receiver takes them. That does not count if it has to catch up with older ones.
fn shows_flood(request: &AppendEntriesRequest<Types>) -> bool {
    matches!(&request.entries[..], [_, .., last] if Some(last.log_id) >= request.leader_commit)
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::cluster_store::types::Entry;

    #[test]
    fn single_entries_and_old_ones_are_no_flood() {
        let log_id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        let append = |indexes: std::ops::Range<u64>| AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(indexes.start - 1)),
            entries: indexes
                .map(|index| Entry { log_id: log_id(index), payload: EntryPayload::Blank })
                .collect(),
            leader_commit: Some(log_id(100)),
        };

        assert!(shows_flood(&append(99..101)) && shows_flood(&append(101..103)));
        assert!(!shows_flood(&append(101..101)), "a heartbeat");
        assert!(!shows_flood(&append(101..102)), "a single write");
        assert!(!shows_flood(&append(1..65)), "a learner that catches up");
    }
}
