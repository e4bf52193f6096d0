//! The operations of a history, and what can be wrong with them.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The number of a write. The writes of a history are numbered without large gaps.
pub type Value = u32;

/// A client begins an operation only after its previous one has ended, and a history has them in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub client: u32,
    /// In microseconds, on one clock for all clients, whose zero may lie after the first operations.
    pub start_us: i64,
    pub end_us: i64,
    pub outcome: Outcome,
    #[serde(flatten)]
    pub action: Action,
    /// Whether the proxy has sent this write more than once, or may have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repeated: bool,
    /// Whether this read or claim is one of the last, after the system has had its time to settle.
    #[serde(default, rename = "final", skip_serializing_if = "std::ops::Not::not")]
    pub is_final: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Done,
    /// It has certainly had no effect.
    NotDone,
    Unknown,
}

/// What an operation asks for. The result of a read counts only if it is [`Outcome::Done`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    /// Sets a register, claims a key, or adds an item to the set, whose key is 0.
    Write { key: u32, value: Value },
    /// Reads a register. `None` is what it had before the history.
    Read { key: u32, value: Option<Value> },
    /// Looks for one item of the set.
    Find { value: Value, found: bool },
    /// Reads all items of the set.
    List {
        /// The first and the last value of each run of consecutive ones, in order.
        ranges: Vec<[Value; 2]>,
        /// The values that are there more than once.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        twice: Vec<Value>,
        /// Whether it may leave items out, as a list with a cap does. It then proves no absence.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        partial: bool,
    },
}

impl Action {
    /// A list with these items, in any order.
    pub fn list(mut values: Vec<Value>) -> Self {
        values.sort_unstable();
        let twice =
            values.chunk_by(|a, b| a == b).filter(|same| same.len() > 1).map(|same| same[0]).collect();
        let ranges = values.chunk_by(|a, b| b - a <= 1).map(|run| [run[0], run[run.len() - 1]]).collect();
        Self::List { ranges, twice, partial: false }
    }

    pub fn is_write(&self) -> bool {
        matches!(self, Self::Write { .. })
    }

    /// The values that this read has returned.
    pub fn values_seen(&self) -> Vec<RangeInclusive<Value>> {
        match self {
            Self::Read { value: Some(value), .. } | Self::Find { value, found: true } => {
                vec![RangeInclusive::new(*value, *value)]
            }
            Self::List { ranges, .. } => ranges.iter().map(|[first, last]| *first..=*last).collect(),
            Self::Write { .. } | Self::Read { value: None, .. } | Self::Find { found: false, .. } => {
                Vec::new()
            }
        }
    }

    /// Whether this is a read that has returned a value of the history.
    pub fn has_seen_a_write(&self) -> bool {
        match self {
            Self::Write { .. } => false,
            Self::Read { value, .. } => value.is_some(),
            Self::Find { found, .. } => *found,
            Self::List { ranges, .. } => !ranges.is_empty(),
        }
    }
}

/// What is wrong with a history. Operations are named by their indexes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Anomalies {
    /// Each read that misses an acknowledged write, with the oldest such write.
    pub stale: Vec<Missed>,
    /// The acknowledged writes that final reads miss.
    pub lost: Vec<Missed>,
    /// The items that a list has more than once.
    pub duplicates: Violations,
    /// The reads that miss a write of their own client.
    pub missed_own_writes: Violations,
    /// The reads that miss what their client has read before.
    pub steps_back: Violations,
    /// The registers whose operations fit into no single order.
    pub not_linearizable: Violations,
    /// The writes that were certainly not done, and that a read has returned.
    pub visible_refusals: Violations,
    /// The reads of a register that return a value of another key.
    pub foreign_values: Violations,
    /// The items or keys about which final reads contradict each other.
    pub diverged: Violations,
    /// The keys with more acknowledged claims than they may have.
    pub overclaimed: Violations,
}

/// A read that began after a write was acknowledged, and shows an earlier state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Missed {
    pub read: usize,
    pub write: usize,
    /// For how long the write had been acknowledged when the read began.
    pub staleness_us: u64,
    /// In a register: the first operation that has shown the value which the read has returned, usually its write.
    pub returned: Option<usize>,
}

impl Missed {
    pub fn proof(self) -> Vec<usize> {
        self.returned.into_iter().chain([self.write, self.read]).collect()
    }
}

/// The violations of one rule.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Violations {
    pub count: u64,
    /// The operations that prove one of them: the first with the shortest proof.
    pub proof: Vec<usize>,
}

impl Violations {
    pub(crate) fn add(&mut self, proof: impl IntoIterator<Item = usize>) {
        let proof = Vec::from_iter(proof);
        if self.count == 0 || proof.len() < self.proof.len() {
            self.proof = proof;
        }
        self.count += 1;
    }
}

/// The write of each value.
pub(crate) struct Writes(Vec<Option<usize>>);

impl Writes {
    pub(crate) fn of(history: &[Operation]) -> Self {
        let mut writes = Vec::new();
        for (index, operation) in history.iter().enumerate() {
            if let Action::Write { value, .. } = operation.action {
                writes.resize(writes.len().max(value as usize + 1), None);
                writes[value as usize] = Some(index);
            }
        }
        Self(writes)
    }

    pub(crate) fn get(&self, value: Value) -> Option<usize> {
        *self.0.get(value as usize)?
    }

    /// A value above all that were written.
    pub(crate) fn end(&self) -> Value {
        self.0.len() as Value
    }
}
