//! Health checks: the checks of a configuration, and the tasks that probe a process.

pub mod check;

mod any_certificate;
pub(crate) mod health_mark;
mod probe;
mod tasks;

pub(crate) use self::tasks::{Addresses, Triggers, run_check, wait_until_listening};
