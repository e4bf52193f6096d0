//! A model of a Machine and its node: the app's process, its check, and the admission of requests.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use skein_cluster::server_errors::ServerErrors;
use skein_model::code::ErrorCode;
use skein_model::load::LoadClass;
use skein_model::machine::MachineState;
use skein_model::record::{MachineRecord, Standing};
use skein_model::wire::RefuseReason;
use skein_routing::health::{ProbeHistory, PublishedHealth, TRIGGER_INTERVAL};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::bounds::{CHECK_INTERVAL, CHECK_TIMEOUT};
use super::case::{Fault, Site};
use super::links::now;
use super::truth::{RESTART_GAP, Truth};

/// The simulated edge alone never reaches this limit.
pub(super) const HARD_LIMIT: u32 = 100_000;
const START_TIME: Duration = Duration::from_millis(300);
const PROBE_TIME: Duration = Duration::from_millis(2);

/// How the app has ended a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Response {
    Success,
    ServerError,
    /// The process of the app or of its node has ended.
    Cut,
}

#[derive(Debug)]
pub(super) struct Machine {
    truth: Truth,
    site: Site,
    state: Cell<MachineState>,
    is_healthy: Cell<bool>,
    published: RefCell<PublishedHealth>,
    history: RefCell<ProbeHistory>,
    pub(super) server_errors: ServerErrors,
    /// The number of requests during [`Fault::FailsMostChecks`].
    requests: Cell<u32>,
}

impl Machine {
    pub(super) fn create(truth: Truth, site: Site) -> Rc<Self> {
        let is_stopped = site == Site::Far && truth.case.is_far_stopped;
        let machine = Rc::new(Self {
            truth,
            site,
            state: Cell::new(if is_stopped { MachineState::Stopped } else { MachineState::Started }),
            is_healthy: Cell::new(true),
            published: RefCell::new(PublishedHealth::new(true)),
            requests: Cell::new(0),
            history: RefCell::default(),
            server_errors: ServerErrors::default(),
        });
        if site == Site::Near {
            spawn_local(Rc::clone(&machine).follow_fault());
            if truth.case.has_check {
                spawn_local(Rc::clone(&machine).check());
            }
        }
        machine
    }

    async fn follow_fault(self: Rc<Self>) {
        sleep_until(self.truth.from).await;
        if self.truth.case.fault == Fault::Autostopped {
            self.state.set(MachineState::Stopped);
        } else if self.truth.case.fault == Fault::Crashes {
            self.state.set(MachineState::Failed);
            sleep_until(self.truth.until).await;
            self.state.set(MachineState::Started);
        }
    }

    async fn check(self: Rc<Self>) {
        let probes = Cell::new(0);
        let mut next_trigger = Instant::now();
        loop {
            let seen_errors = self.server_errors.count();
            let is_refused = matches!(self.fault(), Some(Fault::Refuses | Fault::FailsAllChecks));
            let response = timeout(CHECK_TIMEOUT, self.respond(PROBE_TIME, &probes)).await;
            let has_passed = !is_refused && response == Ok(Response::Success);
            self.is_healthy.set(has_passed);
            if has_passed {
                self.history.borrow_mut().record_pass();
            } else {
                self.history.borrow_mut().record_failure();
            }

            let pause = self.history.borrow().pause(CHECK_INTERVAL);
            let triggered = async {
                self.server_errors.until_more_than(seen_errors).await;
                sleep_until(next_trigger).await;
            };
            if timeout(pause, triggered).await.is_ok() {
                next_trigger = Instant::now() + TRIGGER_INTERVAL;
            }
        }
    }

    fn fault(&self) -> Option<Fault> {
        self.truth.fault(self.site)
    }

    pub(super) fn autostart(self: &Rc<Self>) {
        if self.state.get() == MachineState::Stopped {
            self.state.set(MachineState::Starting);
            let machine = Rc::clone(self);
            spawn_local(async move {
                sleep(START_TIME).await;
                machine.state.set(MachineState::Started);
            });
        }
    }

    /// What the node tells gossip now.
    pub(super) fn record(&self) -> MachineRecord {
        let mut published = self.published.borrow_mut();
        published.observe(now(), self.is_healthy.get());
        MachineRecord {
            state: self.state.get(),
            healthy: published.is_healthy(),
            standing: if self.history.borrow().is_on_probation() {
                Standing::OnProbation
            } else {
                Standing::Normal
            },
            load: if self.fault() == Some(Fault::Full) { LoadClass::AtHard } else { LoadClass::BelowSoft },
            start_ms: START_TIME.as_millis() as u32,
            ..skein_testing::record(self.site.machine().bits())
        }
    }

    pub(super) fn admit(&self) -> Result<(), RefuseReason> {
        match self.fault() {
            _ if self.state.get() != MachineState::Started => Err(RefuseReason::Stopped),
            _ if !self.is_healthy.get() => Err(RefuseReason::Unhealthy),
            Some(Fault::Full) => Err(RefuseReason::Full),
            Some(Fault::Refuses) => Err(RefuseReason::Connect(ErrorCode::PC01)),
            Some(_) | None => Ok(()),
        }
    }

    /// Serves a request that was admitted.
    pub(super) async fn serve(&self, takes: Duration) -> Response {
        let arrived = Instant::now();
        if let Some(end) = self.end_of_process().filter(|end| (arrived..=arrived + takes).contains(end)) {
            sleep_until(end).await;
            return Response::Cut;
        }
        self.respond(takes, &self.requests).await
    }

    fn end_of_process(&self) -> Option<Instant> {
        match (self.site, self.truth.case.fault) {
            (Site::Near, Fault::Crashes | Fault::DeadNode) => Some(self.truth.from),
            (Site::Near, Fault::RestartingNode) => Some(self.truth.until - RESTART_GAP),
            _ => None,
        }
    }

    async fn respond(&self, takes: Duration, count: &Cell<u32>) -> Response {
        sleep(takes).await;
        match self.fault() {
            Some(Fault::Hangs) => sleep_until(self.truth.until).await,
            Some(Fault::Answers500) => return Response::ServerError,
            Some(Fault::FailsMostChecks) => {
                count.set(count.get() + 1);
                if !count.get().is_multiple_of(4) {
                    return Response::ServerError;
                }
            }
            Some(_) | None => {}
        }
        Response::Success
    }
}
