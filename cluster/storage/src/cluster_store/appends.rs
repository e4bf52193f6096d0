//! Lets an append take longer than openraft waits for it.
//!
//! openraft gives each append one heartbeat interval, whatever its size, and then repeats it. The append therefore runs
//! in a task, and a repetition waits for that task instead of sending the same bytes again.
//!
//! openraft also sends all its heartbeats to learners. In a large cluster, most of those that repeat the last one are left out.

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{LogId, Vote};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::link::{CallError, Link};
use super::types::{Id, Types};

type Answer = Result<AppendEntriesResponse<Id>, CallError>;

/// How long a learner of a large cluster gets no heartbeat while there is nothing new. One that has restarted may need it
/// to learn what is committed.
const LEARNER_PAUSE: Duration = Duration::from_millis(3_500);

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
            *in_flight = InFlight { start, last, tasks: JoinSet::new() };
        }
        // Each heartbeat is sent, because the one before may be lost. The first new answer counts.
        while last.is_none() && in_flight.tasks.try_join_next().is_some() {}
        if last.is_none() || in_flight.tasks.is_empty() {
            let link = link.clone();
            in_flight.tasks.spawn(async move { link.append(request).await });
        }
        let joined = in_flight.tasks.join_next().await.and_then(Result::ok);
        let answer = joined.ok_or_else(|| link.error("the append's task has failed"))??;
        let is_partial = answer.is_success() && in_flight.last < last;
        Ok(if is_partial { AppendEntriesResponse::PartialSuccess(in_flight.last) } else { answer })
    }
}
