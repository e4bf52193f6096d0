//! What clients do during a run, in one module for each kind.
//!
//! `requests` is the `[[load]]` of a scenario, which keeps no history. Each `[[workload]]` has a [`Kind`], which decides
//! what its clients ask for and how their history is checked. A kind does no I/O; `run::workload` sends the requests.

pub(crate) mod claim;
mod kind;
mod register;
pub(crate) mod requests;
mod set;
mod spec;

use serde::{Deserialize, Deserializer};

pub use self::kind::WorkloadKind;
pub(crate) use self::kind::{Kind, Ledger, Mode, Reads, Restriction, Written};
pub(crate) use self::spec::Paging;
pub use self::spec::{Guarantees, Workload};

/// The kinds that a scenario can name.
const KINDS: &[&dyn Kind] = &[&set::Set, &register::Register, &claim::Claim];

pub(crate) fn kind_names() -> Vec<&'static str> {
    KINDS.iter().map(|kind| kind.name()).collect()
}

pub(crate) fn kind_named(name: &str) -> Option<WorkloadKind> {
    KINDS.iter().find(|kind| kind.name() == name).map(|kind| WorkloadKind(*kind))
}

impl<'de> Deserialize<'de> for WorkloadKind {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        kind_named(&name).ok_or_else(|| serde::de::Error::custom(format!("{name:?} is no kind of workload")))
    }
}
