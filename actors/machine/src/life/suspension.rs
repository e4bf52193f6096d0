//! Suspends and resumes the processes of a run. It stays the same run.

use std::time::Instant;

use skein_model::machine::MachineState as S;

use super::effect::{Effect, Refusal};
use super::input::{Desired, Source, StopOptions};
use super::lifecycle::Lifecycle;
use super::phase::{AfterRun, Phase};

impl Lifecycle {
    /// Begins a suspension. Requests in flight may end first, within the kill timeout.
    pub(super) fn suspend(
        &mut self,
        now: Instant,
        source: Source,
        out: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        if self.is_closing {
            return Err(Refusal("the node is shutting down, refusing to suspend".into()));
        }
        match (self.state, self.run) {
            (S::Started, Some(run)) => {
                self.phase = Phase::DrainingToSuspend { until: now + self.settings.kill_timeout };
                self.change_state(S::Suspending, "suspend", source, None, out);
                out.push(Effect::AwaitIdle { run });
            }
            (S::Suspending, _) => {
                if let Phase::Suspending { then_resume } = &mut self.phase {
                    *then_resume = false;
                }
            }
            (S::Suspended, _) => {}
            _ => return Err(self.refusal("suspend")),
        }
        self.desired = Desired::Suspended;
        Ok(())
    }

    /// Adopts the suspended process that an earlier process of the node left, if it is still there.
    pub(super) fn reclaim(&mut self, out: &mut Vec<Effect>) {
        if self.state == S::Suspended && self.run.is_none() {
            self.last_run += 1;
            self.run = Some(self.last_run);
            self.phase = Phase::Suspended;
            out.push(Effect::Reclaim { run: self.last_run });
        }
    }

    pub(super) fn order_suspension(&mut self, out: &mut Vec<Effect>) {
        let Some(run) = self.run else { return };
        self.phase = Phase::Suspending { then_resume: false };
        out.push(Effect::Suspend { run });
    }

    pub(super) fn on_suspended(&mut self, out: &mut Vec<Effect>) {
        let Phase::Suspending { then_resume } = self.phase else { return };
        self.phase = Phase::Suspended;
        self.change_state(S::Suspended, "suspend", Source::Node, None, out);
        if then_resume {
            self.resume(Source::Node, out);
        }
    }

    /// Some process could not be suspended. The Machine is stopped instead, as on Fly.io.
    pub(super) fn on_not_suspended(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let Phase::Suspending { then_resume } = self.phase else { return };
        self.phase = Phase::Running;
        if then_resume {
            self.change_state(S::Starting, "start", Source::Node, None, out);
            return self.on_up(out);
        }
        self.desired = Desired::Stopped;
        self.error = Some("its processes could not be suspended, so it was stopped; see its log".into());
        self.end_run(now, S::Stopping, "stop", Source::Node, AfterRun::Stop, StopOptions::default(), out);
    }

    /// Starts a Machine that is suspended, or is being suspended.
    pub(super) fn resume(&mut self, source: Source, out: &mut Vec<Effect>) {
        if let Phase::Suspending { then_resume } = &mut self.phase {
            *then_resume = true;
            return;
        }
        let was_suspended = self.phase == Phase::Suspended;
        self.phase = Phase::Resuming;
        self.change_state(S::Starting, "start", source, None, out);
        match self.run {
            Some(run) if was_suspended => out.push(Effect::Resume { run }),
            // The suspension was not ordered yet, so the process still runs.
            _ => self.on_up(out),
        }
    }
}
