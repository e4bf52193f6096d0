//! Plans releases, carries them out, and reconciles each node's Machines with the cluster store.

pub mod controller;
mod crowding;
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
mod reservation;
mod run;
mod succession;
pub mod target;
#[cfg(test)]
mod testing;

pub use crowding::crowded;
pub use error::{RollbackLoss, RolloutError, TargetError};
pub use machine::{ObservedMachine, RELEASE_GROUP, Role, is_deployed, watched_machines};
pub use remembered::{missing, remembered_machines};
pub use reservation::{Reservation, Reserved};
pub use run::{OUTPUT_INDENT, PULL_NOTE, Report, Run};
pub use succession::own_metadata;
