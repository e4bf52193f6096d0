//! What is really the case in the world, at any time.

use std::time::Duration;

use tokio::time::Instant;

use super::case::{Case, Choice, Fault, Site};

/// The time without a process at the end of a restart.
pub(super) const RESTART_GAP: Duration = Duration::from_millis(800);

#[derive(Debug, Clone, Copy)]
pub(super) struct Truth {
    pub(super) case: Case,
    pub(super) epoch: Instant,
    /// When the fault begins.
    pub(super) from: Instant,
    /// When the fault ends.
    pub(super) until: Instant,
}

impl Truth {
    pub(super) fn new(case: Case, epoch: Instant, warm_up: Duration) -> Self {
        Self { case, epoch, from: epoch + warm_up, until: epoch + warm_up + case.fault_time() }
    }

    /// The clock of cluster views and estimates, on which 0 means never.
    pub(super) fn now_ms(&self) -> u64 {
        self.epoch.elapsed().as_millis() as u64 + 1
    }

    /// The fault that a site has now.
    pub(super) fn fault(&self, site: Site) -> Option<Fault> {
        (site == Site::Near && (self.from..self.until).contains(&Instant::now())).then_some(self.case.fault)
    }

    pub(super) fn node_runs(&self, site: Site) -> bool {
        match self.fault(site) {
            Some(Fault::DeadNode | Fault::PausedNode) => false,
            Some(Fault::RestartingNode) => Instant::now() < self.until - RESTART_GAP,
            Some(_) | None => true,
        }
    }

    /// Whether a packet would arrive now.
    pub(super) fn passes(&self, from: Site, to: Site) -> bool {
        let is_cut = matches!(
            (from, to, self.fault(Site::Near)),
            (Site::Edge, Site::Near, Some(Fault::CutLink | Fault::CutToWorker))
                | (Site::Near, Site::Edge, Some(Fault::CutLink | Fault::CutToEdge))
        );
        !is_cut && self.node_runs(from) && self.node_runs(to)
    }

    /// Whether a Machine is healthy or can be started, has room, and can be reached directly in all of this time.
    pub(super) fn is_usable_directly(&self, site: Site, began: Instant, ended: Instant) -> bool {
        site != Site::Near
            || ended < self.from
            || began >= self.until
            || matches!(self.case.fault, Fault::Autostopped | Fault::LongPolls)
    }

    /// The same on any path. A path through the far node is longer than the way to the far Machine, so it avoids a
    /// failure, but no detour.
    pub(super) fn is_usable(&self, site: Site, began: Instant, ended: Instant) -> bool {
        let is_cut = matches!(self.case.fault, Fault::CutLink | Fault::CutToWorker | Fault::CutToEdge);
        self.is_usable_directly(site, began, ended) || (is_cut && self.case.choice != Choice::Udp)
    }
}
