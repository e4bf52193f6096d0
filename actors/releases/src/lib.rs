//! Plans releases, carries them out, and reconciles each node's Machines with the cluster store.

pub mod controller;
pub mod driver;
mod edits;
mod error;
pub mod fleet;
pub mod health;
pub mod history;
pub mod inventory;
mod machine;
pub mod placement;
pub mod plan;
pub mod record;
mod remembered;
mod run;
pub mod target;
#[cfg(test)]
mod testing;

pub use error::{RollbackLoss, RolloutError, TargetError};
pub use machine::{ObservedMachine, RELEASE_GROUP, Role, is_deployed};
pub use remembered::{missing, remembered_machines};
pub use run::{PULL_NOTE, Report, Run};
