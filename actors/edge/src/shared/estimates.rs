//! This edge's estimates of the load and health of Machines, shared by all requests.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use skein_clock as clock;
use skein_model::MachineId;
use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::wire::RefuseReason;
use skein_routing::estimate::{AttemptEnd, Estimate, Estimates};
use skein_routing::retry::Failure;
use skein_routing::routing::Failed;

/// The table size from which estimates of removed Machines are cleaned up.
const CLEANUP_SIZE: usize = 64;

/// The shared table. Reading takes no lock. A change to the set of Machines copies the table.
#[derive(Debug, Default)]
pub(crate) struct SharedEstimates(ArcSwap<Estimates>);

impl SharedEstimates {
    /// The current estimates. Their counters continue to change.
    pub(crate) fn load(&self) -> Guard<Arc<Estimates>> {
        self.0.load()
    }

    /// The estimate of a Machine, which is created if necessary. `cluster_view` tells which Machines still exist.
    pub(crate) fn of(&self, machine: MachineId, cluster_view: &ClusterView) -> Arc<Estimate> {
        if let Some(known) = self.0.load().get(machine) {
            return Arc::clone(known);
        }
        let mut found = Arc::default();
        self.0.rcu(|estimates| {
            let mut estimates = Estimates::clone(estimates);
            if estimates.len() >= CLEANUP_SIZE && estimates.len().is_power_of_two() {
                estimates.retain_known(|machine| cluster_view.machine(machine).is_some());
            }
            found = Arc::clone(estimates.get_or_create(machine));
            estimates
        });
        found
    }

    pub(crate) fn record_sent(
        &self,
        machine: &MachineView,
        cluster_view: &ClusterView,
        now_ms: u64,
    ) -> InFlight {
        let estimate = self.of(machine.record.id, cluster_view);
        estimate.record_sent(machine.health_ms, now_ms);
        InFlight { estimate, sent_ms: now_ms, ended: AttemptEnd::Abandoned, is_uploading: false }
    }
}

/// A request of this edge that is in flight at a Machine. Dropping it before [`Self::record_response`] or
/// [`Self::record_failure`] means that the client disconnected.
#[derive(Debug)]
pub(crate) struct InFlight {
    estimate: Arc<Estimate>,
    sent_ms: u64,
    ended: AttemptEnd,
    is_uploading: bool,
}

impl InFlight {
    pub(crate) fn estimate(&self) -> &Estimate {
        &self.estimate
    }

    pub(crate) fn set_end_if_dropped(&mut self, end: AttemptEnd) {
        self.ended = end;
    }

    /// Records whether the request's body still arrives.
    pub(crate) fn set_uploading(&mut self, is_uploading: bool) {
        if std::mem::replace(&mut self.is_uploading, is_uploading) == is_uploading {
            return;
        }
        if is_uploading {
            self.estimate.record_upload(self.sent_ms);
        } else {
            self.sent_ms = clock::monotonic_ms();
            self.estimate.record_upload_end(self.sent_ms);
        }
    }

    /// Records a response, with the number of requests in flight at the Machine. The request ends when this
    /// value is dropped.
    pub(crate) fn record_response(&mut self, load: u32, now_ms: u64) {
        self.set_uploading(false);
        self.estimate.record_worker_count(load, now_ms);
        if self.ended != AttemptEnd::Answered {
            self.estimate.record_response(self.sent_ms, now_ms);
            self.ended = AttemptEnd::Answered;
        }
    }

    /// Records that the attempt failed.
    pub(crate) fn record_failure(mut self, machine: &MachineView, failed: Failed, now_ms: u64) {
        // Record this before the attempt ends, so that no other request sees the Machine as neither ejected nor
        // being tried.
        if matches!(failed.failure, Failure::Refused(RefuseReason::Connect(_))) {
            self.estimate.record_connect_failure(machine.health_ms, now_ms);
        }
        if let Some(load) = failed.load {
            self.estimate.record_worker_count(load, now_ms);
        }
        tracing::debug!(machine = %machine.record.id, failure = ?failed.failure, "attempt failed");
        self.ended = AttemptEnd::Failed(failed.failure);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.set_uploading(false);
        // Skip the clock, which costs more than the rest: the time of the response is known already.
        let now_ms = if self.ended == AttemptEnd::Answered { 0 } else { clock::monotonic_ms() };
        self.estimate.record_end(self.ended, self.sent_ms, now_ms);
    }
}
