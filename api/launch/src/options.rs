//! The options of a translation.

use crate::databases::Database;

/// What the user has asked for.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The databases to add.
    pub databases: Vec<Database>,
    /// The hosts outside the project whose addresses are not withheld.
    pub allowed_hosts: Vec<String>,
}
