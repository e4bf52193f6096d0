//! The decisions of `skein chaos explore`: which schedules of faults to try, and how to shrink one that fails.

mod draw;
mod own_faults;
mod schedule;
mod search;
mod shrink;

pub use draw::{Drawer, FaultKinds, UnknownKind};
pub use own_faults::without_own_faults;
pub use schedule::{Bounds, Schedule};
pub use search::{Action, Ending, FoundFailure, Limits, MAX_ATTEMPTS, Purpose, Results, RunResult, Search};
