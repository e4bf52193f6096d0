//! Scenario files: a cluster, a load, faults and commands on a time line, and what must hold.
//!
//! `table` reads tables with the reader of `fly-toml`, `parse` knows the fields, and `check` finds
//! contradictions between them. Nothing here does I/O.

mod app;
mod check;
mod count;
mod earliest;
mod exec;
mod expect;
mod library;
mod load;
mod names;
mod order;
mod parse;
mod ready;
mod replace;
mod request;
mod step;
mod surroundings;
mod table;
mod timing;
mod types;
mod value;
mod workload;

pub use check::{MissingRegions, fits};
pub use count::{Counted, ExpectedCount};
pub use expect::{Expect, Percentile};
pub use library::{Builtin, builtin, builtins};
pub use names::option;
pub use order::Order;
pub(crate) use order::{Released, Waits};
pub(crate) use parse::AFTER_LAST_FAULT;
pub use parse::{MAX_FILE_BYTES, parse, parse_in};
pub use surroundings::{AppFile, FileError, ProjectFiles, Surroundings};
pub use types::{
    AppSpec, CalledMachine, ClusterSpec, Command, DeployOptions, Load, Probe, Ready, ReadyRequest,
    SAMPLE_APP, Scenario, StandIn, Step, StepRole, TimedFault, WritesPlace,
};

pub use crate::workloads::{Guarantees, Workload, WorkloadKind};

#[cfg(test)]
mod tests;
