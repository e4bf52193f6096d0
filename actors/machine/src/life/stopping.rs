//! Stops a run: requests in flight get time to end, then the process gets its signal, then SIGTERM, then
//! SIGKILL.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use skein_model::machine::MachineState as S;

use super::effect::{Effect, Refusal, StateChange};
use super::input::{Desired, Source, StopOptions};
use super::lifecycle::{Lifecycle, SIGTERM, TERM_WAIT};
use super::phase::{AfterRun, Phase};
use crate::restart::SIGKILL;

impl Lifecycle {
    pub(super) fn stop(
        &mut self,
        now: Instant,
        source: Source,
        options: StopOptions,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        #[allow(clippy::wildcard_enum_match_arm, reason = "the other states are final, or do not exist here")]
        match self.state {
            S::Created | S::Stopped | S::Failed | S::LaunchFailed => self.desired = Desired::Stopped,
            S::Stopping => {
                self.desired = Desired::Stopped;
                self.after_run = AfterRun::Stop;
                self.kill_if_forced(options, out);
            }
            S::Starting | S::Started | S::Suspending | S::Suspended | S::Restarting | S::Updating => {
                self.desired = Desired::Stopped;
                self.end_run(now, S::Stopping, "stop", source, AfterRun::Stop, options, out);
            }
            _ => return Err(self.refusal("stop")),
        }
        Ok(())
    }

    pub(super) fn destroy(
        &mut self,
        now: Instant,
        force: bool,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        if matches!(self.state, S::Destroying | S::Destroyed) {
            return Ok(());
        }
        if self.run.is_some() && self.state != S::Suspended && !force {
            return Err(Refusal(format!(
                "unable to destroy machine, not currently stopped or suspended: '{}'; stop it first or use force",
                self.state
            )));
        }
        self.desired = Desired::Destroyed;
        let options = StopOptions { force: true, ..StopOptions::default() };
        self.end_run(now, S::Destroying, "destroy", Source::User, AfterRun::Destroy, options, out);
        Ok(())
    }

    /// Stops the process that an earlier process of the node left. The sequence begins again, because it is not known
    /// whether the process got its signal.
    pub(super) fn finish_stop(&mut self, now: Instant, out: &mut Vec<Effect>) {
        if self.state != S::Stopped || self.run.is_some() {
            return;
        }
        self.last_run += 1;
        let run = self.last_run;
        // The Machine was restored as stopped, and returns to the state that it had.
        self.run = Some(run);
        self.state = S::Stopping;
        let change = StateChange { kind: "stop", state: self.state, source: Source::Node, request: None };
        out.extend([Effect::Changed(change), Effect::Reclaim { run }, Effect::Resume { run }]);
        self.signal(now, self.settings.kill_signal, self.settings.kill_timeout, out);
    }

    /// Stops the run because the node shuts down. The desired state stays, so that the Machine starts again
    /// with the node.
    pub(super) fn close(&mut self, now: Instant, out: &mut Vec<Effect>) {
        self.is_closing = true;
        if self.run.is_none() {
            if matches!(self.phase, Phase::Backoff(_)) {
                self.phase = Phase::NoRun;
                self.change_state(S::Stopped, "stop", Source::Node, None, out);
            }
            return;
        }
        if matches!(self.state, S::Stopping | S::Destroying) {
            return;
        }
        self.end_run(now, S::Stopping, "stop", Source::Node, AfterRun::Stop, StopOptions::default(), out);
    }

    /// Stops the run, if there is one. The Machine is in `state` until the run has ended.
    #[allow(clippy::too_many_arguments, reason = "each is one fact of the stop sequence")]
    pub(super) fn end_run(
        &mut self,
        now: Instant,
        state: S,
        kind: &'static str,
        source: Source,
        after_run: AfterRun,
        options: StopOptions,
        out: &mut Vec<Effect>,
    ) {
        self.after_run = after_run;
        if self.state != state {
            let request = (StopOptions { drain: None, ..options } != StopOptions::default()).then(|| {
                let timeout_ms = options.timeout.map(|timeout| timeout.as_millis() as u64);
                json!({"signal": options.signal, "timeout_ms": timeout_ms, "force": options.force})
            });
            self.change_state(state, kind, source, request, out);
        }
        let Some(run) = self.run else {
            self.phase = Phase::NoRun;
            return self.apply_after_run(None, out);
        };
        if self.phase.is_ending() {
            return self.kill_if_forced(options, out);
        }
        let signal = options.signal.unwrap_or(self.settings.kill_signal);
        let timeout = options.timeout.unwrap_or(self.settings.kill_timeout);
        if options.force || signal == SIGKILL {
            return self.kill(out);
        }
        if self.is_suspended() {
            // A suspended process would not get the signal.
            out.push(Effect::Resume { run });
        }
        let drain = options.drain.unwrap_or_default().max(timeout);
        self.phase = Phase::Draining { until: now + drain, signal, timeout };
        if drain.is_zero() {
            self.signal(now, signal, timeout, out);
        } else {
            out.push(Effect::AwaitIdle { run });
        }
    }

    fn kill_if_forced(&mut self, options: StopOptions, out: &mut Vec<Effect>) {
        if options.force && self.phase != Phase::Killed {
            self.kill(out);
        }
    }

    pub(super) fn signal(&mut self, now: Instant, signal: i32, timeout: Duration, out: &mut Vec<Effect>) {
        let Some(run) = self.run else { return };
        self.phase = Phase::Signalled { until: now + timeout };
        out.push(Effect::Signal { run, signal });
    }

    /// Sends SIGTERM, because the process did not end after its own signal.
    pub(super) fn terminate(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let Some(run) = self.run else { return };
        self.phase = Phase::Terminated { until: now + TERM_WAIT };
        out.push(Effect::Signal { run, signal: SIGTERM });
    }

    pub(super) fn kill(&mut self, out: &mut Vec<Effect>) {
        let Some(run) = self.run else { return };
        self.phase = Phase::Killed;
        out.push(Effect::Kill { run });
    }

    /// The run that was being stopped has ended, or there was none. `exit` describes the exit of its process,
    /// if there was one.
    pub(super) fn apply_after_run(&mut self, exit: Option<Value>, out: &mut Vec<Effect>) {
        let kind = if exit.is_some() { "exit" } else { "stop" };
        match self.after_run {
            AfterRun::Start if !self.is_closing => {
                self.launch(if exit.is_some() { "exit" } else { "start" }, Source::Node, out);
                if let Some(Effect::Changed(change)) = out.iter_mut().rev().find(|effect| effect.is_change())
                {
                    change.request = exit;
                }
            }
            AfterRun::Start | AfterRun::Stop => {
                self.change_state(S::Stopped, kind, Source::Node, exit, out);
                if self.settings.auto_destroy && self.desired == Desired::Stopped {
                    self.destroy_stopped(out);
                }
            }
            AfterRun::Destroy => {
                self.change_state(S::Destroyed, kind, Source::Node, exit, out);
                out.push(Effect::Forget);
            }
        }
    }

    /// Destroys a Machine without a process, as `auto_destroy` asks for.
    pub(super) fn destroy_stopped(&mut self, out: &mut Vec<Effect>) {
        self.desired = Desired::Destroyed;
        self.change_state(S::Destroying, "destroy", Source::Node, None, out);
        self.change_state(S::Destroyed, "destroy", Source::Node, None, out);
        out.push(Effect::Forget);
    }
}
