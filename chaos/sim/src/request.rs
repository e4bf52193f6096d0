//! A request at its edge, driven by the production [`Routing`] state machine. The simulated world carries
//! out each step on its own clock and network. [`EdgeRecorder`] notes what the request does, for the
//! invariants and the reference model.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use http::HeaderMap;
use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::code::ErrorCode;
use skein_model::load::LoadClass;
use skein_model::machine::MachineState;
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_model::suspicion::Proximity;
use skein_model::wire::RefuseReason;
use skein_model::{AppId, MachineId, NodeNumber};
use skein_routing::autostop::wake;
use skein_routing::balance::Constraint;
use skein_routing::budget::RetryBudget;
use skein_routing::estimate::{AttemptEnd, Estimate, Estimates};
use skein_routing::queue::{MachineFilter, QueueFull, ServiceKey};
use skein_routing::replay::Form;
use skein_routing::replay::cache::cache_fields::CacheFields;
use skein_routing::replay::client_selection::ClientSelection;
use skein_routing::retry::{Failure, Repetition};
use skein_routing::routing;
use skein_routing::routing::{
    AttemptTarget, Cause, Client, DecisionReport, EdgeResources, Instruction, Repeatable, Routing,
    RoutingError, RoutingInputs, Step, Timeouts, Wait, WaitEnd,
};

use crate::demand::{Demands, StartWait};
use crate::invariants::{KnownMachine, RoutingDecision};
use crate::peers::{Clock, Peers};
use crate::queue::{self, Queue, QueueGuard};
use crate::schedule::{Micros, SECOND};

/// The public port of every app.
pub const PORT: u16 = 80;

#[derive(Debug, Clone)]
pub struct ClientRequest {
    /// Its number, unique in the run.
    pub id: u64,
    pub app: AppId,
    /// Whether the method is POST. Otherwise it is GET.
    pub post: bool,
    /// The time that the app takes to respond.
    pub takes: Micros,
    /// The replay instruction that the first Machine returns. Later Machines return a plain response.
    pub instruction: Option<String>,
    /// The time by which a Machine must have admitted the request.
    pub deadline: Micros,
}

impl ClientRequest {
    /// A slow POST stands for an upload: its body arrives until the app responds.
    fn is_upload(&self) -> bool {
        self.post && self.takes >= SECOND
    }
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The app responded from this Machine.
    Answered(MachineId),
    /// The edge does not know the app.
    NoApp,
    /// The proxy returned an error.
    Code(ErrorCode),
}

/// The next step for a request.
#[derive(Debug)]
pub enum Next {
    /// Send it to a Machine.
    Attempt(Box<AttemptTarget>),
    Wait,
    End(End),
}

/// The reason why a request stops waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WakeReason {
    /// The first request of a queue polls at intervals, and when the cluster view changes.
    Poll,
    /// The request was woken by a free slot, or by the request ahead of it in the queue.
    Woken,
    /// The queue timeout has passed.
    Late,
}

/// An action of a request that only its routing state knows.
#[derive(Debug, Clone)]
pub enum Action {
    /// The balancer made a decision.
    Decided(Box<RoutingDecision>),
    /// The request, which is no upload, was sent to this Machine.
    SentWhole(MachineId),
    /// This Machine responded.
    Answered(MachineId),
    /// The request joined the end of the queue.
    Joined(AppId, Constraint, MachineFilter, Instant),
    BeganWait {
        /// Whether it is the first of its queue and therefore polls.
        first: bool,
        /// The deadline of the wait.
        until: Micros,
        /// The Machines that it can use.
        filter: MachineFilter,
    },
    /// The request ended its wait to try again, and kept its place in the queue.
    TriedAgain,
    /// The request went to a Machine without having joined the queue.
    SkippedQueue(AppId, MachineFilter),
    /// The request was replayed to this app and counts for the app's retry budget.
    ReplayedTo(AppId),
    /// The request took a retry from the app's budget.
    TookRetry(AppId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failed {
    /// The Machine that the attempt addressed.
    pub machine: MachineId,
    pub node: NodeNumber,
    /// The node that relayed the attempt, if any.
    pub via: Option<NodeNumber>,
    /// The start time of the attempt.
    pub at: Micros,
    pub failure: Failure,
}

/// The progress of a request, for the reference model.
#[derive(Debug)]
pub struct Progress {
    /// The number of times that it began to wait.
    pub waits: u32,
    /// The time at which it loaded the cluster view that it currently uses.
    pub loaded: Micros,
    /// The number of attempts so far.
    pub attempts: u32,
    /// The constraints of the last decision.
    pub constraint: Constraint,
    /// The app that the request is for. A replay can change it.
    pub app: Option<AppId>,
    /// Attempts that failed since the last replay.
    pub failed: Vec<Failed>,
    /// The reason why it ended without a response.
    pub cause: Cause,
    /// The Machines that were ejected at its edge when a decision was made.
    pub ejected: BTreeSet<MachineId>,
    /// The Machines that returned a replay instruction.
    pub answered: Vec<MachineId>,
    /// The app that a replay instruction names, whether that app exists or not.
    pub target: Option<AppId>,
    /// The number of full Machines that it has tried since it last waited or was replayed, or since it
    /// arrived.
    pub full: u32,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            waits: 0,
            loaded: 0,
            attempts: 0,
            constraint: Constraint::default(),
            app: None,
            failed: Vec::new(),
            cause: Cause::NoMachine,
            ejected: BTreeSet::new(),
            answered: Vec::new(),
            target: None,
            full: 0,
        }
    }
}

/// The state of an edge that its requests share.
#[derive(Debug, Clone)]
pub struct Edge {
    pub node: NodeNumber,
    pub clock: Arc<Clock>,
    pub peers: Arc<Peers>,
    pub regions: Arc<Regions>,
    pub draining: Arc<AtomicBool>,
    /// Its current cluster view.
    pub reader: Rc<RefCell<Arc<ClusterView>>>,
    /// Requests that wait.
    pub queue: Rc<Queue>,
    /// The Machines that its requests need started.
    pub demands: Rc<Demands>,
    /// Its estimates of the load of each Machine.
    pub estimates: Rc<RefCell<Estimates>>,
    /// The retry budget of each app.
    pub budgets: Rc<RefCell<BTreeMap<AppId, RetryBudget>>>,
}

/// Gives a request access to the state of its edge, and records how the request uses that state.
#[derive(Debug)]
pub struct EdgeRecorder {
    edge: Edge,
    request: u64,
    actions: RefCell<Vec<Action>>,
    progress: RefCell<Progress>,
}

impl EdgeResources for EdgeRecorder {
    type Place = QueueGuard;
    type Start = StartWait;

    fn has_waiting(&self, service: ServiceKey, filter: impl FnOnce() -> MachineFilter) -> bool {
        self.edge.queue.has_waiting(service, &filter())
    }

    fn join(
        &self,
        service: ServiceKey,
        filter: MachineFilter,
        arrived_at: Instant,
    ) -> Result<QueueGuard, QueueFull> {
        let place = self.edge.queue.join(service, filter.clone(), arrived_at, self.request)?;
        let constraint = self.progress.borrow().constraint.clone();
        self.actions.borrow_mut().push(Action::Joined(service.0, constraint, filter, arrived_at));
        Ok(place)
    }

    fn count_request(&self, app: AppId, now_ms: u64) {
        self.edge.budgets.borrow_mut().entry(app).or_default().record_request(now_ms);
        self.actions.borrow_mut().push(Action::ReplayedTo(app));
    }

    fn take_retry(&self, app: AppId, now_ms: u64) -> bool {
        let allowed = self.edge.budgets.borrow_mut().entry(app).or_default().try_retry(now_ms);
        if allowed {
            self.actions.borrow_mut().push(Action::TookRetry(app));
        }
        allowed
    }

    fn can_start(&self) -> bool {
        true
    }

    fn request_start(&self, app: AppId, _: u16, target: wake::StartTarget) {
        self.edge.demands.request((app, target));
    }

    fn await_start(&self, app: AppId, _: u16, target: wake::StartTarget) -> Option<StartWait> {
        Some(self.edge.demands.wait((app, target)))
    }

    fn on_decision(&self, decision: &DecisionReport<'_, '_>) {
        let mut progress = self.progress.borrow_mut();
        progress.constraint = decision.constraint.clone();
        let known: Vec<KnownMachine> = decision
            .verdicts
            .iter()
            .map(|(machine, _)| known(machine, &progress.constraint, &self.edge))
            .collect();
        progress.ejected.extend(known.iter().filter(|known| known.ejected).map(|known| known.machine));
        self.actions.borrow_mut().push(Action::Decided(Box::new(RoutingDecision {
            request: self.request,
            machine: progress.constraint.machine,
            regions: progress.constraint.regions.clone(),
            known,
            pick: decision.picked.ok().map(|pick| pick.candidate.machine.record.id),
            full: progress.full,
            should_send: decision.should_send,
        })));
    }
}

impl routing::QueuePlace for QueueGuard {
    fn on_more_slots(&self) {
        Self::on_more_slots(self);
    }

    fn keep_waiting(&self, filter: MachineFilter) {
        Self::keep_waiting(self, filter);
    }
}

impl routing::Start for StartWait {
    fn is_for(&self, app: AppId, target: wake::StartTarget) -> bool {
        Self::is_for(self, (app, target))
    }
}

/// An attempt in progress.
#[derive(Debug)]
struct Sent {
    target: AttemptTarget,
    estimate: Arc<Estimate>,
    /// The time of [`Clock::ms`] at which the attempt was sent.
    sent_ms: u64,
}

/// A request that has not ended.
#[derive(Debug)]
pub struct RoutedRequest {
    pub client: ClientRequest,
    /// `None` when the edge does not know the app.
    routing: Option<Routing<EdgeRecorder>>,
    recorder: EdgeRecorder,
    rng: Seed,
    sent: Option<Sent>,
}

impl RoutedRequest {
    /// Starts a request with the edge's current cluster view.
    pub fn begin(client: ClientRequest, edge: Edge, rng: Seed, target: Option<AppId>) -> Self {
        let progress = Progress { target, ..Progress::default() };
        let recorder =
            EdgeRecorder { request: client.id, actions: RefCell::default(), progress: progress.into(), edge };
        let cluster_view = recorder.load();
        let edge = &recorder.edge;
        let now = edge.clock.now();
        let ms = edge.clock.ms();
        let timeouts = Timeouts {
            route: std::time::Duration::from_micros(client.deadline.saturating_sub(now)),
            queue: std::time::Duration::from_micros(queue::TIMEOUT),
        };
        let routing = cluster_view.apps.get(&client.app).map(|app| {
            edge.budgets.borrow_mut().entry(client.app).or_default().record_request(ms);
            let mut routing =
                Routing::new(app, PORT, ClientSelection::default(), 0, edge.clock.instant(now), timeouts);
            routing.set_repetition(if client.post { Repetition::Unsafe } else { Repetition::Concurrent });
            routing
        });
        Self { client, routing, recorder, rng, sent: None }
    }

    /// Returns the progress of the request, for the reference model.
    pub fn progress(&self) -> std::cell::Ref<'_, Progress> {
        self.recorder.progress.borrow()
    }

    /// Removes and returns the actions recorded since the last call.
    pub fn take_actions(&self) -> Vec<Action> {
        std::mem::take(&mut self.recorder.actions.borrow_mut())
    }

    /// Returns its place in the queue, if it waits there.
    pub fn place(&self) -> Option<&QueueGuard> {
        self.routing.as_ref()?.place()
    }

    pub fn awaits_start(&self) -> bool {
        self.routing.as_ref().is_some_and(|routing| routing.awaited_start().is_some())
    }

    /// Returns the app that currently serves the request. A replay can change it.
    pub fn app(&self) -> AppId {
        self.routing.as_ref().map_or(self.client.app, Routing::app)
    }

    /// Returns the number of replays so far.
    pub fn replays(&self) -> u32 {
        self.routing.as_ref().map_or(0, Routing::replays)
    }

    /// Advances the routing state until there is a step for the world to carry out.
    pub fn step(&mut self) -> Next {
        loop {
            let cluster_view = self.recorder.load();
            let recorder = &self.recorder;
            let Some(routing) = &mut self.routing else {
                return Next::End(End::NoApp);
            };
            {
                let mut progress = recorder.progress.borrow_mut();
                progress.constraint = routing.constraint().clone();
                progress.app = Some(routing.app());
            }
            let is_queued = routing.place().is_some();
            let estimates = recorder.edge.estimates.borrow().clone();
            match routing.next(&recorder.routing_inputs(&cluster_view, &estimates), &mut self.rng) {
                Step::Attempt(target) => {
                    if !is_queued {
                        let action = Action::SkippedQueue(target.app, routing.machine_filter());
                        recorder.actions.borrow_mut().push(action);
                    }
                    recorder.progress.borrow_mut().attempts += 1;
                    let ms = recorder.edge.clock.ms();
                    let estimate = recorder.edge.estimate(target.machine.record.id);
                    estimate.record_sent(target.machine.health_ms, ms);
                    if self.client.is_upload() {
                        estimate.record_upload(ms);
                    } else {
                        recorder.actions.borrow_mut().push(Action::SentWhole(target.machine.record.id));
                    }
                    self.sent = Some(Sent { target: target.clone(), estimate, sent_ms: ms });
                    return Next::Attempt(Box::new(target));
                }
                Step::Wait(Wait::Turn { until, .. }) => {
                    let mut progress = recorder.progress.borrow_mut();
                    progress.waits += 1;
                    progress.full = 0;
                    let first = routing.place().is_some_and(QueueGuard::is_first);
                    let until = recorder.edge.clock.micros(until);
                    let filter = routing.machine_filter();
                    recorder.actions.borrow_mut().push(Action::BeganWait { first, until, filter });
                    return Next::Wait;
                }
                // `Wait::Pause` is for requests that force an instance, and the simulator has none.
                Step::Wait(Wait::Pause(_)) => {}
                Step::ReadBody => {
                    let client = Client { headers: &HeaderMap::new(), body: Ok(()), unix_us: 0 };
                    routing.on_body(client, |_| None, &recorder.routing_inputs(&cluster_view, &estimates));
                }
                Step::Fail(RoutingError { cause, code, .. }) => {
                    recorder.progress.borrow_mut().cause = cause;
                    return Next::End(End::Code(code));
                }
            }
        }
    }

    /// Resumes the request after a wait.
    pub fn wake(&mut self, reason: WakeReason) {
        let woken = if reason == WakeReason::Late { WaitEnd::TimedOut } else { WaitEnd::Turn };
        if woken == WaitEnd::Turn {
            self.recorder.actions.borrow_mut().push(Action::TriedAgain);
        }
        self.notify_routing(|routing, inputs| routing.on_wake(woken, inputs));
    }

    /// Records that a worker has admitted the request.
    pub fn on_admitted(&mut self) {
        if let Some(routing) = &mut self.routing {
            routing.on_admitted();
        }
    }

    /// Whether to abandon the current attempt because its next hop does not respond.
    pub fn may_abandon(&mut self, can_repeat: bool) -> bool {
        let Some(Sent { target, .. }) = &self.sent else { return false };
        let cluster_view = self.recorder.load();
        let estimates = self.recorder.edge.estimates.borrow().clone();
        target.try_abandon_silent_hop(can_repeat, &self.recorder.routing_inputs(&cluster_view, &estimates))
    }

    /// Whether there is another path to the Machine of the current attempt.
    pub fn has_other_path(&self) -> bool {
        let Some(Sent { target, .. }) = &self.sent else { return false };
        let cluster_view = self.recorder.load();
        let estimates = self.recorder.edge.estimates.borrow().clone();
        target.has_other_path(&self.recorder.routing_inputs(&cluster_view, &estimates))
    }

    /// Handles the Machine's response. Returns the end of the request, or `None` if the response was a
    /// replay instruction that the request follows.
    pub fn on_answer(&mut self, load: u32, instruction: Option<String>) -> Option<End> {
        let Sent { target, estimate, sent_ms } = self.end_attempt()?;
        self.recorder.actions.borrow_mut().push(Action::Answered(target.machine.record.id));
        let now_ms = self.recorder.edge.clock.ms();
        let id = target.machine.record.id;
        estimate.record_worker_count(load, now_ms);
        estimate.record_response(sent_ms, now_ms);
        estimate.record_end(AttemptEnd::Answered, sent_ms, now_ms);
        let Some(text) = instruction else {
            self.routing.as_mut()?.on_answer();
            return Some(End::Answered(id));
        };
        {
            let mut progress = self.recorder.progress.borrow_mut();
            progress.answered.push(id);
            progress.failed.clear();
            progress.full = 0;
        }
        let instruction = Instruction {
            form: Form::Header,
            text: Ok(text.into_bytes()),
            cache: CacheFields::default(),
            source: &target.machine,
            max_path: usize::MAX,
        };
        self.notify_routing(|routing, inputs| routing.on_instruction(&instruction, inputs));
        None
    }

    /// Handles the failure of the current attempt. `via` is the node that relayed the attempt, if any.
    pub fn on_failure(&mut self, failed: routing::Failed, via: Option<NodeNumber>, at: Micros) {
        let Some(Sent { target, estimate, sent_ms }) = self.end_attempt() else { return };
        let now_ms = self.recorder.edge.clock.ms();
        let machine = &target.machine;
        if matches!(failed.failure, Failure::Refused(RefuseReason::Connect(_))) {
            estimate.record_connect_failure(machine.health_ms, now_ms);
        }
        if let Some(load) = failed.load {
            estimate.record_worker_count(load, now_ms);
        }
        estimate.record_end(AttemptEnd::Failed(failed.failure), sent_ms, now_ms);
        {
            let mut progress = self.recorder.progress.borrow_mut();
            progress.full += u32::from(failed.failure == Failure::Refused(RefuseReason::Full));
            let (machine, node) = (machine.record.id, machine.node);
            progress.failed.push(Failed { machine, node, via, at, failure: failed.failure });
        }
        let repeatable = Repeatable { is_idempotent: !self.client.post, is_replayable: true };
        self.notify_routing(|routing, inputs| routing.on_failure(&target, failed, repeatable, inputs));
    }

    fn end_attempt(&mut self) -> Option<Sent> {
        let mut sent = self.sent.take()?;
        if self.client.is_upload() {
            sent.sent_ms = self.recorder.edge.clock.ms();
            sent.estimate.record_upload_end(sent.sent_ms);
        }
        Some(sent)
    }

    fn notify_routing(
        &mut self,
        event: impl FnOnce(&mut Routing<EdgeRecorder>, &RoutingInputs<'_, EdgeRecorder>),
    ) {
        let cluster_view = self.recorder.load();
        let estimates = self.recorder.edge.estimates.borrow().clone();
        if let Some(routing) = &mut self.routing {
            event(routing, &self.recorder.routing_inputs(&cluster_view, &estimates));
        }
    }
}

impl EdgeRecorder {
    fn load(&self) -> Arc<ClusterView> {
        self.progress.borrow_mut().loaded = self.edge.clock.now();
        Arc::clone(&self.edge.reader.borrow())
    }

    fn routing_inputs<'w>(
        &'w self,
        cluster_view: &'w ClusterView,
        estimates: &'w Estimates,
    ) -> RoutingInputs<'w, Self> {
        let clock = &self.edge.clock;
        RoutingInputs {
            cluster_view,
            proximity: &*self.edge.peers,
            regions: &self.edge.regions,
            estimates,
            shared: self,
            node: self.edge.node,
            is_draining: self.edge.draining.load(Ordering::Relaxed),
            now: clock.instant(clock.now()),
            now_ms: clock.ms(),
        }
    }
}

impl Edge {
    pub(crate) fn estimate(&self, machine: MachineId) -> Arc<Estimate> {
        Arc::clone(self.estimates.borrow_mut().get_or_create(machine))
    }
}

/// Returns the edge's knowledge of a Machine. This does not use the balancer's code, so that the invariants
/// check it independently.
fn known(machine: &MachineView, constraint: &Constraint, edge: &Edge) -> KnownMachine {
    let record = &machine.record;
    let cluster_view = edge.reader.borrow();
    let node = cluster_view.nodes.get(&machine.node);
    let service = machine.config.as_ref().and_then(|config| config.tcp_service(PORT));
    let limits = service.map(|(_, service, _)| service.limits());
    let (soft, hard) = limits.map_or((1, None), |limits| (limits.soft, limits.hard));
    let drains = node.is_some_and(|node| node.record.draining)
        || (machine.node == edge.node && edge.draining.load(Ordering::Relaxed));
    let now_ms = edge.clock.ms();
    // A load that the worker reported within the last two seconds takes precedence over the load class from
    // gossip.
    let class = match record.load {
        LoadClass::BelowSoft => 0,
        LoadClass::SoftToHard => soft,
        LoadClass::AtHard => hard.unwrap_or(soft),
    };
    let estimate = edge.estimate(record.id);
    let is_reported = estimate.has_recent_worker_count(now_ms);
    let load = estimate.load(now_ms).max(if is_reported { 0 } else { class });
    let routable = record.state == MachineState::Started && record.healthy && !record.cordoned;
    KnownMachine {
        machine: record.id,
        region: machine.region,
        routable: routable && !drains && service.is_some(),
        excluded: constraint.exclude.contains(&record.id),
        alive: node.is_some_and(|node| node.alive),
        age: node.map_or(std::time::Duration::MAX, |node| node.confirmed.age(now_ms)),
        suspect: edge.peers.suspect(machine.node),
        ejected: estimate.is_ejected(machine.health_ms, now_ms, constraint.repetition),
        silent: estimate.is_silent(machine.health_ms, now_ms, constraint.repetition),
        rtt: edge.peers.rtt(machine.node),
        load,
        soft,
        hard,
    }
}
