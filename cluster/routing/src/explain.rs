//! Records what an edge (the proxy that received the request) decided for a request, and why, for `skein explain`.
//!
//! While a request is processed, its [`Steps`] are recorded as numbers and ids. When the request ends, the
//! steps and the outcome form a [`RequestRecord`]. [`RequestRecords`] holds the newest records, and [`lines`]
//! returns the text of a record. A record never contains the query string. It contains the requested host
//! name only if no app has that name. Of other headers, it only contains the values that select a Machine or a replay.
//!
//! Every request is recorded, so a decision costs at most one allocation and a few comparisons per Machine.
//! The size of a record is bounded by [`MAX_BYTES`], however often the request is retried.

mod causes;
mod compare;
mod decision_log;
mod decision_record;
mod limits;
mod request_record;
mod request_ref;
mod step;
mod store;
mod text;

pub use causes::{Evidence, Obstacles};
pub use decision_log::{DecisionLog, Steps};
pub use decision_record::{
    CachedReplay, DecisionRecord, MachineFacts, MachineVerdict, NotChosenReason, Verdict,
};
pub use limits::{
    MAX_BYTES, MAX_JSON, MAX_LISTED, MAX_LISTED_IN_ALL, MAX_PATH, MAX_STEPS, MAX_TEXT, bounded, method,
};
pub use request_record::{RequestOutcome, RequestRecord};
pub use request_ref::RequestRef;
pub use step::{
    Awaited, CacheEvent, Cached, Failed, FailedAttempts, NotReplayed, PreferredUnavailable, Queued,
    RecordedStep, Relayed, ReplayFallback, Replayed,
};
pub use store::{Cursor, RequestRecords};
pub use text::lines;

#[cfg(test)]
mod tests;
