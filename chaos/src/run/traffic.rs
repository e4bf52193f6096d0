//! Sums up the requests of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hdrhistogram::Histogram;
use skein_model::{AppName, MachineId, RegionCode};

use crate::client::Problem;
use crate::record::{Failure, FailureKind, Outage, RequestGroup, Second, Traffic};
use crate::scenario::Expect;

/// The maximum number of requests of one kind of failure that are explained.
const MAX_EXAMPLES: usize = 3;
/// The maximum number of kinds of failures that are told apart. Further ones are counted as the last.
const MAX_KINDS: usize = 50;
/// The maximum number of acknowledged writes whose ids are kept.
const MAX_WRITES: usize = 200_000;

/// A request whose client has an answer, or has given up.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Finished {
    /// The index of its load.
    pub(crate) load: usize,
    /// The status of the answer, if that was complete.
    pub(crate) status: Option<u16>,
    /// The Machine that answered, if it was looked up.
    pub(crate) machine: Option<MachineId>,
    pub(crate) app: AppName,
    /// The method and the path.
    pub(crate) request: String,
    /// Whether the app has to list the request among its executed writes if it succeeds.
    pub(crate) is_write: bool,
    /// The region of the client.
    pub(crate) from: RegionCode,
    /// When the request was due, since the run began.
    pub(crate) due: Duration,
    /// The time from `due` to the end of the answer.
    pub(crate) took: Duration,
    /// How often the client sent it.
    pub(crate) attempts: u32,
    pub(crate) request_id: Option<String>,
    /// The app that answered, as the sample app reports it.
    pub(crate) answering_app: Option<String>,
    pub(crate) result: Result<(), Problem>,
}

impl Finished {
    fn as_example(&self) -> Failure {
        Failure {
            at_ms: millis(self.due),
            took_ms: self.took.as_micros() as f64 / 1e3,
            from: self.from,
            app: self.app.clone(),
            request: self.request.clone(),
            request_id: self.request_id.clone(),
            explanation: Vec::new(),
        }
    }

    fn add_to(&self, groups: &mut BTreeMap<String, RequestGroup>, key: String) {
        groups.entry(key).or_insert_with(|| RequestGroup { count: 0, first: self.as_example() }).count += 1;
    }
}

/// A failed request that should be explained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailureRef {
    kind: usize,
    example: usize,
    pub(crate) request_id: Option<String>,
    pub(crate) code: Option<String>,
}

/// What the cluster knows of a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Explained {
    pub(crate) lines: Vec<String>,
    pub(crate) code: Option<String>,
    /// Whether the edge that had the record may be gone.
    pub(crate) edge_is_lost: bool,
}

/// The times until answers were complete, from which percentiles are read.
#[derive(Debug)]
struct Latencies(Histogram<u32>);

impl Default for Latencies {
    fn default() -> Self {
        // Two significant digits. It grows with the longest time.
        Self(Histogram::new(2).expect("invariant: two digits are allowed"))
    }
}

impl Latencies {
    fn add(&mut self, took: Duration) {
        // The histogram grows with its values, so there are none that it refuses.
        let _recorded = self.0.record(took.as_micros() as u64);
    }

    fn quantile_ms(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e3
    }
}

#[derive(Debug, Default)]
struct SecondLog {
    sent: u64,
    failed: u64,
    latencies: Latencies,
}

/// The requests so far.
#[derive(Debug, Default)]
pub(crate) struct TrafficLog {
    sent: u64,
    failed: u64,
    resent: u64,
    latencies: Latencies,
    /// The requests by the second in which they were due.
    by_due: Vec<SecondLog>,
    /// The requests that finished since the last call of [`Self::take_recent`].
    recent: SecondLog,
    kinds: Vec<FailureKind>,
    outages: Vec<Outage>,
    slowest: Option<Finished>,
    /// The request that was due last.
    last: Option<Finished>,
    statuses: BTreeMap<String, RequestGroup>,
    regions: BTreeMap<String, RequestGroup>,
    /// The writes that succeeded: the app and the id of each.
    acknowledged: BTreeSet<(AppName, String)>,
}

impl TrafficLog {
    /// Begins a new outage, which ends with the last request that fails before the next disturbance.
    pub(crate) fn on_disturbance(&mut self, at: Duration, after: String) {
        self.outages.push(Outage { after, at_ms: millis(at), failed: 0, lasted_ms: 0, last: None });
    }

    /// Notes the region in which a request was answered.
    pub(crate) fn on_served(&mut self, finished: &Finished, region: RegionCode) {
        finished.add_to(&mut self.regions, region.to_string());
    }

    /// Adds a request. Returns a reference if it failed and should be explained.
    pub(crate) fn on_request(&mut self, finished: Finished) -> Option<FailureRef> {
        self.sent += 1;
        self.resent += u64::from(finished.attempts > 1);
        let index = finished.due.as_secs() as usize;
        if self.by_due.len() <= index {
            self.by_due.resize_with(index + 1, SecondLog::default);
        }
        finished.add_to(
            &mut self.statuses,
            finished.status.map_or("no answer".into(), |status| status.to_string()),
        );
        if self.last.as_ref().is_none_or(|last| last.due <= finished.due) {
            self.last = Some(finished.clone());
        }
        let has_failed = finished.result.is_err();
        for second in [&mut self.by_due[index], &mut self.recent] {
            second.sent += 1;
            second.failed += u64::from(has_failed);
            if !has_failed {
                second.latencies.add(finished.took);
            }
        }
        let Err(problem) = finished.result.clone() else {
            self.latencies.add(finished.took);
            if self.slowest.as_ref().is_none_or(|slowest| slowest.took < finished.took) {
                self.slowest = Some(finished.clone());
            }
            if finished.is_write && self.acknowledged.len() < MAX_WRITES {
                self.acknowledged.extend(finished.request_id.map(|id| (finished.app, id)));
            }
            return None;
        };
        self.failed += 1;
        self.add_to_outage(&finished);
        self.add_failure(finished, problem)
    }

    fn add_to_outage(&mut self, finished: &Finished) {
        let due = millis(finished.due);
        let end = millis(finished.due + finished.took);
        // A request belongs to the last disturbance before its answer was overdue. If there is none, it belongs to the
        // first one that began while it was in flight.
        let overdue = end.min(due + (self.latencies.quantile_ms(0.5) * 2.0) as u64);
        let earlier = self.outages.iter().rposition(|outage| outage.at_ms <= overdue);
        let index = earlier.or_else(|| self.outages.iter().position(|outage| outage.at_ms <= end));
        let outage = match index {
            Some(index) => &mut self.outages[index],
            None => {
                self.outages.insert(
                    0,
                    Outage {
                        after: "the start of the load".into(),
                        at_ms: 0,
                        failed: 0,
                        lasted_ms: 0,
                        last: None,
                    },
                );
                &mut self.outages[0]
            }
        };
        outage.failed += 1;
        if outage.last.as_ref().is_none_or(|last| last.at_ms < due) {
            outage.last = Some(finished.as_example());
        }
        outage.lasted_ms = outage.lasted_ms.max(due.saturating_sub(outage.at_ms));
    }

    fn add_failure(&mut self, finished: Finished, problem: Problem) -> Option<FailureRef> {
        let Problem { text, code } = problem;
        let at_ms = millis(finished.due);
        let known = self.kinds.iter().position(|kind| kind.problem == text);
        let kind = known.unwrap_or_else(|| {
            if self.kinds.len() < MAX_KINDS {
                let count = 0;
                let examples = Vec::new();
                let code = code.clone();
                self.kinds.push(FailureKind {
                    problem: text,
                    code,
                    count,
                    first_ms: at_ms,
                    last_ms: at_ms,
                    examples,
                });
            }
            self.kinds.len() - 1
        });
        let failures = &mut self.kinds[kind];
        failures.count += 1;
        failures.first_ms = failures.first_ms.min(at_ms);
        failures.last_ms = failures.last_ms.max(at_ms);
        let example = failures.examples.len();
        if example >= MAX_EXAMPLES {
            return None;
        }
        failures.examples.push(finished.as_example());
        Some(FailureRef { kind, example, request_id: finished.request_id, code })
    }

    pub(crate) fn on_explained(&mut self, request: &FailureRef, lines: Vec<String>) {
        let kind = self.kinds.get_mut(request.kind);
        if let Some(example) = kind.and_then(|kind| kind.examples.get_mut(request.example)) {
            example.explanation = lines;
        }
    }

    /// The ids of the writes that an app has confirmed.
    pub(crate) fn acknowledged_by(&self, app: &AppName) -> BTreeSet<String> {
        self.acknowledged.iter().filter(|(by, _)| by == app).map(|(_, id)| id.clone()).collect()
    }

    /// Shows an operation of a workload in the live display, with its time if it was done.
    pub(crate) fn on_operation(&mut self, took: Option<Duration>) {
        self.recent.sent += 1;
        match took {
            Some(took) => self.recent.latencies.add(took),
            None => self.recent.failed += 1,
        }
    }

    /// The requests that finished since the last call.
    pub(crate) fn take_recent(&mut self) -> Second {
        std::mem::take(&mut self.recent).second()
    }

    /// The result. `length` is the duration of the load.
    pub(crate) fn into_traffic(mut self, length: Duration, expect: &Expect) -> Traffic {
        // A second without requests belongs to the result.
        self.by_due.resize_with(self.by_due.len().max(length.as_secs() as usize), SecondLog::default);
        self.kinds.sort_by_key(|kind| std::cmp::Reverse(kind.count));
        let calm_since_ms = self.outages.last().map_or(0, |outage| outage.at_ms);
        let failing_at_end =
            self.last.filter(|last| last.result.is_err() && millis(last.due) >= calm_since_ms);
        let shares = expect.percentiles.iter().map(|percentile| percentile.percent / 100.0);
        self.outages.retain(|outage| outage.failed > 0);
        Traffic {
            sent: self.sent,
            failed: self.failed,
            resent: self.resent,
            p50_ms: self.latencies.quantile_ms(0.5),
            p99_ms: self.latencies.quantile_ms(0.99),
            max_ms: self.latencies.quantile_ms(1.0),
            seconds: self.by_due.into_iter().map(SecondLog::second).collect(),
            answers: BTreeMap::new(),
            failures: self.kinds,
            outages: self.outages,
            percentiles_ms: shares.map(|share| self.latencies.quantile_ms(share)).collect(),
            slowest: self.slowest.as_ref().map(Finished::as_example),
            failing_at_end: failing_at_end.as_ref().map(Finished::as_example),
            statuses: self.statuses,
            regions: self.regions,
        }
    }
}

impl SecondLog {
    fn second(self) -> Second {
        Second {
            sent: self.sent,
            failed: self.failed,
            p50_ms: self.latencies.quantile_ms(0.5),
            p99_ms: self.latencies.quantile_ms(0.99),
        }
    }
}

/// The whole milliseconds of a time.
pub(crate) fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_that_a_fault_meets_in_flight_does_not_prolong_the_outage_before() {
        let request = |due_ms, took_ms, result| Finished {
            load: 0,
            machine: None,
            status: None,
            app: "shop".parse().unwrap(),
            request: "GET /".into(),
            is_write: false,
            from: "iad".parse().unwrap(),
            due: Duration::from_millis(due_ms),
            took: Duration::from_millis(took_ms),
            attempts: 1,
            request_id: None,
            answering_app: None,
            result,
        };
        let failure = Err(Problem { text: "502".into(), code: None });
        let mut log = TrafficLog::default();
        log.on_request(request(0, 200, Ok(())));
        log.on_disturbance(Duration::from_secs(1), "restart".into());
        log.on_disturbance(Duration::from_secs(9), "kill".into());
        log.on_request(request(3_000, 10_000, failure.clone()));
        log.on_request(request(8_900, 2_000, failure));
        let outages = Vec::from_iter(log.outages.iter().map(|outage| (outage.failed, outage.lasted_ms)));
        assert_eq!(outages, [(1, 2_000), (1, 0)]);
    }
}
