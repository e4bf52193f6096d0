//! Applies what a run reports: events of its process, whether it listens, and the results of its checks.

use ractor::ActorRef;

use crate::actor::live_machine::LiveMachine;
use crate::checks::check::{CheckReport, Status};
use crate::life::Input;
use crate::processes::out_of_memory;
use crate::processes::supervise::ProcessEvent;
use crate::run::Run;
use crate::state::message::Message;

impl LiveMachine {
    pub(super) fn on_process_event(&mut self, myself: &ActorRef<Message>, number: u64, event: ProcessEvent) {
        let input = match event {
            ProcessEvent::Suspended | ProcessEvent::SuspendFailed if self.pauses.is_pending() => {
                let is_paused = event == ProcessEvent::Suspended;
                return self.pauses.answer(is_paused, self.run.as_ref(), myself);
            }
            ProcessEvent::Running => {
                if let Some(run) = self.run(number) {
                    run.resume_checks();
                    self.pending_events
                        .on_process(skein_events::now_us())
                        .into_iter()
                        .for_each(skein_events::emit);
                }
                Input::ProcessStarted(number)
            }
            ProcessEvent::Suspended => Input::Suspended(number),
            ProcessEvent::SuspendFailed => Input::SuspendFailed(number),
            ProcessEvent::LaunchFailed(error) => Input::LaunchFailed(number, error),
            ProcessEvent::Ended(exit, reason) => {
                let run = self.run(number);
                let kills_at_start = run.and_then(|run| run.kills_at_start);
                let context = run.and_then(|run| run.context.as_deref());
                let reason = match context.filter(|_| !reason.is_empty()) {
                    Some(context) => format!("{reason} ({context})"),
                    None => reason,
                };
                let exit = out_of_memory::classify(exit, kills_at_start, out_of_memory::kill_count());
                Input::Ended(number, exit, reason)
            }
            ProcessEvent::Lost(error) => {
                tracing::warn!(machine = %self.stored.id, error, "the process of a Machine was lost");
                Input::Lost(number)
            }
        };
        let has_ended = matches!(input, Input::LaunchFailed(..) | Input::Ended(..) | Input::Lost(_));
        if has_ended && let Some(mut run) = self.run.take_if(|run| run.number == number) {
            run.mark_health(false);
            self.stored.adopt = None;
            self.pauses.answer(true, None, myself);
        }
        self.feed_event(myself, input);
    }

    /// The process accepts connections, or did not in time.
    pub(super) fn on_listening(
        &mut self,
        myself: &ActorRef<Message>,
        number: u64,
        outcome: Result<(), String>,
    ) {
        let Some(run) = self.run(number) else { return };
        run.set_open();
        if let Err(error) = &outcome {
            self.pending_events
                .on_not_listening(error, skein_events::now_us())
                .into_iter()
                .for_each(skein_events::emit);
            // The time of a start that failed is not measured.
            self.measured_start = None;
        }
        self.feed_event(myself, Input::ListenResult(number, outcome));
        self.update_health(myself);
        self.publish();
    }

    pub(super) fn on_check_changed(
        &mut self,
        myself: &ActorRef<Message>,
        number: u64,
        index: usize,
        report: CheckReport,
    ) {
        let Some(run) = self.run.as_mut().filter(|run| run.number == number) else { return };
        let was_healthy = run.is_healthy();
        let failure = (report.status == Status::Critical).then_some(report.output.as_str());
        if let Some((name, before)) = run.check(index)
            && (before == Status::Critical) != failure.is_some()
        {
            skein_events::emit(self.pending_events.on_check(name, failure, skein_events::now_us()));
        }
        run.set_check(index, report);
        if run.is_healthy() != was_healthy {
            tracing::info!(machine = %self.stored.id, healthy = !was_healthy, "a Machine's health changed");
        }
        self.update_health(myself);
        self.publish();
    }

    /// Updates the published health. Returns whether it has changed.
    pub(super) fn update_health(&mut self, myself: &ActorRef<Message>) -> bool {
        let has_changed = self.run.as_mut().is_some_and(Run::update_published_health);
        self.set_timer(myself);
        has_changed
    }

    /// A write to the store has ended.
    pub(super) fn on_saved(&mut self, myself: &ActorRef<Message>, result: Result<(), String>) {
        if let Err(error) = &result
            && !self.saver.has_failed()
        {
            tracing::error!(machine = %self.stored.id, error, "a Machine could not be stored");
        }
        if self.saver.finish_write(result) {
            myself.stop(None);
        }
        let tasks = self.saver.take_startable();
        self.spawn_all(tasks);
    }
}
