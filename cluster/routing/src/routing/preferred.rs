//! Machines that a client or a replay instruction names: required, forced or preferred.
//!
//! A preferred Machine is first tried as if it were required. If it cannot take the request, the request goes
//! to any other Machine that satisfies the rest of the constraint, with a header that names the preferred
//! Machine.

use std::time::{Duration, Instant};

use skein_model::cluster_view::AppView;
use skein_model::code::ErrorCode;
use skein_model::id::MachineId;

use super::resources::{EdgeResources, Event, RoutingInputs};
use super::state::{MachineChoice, NamedMachine, RelayState};
use super::{Cause, Routing, RoutingError};
use crate::balance::Constraint;
use crate::replay::client_selection::ClientSelection;
use crate::replay::{Fallback, client_selection};

/// How long a request waits for the start of a preferred Machine.
pub const PREFERRED_START: Duration = Duration::from_secs(5);

/// The pauses before each further attempt at a forced Machine.
pub const FORCED_PAUSES: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_millis(200),
    Duration::from_millis(400),
    Duration::from_millis(800),
];

/// The maximum length of a client's text in an error message, in characters.
const MAX_QUOTED: usize = 80;

impl<S: EdgeResources> Routing<S> {
    /// Applies the client's choice of regions and Machines to the constraint.
    pub(super) fn apply_selection(&mut self, app: &AppView, selection: ClientSelection) {
        let ClientSelection { machine, only, prefer } = selection;
        self.route.constraint.regions = only;
        self.route.constraint.prefer = prefer;
        match machine {
            None => {}
            Some(client_selection::SelectedMachine::Prefer(machine)) => self.prefer(app, &machine),
            Some(client_selection::SelectedMachine::Force(text)) => match find_machine(app, &text) {
                Some(machine) => {
                    self.route.constraint.machine = Some(machine);
                    self.named().choice = MachineChoice::Force(0);
                }
                None => {
                    let why = format!("the app has no Machine {:?}", truncated(&text));
                    self.ended = Some(RoutingError::new(Cause::NoMachine, ErrorCode::PR02).because(why));
                }
            },
        }
    }

    pub(super) fn prefer(&mut self, app: &AppView, text: &str) {
        match find_machine(app, text) {
            Some(machine) => {
                self.route.constraint.machine = Some(machine);
                self.named().choice = MachineChoice::Prefer;
            }
            None => self.named().unavailable = Some(truncated(text).into()),
        }
    }

    /// Routes the request back to the Machine whose replay failed.
    pub(super) fn return_to(&mut self, source: MachineId, fallback: Fallback) {
        self.route.constraint = Constraint { machine: Some(source), ..Constraint::default() };
        let choice = match fallback {
            Fallback::ForceSelf => MachineChoice::Require,
            Fallback::PreferSelf => MachineChoice::Return,
        };
        self.route.named =
            Some(Box::new(NamedMachine { choice, has_returned: true, ..NamedMachine::default() }));
    }

    /// Whether the request has returned from a failed replay. Such a request cannot be replayed again.
    pub(super) fn has_returned(&self) -> bool {
        self.route.named.as_ref().is_some_and(|named| named.has_returned)
    }

    /// Whether the Machine in the constraint is only preferred.
    pub(super) fn has_preferred_machine(&self) -> bool {
        self.route
            .named
            .as_ref()
            .is_some_and(|named| matches!(named.choice, MachineChoice::Prefer | MachineChoice::Return))
    }

    /// Gives up a preferred Machine, so that another Machine can take the request. Returns false if no
    /// Machine was preferred. Machines that failed the request stay excluded.
    pub(super) fn drop_preferred_machine(&mut self, inputs: &RoutingInputs<'_, S>) -> bool {
        if !self.has_preferred_machine() {
            return false;
        }
        let machine = self.route.constraint.machine.take();
        let named = self.named();
        if named.choice == MachineChoice::Prefer {
            named.unavailable = machine.map(|machine| machine.to_string().into());
        }
        named.choice = MachineChoice::Require;
        self.tries.relay_state = RelayState::Allowed;
        self.refusals.by_full_machines = 0;
        self.log_preferred_unavailable(inputs);
        self.stop_waiting();
        true
    }

    /// Records that the preferred Machine cannot take the request.
    pub(super) fn log_preferred_unavailable(&mut self, inputs: &RoutingInputs<'_, S>) {
        let Some(unavailable) = self.route.named.as_ref().and_then(|named| named.unavailable.clone()) else {
            return;
        };
        self.log(inputs.now).preferred_unavailable(&unavailable);
        inputs.shared.count(Event::PreferredMissed);
    }

    /// Sets the header that tells the Machine of the next attempt which preferred Machine it replaces.
    pub(super) fn set_preferred_unavailable_header(&mut self, machine: MachineId) {
        let Some(unavailable) = self.route.named.as_ref().and_then(|named| named.unavailable.as_deref())
        else {
            return;
        };
        let replaced = (machine.to_string() != unavailable).then_some(unavailable);
        self.replay.rewrite.get_or_insert_default().set_preferred_unavailable_header(replaced);
    }

    /// Whether to retry a forced Machine, after the next of [`FORCED_PAUSES`]. False if there is no pause left, or
    /// if the pause is longer than the time left.
    pub(super) fn retry_forced_machine(&mut self, now: Instant) -> bool {
        let left = self.time_left(now);
        let Some(NamedMachine { choice: MachineChoice::Force(tries), pause, .. }) =
            self.route.named.as_deref_mut()
        else {
            return false;
        };
        let next_pause = FORCED_PAUSES.get(usize::from(*tries)).filter(|next_pause| **next_pause < left);
        let Some(next_pause) = next_pause else { return false };
        *tries += 1;
        *pause = Some(*next_pause);
        self.route.constraint.exclude.clear();
        self.refusals.machines.clear();
        self.refusals.available_soon.clear();
        true
    }

    /// Takes the pause before the next decision.
    pub(super) fn take_pause(&mut self) -> Option<Duration> {
        self.route.named.as_mut()?.pause.take()
    }

    fn named(&mut self) -> &mut NamedMachine {
        self.route.named.get_or_insert_default()
    }
}

fn find_machine(app: &AppView, text: &str) -> Option<MachineId> {
    let id: MachineId = text.parse().ok()?;
    app.machines.keys().any(|(machine, _)| *machine == id).then_some(id)
}

fn truncated(text: &str) -> String {
    text.chars().take(MAX_QUOTED).collect()
}
