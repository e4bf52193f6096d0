//! The state machine: its state, the inputs, and starts.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use skein_model::machine::MachineState as S;

use super::effect::{Effect, Refusal, StateChange};
use super::input::{Desired, Input, Source, StopOptions};
use super::phase::{AfterRun, Phase};
use super::settings::Settings;
use super::transition::is_allowed;
use crate::restart::History;

/// The time between SIGTERM and SIGKILL.
pub const TERM_WAIT: Duration = Duration::from_secs(1);
pub const SIGTERM: i32 = 15;

/// The state machine of one Machine.
#[derive(Debug, Clone)]
pub struct Lifecycle {
    pub(super) state: S,
    pub(super) desired: Desired,
    pub(super) settings: Settings,
    pub(super) phase: Phase,
    pub(super) after_run: AfterRun,
    /// The number of the present run.
    pub(super) run: Option<u64>,
    pub(super) last_run: u64,
    /// Whether a process has ever started. A start that fails leads to `failed` then, and to `launch_failed`
    /// before.
    pub(super) has_started: bool,
    /// Whether the node shuts down.
    pub(super) is_closing: bool,
    pub(super) history: History,
    pub(super) error: Option<String>,
}

impl Lifecycle {
    pub fn created(settings: Settings, desired: Desired) -> Self {
        Self::at(S::Created, settings, desired)
    }

    /// A Machine that the node has read from its store. It has no process, and is in a state that it does not
    /// leave by itself.
    pub fn restored(state: S, settings: Settings, desired: Desired) -> Self {
        // A Machine stays suspended only if its process is adopted, which the next input decides.
        let state = if desired == Desired::Suspended { S::Suspended } else { state };
        let is_settled = matches!(state, S::Created | S::Failed | S::LaunchFailed | S::Suspended);
        let has_started = state != S::Created && state != S::LaunchFailed;
        Self { has_started, ..Self::at(if is_settled { state } else { S::Stopped }, settings, desired) }
    }

    fn at(state: S, settings: Settings, desired: Desired) -> Self {
        Self {
            state,
            desired,
            settings,
            phase: Phase::NoRun,
            after_run: AfterRun::Stop,
            run: None,
            last_run: 0,
            has_started: false,
            is_closing: false,
            history: History::default(),
            error: None,
        }
    }

    /// The state that the API shows.
    pub fn state(&self) -> S {
        self.state
    }

    /// The state that the Machine has to reach.
    pub fn desired(&self) -> Desired {
        self.desired
    }

    /// The last error; `None` once the Machine runs again.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Whether the present run is being stopped.
    pub fn is_stopping(&self) -> bool {
        self.run.is_some() && self.phase.is_ending()
    }

    /// Whether the processes are suspended, or were ordered to be.
    pub fn is_suspended(&self) -> bool {
        matches!(self.phase, Phase::Suspending { .. } | Phase::Suspended)
    }

    /// Whether there is no run, and none starts without another input.
    pub fn is_at_rest(&self) -> bool {
        self.run.is_none() && self.phase == Phase::NoRun
    }

    /// When [`Input::Tick`] is due.
    pub fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::NoRun
            | Phase::Running
            | Phase::Suspending { .. }
            | Phase::Suspended
            | Phase::Resuming
            | Phase::Killed => None,
            Phase::Backoff(until)
            | Phase::DrainingToSuspend { until }
            | Phase::Draining { until, .. }
            | Phase::Signalled { until }
            | Phase::Terminated { until } => Some(until),
        }
    }

    /// Applies an input, and returns what has to be done, in order.
    ///
    /// # Errors
    /// [`Refusal`] if the state does not allow a call. Nothing has changed then.
    pub fn handle(&mut self, now: Instant, input: Input) -> Result<Vec<Effect>, Refusal> {
        let mut effects = Vec::new();
        let out = &mut effects;
        match input {
            Input::Start(source) => self.start(source, out)?,
            Input::Stop(source, options) => self.stop(now, source, options, out)?,
            Input::Restart(options) => self.restart(now, options, out)?,
            Input::Suspend(source) => self.suspend(now, source, out)?,
            Input::Reclaim => self.reclaim(out),
            Input::FinishStop => self.finish_stop(now, out),
            Input::Update { settings, launch, drain } => self.update(now, settings, launch, drain, out)?,
            Input::Destroy { force } => self.destroy(now, force, out)?,
            Input::Signal(signal) => {
                // A suspended process would get the signal only after its resumption, which may be much
                // later.
                let Some(run) = self.run.filter(|_| !self.is_suspended()) else {
                    return Err(self.refusal("signal"));
                };
                out.push(Effect::Signal { run, signal });
            }
            Input::NodeShutdown => self.close(now, out),
            Input::Tick => self.tick(now, out),
            Input::Idle(run) if self.run == Some(run) => self.on_idle(now, out),
            Input::ProcessStarted(run) if self.run == Some(run) => self.on_up(out),
            Input::Suspended(run) if self.run == Some(run) => self.on_suspended(out),
            Input::SuspendFailed(run) if self.run == Some(run) => self.on_not_suspended(now, out),
            Input::ListenResult(run, outcome) if self.run == Some(run) => self.on_listens(outcome, out),
            // Late messages of a run that has ended.
            Input::Idle(_)
            | Input::ProcessStarted(_)
            | Input::ListenResult(..)
            | Input::Suspended(_)
            | Input::SuspendFailed(_) => {}
            // machine-init can't refuse a process that runs already, so this run counts as lost.
            Input::LaunchFailed(run, _)
                if matches!(self.state, S::Started | S::Suspending | S::Suspended) =>
            {
                self.on_ended(now, run, None, "", out)
            }
            Input::LaunchFailed(run, error) => self.on_launch_failed(run, error, out),
            Input::Ended(run, exit, reason) => self.on_ended(now, run, Some(exit), &reason, out),
            Input::Lost(run) => self.on_ended(now, run, None, "", out),
        }
        Ok(effects)
    }

    /// Goes on after a deadline.
    fn tick(&mut self, now: Instant, out: &mut Vec<Effect>) {
        if self.deadline().is_none_or(|at| now < at) {
            return;
        }
        match self.phase {
            Phase::NoRun
            | Phase::Running
            | Phase::Suspending { .. }
            | Phase::Suspended
            | Phase::Resuming
            | Phase::Killed => {}
            Phase::DrainingToSuspend { .. } => self.order_suspension(out),
            Phase::Backoff(_) => self.launch("start", Source::Node, out),
            Phase::Draining { signal, timeout, .. } => self.signal(now, signal, timeout, out),
            Phase::Signalled { .. } => self.terminate(now, out),
            Phase::Terminated { .. } => self.kill(out),
        }
    }

    /// Goes on before the deadline, because no request is in flight.
    fn on_idle(&mut self, now: Instant, out: &mut Vec<Effect>) {
        if let Phase::Draining { signal, timeout, .. } = self.phase {
            self.signal(now, signal, timeout, out);
        } else if matches!(self.phase, Phase::DrainingToSuspend { .. }) {
            self.order_suspension(out);
        }
    }

    /// Changes the state, which adds an event.
    pub(super) fn change_state(
        &mut self,
        to: S,
        kind: &'static str,
        source: Source,
        request: Option<Value>,
        out: &mut Vec<Effect>,
    ) {
        debug_assert!(is_allowed(self.state, to), "{} -> {to}", self.state);
        self.state = to;
        out.push(Effect::Changed(StateChange { kind, state: to, source, request }));
    }

    pub(super) fn launch(&mut self, kind: &'static str, source: Source, out: &mut Vec<Effect>) {
        self.change_state(S::Starting, kind, source, None, out);
        self.begin_run(out);
    }

    pub(super) fn begin_run(&mut self, out: &mut Vec<Effect>) {
        self.last_run += 1;
        self.run = Some(self.last_run);
        self.phase = Phase::Running;
        self.after_run = AfterRun::Stop;
        out.push(Effect::Launch { run: self.last_run });
    }

    pub(super) fn refusal(&self, verb: &str) -> Refusal {
        Refusal(format!("unable to {verb} machine from current state: '{}'", self.state))
    }

    fn start(&mut self, source: Source, out: &mut Vec<Effect>) -> Result<(), Refusal> {
        if self.is_closing {
            return Err(Refusal("the node is shutting down, refusing to start".into()));
        }
        #[allow(clippy::wildcard_enum_match_arm, reason = "the other states are final, or do not exist here")]
        match self.state {
            S::Created | S::Stopped | S::Failed | S::LaunchFailed => {
                self.desired = Desired::Started;
                if source != Source::Node {
                    self.history = History::default();
                }
                let kind = if self.state == S::Created { "launch" } else { "start" };
                self.launch(kind, source, out);
            }
            S::Starting | S::Started => {}
            S::Suspending | S::Suspended => {
                self.desired = Desired::Started;
                self.resume(source, out);
            }
            S::Restarting | S::Updating => {
                self.desired = Desired::Started;
                if self.phase != Phase::NoRun {
                    self.after_run = AfterRun::Start;
                }
            }
            _ => return Err(self.refusal("start")),
        }
        Ok(())
    }

    /// The process runs.
    pub(super) fn on_up(&mut self, out: &mut Vec<Effect>) {
        if matches!(self.phase, Phase::Running | Phase::Resuming) && self.state == S::Starting {
            self.phase = Phase::Running;
            self.has_started = true;
            self.error = None;
            self.change_state(S::Started, "start", Source::Node, None, out);
        }
    }

    /// The process accepts connections, or did not in time. The latter adds an event, and does not change the
    /// state: the process may do other work.
    fn on_listens(&mut self, outcome: Result<(), String>, out: &mut Vec<Effect>) {
        if self.phase.is_ending() {
            return;
        }
        self.error = outcome.err();
        if let Some(error) = &self.error {
            let request = Some(json!({ "error": error }));
            let kind = "unreachable";
            let source = Source::Node;
            out.push(Effect::Changed(StateChange { kind, state: self.state, source, request }));
        }
    }

    fn restart(&mut self, now: Instant, options: StopOptions, out: &mut Vec<Effect>) -> Result<(), Refusal> {
        #[allow(clippy::wildcard_enum_match_arm, reason = "there is no process to stop in the other states")]
        match self.state {
            S::Starting | S::Started | S::Suspending | S::Suspended | S::Restarting | S::Updating
                if !self.is_closing =>
            {
                self.desired = Desired::Started;
                self.history = History::default();
                self.end_run(now, S::Restarting, "restart", Source::User, AfterRun::Start, options, out);
                Ok(())
            }
            _ => self.start(Source::User, out),
        }
    }

    fn update(
        &mut self,
        now: Instant,
        settings: Settings,
        launch: bool,
        drain: Option<Duration>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        if self.is_closing {
            return Err(Refusal("the node is shutting down, refusing to update".into()));
        }
        let (desired, after) =
            if launch { (Desired::Started, AfterRun::Start) } else { (Desired::Stopped, AfterRun::Stop) };
        #[allow(clippy::wildcard_enum_match_arm, reason = "the other states are final, or do not exist here")]
        match self.state {
            S::Created | S::Stopped | S::Failed | S::LaunchFailed => {
                self.settings = settings;
                self.desired = desired;
                self.history = History::default();
                if launch {
                    self.launch("update", Source::User, out);
                }
            }
            S::Starting | S::Started | S::Suspending | S::Suspended | S::Restarting | S::Updating => {
                self.desired = desired;
                self.history = History::default();
                // The running process is stopped with the settings of its own configuration.
                let options = StopOptions { drain, ..StopOptions::default() };
                self.end_run(now, S::Updating, "update", Source::User, after, options, out);
                self.settings = settings;
            }
            _ => return Err(self.refusal("update")),
        }
        Ok(())
    }
}
