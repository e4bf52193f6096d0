//! Health checks: the checks of a configuration, the tasks that probe a process, and the health that is
//! published to other nodes.

pub mod check;

mod any_certificate;
pub(crate) mod health_mark;
mod probe;
mod published_health;
mod tasks;

pub(crate) use self::published_health::PublishedHealth;
pub(crate) use self::tasks::{Addresses, run_check, wait_until_listening};
