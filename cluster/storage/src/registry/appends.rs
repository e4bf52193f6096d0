//! Lets an append take longer than openraft waits for it.
//!
//! openraft gives each append one heartbeat interval, whatever its size, and then repeats it. The append therefore runs
//! in a task, and a repetition waits for that task instead of sending the same bytes again.

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{LogId, Vote};
use tokio::task::JoinSet;

use super::link::{CallError, Link};
use super::types::{Id, Types};

type Answer = Result<AppendEntriesResponse<Id>, CallError>;

/// The appends to one node that have no answer yet.
#[derive(Default)]
pub(super) struct Appends {
    entries: InFlight,
    /// Kept apart, so that a heartbeat does not end a long transfer.
    heartbeats: InFlight,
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
        let (start, last) =
            ((request.vote, request.prev_log_id), request.entries.last().map(|entry| entry.log_id));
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
