//! Carries out the stages of a plan.

mod command;
mod context;
mod steps;
mod volumes;
mod watch;

pub use self::context::{Report, Run};
pub use self::watch::PULL_NOTE;
