//! The life of a Machine as a pure state machine: [`Lifecycle`] takes an [`Input`] at a given time and
//! returns [`Effect`]s, which the Machine's actor carries out. It knows no processes, sockets, timers or
//! stores.
//!
//! Property tests hold that
//!
//! - only the transitions that [`is_allowed`] permits happen;
//! - there is at most one run at a time, which ends as [`Input::Ended`], [`Input::LaunchFailed`] or
//!   [`Input::Lost`] before the next one begins;
//! - a Machine that has to stop ends even if its process ignores the stop signal, because SIGKILL follows.

pub use self::effect::{Effect, Refusal, StateChange};
pub use self::input::{Desired, Input, Source, StopOptions};
pub use self::lifecycle::{Lifecycle, SIGTERM, TERM_WAIT};
pub use self::settings::{KILL_TIMEOUT, MAX_KILL_TIMEOUT, Settings, signal_number};
pub use self::transition::is_allowed;
pub use crate::restart::SIGKILL;

mod effect;
mod exit_event;
mod exits;
mod input;
mod lifecycle;
mod phase;
mod settings;
mod stopping;
mod suspension;
mod transition;

#[cfg(test)]
mod tests;
