//! Pauses the processes of a Machine while the files of its volumes are copied. The Machine stays `started`,
//! and connections to it wait.

use ractor::ActorRef;
use skein_model::machine::MachineState;
use tokio_util::sync::CancellationToken;

use crate::error::MachineError;
use crate::run::Run;
use crate::state::message::{Message, Pause, PauseReply};

/// The pauses of a Machine, of which there is one at a time.
#[derive(Default)]
pub(super) struct Pauses {
    last: u64,
    current: Option<CurrentPause>,
}

impl Drop for Pauses {
    /// The next actor of the Machine knows nothing of the pause, and starts or resumes the processes.
    fn drop(&mut self) {
        if let Some(pause) = &self.current {
            pause.resumed.cancel();
        }
    }
}

struct CurrentPause {
    /// Cancelled when the pause ends early.
    resumed: CancellationToken,
    /// Answered once no process runs, or once the processes could not be suspended.
    reply: Option<PauseReply>,
}

impl Pauses {
    /// Begins a pause of a Machine that is in `state`.
    pub(super) fn begin(
        &mut self,
        reply: PauseReply,
        state: MachineState,
        run: Option<&Run>,
        myself: &ActorRef<Message>,
    ) {
        let refusal = if self.current.is_some() {
            Some("the volumes of the machine are being copied already".to_owned())
        } else if state == MachineState::Started || state == MachineState::Suspended || run.is_none() {
            None
        } else {
            Some(format!("machine is {state}; its volumes can be copied when it is started or stopped"))
        };
        if let Some(text) = refusal {
            // Fails if the caller has given up.
            return drop(reply.send(Err(MachineError::Precondition(text))));
        }
        self.last += 1;
        self.current = Some(CurrentPause { resumed: CancellationToken::new(), reply: Some(reply) });
        let is_running = state == MachineState::Started && run.is_some_and(Run::suspend);
        if !is_running {
            self.answer(true, run, myself);
        }
    }

    /// Whether the next answer of machine-init to an order to suspend belongs to a pause.
    pub(super) fn is_pending(&self) -> bool {
        self.current.as_ref().is_some_and(|pause| pause.reply.is_some())
    }

    /// Answers the request for the pause, unless that was done before. `is_paused` says whether no process
    /// runs.
    pub(super) fn answer(&mut self, is_paused: bool, run: Option<&Run>, myself: &ActorRef<Message>) {
        let Some(pause) = &mut self.current else { return };
        let Some(reply) = pause.reply.take() else { return };
        let answer = if is_paused {
            Ok(Pause { resumed: pause.resumed.clone(), number: self.last, machine: myself.clone() })
        } else {
            self.current = None;
            if let Some(run) = run {
                run.resume_checks();
            }
            let text = "the processes of the machine could not be paused; try again, or stop it first";
            Err(MachineError::Unavailable(text.into()))
        };
        // If the caller has given up, the pause is dropped here, which ends it.
        drop(reply.send(answer));
    }

    /// Ends the pause with that number. The processes are resumed unless the Machine was suspended in the
    /// meantime.
    pub(super) fn end(&mut self, number: u64, run: Option<&Run>, is_suspended: bool) {
        if self.last != number || self.current.take().is_none() || is_suspended {
            return;
        }
        if let Some(run) = run {
            run.resume();
        }
    }

    /// Ends a pause early, because the Machine is started or gets a signal.
    pub(super) fn interrupt(&mut self, run: Option<&Run>, is_suspended: bool, myself: &ActorRef<Message>) {
        self.answer(false, run, myself);
        if let Some(pause) = &self.current {
            pause.resumed.cancel();
            self.end(self.last, run, is_suspended);
        }
    }
}
