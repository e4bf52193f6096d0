//! The Machines that an edge's requests need started. This models, on the virtual clock, how an edge in
//! production reports this demand.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use skein_model::AppId;
use skein_routing::autostop::wake::StartTarget;

/// An app, and the region or the Machine in which a start is needed.
pub type DemandKey = (AppId, StartTarget);

#[derive(Debug, Default)]
struct StartDemand {
    waiting: u32,
    /// Whether a request has needed the start since the last report.
    wanted: bool,
    /// Whether reports are sent at intervals.
    reporting: bool,
}

/// All starts that an edge's requests need.
#[derive(Debug, Default)]
pub struct Demands {
    demands_by_key: RefCell<BTreeMap<DemandKey, StartDemand>>,
    new_keys: RefCell<Vec<DemandKey>>,
}

/// A request that waits for a start. Dropping it ends the wait.
#[derive(Debug)]
pub struct StartWait {
    demands: Rc<Demands>,
    key: DemandKey,
}

impl Demands {
    /// Records that a request needs a start, without waiting for it.
    pub fn request(&self, key: DemandKey) {
        let mut demands_by_key = self.demands_by_key.borrow_mut();
        let demand = demands_by_key.entry(key).or_default();
        demand.wanted = true;
        if !std::mem::replace(&mut demand.reporting, true) {
            self.new_keys.borrow_mut().push(key);
        }
    }

    /// Records that a request needs a start and waits for it.
    pub fn wait(self: &Rc<Self>, key: DemandKey) -> StartWait {
        self.demands_by_key.borrow_mut().entry(key).or_default().waiting += 1;
        self.request(key);
        StartWait { demands: Rc::clone(self), key }
    }

    /// Removes and returns the needs for which reports must begin.
    pub fn take_new_keys(&self) -> Vec<DemandKey> {
        std::mem::take(&mut self.new_keys.borrow_mut())
    }

    /// Starts a new report. Returns the number of waiting requests.
    pub fn start_report(&self, key: DemandKey) -> u32 {
        let mut demands_by_key = self.demands_by_key.borrow_mut();
        let demand = demands_by_key.entry(key).or_default();
        demand.wanted = false;
        demand.waiting
    }

    /// Ends the reports if no request needs the start any more. Returns whether they have ended.
    pub fn end_if_unneeded(&self, key: DemandKey) -> bool {
        let mut demands_by_key = self.demands_by_key.borrow_mut();
        let demand = demands_by_key.entry(key).or_default();
        let is_over = !demand.wanted && demand.waiting == 0;
        demand.reporting = !is_over;
        is_over
    }
}

impl StartWait {
    pub fn is_for(&self, key: DemandKey) -> bool {
        self.key == key
    }
}

impl Drop for StartWait {
    fn drop(&mut self) {
        if let Some(demand) = self.demands.demands_by_key.borrow_mut().get_mut(&self.key) {
            demand.waiting = demand.waiting.saturating_sub(1);
        }
    }
}
