//! Scenario files: a cluster, a load, faults and commands on a time line, and what must hold.
//!
//! `table` reads tables with the reader of `fly-toml`, `parse` knows the fields, and `check` finds
//! contradictions between them. Nothing here does I/O.

mod check;
mod count;
mod expect;
mod library;
mod parse;
mod step;
mod table;
mod types;
mod value;

pub use check::{MissingRegions, fits};
pub use count::{Counted, ExpectedCount};
pub use expect::{Expect, Percentile};
pub use library::{Builtin, builtin, builtins};
pub use parse::{MAX_FILE_BYTES, parse};
pub use types::{
    AppSpec, CalledMachine, ClusterSpec, Command, Load, SAMPLE_APP, Scenario, Step, TimedFault, WritesPlace,
};

#[cfg(test)]
mod tests;
