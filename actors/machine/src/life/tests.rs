use std::time::{Duration, Instant};

use proptest::prelude::*;
use skein_model::machine::{MachineConfig, MachineState, MachineState as S};

use super::*;
use crate::restart::Exit;

fn settings(json: &str) -> Settings {
    let config: MachineConfig = serde_json::from_str(json).unwrap();
    Settings::of(&config).unwrap()
}

fn now() -> Instant {
    skein_clock::now()
}

/// A lifecycle at a virtual time, with the effects that it has ordered.
struct Simulation {
    lifecycle: Lifecycle,
    now: Instant,
    states: Vec<MachineState>,
    /// The current run, and whether it was killed.
    run: Option<(u64, bool)>,
    signals: Vec<i32>,
    /// Whether the process is suspended.
    frozen: bool,
    waits_idle: bool,
    forgotten: bool,
}

impl Simulation {
    fn new(json: &str) -> Self {
        let lifecycle = Lifecycle::created(settings(json), Desired::Started);
        Self {
            lifecycle,
            now: now(),
            states: vec![S::Created],
            run: None,
            signals: vec![],
            frozen: false,
            waits_idle: false,
            forgotten: false,
        }
    }

    fn started(json: &str) -> Self {
        let mut sim = Self::new(json);
        sim.feed(Input::Start(Source::User)).unwrap();
        sim.feed(Input::ProcessStarted(1)).unwrap();
        assert_eq!(sim.lifecycle.state(), S::Started);
        sim
    }

    fn feed(&mut self, input: Input) -> Result<(), Refusal> {
        if let Input::Ended(run, _, _) | Input::Lost(run) | Input::LaunchFailed(run, _) = &input
            && self.run.is_some_and(|(current, _)| current == *run)
        {
            self.run = None;
        }
        for effect in self.lifecycle.handle(self.now, input)? {
            match effect {
                Effect::Changed(change) => {
                    let last = *self.states.last().unwrap();
                    assert!(is_allowed(last, change.state), "{last} -> {}", change.state);
                    self.states.push(change.state);
                }
                Effect::Launch { run } => {
                    assert!(self.run.is_none(), "two runs at once");
                    assert!(!self.forgotten, "launched after it was destroyed");
                    self.run = Some((run, false));
                    self.frozen = false;
                    self.waits_idle = false;
                }
                Effect::Reclaim { run } => {
                    assert!(self.run.is_none(), "two runs at once");
                    self.run = Some((run, false));
                    self.frozen = true;
                }
                Effect::Suspend { run } => {
                    assert_eq!((self.run, self.frozen), (Some((run, false)), false));
                    self.frozen = true;
                }
                Effect::Resume { run } => {
                    assert_eq!((self.run, self.frozen), (Some((run, false)), true));
                    self.frozen = false;
                }
                Effect::AwaitIdle { .. } => self.waits_idle = true,
                Effect::Signal { signal, .. } => {
                    assert!(!self.frozen, "a suspended process cannot handle a signal");
                    self.signals.push(signal);
                }
                // SIGKILL also ends a suspended process.
                Effect::Kill { run } => (self.run, self.frozen) = (Some((run, true)), false),
                Effect::Forget => {
                    assert!(self.run.is_none(), "forgotten while it runs");
                    self.forgotten = true;
                }
            }
        }
        assert_eq!(*self.states.last().unwrap(), self.lifecycle.state());
        Ok(())
    }

    fn tick_at_deadline(&mut self) -> Duration {
        let at = self.lifecycle.deadline().expect("the lifecycle has a deadline");
        let waited = at.saturating_duration_since(self.now);
        self.now = self.now.max(at);
        self.feed(Input::Tick).unwrap();
        waited
    }
}

#[test]
fn stop_drains_then_sends_the_signal_then_sigterm_then_sigkill() {
    let mut sim = Simulation::started(r#"{"stop_config":{"signal":"SIGQUIT","timeout":"7s"}}"#);
    sim.feed(Input::Stop(Source::User, StopOptions::default())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.waits_idle), (S::Stopping, true));
    assert!(sim.signals.is_empty());
    assert_eq!(sim.tick_at_deadline(), Duration::from_secs(7), "the drain's default is the kill timeout");
    assert_eq!(sim.signals, [libc::SIGQUIT]);
    assert_eq!(sim.tick_at_deadline(), Duration::from_secs(7));
    assert_eq!(sim.signals, [libc::SIGQUIT, SIGTERM]);
    assert_eq!(sim.tick_at_deadline(), TERM_WAIT);
    assert_eq!(sim.run, Some((1, true)));
    sim.feed(Input::Ended(1, Exit::Signal(9), String::new())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Stopped, Desired::Stopped));
}

#[test]
fn an_idle_machine_is_signalled_without_waiting_for_the_drain() {
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Stop(Source::User, StopOptions::default())).unwrap();
    sim.feed(Input::Idle(1)).unwrap();
    assert_eq!(sim.signals, [libc::SIGINT]);
    sim.feed(Input::Ended(1, Exit::Code(0), String::new())).unwrap();
    assert_eq!(sim.lifecycle.state(), S::Stopped);
}

#[test]
fn force_kills_at_once_even_during_a_stop() {
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Stop(Source::User, StopOptions { force: true, ..StopOptions::default() })).unwrap();
    assert_eq!((sim.run, sim.waits_idle), (Some((1, true)), false));
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Stop(Source::User, StopOptions::default())).unwrap();
    sim.feed(Input::Destroy { force: true }).unwrap();
    assert_eq!((sim.run, sim.lifecycle.state()), (Some((1, true)), S::Destroying));
    sim.feed(Input::Ended(1, Exit::Signal(9), String::new())).unwrap();
    assert!(sim.forgotten);
}

#[test]
fn crashes_are_restarted_with_backoff_up_to_the_retry_limit() {
    let mut sim = Simulation::started(r#"{"restart":{"policy":"on-failure","max_retries":2}}"#);
    for run in 1..=2 {
        sim.feed(Input::Ended(run, Exit::Code(1), String::new())).unwrap();
        assert_eq!(sim.lifecycle.state(), S::Restarting);
        assert!(sim.lifecycle.deadline().is_some());
        sim.tick_at_deadline();
        sim.feed(Input::ProcessStarted(run + 1)).unwrap();
    }
    sim.feed(Input::Ended(3, Exit::Code(1), String::new())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Stopped, Desired::Stopped));
    assert!(sim.lifecycle.error().unwrap().contains("restarted 2 times"), "{:?}", sim.lifecycle.error());
    // A start by the user resets the count of restarts.
    sim.feed(Input::Start(Source::User)).unwrap();
    sim.feed(Input::Ended(4, Exit::Code(1), String::new())).unwrap();
    assert_eq!(sim.lifecycle.state(), S::Restarting);
}

#[test]
fn launch_failure_is_not_retried() {
    let mut sim = Simulation::new("{}");
    sim.feed(Input::Start(Source::User)).unwrap();
    sim.feed(Input::LaunchFailed(1, "no such file".into())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.error()), (S::LaunchFailed, Some("no such file")));
    assert!(sim.lifecycle.deadline().is_none());
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Restart(StopOptions { force: true, ..StopOptions::default() })).unwrap();
    sim.feed(Input::Ended(1, Exit::Signal(9), String::new())).unwrap();
    sim.feed(Input::LaunchFailed(2, "gone".into())).unwrap();
    assert_eq!(sim.lifecycle.state(), S::Failed);
}

#[test]
fn shutdown_stops_the_process_and_keeps_the_desired_state() {
    let mut sim = Simulation::started("{}");
    sim.feed(Input::NodeShutdown).unwrap();
    sim.feed(Input::Idle(1)).unwrap();
    sim.feed(Input::Ended(1, Exit::Signal(2), String::new())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Stopped, Desired::Started));
    assert!(sim.feed(Input::Start(Source::User)).is_err());
    // A crash that was about to be followed by a restart is not.
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Ended(1, Exit::Code(1), String::new())).unwrap();
    sim.feed(Input::NodeShutdown).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Stopped, Desired::Started));
    assert!(sim.lifecycle.is_at_rest());
}

#[test]
fn machine_with_auto_destroy_is_removed_after_its_exit() {
    let mut sim = Simulation::started(r#"{"auto_destroy":true}"#);
    sim.feed(Input::Ended(1, Exit::Code(1), String::new())).unwrap();
    assert!(sim.forgotten);
    assert_eq!(sim.lifecycle.state(), S::Destroyed);
}

#[test]
fn events_of_an_earlier_run_are_ignored() {
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Restart(StopOptions { force: true, ..StopOptions::default() })).unwrap();
    sim.feed(Input::Ended(1, Exit::Signal(9), String::new())).unwrap();
    assert_eq!(sim.lifecycle.state(), S::Starting);
    for stale in [
        Input::ProcessStarted(1),
        Input::Ended(1, Exit::Code(0), String::new()),
        Input::Lost(1),
        Input::Idle(1),
    ] {
        sim.feed(stale).unwrap();
        assert_eq!(sim.lifecycle.state(), S::Starting);
    }
}

fn suspended(json: &str) -> Simulation {
    let mut sim = Simulation::started(json);
    sim.feed(Input::Suspend(Source::User)).unwrap();
    sim.feed(Input::Idle(1)).unwrap();
    assert!(sim.frozen);
    sim.feed(Input::Suspended(1)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Suspended, Desired::Suspended));
    assert_eq!(sim.lifecycle.deadline(), None);
    sim
}

#[test]
fn suspension_waits_for_requests_in_flight_and_start_resumes_the_run() {
    let mut sim = Simulation::started(r#"{"stop_config":{"timeout":"7s"}}"#);
    sim.feed(Input::Suspend(Source::User)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.waits_idle, sim.frozen), (S::Suspending, true, false));
    assert_eq!(sim.tick_at_deadline(), Duration::from_secs(7));
    assert!(sim.frozen);
    sim.feed(Input::Suspended(1)).unwrap();
    sim.feed(Input::Suspend(Source::User)).unwrap();
    assert_eq!(sim.lifecycle.state(), S::Suspended, "a repeated suspension has no effect");
    sim.feed(Input::Start(Source::User)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.frozen), (S::Starting, false));
    sim.feed(Input::ProcessStarted(1)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Started, Desired::Started));
    let states = [S::Created, S::Starting, S::Started, S::Suspending, S::Suspended, S::Starting, S::Started];
    assert_eq!(sim.states, states);
    assert_eq!(sim.run, Some((1, false)), "the same run");
}

#[test]
fn only_a_started_machine_can_be_suspended() {
    let mut sim = Simulation::new("{}");
    let refused = sim.feed(Input::Suspend(Source::User)).unwrap_err();
    assert_eq!(refused.0, "unable to suspend machine from current state: 'created'");
    sim.feed(Input::Start(Source::User)).unwrap();
    assert!(sim.feed(Input::Suspend(Source::User)).is_err(), "it is only starting");
}

#[test]
fn start_cancels_a_suspension_in_progress() {
    // Before the process is suspended.
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Suspend(Source::User)).unwrap();
    sim.feed(Input::Start(Source::User)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.frozen), (S::Started, false));
    sim.feed(Input::Idle(1)).unwrap();
    assert!(!sim.frozen, "the end of an earlier drain");
    // After the process is suspended.
    sim.feed(Input::Suspend(Source::User)).unwrap();
    sim.feed(Input::Idle(1)).unwrap();
    sim.feed(Input::Start(Source::User)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.frozen), (S::Suspending, true));
    sim.feed(Input::Suspended(1)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.frozen), (S::Starting, false));
    sim.feed(Input::ProcessStarted(1)).unwrap();
    assert_eq!(sim.lifecycle.state(), S::Started);
}

/// `Simulation` asserts that the process is resumed before it gets a signal.
#[test]
fn stop_update_and_destroy_end_a_suspended_machine() {
    let mut sim = suspended("{}");
    sim.feed(Input::Stop(Source::User, StopOptions::default())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.frozen, sim.signals.len()), (S::Stopping, false, 0));
    sim.feed(Input::Idle(1)).unwrap();
    assert_eq!(sim.signals, [libc::SIGINT]);
    sim.feed(Input::Ended(1, Exit::Signal(2), String::new())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Stopped, Desired::Stopped));

    let mut sim = suspended("{}");
    sim.feed(Input::Update { settings: settings("{}"), launch: true, drain: None }).unwrap();
    sim.feed(Input::Idle(1)).unwrap();
    sim.feed(Input::Ended(1, Exit::Signal(2), String::new())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.run), (S::Starting, Some((2, false))));

    let mut sim = suspended("{}");
    sim.feed(Input::Destroy { force: false }).unwrap();
    assert_eq!(sim.run, Some((1, true)), "SIGKILL also ends a suspended process");
    sim.feed(Input::Ended(1, Exit::Signal(9), String::new())).unwrap();
    assert!(sim.forgotten);
}

#[test]
fn process_that_exits_while_suspended_is_not_restarted() {
    let mut sim = suspended(r#"{"restart":{"policy":"always"}}"#);
    assert!(sim.feed(Input::Signal(1)).is_err(), "a suspended process handles no signals");
    sim.feed(Input::Ended(1, Exit::Signal(9), String::new())).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Stopped, Desired::Stopped));
    assert!(sim.lifecycle.error().unwrap().contains("while it was suspended"), "{:?}", sim.lifecycle.error());
    // A start at that moment launches a new process.
    let mut sim = suspended("{}");
    sim.feed(Input::Start(Source::User)).unwrap();
    sim.feed(Input::Lost(1)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.run), (S::Starting, Some((2, false))));
}

#[test]
fn machine_is_stopped_if_suspension_fails() {
    let mut sim = Simulation::started("{}");
    sim.feed(Input::Suspend(Source::Node)).unwrap();
    sim.feed(Input::Idle(1)).unwrap();
    // machine-init has resumed the process.
    sim.frozen = false;
    sim.feed(Input::SuspendFailed(1)).unwrap();
    assert_eq!((sim.lifecycle.state(), sim.lifecycle.desired()), (S::Stopping, Desired::Stopped));
    assert!(sim.lifecycle.error().unwrap().contains("could not be suspended"));
}

#[test]
fn restarted_node_adopts_a_suspended_machine_or_marks_it_stopped() {
    let restored = || {
        let mut sim = Simulation::new("{}");
        sim.lifecycle = Lifecycle::restored(S::Suspended, settings("{}"), Desired::Suspended);
        sim.states = vec![S::Suspended];
        sim.feed(Input::Reclaim).unwrap();
        sim
    };
    let mut adopted = restored();
    // machine-init reports that the process exists, then that it is suspended.
    adopted.feed(Input::ProcessStarted(1)).unwrap();
    adopted.feed(Input::Suspended(1)).unwrap();
    assert_eq!(adopted.lifecycle.state(), S::Suspended);
    adopted.feed(Input::Start(Source::User)).unwrap();
    adopted.feed(Input::ProcessStarted(1)).unwrap();
    assert_eq!((adopted.lifecycle.state(), adopted.run), (S::Started, Some((1, false))));
    let mut lost = restored();
    lost.feed(Input::Lost(1)).unwrap();
    assert_eq!((lost.lifecycle.state(), lost.lifecycle.desired()), (S::Stopped, Desired::Stopped));
    // After a shutdown the process has ended, and the next node does not start it.
    let mut closed = restored();
    closed.feed(Input::NodeShutdown).unwrap();
    closed.feed(Input::Idle(1)).unwrap();
    closed.feed(Input::Ended(1, Exit::Code(0), String::new())).unwrap();
    assert_eq!((closed.lifecycle.state(), closed.lifecycle.desired()), (S::Stopped, Desired::Suspended));
    let next = Lifecycle::restored(S::Stopped, settings("{}"), Desired::Stopped);
    assert_eq!(next.state(), S::Stopped);
}

#[derive(Debug, Clone)]
enum Step {
    Call(Input),
    /// The process of the run has started.
    Up,
    Ends(i32),
    Lost,
    LaunchFailed,
    Idle,
    /// The response of machine-init to a suspension: whether it succeeded.
    Suspended(bool),
    Deadline,
    Pass(u64),
}

fn steps() -> impl Strategy<Value = Step> {
    let how = (any::<bool>(), proptest::option::of(0u64..10)).prop_map(|(force, timeout)| StopOptions {
        force,
        timeout: timeout.map(Duration::from_secs),
        ..StopOptions::default()
    });
    prop_oneof![
        Just(Step::Call(Input::Start(Source::User))),
        how.clone().prop_map(|how| Step::Call(Input::Stop(Source::User, how))),
        how.prop_map(|how| Step::Call(Input::Restart(how))),
        any::<bool>().prop_map(|launch| Step::Call(Input::Update {
            settings: settings("{}"),
            launch,
            drain: None
        })),
        any::<bool>().prop_map(|force| Step::Call(Input::Destroy { force })),
        Just(Step::Call(Input::Signal(1))),
        Just(Step::Call(Input::Suspend(Source::User))),
        Just(Step::Call(Input::Suspend(Source::User))),
        prop_oneof![9 => Just(true), 1 => Just(false)].prop_map(Step::Suspended),
        Just(Step::Up),
        Just(Step::Up),
        (0i32..3).prop_map(Step::Ends),
        Just(Step::Lost),
        Just(Step::LaunchFailed),
        Just(Step::Idle),
        Just(Step::Deadline),
        (0u64..20).prop_map(Step::Pass),
    ]
}

fn apply(sim: &mut Simulation, step: Step) {
    // Without a current run, the event belongs to an unknown run.
    let run = sim.run.map_or(0, |(run, _)| run);
    let input = match step {
        Step::Call(input) => {
            // A refused input must not change the state.
            let before = sim.lifecycle.state();
            if sim.feed(input).is_err() {
                assert_eq!(sim.lifecycle.state(), before);
            }
            return;
        }
        Step::Up => Input::ProcessStarted(run),
        Step::Ends(code) => Input::Ended(run, Exit::Code(code), String::new()),
        Step::Lost => Input::Lost(run),
        Step::LaunchFailed => Input::LaunchFailed(run, "no".into()),
        Step::Idle => Input::Idle(run),
        // machine-init responds once, and only to a suspension that was ordered.
        Step::Suspended(_) if !sim.frozen || sim.lifecycle.state() != S::Suspending => return,
        Step::Suspended(true) => Input::Suspended(run),
        Step::Suspended(false) => {
            sim.frozen = false;
            Input::SuspendFailed(run)
        }
        Step::Deadline => {
            if let Some(at) = sim.lifecycle.deadline() {
                sim.now = sim.now.max(at);
            }
            Input::Tick
        }
        Step::Pass(seconds) => {
            sim.now += Duration::from_secs(seconds);
            Input::Tick
        }
    };
    sim.feed(input).unwrap();
}

/// Only passes deadlines and ends killed processes, until nothing is left to do.
fn run_until_settled(sim: &mut Simulation) {
    for _ in 0..20 {
        match (sim.run, sim.lifecycle.deadline()) {
            (Some((run, true)), _) => sim.feed(Input::Ended(run, Exit::Signal(9), String::new())).unwrap(),
            (_, Some(_)) => drop(sim.tick_at_deadline()),
            (None, None) => return,
            (Some(_), None) => panic!("stuck in {:?}", sim.lifecycle),
        }
    }
    panic!("not settled after 20 steps: {:?}", sim.lifecycle);
}

proptest! {
    /// `Simulation` asserts that the transitions are allowed and that runs never overlap.
    #[test]
    fn any_inputs_cause_only_documented_transitions(
        steps in proptest::collection::vec(steps(), 0..60),
    ) {
        let mut sim = Simulation::new(r#"{"restart":{"policy":"always","max_retries":3}}"#);
        for step in steps { apply(&mut sim, step); }
    }

    #[test]
    fn stop_always_ends_the_process(steps in proptest::collection::vec(steps(), 0..40), close: bool) {
        let mut sim = Simulation::new("{}");
        for step in steps { apply(&mut sim, step); }
        let stop = if close { Input::NodeShutdown } else { Input::Stop(Source::User, StopOptions::default()) };
        if sim.feed(stop).is_ok() {
            run_until_settled(&mut sim);
            prop_assert!(sim.run.is_none());
            prop_assert!(sim.lifecycle.is_at_rest());
            prop_assert!(!matches!(sim.lifecycle.state(), S::Started | S::Starting | S::Stopping), "{}", sim.lifecycle.state());
        }
    }

    #[test]
    fn forced_destroy_always_removes_the_machine(steps in proptest::collection::vec(steps(), 0..40)) {
        let mut sim = Simulation::new("{}");
        for step in steps { apply(&mut sim, step); }
        if !sim.forgotten {
            sim.feed(Input::Destroy { force: true }).unwrap();
            run_until_settled(&mut sim);
        }
        prop_assert!(sim.forgotten);
        prop_assert_eq!(sim.lifecycle.state(), S::Destroyed);
    }
}
