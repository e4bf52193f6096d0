//! The main loop of a run: sends the load, injects the faults and runs the commands at their times, and applies to the
//! state what all of them report.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use skein_model::Random as _;
use skein_model::random::Seed;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::client::Client;
use super::load::{self, Schedule};
use super::pace::Pace;
use super::state::RunState;
use super::traffic::{Explained, FailureRef, Finished};
use super::workload::WorkloadRun;
use super::{Context, RunProgress, explain, inject, observe, step};
use crate::fault::ActiveJson;
use crate::record::TimelineEntry;
use crate::scenario::{Step, TimedFault};

/// How long the nodes are observed after the load while they disagree, to find out when they agree again.
const LONGEST_DISAGREEMENT: Duration = Duration::from_secs(20);

/// The results of tasks, which change the state of the run.
enum Event {
    Injected(usize, Result<ActiveJson, String>),
    Healed(usize, Result<(), String>),
    StepEnded(usize, step::StepResult),
    Explained(FailureRef, Explained),
}

/// The next thing on the time line of the scenario.
enum Planned<'a> {
    Fault(&'a TimedFault),
    Step(&'a Step),
}

/// Carries out the scenario. Returns when the load, the faults and the commands are over, and the nodes agree
/// or had enough time to. `clients` has the clients of each load.
pub(super) async fn play(
    context: &Context<'_>,
    workloads: &mut [WorkloadRun<'_>],
    clients: Vec<Vec<Arc<Client>>>,
    state: &mut RunState,
    display: &mut dyn FnMut(RunProgress),
) {
    let began = context.began;
    let (_load_tasks, mut finished) = start_load(context, clients);
    let (observation_sender, mut observations) = mpsc::channel(4);
    let mut observers = JoinSet::new();
    let pace = Pace::of(context.cluster.nodes.len());
    observers.spawn(observe::observe(context.client.clone(), pace, began, observation_sender));

    let mut timeline = Timeline::new(context);
    let mut seconds = tokio::time::interval_at(began + Duration::from_secs(1), Duration::from_secs(1));
    let mut load_is_over = false;
    let operations = RefCell::new(Vec::new());
    let report = |took| operations.borrow_mut().push(took);
    let playing = workloads
        .iter_mut()
        .map(|workload| workload.play(began, context.scenario.duration, context.options.seed, &report));
    let mut playing = pin!(join_all(playing));
    let mut workloads_are_over = false;
    loop {
        let is_late = began.elapsed() > context.scenario.duration + LONGEST_DISAGREEMENT;
        // Loads that are commands may end early, and the app still gets its time to recover before the checks.
        let has_lasted = !context.scenario.loads.is_empty() || began.elapsed() >= context.scenario.duration;
        if has_lasted
            && load_is_over
            && workloads_are_over
            && timeline.is_over()
            && (is_late || !state.awaits_agreement())
        {
            return;
        }
        let entries: Vec<TimelineEntry> = tokio::select! {
            () = sleep_until(timeline.next_at()) => timeline.begin_next(state).into_iter().collect(),
            Some(observation) = observations.recv() => state.on_observation(observation),
            request = finished.recv(), if !load_is_over => {
                match request {
                    Some(request) => timeline.on_request(state, request),
                    None => load_is_over = true,
                }
                Vec::new()
            }
            _ = &mut playing, if !workloads_are_over => {
                workloads_are_over = true;
                Vec::new()
            }
            _ = seconds.tick(), if !load_is_over || !workloads_are_over => {
                operations.take().into_iter().for_each(|took| state.traffic.on_operation(took));
                let at = began.elapsed().as_secs();
                let traffic = state.traffic.take_recent();
                display(RunProgress::Second { at, traffic });
                Vec::new()
            }
            Some(Ok(event)) = timeline.tasks.join_next() => timeline.apply(state, event).into_iter().collect(),
            Some(Ok(event)) = timeline.explanations.join_next() => {
                timeline.apply(state, event).into_iter().collect()
            }
        };
        entries.into_iter().for_each(|entry| display(RunProgress::TimelineEntry(entry)));
    }
}

/// Runs the final checks, one after the other.
pub(super) async fn run_checks(
    context: &Context<'_>,
    state: &mut RunState,
    display: &mut dyn FnMut(RunProgress),
) {
    for check in &context.scenario.checks {
        let (index, entry) = state.on_step(context.began.elapsed(), check);
        display(RunProgress::TimelineEntry(entry));
        let result = context.commands().run_step(check.clone()).await;
        if let Some(entry) = state.on_step_ended(index, context.began.elapsed(), result) {
            display(RunProgress::TimelineEntry(entry));
        }
    }
}

/// Starts to send all loads. The receiver gets each request that has ended, and is closed after the last one.
fn start_load(
    context: &Context<'_>,
    clients: Vec<Vec<Arc<Client>>>,
) -> (JoinSet<()>, mpsc::Receiver<Finished>) {
    let (sender, finished) = mpsc::channel(1_024);
    let mut tasks = JoinSet::new();
    for (index, (load, clients)) in context.scenario.loads.iter().zip(clients).enumerate() {
        let end = load.end.unwrap_or(context.scenario.duration);
        let schedule =
            Schedule { load: index, began: context.began, rate: load.rate, start: load.start, end };
        let random = Seed::new(context.options.seed).child(&format!("load {index}"));
        let api = (!load.expect.served_from.is_empty()).then(|| context.client.clone());
        tasks.spawn(load::send_all(clients, schedule, random, api, sender.clone()));
    }
    (tasks, finished)
}

/// The faults and commands that are to come, and the tasks of those that have begun.
struct Timeline<'a> {
    context: &'a Context<'a>,
    /// The next one is the last element.
    plan: Vec<(Duration, Planned<'a>)>,
    /// The faults that have begun, by their index in the record.
    injected: Vec<&'a TimedFault>,
    tasks: JoinSet<Event>,
    explanations: JoinSet<Event>,
}

impl<'a> Timeline<'a> {
    fn new(context: &'a Context<'a>) -> Self {
        let faults = context.scenario.faults.iter().map(|fault| (fault.at, Planned::Fault(fault)));
        let steps = context.scenario.steps.iter().map(|step| (step.at, Planned::Step(step)));
        let mut plan: Vec<(Duration, Planned<'a>)> = faults.chain(steps).collect();
        plan.sort_by_key(|(at, _)| Reverse(*at));
        Self { context, plan, injected: Vec::new(), tasks: JoinSet::new(), explanations: JoinSet::new() }
    }

    /// Whether nothing is to come, and all tasks have ended.
    fn is_over(&self) -> bool {
        self.plan.is_empty() && self.tasks.is_empty() && self.explanations.is_empty()
    }

    /// When the next fault or command is due.
    fn next_at(&self) -> Option<Instant> {
        self.plan.last().map(|(at, _)| self.context.began + *at)
    }

    /// Injects the next fault, or runs the next command.
    fn begin_next(&mut self, state: &mut RunState) -> Option<TimelineEntry> {
        let (_, planned) = self.plan.pop()?;
        let at = self.context.began.elapsed();
        let client = self.context.client.clone();
        match planned {
            Planned::Fault(timed) => {
                let (index, entry) = state.on_inject(at, &timed.fault, timed.lasts);
                self.injected.push(timed);
                let seed = Seed::new(self.context.options.seed)
                    .child(&format!("fault {index}"))
                    .below(u32::MAX as usize);
                let result = inject::inject(client, timed.clone(), seed as u64);
                self.tasks.spawn(async move { Event::Injected(index, result.await) });
                Some(entry)
            }
            Planned::Step(step) => {
                let (index, entry) = state.on_step(at, step);
                let result = self.context.commands().run_step(step.clone());
                self.tasks.spawn(async move { Event::StepEnded(index, result.await) });
                Some(entry)
            }
        }
    }

    /// Applies a finished request. If it is one of the failures to explain, asks the cluster why it failed.
    fn on_request(&mut self, state: &mut RunState, request: Finished) {
        let Some(failed) = state.on_request(request) else { return };
        let Context { client, cluster, options, .. } = self.context;
        let apis = explain::record_holders(cluster, failed.request_id.as_deref());
        let explained = explain::explain(client.clone(), apis, failed.request_id.clone(), options.time_text);
        self.explanations.spawn(async move { Event::Explained(failed, explained.await) });
    }

    /// Applies the result of a task. An injected fault is healed at its time.
    fn apply(&mut self, state: &mut RunState, event: Event) -> Option<TimelineEntry> {
        let at = self.context.began.elapsed();
        match event {
            Event::Injected(index, result) => {
                if let (Ok(active), Some(timed)) = (&result, self.injected.get(index)) {
                    let client = self.context.client.clone();
                    let heals_at = self.context.began + timed.at + timed.lasts.unwrap_or_default();
                    let healed = inject::heal(client, active.id.clone(), active.active.then_some(heals_at));
                    self.tasks.spawn(async move { Event::Healed(index, healed.await) });
                }
                let accepted = result.as_ref().ok().and_then(|active| state.on_accepted(index, at, active));
                state.on_injected(index, at, result.map(|active| active.fault)).or(accepted)
            }
            Event::Healed(index, result) => state.on_healed(index, at, result),
            Event::StepEnded(index, result) => state.on_step_ended(index, at, result),
            Event::Explained(request, explained) => {
                state.on_explained(at, request, explained);
                None
            }
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
