//! Decides when a call that waits for a state of a Machine returns.

use skein_model::VersionId;
use skein_model::machine::MachineState;

use crate::life::Desired;
use crate::state::stored::{MachineStatus, StoredMachine};

/// The condition of a wait: the state matches `states` or `settled`, and `version` and `after` match, if they
/// are set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WaitFor {
    pub states: Vec<MachineState>,
    /// The Machine is in any state that it does not leave by itself.
    pub settled: bool,
    pub version: Option<VersionId>,
    /// The Machine has had events after the one with this id. A state of `states` that it entered since then also
    /// counts if the Machine has left it again. Ids of events have the format of version ids.
    pub after: Option<VersionId>,
}

impl From<MachineState> for WaitFor {
    fn from(state: MachineState) -> Self {
        Self { states: vec![state], ..Self::default() }
    }
}

impl std::fmt::Display for WaitFor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let states = self.states.iter().map(|state| state.as_str());
        let names: Vec<&str> = states.chain(self.settled.then_some("settled")).collect();
        f.write_str(&names.join(" or "))
    }
}

/// The state of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The condition is met.
    Reached,
    /// The condition can still be met without another call.
    Pending,
    /// The condition can be met only after another call.
    Unreachable,
}

impl WaitFor {
    pub(crate) fn progress(&self, view: &MachineStatus) -> Progress {
        use MachineState::{Failed, LaunchFailed, Started, Stopped, Suspended};
        let StoredMachine { state, version, .. } = view.stored;
        let only = |wanted| !self.settled && self.states.iter().all(|state| *state == wanted);
        let newer = self.after.map(|event| count_newer_events(&view.stored, event));
        let is_recent = newer != Some(0);
        let was_wanted = states_entered(&view.stored)
            .take(newer.unwrap_or_default())
            .any(|entered| self.states.iter().any(|state| Some(state.as_str()) == entered));
        let is_wanted =
            was_wanted || self.states.contains(&state) || self.settled && is_settled(&view.stored);
        if is_recent && is_wanted && self.version.is_none_or(|wanted| wanted == version) {
            return Progress::Reached;
        }
        #[expect(clippy::wildcard_enum_match_arm, reason = "all other states are final or temporary")]
        let is_stuck = match state {
            Failed | LaunchFailed => only(Started),
            Stopped => only(Suspended),
            _ => state.is_final(),
        };
        if is_stuck && (is_recent || state.is_final()) { Progress::Unreachable } else { Progress::Pending }
    }
}

/// The number of the Machine's events that happened after `event`.
fn count_newer_events(machine: &StoredMachine, event: VersionId) -> usize {
    // The node creates the ids of events, so they are always valid.
    let id = |event: &skein_model::machine::MachineEvent| event.id.parse::<VersionId>().ok();
    // Ids of the same millisecond are unordered, so the position in the list decides. The newest event is first.
    let position = machine.events.iter().position(|other| id(other) == Some(event));
    position.unwrap_or_else(|| machine.events.iter().take_while(|other| id(other) > Some(event)).count())
}

/// For each event, the newest first, the state that the Machine entered. `None` for an event without a change of the
/// state, such as a cordon.
fn states_entered(machine: &StoredMachine) -> impl Iterator<Item = Option<&str>> {
    let pairs = machine.events.iter().zip(machine.events.iter().skip(1));
    pairs.map(|(event, previous)| (event.status != previous.status).then_some(event.status.as_str()))
}

/// Whether the Machine stays in its state until a call or traffic changes it.
fn is_settled(machine: &StoredMachine) -> bool {
    use MachineState::{Created, Failed, LaunchFailed, Started, Stopped, Suspended};
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other states are final or temporary")]
    match machine.state {
        Started | Stopped | Suspended | Failed | LaunchFailed => true,
        Created => machine.desired == Desired::Stopped,
        state => state.is_final(),
    }
}

#[cfg(test)]
mod tests {
    use skein_model::machine::MachineEvent;
    use ulid::Ulid;

    use super::*;
    use crate::state::stored::sample;

    fn view(state: MachineState, events: &[u128]) -> MachineStatus {
        let mut stored = StoredMachine { state, ..sample("{}") };
        for id in events {
            stored.push_event(MachineEvent {
                id: VersionId(Ulid(*id)).to_string(),
                kind: "start".into(),
                status: state.to_string(),
                source: "user".into(),
                timestamp: 0,
                request: None,
            });
        }
        MachineStatus {
            stored,
            healthy: true,
            checks: vec![],
            error: None,
            egress_error: None,
            has_more_rights: false,
            is_on_probation: false,
        }
    }

    #[test]
    fn states_without_automatic_transitions_are_settled() {
        let settled = WaitFor { settled: true, ..WaitFor::default() };
        for state in MachineState::ALL {
            use MachineState::{
                Destroyed, Failed, LaunchFailed, Migrated, Replaced, Started, Stopped, Suspended,
            };
            let is_settled =
                [Started, Stopped, Suspended, Failed, LaunchFailed, Destroyed, Replaced, Migrated]
                    .contains(&state);
            let expected = if is_settled { Progress::Reached } else { Progress::Pending };
            assert_eq!(settled.progress(&view(state, &[])), expected, "{state}");
        }
        let mut idle = view(MachineState::Created, &[]);
        idle.stored.desired = Desired::Stopped;
        assert_eq!(settled.progress(&idle), Progress::Reached, "created without being launched");
    }

    #[test]
    fn wait_with_event_id_ignores_earlier_states() {
        let started = |after| WaitFor { after: Some(VersionId(Ulid(after))), ..MachineState::Started.into() };
        let view = view(MachineState::Started, &[5, 9, 8]);
        assert_eq!(started(8).progress(&view), Progress::Pending, "the newest event");
        assert_eq!(
            started(9).progress(&view),
            Progress::Reached,
            "made in the same millisecond as the newest"
        );
        assert_eq!(started(5).progress(&view), Progress::Reached);
        assert_eq!(started(3).progress(&view), Progress::Reached, "the event is no longer in the list");
        assert_eq!(started(10).progress(&view), Progress::Pending, "an event that has not happened yet");
    }

    #[test]
    fn wait_with_event_id_sees_a_state_that_the_machine_has_left_again() {
        let started = |after| WaitFor { after: Some(VersionId(Ulid(after))), ..MachineState::Started.into() };
        let mut view = view(MachineState::Stopped, &[1, 2, 3]);
        view.stored.events[1].status = "started".into();
        assert_eq!(started(1).progress(&view), Progress::Reached);
        assert_eq!(started(2).progress(&view), Progress::Pending);
        assert_eq!(WaitFor::from(MachineState::Started).progress(&view), Progress::Pending);
        view.stored.events[2].status = "started".into();
        assert_eq!(started(1).progress(&view), Progress::Pending, "it was started before the event");
    }

    #[test]
    fn wait_fails_if_only_another_call_can_reach_the_state() {
        use MachineState::{Destroyed, Failed, Started, Stopped, Suspended};
        for (state, wanted, expected) in [
            (Failed, Started, Progress::Unreachable),
            (Stopped, Suspended, Progress::Unreachable),
            (Destroyed, Started, Progress::Unreachable),
            (Stopped, Started, Progress::Pending),
            (Failed, Stopped, Progress::Pending),
        ] {
            assert_eq!(WaitFor::from(wanted).progress(&view(state, &[])), expected, "{state}, {wanted}");
        }
    }
}
