//! The reference model of retry budgets: requests and retries are counted one by one.

use std::collections::BTreeMap;

use skein_model::{AppId, NodeNumber};

use crate::schedule::{Micros, SECOND};

/// The times of an edge's requests for an app, and of their retries.
#[derive(Debug, Default)]
struct RetryHistory {
    requests: Vec<Micros>,
    retries: Vec<Micros>,
}

/// The requests and retries of all edges, by app.
#[derive(Debug, Default)]
pub struct Budgets(BTreeMap<(NodeNumber, AppId), RetryHistory>);

/// Counts the times inside the window of the budget: the current second and the nine before it.
fn within(times: &[Micros], now: Micros) -> u32 {
    // The edge's clock starts at 1 ms.
    let second = |at: Micros| (at / 1_000 + 1) / 1_000;
    times.iter().rev().take_while(|at| second(**at) + 9 >= second(now)).count() as u32
}

impl Budgets {
    pub fn record_request(&mut self, now: Micros, edge: NodeNumber, app: AppId) {
        self.0.entry((edge, app)).or_default().requests.push(now);
    }

    /// Records a retry. Returns the number of retries in the window, this one included, and the maximum.
    pub fn record_retry(&mut self, now: Micros, edge: NodeNumber, app: AppId) -> (u32, u32) {
        let spent = self.0.entry((edge, app)).or_default();
        spent.retries.push(now);
        spent.retries.retain(|at| at + 20 * SECOND > now);
        self.budget(now, edge, app)
    }

    /// Returns the number of retries in the window, and the maximum.
    pub(super) fn budget(&self, now: Micros, edge: NodeNumber, app: AppId) -> (u32, u32) {
        let Some(spent) = self.0.get(&(edge, app)) else { return (0, 10) };
        (within(&spent.retries, now), (within(&spent.requests, now) / 5).max(10))
    }

    /// Removes the counts of an edge whose process ended.
    pub(super) fn forget_edge(&mut self, edge: NodeNumber) {
        self.0.retain(|(of, _), _| *of != edge);
    }
}
