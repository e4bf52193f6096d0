//! The clients of a workload, and their common history.

use super::recorder::Recorder;
use super::session::Session;

pub(super) struct Team<'a> {
    pub(super) recorder: Recorder<'a>,
    /// Those of each region follow each other.
    pub(super) clients: Vec<Session>,
    /// One for each region. They write nothing, so no cookie leads them to the primary.
    pub(super) readers: Vec<Session>,
}
