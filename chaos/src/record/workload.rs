//! The history of a workload, and what the checks have found in it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skein_consistency::{Action, Anomalies, Operation, Outcome, Value, Violations};
use skein_model::{MachineId, RegionCode, TraceId};

use crate::scenario::{Guarantees, WorkloadKind};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkloadRecord {
    pub name: String,
    pub kind: WorkloadKind,
    pub expect: Guarantees,
    /// The app gets each value of the history with this number added.
    pub value_offset: u64,
    /// All operations, in the order of their ends.
    pub history: Vec<OperationRecord>,
    /// The acknowledged writes that could not be read, because their answer had no id.
    pub without_id: Violations,
    pub analysis: Analysis,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OperationRecord {
    #[serde(flatten)]
    pub operation: Operation,
    /// The region of the client.
    pub from: RegionCode,
    /// The method and the path.
    pub request: String,
    pub trace_id: TraceId,
    /// `None` without a complete answer.
    pub status: Option<u16>,
    /// Why there is no answer, or the beginning of one that is an error or lacks what was looked for.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// The last Machine that the request went to, and its region.
    pub machine: Option<MachineId>,
    pub served_from: Option<RegionCode>,
    /// Whether the proxy had to wait for a Machine or try another one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hindered: bool,
}

/// Proofs name operations by their indexes in the history.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Analysis {
    /// The acknowledged writes that a final read misses.
    pub lost: Violations,
    /// How many of them each region misses.
    pub lost_in: BTreeMap<RegionCode, u64>,
    pub duplicates: Violations,
    pub missed_own_writes: Violations,
    pub steps_back: Violations,
    pub not_linearizable: Violations,
    /// The stale reads, with the proof of the stalest.
    pub stale: Violations,
    /// The greatest staleness of the reads of each region in each second, in milliseconds.
    pub staleness_ms: BTreeMap<RegionCode, Vec<f64>>,
}

/// The history as the checks take it.
pub(crate) fn operations(history: &[OperationRecord]) -> Vec<Operation> {
    history.iter().map(|record| record.operation.clone()).collect()
}

impl Analysis {
    pub(crate) fn of(kind: WorkloadKind, history: &[OperationRecord]) -> Self {
        let Anomalies { stale, lost, duplicates, missed_own_writes, steps_back, not_linearizable, .. } =
            kind.check(&operations(history));
        let mut analysis =
            Self { duplicates, missed_own_writes, steps_back, not_linearizable, ..Self::default() };
        let lost_writes: BTreeSet<usize> = lost.iter().map(|missed| missed.write).collect();
        let proof =
            lost.iter().min_by_key(|missed| missed.write).map(|missed| missed.proof()).unwrap_or_default();
        analysis.lost = Violations { count: lost_writes.len() as u64, proof };
        lost.iter().for_each(|missed| *analysis.lost_in.entry(history[missed.read].from).or_default() += 1);
        for read in history.iter().filter(|record| record.is_done() && !record.operation.action.is_write()) {
            analysis.add_staleness(read, 0);
        }
        stale.iter().for_each(|missed| analysis.add_staleness(&history[missed.read], missed.staleness_us));
        let stalest = stale.iter().max_by_key(|missed| missed.staleness_us);
        analysis.stale = Violations {
            count: stale.len() as u64,
            proof: stalest.map(|missed| missed.proof()).unwrap_or_default(),
        };
        analysis
    }

    fn add_staleness(&mut self, read: &OperationRecord, staleness_us: u64) {
        let second = (read.operation.start_us / 1_000_000) as usize;
        let seconds = self.staleness_ms.entry(read.from).or_default();
        seconds.resize(seconds.len().max(second + 1), 0.0);
        seconds[second] = seconds[second].max(staleness_us as f64 / 1e3);
    }
}

impl OperationRecord {
    pub(crate) fn is_done(&self) -> bool {
        self.operation.outcome == Outcome::Done
    }
}

impl WorkloadRecord {
    /// What an operation has done, in words. A list is described by what it shows of the value `about`.
    pub(crate) fn describe(&self, record: &OperationRecord, about: Option<Value>) -> String {
        let text = |value: &Value| self.value_offset + u64::from(*value);
        let result = match (&record.operation.action, record.operation.outcome) {
            (Action::Write { value, .. }, Outcome::Done) => format!("wrote {}", text(value)),
            (Action::Write { value, .. }, Outcome::Unknown) => format!("may have written {}", text(value)),
            (Action::Write { value, .. }, Outcome::NotDone) => format!("did not write {}", text(value)),
            (_, Outcome::NotDone | Outcome::Unknown) => "could not read".to_owned(),
            (Action::Read { value: Some(value), .. } | Action::Find { value, found: true }, _) => {
                format!("read {}", text(value))
            }
            (Action::Read { value: None, .. }, _) => "read no value of this run".to_owned(),
            (Action::Find { value, found: false }, _) => format!("did not find {}", text(value)),
            (Action::List { ranges, twice, .. }, _) => {
                let count: u32 = ranges.iter().map(|[first, last]| last - first + 1).sum();
                let shown = about.map(|value| {
                    match ranges.iter().any(|[first, last]| (first..=last).contains(&&value)) {
                        true if twice.contains(&value) => format!(", with {} more than once", text(&value)),
                        true => format!(", with {}", text(&value)),
                        false => format!(", without {}", text(&value)),
                    }
                });
                format!(
                    "listed {count} item{}{}",
                    if count == 1 { "" } else { "s" },
                    shown.unwrap_or_default()
                )
            }
        };
        format!("client {} in {} {result}", record.operation.client, record.from)
    }
}
