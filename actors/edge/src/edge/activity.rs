//! Reports what the edge and the worker are doing, for live views of the cluster. All numbers are read from counters
//! and records that exist anyway, so live views add no work to requests.

use skein_api_types::activity::{
    MAX_EARLIER_REQUESTS, MAX_REPORTED_REQUESTS, ObservedActivity, RequestSummary,
};
use skein_routing::explain::{Cursor, RequestRecord};

use crate::edge::Edge;

impl Edge {
    /// Returns the totals of this node and a sample of the requests since the last call with this cursor. Without a
    /// cursor, the sample is the newest requests. [`ObservedActivity::peers`] is empty: the caller adds the
    /// peers.
    pub fn observe(&self, cursor: &mut Option<Cursor>) -> ObservedActivity {
        let state = &self.0.state;
        let records = match cursor {
            Some(cursor) => state.request_records.sample(cursor, MAX_REPORTED_REQUESTS),
            None => {
                *cursor = Some(state.request_records.end());
                state.request_records.newest(MAX_EARLIER_REQUESTS, |_| true)
            }
        };
        let node = state.config.node;
        let machines = state.worker.local().load();
        let in_flight = machines.values().map(|machine| {
            let busiest = machine.slots.iter().map(|slots| slots.in_flight()).max();
            (machine.id, busiest.unwrap_or_default())
        });
        ObservedActivity {
            apps: state.metrics.sums(),
            in_flight: in_flight.collect(),
            peers: Vec::new(),
            requests: records.iter().map(|record| RequestSummary::new(record, node)).collect(),
        }
    }

    /// Returns the newest requests of this edge that `is_selected` selects, at most `limit`.
    pub fn requests(
        &self,
        limit: usize,
        is_selected: impl Fn(&RequestRecord) -> bool,
    ) -> Vec<RequestSummary> {
        let state = &self.0.state;
        let records = state.request_records.newest(limit, is_selected);
        records.iter().map(|record| RequestSummary::new(record, state.config.node)).collect()
    }
}
