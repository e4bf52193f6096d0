//! The effects that the lifecycle orders its actor to carry out.

use serde_json::Value;
use skein_model::machine::MachineState;

use super::input::Source;

/// An order to the Machine's actor.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// The state has changed, or something has happened in it: add an event, publish it and store it.
    Changed(StateChange),
    /// Start a process, or adopt the one that an earlier process of the node left running.
    Launch {
        /// The number of the run. It grows from 1 on while the actor lives.
        run: u64,
    },
    /// Adopt the suspended or stopping process that an earlier process of the node left. Without one the run is lost.
    Reclaim {
        run: u64,
    },
    Suspend {
        run: u64,
    },
    Resume {
        run: u64,
    },
    /// Send [`super::Input::Idle`] once no request is in flight.
    AwaitIdle {
        run: u64,
    },
    /// Send the process a signal.
    Signal {
        run: u64,
        signal: i32,
    },
    /// Send all processes SIGKILL.
    Kill {
        run: u64,
    },
    /// The Machine is destroyed: delete it from the store.
    Forget,
}

impl Effect {
    pub(super) fn is_change(&self) -> bool {
        matches!(self, Self::Changed(_))
    }
}

/// A change of the state, with the contents of its event.
#[derive(Debug, Clone, PartialEq)]
pub struct StateChange {
    /// The type of the event: `launch`, `start`, `stop`, `exit`, `restart`, `suspend`, `update`, `destroy` or
    /// `unreachable`.
    pub kind: &'static str,
    pub state: MachineState,
    pub source: Source,
    /// The field `request` of the event.
    pub request: Option<Value>,
}

/// The state does not allow a call. The text is the answer of the API.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed_precondition: {0}")]
pub struct Refusal(pub String);
