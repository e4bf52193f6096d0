//! What a kind of workload has to decide, and what it is told for that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;

use serde::{Serialize, Serializer};
use skein_consistency::{Action, Anomalies, Operation, Value};
use skein_model::random::Seed;

use super::spec::{Guarantees, Workload};

/// The rules of one kind of workload.
pub trait Kind: Sync {
    /// Its name in scenarios and records.
    fn name(&self) -> &'static str;

    /// The variables of `write`, beside those of each request.
    fn write_variables(&self) -> &'static [&'static str];

    fn mode(&self) -> Mode;

    /// What is expected by default. `has` tells whether the `[[workload]]` has a key.
    fn usual_guarantees(&self, has: &dyn Fn(&str) -> bool) -> Guarantees;

    /// What a workload of this kind must not combine.
    fn restrictions(&self, workload: &Workload) -> Vec<Restriction>;

    /// Whether a write destroys the earlier value of its key.
    fn overwrites(&self) -> bool;

    fn check(&self, history: &[Operation], expect: &Guarantees) -> Anomalies;
}

/// How the clients of a kind send their requests.
#[derive(Clone, Copy)]
pub enum Mode {
    /// Each client writes and reads at its own pace, and the reads are judged.
    Reads(&'static dyn Reads),
    /// All clients write one key at the same time, and the responses are judged.
    Volleys,
}

/// The rules of a kind whose clients read what they have written.
pub trait Reads: Sync {
    /// The variables of `read`, beside those of each request.
    fn read_variables(&self) -> &'static [&'static str];

    /// What a client does next. `own_write` is its last operation, if that was an acknowledged write.
    fn next_action(
        &self,
        workload: &Workload,
        ledger: &mut Ledger,
        own_write: Option<Written>,
        rng: &mut Seed,
    ) -> Action;

    /// The reads that should show an acknowledged write, one for each request of the workload.
    fn reads_of(&self, workload: &Workload, write: Written) -> Vec<Action>;

    /// The reads that show all data.
    fn final_reads(&self, workload: &Workload, ledger: &Ledger) -> Vec<Action>;

    /// The words after the number of lost writes, out of so many acknowledged ones.
    fn describe_loss(&self, acknowledged: usize) -> String;
}

/// A rule for the keys of a `[[workload]]`.
pub struct Restriction {
    pub(crate) is_broken: bool,
    /// The key at which `problem` is reported.
    pub(crate) key: &'static str,
    pub(crate) problem: &'static str,
}

#[derive(Debug, Clone, Copy)]
pub struct Written {
    pub(crate) key: u32,
    pub(crate) value: Value,
}

/// What the clients of a workload have written so far.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The key of each value, from the value 1 on.
    keys: Vec<u32>,
    pub(crate) acknowledged: BTreeSet<Value>,
    /// The writes that the app has refused.
    pub(crate) refused: BTreeSet<Value>,
    /// The acknowledged items that `read` can ask for, with their ids if it needs them.
    pub(crate) readable: BTreeMap<Value, String>,
}

impl Ledger {
    /// A write of a value that no other write has.
    pub(crate) fn new_write(&mut self, key: u32) -> Action {
        Action::Write { key, value: self.new_value(key) }
    }

    pub(crate) fn new_value(&mut self, key: u32) -> Value {
        self.keys.push(key);
        self.last_value()
    }

    pub(crate) fn last_value(&self) -> Value {
        self.keys.len() as Value
    }

    /// The key that a value was written to; `None` if it never was.
    pub(crate) fn key_of(&self, value: Value) -> Option<u32> {
        self.keys.get(value.checked_sub(1)? as usize).copied()
    }
}

/// One of the kinds, which is stored by its name.
#[derive(Clone, Copy)]
pub struct WorkloadKind(pub(super) &'static dyn Kind);

impl Deref for WorkloadKind {
    type Target = dyn Kind;

    fn deref(&self) -> &Self::Target {
        self.0
    }
}

impl fmt::Debug for WorkloadKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl PartialEq for WorkloadKind {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name()
    }
}

impl Serialize for WorkloadKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
