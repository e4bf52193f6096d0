//! Carries out the stages of a plan.

mod command;
mod context;
mod stages;
mod steps;
mod watch;

pub(crate) use self::context::retry;
pub use self::context::{OUTPUT_INDENT, Report, Run};
pub use self::watch::PULL_NOTE;
