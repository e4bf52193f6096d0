//! The decisions of `skein chaos explore`: which schedules of faults to try, and how to shrink one that fails.

mod coverage;
mod draw;
#[cfg(test)]
pub(crate) mod fixtures;
mod kinds;
mod own_faults;
mod plan;
mod results;
mod schedule;
mod search;
mod shrink;
mod summary;
mod topology;

pub use coverage::{Row, Status};
pub use draw::Drawer;
pub use kinds::{FaultKinds, UnknownKind};
pub use own_faults::without_own_faults;
pub use plan::{Plan, Planner};
pub use results::{Ending, FoundFailure, Purpose, Results, RunVerdict, Trial};
pub use schedule::{Bounds, Schedule};
pub use search::{Action, Limits, MAX_ATTEMPTS, RunResult, Search};
pub use summary::Summary;
pub use topology::{Member, Topology};
