//! The main loop of a run: sends the load, injects the faults and runs the commands at their times, and applies to the
//! state what all of them report.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use skein_faults::ActiveJson;
use skein_model::Random as _;
use skein_model::random::Seed;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use super::agenda::{Agenda, Due, EntryId, Planned};
use super::pace::Pace;
use super::state::RunState;
use super::step::TimeLimit;
use super::traffic::{Explained, FailureRef, Finished};
use super::workload::WorkloadRun;
use super::{Context, RunProgress, explain, inject, observe, step};
use crate::record::TimelineEntry;
use crate::scenario::{Load, Step, TimedFault};
use crate::workloads::requests::{self, Schedule, Sender};

/// The results of tasks, which change the state of the run. The indexes are those of the record.
enum Event {
    Injected { id: EntryId, index: usize, heals_at: Instant, result: Result<ActiveJson, String> },
    Healed { id: EntryId, index: usize, result: Result<(), String> },
    StepEnded { id: EntryId, index: usize, result: step::StepResult },
    LoadEnded(EntryId),
    Explained(FailureRef, Explained),
}

/// Carries out the scenario. Returns when the load, the faults and the commands are over, and the nodes agree
/// or had enough time to. `clients` has the clients of each load.
pub(super) async fn play(
    context: &Context<'_>,
    workloads: &mut [WorkloadRun<'_>],
    clients: Vec<Vec<Arc<Sender>>>,
    state: &mut RunState,
    display: &mut dyn FnMut(RunProgress),
) {
    let clock = &context.clock;
    let began = clock.began;
    let (observation_sender, mut observations) = mpsc::channel(4);
    let mut observers = JoinSet::new();
    let pace = Pace::of(context.cluster.nodes.len());
    let is_calm = watch::Sender::new(false);
    observers.spawn(observe::observe(
        context.client.clone(),
        pace,
        began,
        is_calm.subscribe(),
        observation_sender,
    ));
    // These expectations are about changes that may be over within a second.
    let expect = &context.scenario.expect;
    let may_be_calm =
        context.options.shares_host && expect.lost_nodes.is_none() && expect.machines_started.is_none();

    let (request_sender, mut requests) = mpsc::channel(1_024);
    let mut timeline = Timeline::new(context, clients, request_sender);
    let mut seconds = tokio::time::interval_at(began + Duration::from_secs(1), Duration::from_secs(1));
    let operations = RefCell::new(Vec::new());
    let report = |took| operations.borrow_mut().push(took);
    let playing = workloads.iter_mut().map(|workload| workload.play(clock, context.options.seed, &report));
    let mut playing = pin!(join_all(playing));
    let mut workloads_are_over = false;

    loop {
        is_calm.send_replace(may_be_calm && !state.awaits_news());
        let is_sending = timeline.unfinished_loads > 0 || !requests.is_empty() || !workloads_are_over;
        // Loads that are commands may end early, and the app still gets its time to recover before the checks.
        let has_lasted = !context.scenario.loads.is_empty() || clock.is_over_at(clock.elapsed());
        let awaits_agreement = |end| state.awaits_agreement(clock.elapsed(), end);
        if has_lasted && !is_sending && timeline.is_over() && !clock.known_end().is_none_or(awaits_agreement)
        {
            return;
        }

        let entries: Vec<TimelineEntry> = tokio::select! {
            () = sleep_until(timeline.next_at()) => timeline.begin_next(state).into_iter().collect(),
            Some(observation) = observations.recv() => state.on_observation(observation),
            Some(request) = requests.recv() => {
                timeline.on_request(state, request);
                Vec::new()
            }
            _ = &mut playing, if !workloads_are_over => {
                workloads_are_over = true;
                Vec::new()
            }
            _ = seconds.tick(), if is_sending => {
                for took in operations.take() {
                    state.traffic.on_operation(took);
                }
                let at = began.elapsed().as_secs();
                let traffic = state.traffic.take_recent();
                display(RunProgress::Second { at, traffic });
                Vec::new()
            }
            Some(joined) = timeline.tasks.join_next() => timeline.apply(state, joined).into_iter().collect(),
        };
        for entry in entries {
            display(RunProgress::TimelineEntry(entry));
        }
    }
}

/// Runs the final checks, one after the other.
pub(super) async fn run_checks(
    context: &Context<'_>,
    state: &mut RunState,
    display: &mut dyn FnMut(RunProgress),
) {
    for check in &context.scenario.checks {
        let (index, entry) = state.on_step(context.clock.elapsed(), check);
        display(RunProgress::TimelineEntry(entry));
        let result = context.commands().run_step(check.clone(), TimeLimit::Fixed(step::TIMEOUT)).await;
        if let Some(entry) = state.on_step_ended(index, context.clock.elapsed(), result) {
            display(RunProgress::TimelineEntry(entry));
        }
    }
}

/// The faults, commands and loads that are to come, and the tasks of those that have begun.
struct Timeline<'a> {
    context: &'a Context<'a>,
    agenda: Agenda<'a>,
    /// The clients of each load that has not begun.
    clients: Vec<Vec<Arc<Sender>>>,
    /// Takes each request of a load that has ended.
    requests: mpsc::Sender<Finished>,
    unfinished_loads: usize,
    tasks: JoinSet<Event>,
}

impl<'a> Timeline<'a> {
    fn new(
        context: &'a Context<'a>,
        clients: Vec<Vec<Arc<Sender>>>,
        requests: mpsc::Sender<Finished>,
    ) -> Self {
        let agenda = Agenda::new(context.scenario);
        context.clock.set_end(agenda.end());
        Self { context, agenda, unfinished_loads: clients.len(), clients, requests, tasks: JoinSet::new() }
    }

    /// Whether nothing is to come, and all tasks have ended.
    fn is_over(&self) -> bool {
        self.agenda.is_empty() && self.tasks.is_empty()
    }

    /// When the next fault, command or load is due.
    fn next_at(&self) -> Option<Instant> {
        self.agenda.next_at().map(|at| self.context.clock.began + at)
    }

    fn begin_next(&mut self, state: &mut RunState) -> Option<TimelineEntry> {
        let due = self.agenda.pop()?;
        match due.planned {
            Planned::Fault(timed) => Some(self.inject(state, due, timed)),
            Planned::Step(step) => Some(self.run_step(state, due, step)),
            Planned::Load(index, load) => {
                self.start_load(due, index, load);
                None
            }
        }
    }

    fn inject(&mut self, state: &mut RunState, due: Due<'_>, timed: &TimedFault) -> TimelineEntry {
        let Context { client, clock, options, .. } = self.context;
        let (index, entry) = state.on_inject(clock.elapsed(), &timed.fault, timed.lasts);
        let seed = Seed::new(options.seed).child(&format!("fault {index}")).below(u32::MAX as usize);
        let heals_at = clock.began + timed.at + due.delay + timed.lasts.unwrap_or_default();

        let id = due.id;
        let result = inject::inject(client.clone(), timed.clone(), seed as u64);
        self.tasks.spawn(async move { Event::Injected { id, index, heals_at, result: result.await } });
        entry
    }

    fn run_step(&mut self, state: &mut RunState, due: Due<'_>, step: &Step) -> TimelineEntry {
        let Context { clock, scenario, .. } = self.context;
        let (index, entry) = state.on_step(clock.elapsed(), step);
        // The run waits for such a command, so the end of the run can't limit it.
        let limit = if due.is_awaited {
            TimeLimit::Fixed(step::TIMEOUT.max(scenario.duration.saturating_sub(step.at) + step::GRACE))
        } else {
            TimeLimit::AfterLoad(clock.clone())
        };

        let id = due.id;
        let result = self.context.commands().run_step(step.clone(), limit);
        self.tasks.spawn(async move { Event::StepEnded { id, index, result: result.await } });
        entry
    }

    fn start_load(&mut self, due: Due<'_>, index: usize, load: &Load) {
        let Context { client, clock, options, .. } = self.context;
        let schedule = Schedule {
            load: index,
            clock: clock.clone(),
            rate: load.rate,
            start: load.start + due.delay,
            end: load.end.map(|end| end + due.delay),
        };
        let clients = std::mem::take(&mut self.clients[index]);
        let random = Seed::new(options.seed).child(&format!("load {index}"));
        let api = (!load.expect.served_from.is_empty()).then(|| client.clone());

        let id = due.id;
        let sending = requests::send_all(clients, schedule, random, api, self.requests.clone());
        self.tasks.spawn(async move {
            sending.await;
            Event::LoadEnded(id)
        });
    }

    /// Applies a finished request. If it is one of the failures to explain, asks the cluster why it failed.
    fn on_request(&mut self, state: &mut RunState, request: Finished) {
        let Some(failed) = state.on_request(request) else { return };
        let Context { client, cluster, options, .. } = self.context;
        let apis = explain::record_holders(cluster, failed.request_id.as_deref());
        let explained = explain::explain(client.clone(), apis, failed.request_id.clone(), options.time_text);
        self.tasks.spawn(async move { Event::Explained(failed, explained.await) });
    }

    /// Applies the result of a task. An injected fault is healed at its time.
    fn apply(&mut self, state: &mut RunState, joined: Result<Event, JoinError>) -> Option<TimelineEntry> {
        // Tasks are never aborted, so an error is a panic. Ignoring it would leave later steps waiting for ever.
        let event = joined.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        let at = self.context.clock.elapsed();
        match event {
            Event::Injected { id, index, heals_at, result } => {
                match &result {
                    Ok(active) => {
                        let client = self.context.client.clone();
                        let healed =
                            inject::heal(client, active.id.clone(), active.active.then_some(heals_at));
                        self.tasks.spawn(async move { Event::Healed { id, index, result: healed.await } });
                    }
                    Err(_) => self.on_ended(id, at),
                }
                let accepted = result.as_ref().ok().and_then(|active| state.on_accepted(index, at, active));
                state.on_injected(index, at, result.map(|active| active.fault)).or(accepted)
            }
            Event::Healed { id, index, result } => {
                self.on_ended(id, at);
                state.on_healed(index, at, result)
            }
            Event::StepEnded { id, index, result } => {
                self.on_ended(id, at);
                state.on_step_ended(index, at, result)
            }
            Event::LoadEnded(id) => {
                self.on_ended(id, at);
                self.unfinished_loads -= 1;
                None
            }
            Event::Explained(request, explained) => {
                state.on_explained(at, request, explained);
                None
            }
        }
    }

    fn on_ended(&mut self, id: EntryId, at: Duration) {
        self.agenda.on_ended(id, at);
        self.context.clock.set_end(self.agenda.end());
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
