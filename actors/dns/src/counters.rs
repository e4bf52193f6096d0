//! Counts DNS queries by outcome, and exports the counts in the Prometheus text format.

use std::sync::atomic::{AtomicU64, Ordering};

use hickory_proto::op::ResponseCode;
use skein_cluster::metrics::{Durations, Families};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Answered from the cluster's own data.
    Answered,
    /// Answered by an upstream server or from the cache of such answers.
    Forwarded,
    /// No upstream server answered, or the answer could not be written.
    Failed,
    /// Refused because too many queries of the same client were waiting for upstream servers.
    Busy,
    /// Refused: the query has an unsupported class, type, operation or EDNS version, or this server does not
    /// serve the name.
    Refused,
    /// The bytes were not a valid DNS query.
    Malformed,
    /// Dropped, or sent to TCP, because the client's network has exceeded its rate.
    Limited,
}

impl Outcome {
    /// The outcome of a query that got this error instead of an answer.
    pub(crate) fn of_error(code: ResponseCode) -> Self {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other errors name what is not supported")]
        match code {
            ResponseCode::FormErr => Self::Malformed,
            ResponseCode::ServFail => Self::Failed,
            _ => Self::Refused,
        }
    }
}

const NAMES: [(Outcome, &str); 7] = [
    (Outcome::Answered, "answered"),
    (Outcome::Forwarded, "forwarded"),
    (Outcome::Failed, "failed"),
    (Outcome::Busy, "busy"),
    (Outcome::Refused, "refused"),
    (Outcome::Malformed, "malformed"),
    (Outcome::Limited, "limited"),
];

/// One count for each outcome, and the durations of forwarded queries.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    outcomes: [AtomicU64; NAMES.len()],
    /// The time that queries waited for upstream servers or for the cache of their answers.
    pub(crate) forwarded: Durations,
}

impl Counters {
    pub(crate) fn add(&self, outcome: Outcome) {
        self.outcomes[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn render(&self) -> Families {
        let mut families = Families::default();
        families.counters(
            "skein_dns_queries",
            "Queries to this node's DNS server, by outcome.",
            NAMES.map(|(outcome, name)| {
                (vec![("outcome", name.to_owned())], self.outcomes[outcome as usize].load(Ordering::Relaxed))
            }),
        );
        families.histograms(
            "skein_dns_upstream_seconds",
            "Time until an upstream server answered, the node's cache did, or the query failed.",
            [(vec![], &self.forwarded)],
        );
        families
    }
}
