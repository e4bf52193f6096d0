//! The clients of a workload, and their common history.

use super::recorder::Recorder;
use super::session::Session;

pub(super) struct Team<'a> {
    pub(super) recorder: Recorder<'a>,
    /// Those of each region follow each other.
    pub(super) clients: Vec<Session>,
    /// One for each region. They write nothing, so no cookie leads them to the primary. Volleys need none.
    pub(super) readers: Vec<Session>,
}

impl Team<'_> {
    /// The index of a client. Consecutive turns go to different regions.
    pub(super) fn in_turn(&self, turn: usize) -> usize {
        let regions = self.recorder.workload.from.len();
        let clients = self.recorder.workload.clients as usize;
        turn % regions * clients + turn / regions % clients
    }
}
