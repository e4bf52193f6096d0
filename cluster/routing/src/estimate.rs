//! The estimates of an edge (the proxy that clients connect to): how much load each Machine has, and whether it
//! responds.
//!
//! The edge updates an estimate when it sends a request and when it receives a response. Routing decisions
//! only read the estimates. The counters are atomics, so that no request takes a lock.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use skein_model::code::ErrorCode;
use skein_model::id::MachineId;

use crate::outlier::Outlier;
use crate::retry::{Failure, Repetition};

/// How long a worker's count of requests in flight is used to estimate the requests of other edges, in
/// milliseconds.
pub const WORKER_COUNT_VALID_MS: u64 = 2_000;

/// The estimates of the Machines that this edge has sent requests to, or has heard of from their workers.
#[derive(Debug, Clone, Default)]
pub struct Estimates(HashMap<MachineId, Arc<Estimate>, BuildHasherDefault<IdHasher>>);

impl Estimates {
    /// The estimate of a Machine, if there is one.
    pub fn get(&self, machine: MachineId) -> Option<&Arc<Estimate>> {
        self.0.get(&machine)
    }

    /// The estimate of a Machine. Creates an empty one if there is none.
    pub fn get_or_create(&mut self, machine: MachineId) -> &Arc<Estimate> {
        self.0.entry(machine).or_default()
    }

    /// Drops the estimates of Machines for which `is_known` returns `false`, unless requests of this edge are
    /// in flight there.
    pub fn retain_known(&mut self, is_known: impl Fn(MachineId) -> bool) {
        self.0.retain(|machine, estimate| estimate.own_requests() > 0 || is_known(*machine));
    }

    /// How many Machines have an estimate.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no estimates.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A hasher for Machine ids. The ids are random numbers, so a multiplication is enough.
#[derive(Debug, Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, id: u64) {
        // Ids have 56 bits, but the hash table also compares the top bits of the hash. The multiplication
        // spreads the id over all 64 bits.
        self.0 = id.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }
}

/// One edge's estimate of one Machine. Times are milliseconds of the edge's monotonic clock.
#[derive(Debug, Default)]
pub struct Estimate {
    /// Requests of this edge that are in flight.
    own: AtomicU32,
    /// The last count of all requests in flight that the worker reported.
    worker_count: AtomicU32,
    /// The value of `own` when `worker_count` was received. The difference to `own` is the number of requests
    /// that this edge has sent since, minus those that have ended.
    own_at_worker_count: AtomicU32,
    /// When `worker_count` was received; 0 means never.
    worker_count_at_ms: AtomicU64,
    pub(crate) outlier: Outlier,
}

/// How a request that this edge sent to a Machine ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptEnd {
    /// The Machine answered. [`Estimate::record_response`] was called before.
    Answered,
    Failed(Failure),
    /// The client disconnected before there was an answer, or a hedge was answered first.
    Abandoned,
    /// It was a hedge, and the earlier attempt was answered first.
    NotNeeded,
}

impl Estimate {
    /// Records that a request is sent to the Machine, whose state began at `state_ms`. A call of
    /// [`Self::record_end`] has to follow.
    pub fn record_sent(&self, state_ms: u64, now_ms: u64) {
        self.own.fetch_add(1, Ordering::AcqRel);
        self.outlier.record_request(state_ms, now_ms);
    }

    /// Records that the body of a request that was sent at `sent_ms` still arrives, so that the Machine owes no response
    /// yet. A call of [`Self::record_upload_end`] has to follow.
    pub fn record_upload(&self, sent_ms: u64) {
        self.outlier.pause_wait(sent_ms);
    }

    /// Records that such a request waits for the Machine again. It counts as sent at `now_ms`.
    pub fn record_upload_end(&self, now_ms: u64) {
        self.outlier.begin_wait(now_ms);
    }

    /// Records the response to a request that was sent at `sent_ms`. The response body may still be on its
    /// way.
    pub fn record_response(&self, sent_ms: u64, now_ms: u64) {
        self.outlier.record_response(now_ms, now_ms.saturating_sub(sent_ms));
    }

    /// Records the end of a request that was sent at `sent_ms`.
    pub fn record_end(&self, end: AttemptEnd, sent_ms: u64, now_ms: u64) {
        self.own.fetch_sub(1, Ordering::AcqRel);
        match end {
            AttemptEnd::Answered => {}
            AttemptEnd::NotNeeded
            | AttemptEnd::Failed(
                Failure::Refused(_) | Failure::Unreachable | Failure::Broken { code: ErrorCode::PU03, .. },
            ) => self.outlier.record_unrelated_failure(now_ms),
            AttemptEnd::Failed(Failure::Broken { .. }) => self.outlier.record_missing_response(now_ms),
            AttemptEnd::Abandoned => self.outlier.record_client_disconnect(now_ms, sent_ms),
        }
    }

    /// Records that no connection to the Machine could be made.
    pub fn record_connect_failure(&self, state_ms: u64, now_ms: u64) {
        self.outlier.record_connect_failure(state_ms, now_ms);
    }

    /// Stores the worker's exact count of requests in flight. Workers report it when they admit, refuse or answer
    /// a request, and when a slot is free.
    pub fn record_worker_count(&self, load: u32, now_ms: u64) {
        self.worker_count.store(load, Ordering::Relaxed);
        self.own_at_worker_count.store(self.own.load(Ordering::Relaxed), Ordering::Relaxed);
        self.worker_count_at_ms.store(now_ms.max(1), Ordering::Relaxed);
    }

    /// The number of requests of this edge in flight.
    pub fn own_requests(&self) -> u32 {
        self.own.load(Ordering::Relaxed)
    }

    /// Whether the worker's count is recent enough to be used.
    pub fn has_recent_worker_count(&self, now_ms: u64) -> bool {
        let at = self.worker_count_at_ms.load(Ordering::Relaxed);
        at != 0 && now_ms.saturating_sub(at) <= WORKER_COUNT_VALID_MS
    }

    /// The estimated number of requests in flight: the worker's count, corrected by the requests that this
    /// edge has sent and finished since. Without a recent count from the worker, only the requests of this
    /// edge count.
    pub fn load(&self, now_ms: u64) -> u32 {
        let own = self.own.load(Ordering::Relaxed);
        if !self.has_recent_worker_count(now_ms) {
            return own;
        }
        let others = self
            .worker_count
            .load(Ordering::Relaxed)
            .saturating_sub(self.own_at_worker_count.load(Ordering::Relaxed));
        others.saturating_add(own)
    }

    /// Whether the Machine, whose state began at `state_ms`, is ejected because connections fail or responses
    /// stall.
    pub fn is_ejected(&self, state_ms: u64, now_ms: u64, repetition: Repetition) -> bool {
        self.outlier.is_ejected(state_ms, now_ms, repetition)
    }

    /// Whether responses of the Machine, whose state began at `state_ms`, are overdue.
    pub fn is_silent(&self, state_ms: u64, now_ms: u64, repetition: Repetition) -> bool {
        self.outlier.is_silent(state_ms, now_ms, repetition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_since_the_last_response_are_added_to_the_worker_count() {
        let estimate = Estimate::default();
        let state_ms = 1;
        estimate.record_sent(state_ms, 1);
        estimate.record_worker_count(5, 1_000);
        estimate.record_sent(state_ms, 1);
        assert_eq!(estimate.load(1_001), 6);
        assert_eq!(estimate.load(1_001 + WORKER_COUNT_VALID_MS), 2, "an old count is not used");
        estimate.record_end(AttemptEnd::Failed(Failure::Unreachable), 1, 1_002);
        estimate.record_end(AttemptEnd::Failed(Failure::Unreachable), 1, 1_002);
        assert_eq!(estimate.load(9_000), 0);
    }

    #[test]
    fn estimate_of_an_unknown_machine_is_forgotten_once_it_has_no_requests() {
        let mut estimates = Estimates::default();
        let machine = MachineId::from_bits(1);
        estimates.get_or_create(machine).record_sent(1, 1);
        estimates.retain_known(|_| false);
        assert_eq!(estimates.len(), 1);
        estimates.get_or_create(machine).record_end(AttemptEnd::Failed(Failure::Unreachable), 1, 2);
        estimates.retain_known(|_| false);
        assert!(estimates.is_empty() && estimates.get(machine).is_none());
    }
}
