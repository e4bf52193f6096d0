//! The history of a workload, and what the checks have found in it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skein_consistency::{Action, Missed, Operation, Outcome, Value, Violations};
use skein_model::{MachineId, RegionCode, TraceId};

use crate::workloads::{Guarantees, Mode, Workload, WorkloadKind};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkloadRecord {
    pub name: String,
    pub kind: WorkloadKind,
    pub expect: Guarantees,
    /// The app gets each value of the history with this number added.
    pub value_offset: u64,
    /// What the app gets for each key of the history. Without any, it gets keys as it gets values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// All operations, in the order of their ends.
    pub history: Vec<OperationRecord>,
    /// The acknowledged writes that could not be read, because their answer had no id.
    pub without_id: Violations,
    /// The first and the last attempt of each region that took no write after healing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub not_writing: BTreeMap<RegionCode, [usize; 2]>,
    /// The regions that the scenario has removed or left stopped, which need not answer after healing.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub exempt: BTreeSet<RegionCode>,
    /// Set if the final lists lack items, and do not show all that the app has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<Cap>,
    pub analysis: Analysis,
}

/// A list that leaves items out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cap {
    /// The most items that a list had.
    pub length: usize,
    /// Whether its pages repeat items although nothing is written, so that they may skip others.
    pub has_unstable_order: bool,
    /// The acknowledged writes that the final lists lack.
    pub unlisted: u64,
    /// Those of them that `read` could not ask for.
    pub unchecked: Violations,
}

/// The parts of a run, beside that in which its faults happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Before the time 0, without faults.
    Calibration,
    AfterHealing,
}

/// The size of a list, with the items that are not of this run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSize {
    pub pages: usize,
    pub items: usize,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OperationRecord {
    #[serde(flatten)]
    pub operation: Operation,
    /// The region of the client.
    pub from: RegionCode,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<Phase>,
    /// The longest wait for one response. An operation may have several, for a form, redirects and pages.
    #[serde(default)]
    pub waited_us: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<ListSize>,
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
    /// Whether this is a claim that the app has turned down, as it should if others have won.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rejected: bool,
}

/// Proofs name operations by their indexes in the history.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Analysis {
    /// The acknowledged writes that all final reads of a region miss.
    pub lost: Violations,
    /// How many of them each region misses.
    pub lost_in: BTreeMap<RegionCode, u64>,
    pub duplicates: Violations,
    pub missed_own_writes: Violations,
    pub steps_back: Violations,
    pub not_linearizable: Violations,
    #[serde(default)]
    pub visible_refusals: Violations,
    #[serde(default)]
    pub foreign_values: Violations,
    #[serde(default)]
    pub diverged: Violations,
    #[serde(default)]
    pub overclaimed: Violations,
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
    pub(crate) fn of(workload: &Workload, history: &[OperationRecord]) -> Self {
        let found = workload.kind.check(&operations(history), &workload.expect);
        let mut analysis = Self {
            duplicates: found.duplicates,
            missed_own_writes: found.missed_own_writes,
            steps_back: found.steps_back,
            not_linearizable: found.not_linearizable,
            visible_refusals: found.visible_refusals,
            foreign_values: found.foreign_values,
            diverged: found.diverged,
            overclaimed: found.overclaimed,
            ..Self::default()
        };
        analysis.add_losses(history, &found.lost);

        let stale = found.stale;
        for read in history.iter().filter(|record| record.is_done() && !record.operation.action.is_write()) {
            analysis.add_staleness(read, 0);
        }
        for missed in &stale {
            analysis.add_staleness(&history[missed.read], missed.staleness_us);
        }
        let stalest = stale.iter().max_by_key(|missed| missed.staleness_us);
        analysis.stale = Violations {
            count: stale.len() as u64,
            proof: stalest.map(|missed| missed.proof()).unwrap_or_default(),
        };
        analysis
    }

    /// A write that only some final reads of a region miss is not lost. Its replicas differ.
    fn add_losses(&mut self, history: &[OperationRecord], missed: &[Missed]) {
        let mut reads: BTreeMap<(RegionCode, Question), usize> = BTreeMap::new();
        for record in history.iter().filter(|record| record.operation.is_final && record.is_done()) {
            if let Some(question) = Question::of(&record.operation.action) {
                *reads.entry((record.from, question)).or_default() += 1;
            }
        }
        let mut misses: BTreeMap<(usize, RegionCode, Question), Vec<Missed>> = BTreeMap::new();
        for miss in missed {
            let read = &history[miss.read];
            if let Some(question) = Question::of(&read.operation.action) {
                misses.entry((miss.write, read.from, question)).or_default().push(*miss);
            }
        }

        let mut lost_writes = BTreeSet::new();
        for ((write, region, question), misses) in misses {
            if Some(&misses.len()) != reads.get(&(region, question)) {
                continue;
            }
            if lost_writes.is_empty() {
                self.lost.proof = misses.last().map(|last| last.proof()).unwrap_or_default();
            }
            lost_writes.insert(write);
            *self.lost_in.entry(region).or_default() += 1;
        }
        self.lost.count = lost_writes.len() as u64;
    }

    fn add_staleness(&mut self, read: &OperationRecord, staleness_us: u64) {
        let second = (read.span_ms()[0] / 1_000) as usize;
        let seconds = self.staleness_ms.entry(read.from).or_default();
        seconds.resize(seconds.len().max(second + 1), 0.0);
        seconds[second] = seconds[second].max(staleness_us as f64 / 1e3);
    }
}

/// What a read asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Question {
    Key(u32),
    Item(Value),
    All,
}

impl Question {
    fn of(action: &Action) -> Option<Self> {
        match action {
            Action::Read { key, .. } => Some(Self::Key(*key)),
            Action::Find { value, .. } => Some(Self::Item(*value)),
            Action::List { partial: false, .. } => Some(Self::All),
            Action::List { partial: true, .. } | Action::Write { .. } => None,
        }
    }
}

impl OperationRecord {
    /// Its start and its end on the time line of the run, where the calibration is at 0.
    pub(crate) fn span_ms(&self) -> [u64; 2] {
        let Operation { start_us, end_us, .. } = self.operation;
        [start_us.max(0) as u64 / 1_000, (end_us.max(0) as u64).div_ceil(1_000)]
    }

    pub(crate) fn is_done(&self) -> bool {
        self.operation.outcome == Outcome::Done
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.is_done() && !self.rejected
    }
}

impl WorkloadRecord {
    /// What an operation has done, in words. A list is described by what it shows of the value `about`.
    pub(crate) fn describe(&self, record: &OperationRecord, about: Option<Value>) -> String {
        let text = |value: &Value| self.value_offset + u64::from(*value);
        let result = match (&record.operation.action, record.operation.outcome) {
            (Action::Write { key, .. }, outcome) if matches!(self.kind.mode(), Mode::Volleys) => {
                let verb = match outcome {
                    Outcome::Done => "won",
                    Outcome::Unknown if !record.rejected => "may have won",
                    Outcome::Unknown | Outcome::NotDone => "did not win",
                };
                let key = self.keys.get(*key as usize).cloned().unwrap_or_else(|| text(key).to_string());
                format!("{verb} the key {key}")
            }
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
                let pages =
                    record.size.filter(|size| size.pages > 1).map(|size| format!(" on {} pages", size.pages));
                format!(
                    "listed {count} item{}{}{}",
                    if count == 1 { "" } else { "s" },
                    pages.unwrap_or_default(),
                    shown.unwrap_or_default()
                )
            }
        };
        format!("client {} in {} {result}", record.operation.client, record.from)
    }
}
