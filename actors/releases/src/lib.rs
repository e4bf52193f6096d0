//! Plans releases, and carries them out through the API.

pub mod health;
mod machine;
pub mod plan;
mod run;
pub mod target;

pub use machine::{RELEASE_GROUP, Role, Seen, expected_config, is_deployed, version_of};
pub use run::{PULL_NOTE, Report, Run};
