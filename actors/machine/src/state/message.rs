//! The messages of a Machine's actor.

use std::collections::BTreeMap;

use ractor::{ActorRef, RpcReplyPort};
use serde_json::Value;
use skein_model::machine::MachineState;
use tokio_util::sync::CancellationToken;

use crate::checks::check::CheckReport;
use crate::config::Update;
use crate::error::MachineError;
use crate::life::{Source, StopOptions};
use crate::processes::commands::CommandRunner;
use crate::processes::supervise::ProcessEvent;

/// A message to a Machine's actor. Runs are numbered, so that a late message of an earlier run has no effect.
#[derive(Debug)]
pub(crate) enum Message {
    /// A call on the Machine. The answer is the state before the call. It is sent once the result is stored,
    /// or at once if the call is refused.
    Call(Call, CallReply),
    /// Asks for the means to run commands in the Machine, which has to be started.
    CommandRunner(RpcReplyPort<Result<CommandRunner, MachineError>>),
    Pause(PauseReply),
    EndPause(u64),
    /// The node shuts down. It is answered once no process is left.
    Close(RpcReplyPort<()>),
    /// All processes are killed: the time for the shutdown is over, they fill the disk, or a fault keeps them down.
    Kill,
    /// A start that has waited goes on.
    HoldLifted,
    /// Asks for the state of the Machine in a few words.
    Report(RpcReplyPort<String>),
    /// Something happened to the process of a run.
    Process(u64, ProcessEvent),
    /// No request is in flight at a run.
    Idle(u64),
    /// A run accepts connections, or did not in time, with the reason.
    Listening(u64, Result<(), String>),
    /// The status or the output of a check has changed.
    Check {
        run: u64,
        /// The position of the check in the configuration.
        index: usize,
        report: CheckReport,
    },
    /// Adds an event that does not change the state, with the field `request` of the event.
    Event(&'static str, Value),
    /// Why the Machine has no reachable egress pair, or `None` once it has one.
    EgressError(Option<String>),
    /// A write to the store has ended.
    Saved(Result<(), String>),
    /// A deadline may have passed.
    Tick,
}

pub(crate) type CallReply = RpcReplyPort<Result<MachineState, MachineError>>;

/// A call of the API, of autostart or of autostop.
#[derive(Debug)]
pub(crate) enum Call {
    Start(Source),
    Stop(Source, StopOptions),
    Restart(StopOptions),
    Update(Box<Update>),
    Destroy {
        force: bool,
    },
    Suspend(Source),
    Signal(i32),
    Cordon(bool),
    /// Changes nothing, and is answered once the Machine is stored.
    Save,
    Metadata {
        changes: MetadataChanges,
        current_version: Option<String>,
    },
}

/// Keys of the metadata with their new values. A key without a value, or with an empty one, is removed.
pub(crate) type MetadataChanges = BTreeMap<String, Option<String>>;

pub(crate) type PauseReply = RpcReplyPort<Result<Pause, MachineError>>;

/// No process of the Machine runs until this is dropped, or until `resumed` is cancelled.
#[derive(Debug)]
pub(crate) struct Pause {
    /// Cancelled if the Machine is started or stopped in the meantime.
    pub(crate) resumed: CancellationToken,
    pub(crate) number: u64,
    pub(crate) machine: ActorRef<Message>,
}

impl Drop for Pause {
    fn drop(&mut self) {
        // Fails if the actor has ended, and the processes with it.
        drop(self.machine.cast(Message::EndPause(self.number)));
    }
}
