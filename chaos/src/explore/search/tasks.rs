//! Hands out the schedules of a search: those of the plan, and then random ones, until a limit is reached.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::explore::draw::Drawer;
use crate::explore::plan::Plan;
use crate::explore::results::Purpose;
use crate::explore::schedule::Schedule;
use crate::record::Finding;

/// How long a search without limits lasts at least. Its plan may take longer.
const DEFAULT_TIME: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The time after which no further schedule begins. Shrinking and repeating do not count.
    pub time: Option<Duration>,
    /// The number of random schedules.
    pub random: Option<u32>,
    /// How often the smallest failing schedule runs again.
    pub repeats: u32,
}

/// A schedule that is to be run.
#[derive(Debug, Clone)]
pub(super) struct Task {
    pub(super) purpose: Purpose,
    pub(super) schedule: Schedule,
    /// The index of its run in the plan.
    pub(super) planned: Option<usize>,
    /// How often it could not be carried out.
    pub(super) failed_attempts: u32,
    /// The finding about time that has to repeat.
    pub(super) suspected: Option<Finding>,
}

impl Task {
    pub(super) fn new(purpose: Purpose, schedule: Schedule) -> Self {
        Self { purpose, schedule, planned: None, failed_attempts: 0, suspected: None }
    }
}

pub(super) struct Tasks {
    plan: Plan,
    /// The runs of the plan that are still to begin.
    open: BTreeSet<usize>,
    drawer: Option<Drawer>,
    drawn: u32,
    has_begun: bool,
    limits: Limits,
}

impl Tasks {
    pub(super) fn new(drawer: Option<Drawer>, limits: Limits) -> Self {
        Self { plan: Plan::default(), open: BTreeSet::new(), drawer, drawn: 0, has_begun: false, limits }
    }

    pub(super) fn set_plan(&mut self, plan: Plan) {
        self.open = (0..plan.0.len()).collect();
        self.plan = plan;
    }

    pub(super) fn planned(&self, index: usize) -> &Schedule {
        &self.plan.0[index].schedule
    }

    /// One schedule begins even if the run without faults has used up the time.
    pub(super) fn next(&mut self, searched: Duration) -> Option<Task> {
        if self.has_begun && self.limits.time.is_some_and(|limit| searched >= limit) {
            return None;
        }
        self.has_begun = true;

        if let Some(index) = self.open.pop_first() {
            return Some(Task {
                planned: Some(index),
                ..Task::new(Purpose::Plan, self.planned(index).clone())
            });
        }
        let wants_another = match self.limits {
            Limits { random: Some(count), .. } => self.drawn < count,
            Limits { time: Some(_), .. } => true,
            Limits { time: None, .. } => self.drawn == 0 || searched < DEFAULT_TIME,
        };
        if !wants_another {
            return None;
        }
        self.drawn += 1;
        Some(Task::new(Purpose::Random, self.drawer.as_mut()?.draw()))
    }

    /// Takes back a task that has no result, since the search may go on later.
    pub(super) fn put_back(&mut self, task: &Task) {
        self.open.extend(task.planned);
        self.drawn -= u32::from(task.purpose == Purpose::Random);
    }
}
