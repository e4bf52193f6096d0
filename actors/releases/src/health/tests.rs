use serde_json::{Value, json};
use skein_model::MachineId;
use skein_model::machine::CheckStatus;

use super::*;
use crate::testing::add_event;

const DEMANDS: Demands = Demands {
    within: Duration::from_secs(60),
    key: "the key",
    smoke_time: Duration::from_secs(3),
    must_listen: true,
};

fn started(is_server: bool) -> MachineJson {
    let services = Vec::from_iter(is_server.then(|| json!({"internal_port": 80})));
    let config = serde_json::from_value(json!({"init": {"exec": ["app"]}, "services": services})).unwrap();
    let mut machine = skein_testing::machine(MachineId::from_bits(1), "iad", config);
    add_event(&mut machine, "launch", "user", State::Starting, Value::Null);
    add_event(&mut machine, "start", NODE, State::Started, Value::Null);
    machine
}

fn exit(machine: &mut MachineJson, code: i32, restarts: bool) {
    let state = if restarts { State::Restarting } else { State::Stopped };
    add_event(
        machine,
        "exit",
        NODE,
        state,
        json!({"exit_event": {"exit_code": code, "restarting": restarts}}),
    );
}

fn at(watch: &mut Watch, machine: &MachineJson, seconds: u64) -> Verdict {
    watch.observe(machine, true, Duration::from_secs(seconds))
}

#[test]
fn every_check_has_the_whole_time_after_the_old_process_has_ended() {
    let mut machine = started(true);
    let mut watch = Watch::new(DEMANDS);
    machine.state = State::Updating;
    assert!(matches!(at(&mut watch, &machine, 100), Verdict::Pending(_)));
    machine.state = State::Started;
    machine.checks.push(CheckStatus {
        name: "queue".into(),
        status: "critical".into(),
        output: "GET /: 503".into(),
        updated_at: String::new(),
    });
    assert!(matches!(at(&mut watch, &machine, 160), Verdict::Pending(_)));
    let Verdict::Failed(late) = at(&mut watch, &machine, 161) else { panic!("no failure") };
    assert_eq!(
        late.to_string(),
        "is not healthy after 60 s: check queue does not pass: GET /: 503; the key allows more time"
    );
}

#[test]
fn exit_with_code_0_is_the_success_of_a_job_and_the_failure_of_a_server() {
    let [job, server] = [false, true].map(|is_server| {
        let mut machine = started(is_server);
        exit(&mut machine, 0, false);
        at(&mut Watch::new(DEMANDS), &machine, 1)
    });
    assert_eq!(job, Verdict::Done);
    assert!(matches!(server, Verdict::Failed(_)));
}

#[test]
fn restart_policy_gets_one_try_with_a_smoke_check_of_its_own() {
    let mut machine = started(false);
    let mut watch = Watch::new(DEMANDS);
    at(&mut watch, &machine, 0);
    exit(&mut machine, 1, true);
    add_event(&mut machine, "start", NODE, State::Starting, Value::Null);
    add_event(&mut machine, "start", NODE, State::Started, Value::Null);
    assert!(matches!(at(&mut watch, &machine, 4), Verdict::Pending(_)));
    assert_eq!(at(&mut watch, &machine, 7), Verdict::Healthy);
    exit(&mut machine, 1, true);
    assert!(matches!(at(&mut watch, &machine, 8), Verdict::Failed(_)));
}

#[test]
fn timeout_during_a_restart_names_the_crash() {
    let mut machine = started(true);
    exit(&mut machine, 3, true);
    let Verdict::Failed(late) = at(&mut Watch::new(DEMANDS), &machine, 61) else { panic!("no failure") };
    assert!(late.to_string().contains("it is restarting after its process exited with code 3"), "{late}");
}

#[test]
fn machine_that_is_stopped_untried_is_not_healthy() {
    for (source, verdict) in [("proxy", Verdict::Asleep), ("user", Verdict::Stopped)] {
        let mut machine = started(true);
        add_event(&mut machine, "stop", source, State::Stopped, Value::Null);
        assert_eq!(at(&mut Watch::new(DEMANDS), &machine, 1), verdict);
    }
}

#[test]
fn machine_without_restarts_left_is_failing_unless_a_user_has_stopped_it() {
    let mut machine = started(true);
    exit(&mut machine, 1, false);
    assert_eq!(condition(&machine, 1_000_000), Condition::Failing);
    add_event(&mut machine, "stop", "user", State::Stopped, Value::Null);
    assert_eq!(condition(&machine, 1_000_000), Condition::Resting);
}
