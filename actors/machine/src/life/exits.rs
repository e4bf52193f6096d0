//! Handles the end of a run, and a start that failed: the Machine starts again, is stopped, or is destroyed.

use std::time::Instant;

use serde_json::json;
use skein_model::machine::{MachineState as S, RestartPolicy};

use super::effect::Effect;
use super::exit_event::{ExitContext, describe, exit_event};
use super::input::{Desired, Source};
use super::lifecycle::Lifecycle;
use super::phase::{AfterRun, Phase};
use super::settings::Settings;
use crate::restart;
use crate::restart::{Decision, Exit, SIGKILL};

impl Lifecycle {
    /// The process could not be started.
    pub(super) fn on_launch_failed(&mut self, run: u64, error: String, out: &mut Vec<Effect>) {
        if self.run != Some(run) {
            return;
        }
        self.run = None;
        let was_stopping = self.phase.is_ending();
        self.phase = Phase::NoRun;
        let request = Some(json!({ "error": error }));
        self.error = Some(error);
        if was_stopping {
            return self.apply_after_run(None, out);
        }
        self.desired = Desired::Stopped;
        let to = if self.has_started { S::Failed } else { S::LaunchFailed };
        self.change_state(to, "start", Source::Node, request, out);
        if self.settings.auto_destroy {
            self.destroy_stopped(out);
        }
    }

    /// The process has ended. `exit` is `None` if it was lost ([`super::Input::Lost`]); `reason` is from its
    /// standard error.
    pub(super) fn on_ended(
        &mut self,
        now: Instant,
        run: u64,
        exit: Option<Exit>,
        reason: &str,
        out: &mut Vec<Effect>,
    ) {
        if self.run != Some(run) {
            return;
        }
        self.run = None;
        let phase = std::mem::replace(&mut self.phase, Phase::NoRun);
        let requested_stop = phase.is_ending();
        let event = |restarting, restarts| {
            Some(exit_event(exit, reason, ExitContext { requested_stop, restarting, restarts }))
        };
        if requested_stop {
            let is_restarting = self.after_run == AfterRun::Start;
            return self.apply_after_run(event(is_restarting, self.history.restarts(now)), out);
        }
        if matches!(phase, Phase::DrainingToSuspend { .. } | Phase::Suspending { .. } | Phase::Suspended) {
            self.error = Some(format!("it ended while it was suspended: {}", describe(exit, reason)));
            // The restart policy does not apply, but a start that was asked for in the meantime does.
            if phase == (Phase::Suspending { then_resume: true }) {
                return self.launch("start", Source::Node, out);
            }
            return self.stay_stopped(event(false, self.history.restarts(now)), out);
        }
        if phase == Phase::Resuming {
            // The start goes on with a new process.
            return self.begin_run(out);
        }
        // A lost machine-init counts as a failure of the process.
        let exit_or_failure = exit.unwrap_or(Exit::Signal(SIGKILL));
        let Settings { policy, max_retries, .. } = self.settings;
        let decision = if self.settings.auto_destroy && policy == RestartPolicy::No {
            Decision::Stay
        } else {
            restart::on_exit(now, &mut self.history, policy, max_retries, exit_or_failure)
        };
        self.error = (!exit_or_failure.is_success()).then(|| describe(exit, reason));
        let restarts = self.history.restarts(now);
        match decision {
            Decision::Restart { after } => {
                self.phase = Phase::Backoff(now + after);
                self.after_run = AfterRun::Start;
                self.change_state(S::Restarting, "exit", Source::Node, event(true, restarts), out);
            }
            Decision::Stay => self.stay_stopped(event(false, restarts), out),
            Decision::GiveUp => {
                let why = describe(exit, reason);
                self.error = Some(format!("it was restarted {max_retries} times within 5 minutes; {why}"));
                self.stay_stopped(event(false, restarts), out);
            }
        }
    }

    /// Stops a Machine whose process has ended by itself.
    fn stay_stopped(&mut self, exit: Option<serde_json::Value>, out: &mut Vec<Effect>) {
        self.desired = Desired::Stopped;
        self.change_state(S::Stopped, "exit", Source::Node, exit, out);
        if self.settings.auto_destroy {
            self.destroy_stopped(out);
        }
    }
}
