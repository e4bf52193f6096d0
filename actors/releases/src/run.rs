//! Carries out the stages of a plan. Functions that other crates await are boxed, so that they are compiled once.

mod command;
mod context;
mod steps;
mod volumes;
mod watch;

pub use self::context::{Report, Run};
pub use self::watch::PULL_NOTE;
