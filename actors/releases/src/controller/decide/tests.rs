use serde_json::{Value, json};
use skein_model::facts::{Command, Fact, ReleaseStatus, SecretsChange, Settings};
use ulid::Ulid;

use super::*;
use crate::controller::action::Repair;
use crate::testing::{APP, App, IAD, add_event, deploy};

fn actions(app: &App, has_caught_up: bool) -> Vec<Action> {
    let local_status = &LocalStatus { trusts_cluster_store: true, ..LocalStatus::default() };
    let situation = ControllerInput {
        node: IAD,
        facts: &app.facts,
        local_status,
        uptime: Duration::ZERO,
        has_caught_up,
        failures: &BTreeMap::new(),
    };
    decide(&situation, app.machines.iter().map(|machine| (APP, machine.clone())).collect())
        .actions
        .into_values()
        .collect()
}

fn repairs(app: &App) -> Vec<Repair> {
    actions(app, true)
        .into_iter()
        .flat_map(|action| if let Action::Repair { repairs, .. } = action { repairs } else { Vec::new() })
        .collect()
}

fn deployed(mut app: App) -> App {
    app.release(deploy("app", "", json!({"regions": ["iad", "iad"]}))).unwrap();
    app
}

#[test]
fn missed_release_starts_no_stopped_machine_and_leaves_those_of_the_api() {
    for mut app in [App::new(), App::at_level(3)].map(deployed) {
        assert_eq!(actions(&app, true), []);
        add_event(&mut app.machines[1], "stop", "proxy", MachineState::Stopped, Value::Null);
        app.machines.push(skein_testing::machine(MachineId::from_bits(9), "iad", Default::default()));
        app.begin(deploy("app", "", Value::Null), SecretsChange::default()).unwrap();
        assert_eq!(actions(&app, true), [], "the driver decides");

        app.advance(ReleaseStatus::Complete, true);

        let repairs = repairs(&app);
        let is_right = |repair: &Repair| matches!(repair, Repair::Update { wanted, starts } if wanted.version == 2 && *starts == (wanted.id == app.machines[0].id));
        assert!(repairs.len() == 2 && repairs.iter().all(is_right), "{repairs:?}");
    }
}

#[test]
fn cordon_of_a_release_is_lifted_and_that_of_a_user_is_not() {
    let mut app = deployed(App::new());
    app.begin(json!({"kind": "restart"}), SecretsChange::default()).unwrap();
    app.advance(ReleaseStatus::Complete, true);
    app.machines.iter_mut().for_each(|machine| machine.cordoned = true);
    add_event(&mut app.machines[1], "cordon", "user", MachineState::Started, Value::Null);
    assert!(matches!(&repairs(&app)[..], [Repair::Uncordon(machine)] if machine.id == app.machines[0].id));
}

#[test]
fn partial_release_and_its_clones_are_left_as_they_are() {
    let mut app = deployed(App::new());
    app.release(deploy("app", "", json!({"scope": {"only_machines": [app.machines[0].id]}}))).unwrap();
    app.machines.push(MachineJson { id: MachineId::from_bits(9), ..app.machines[1].clone() });
    assert!(matches!(actions(&app, true)[..], [Action::Report { .. }]));
}

#[test]
fn machine_is_an_orphan_only_if_current_facts_can_have_had_its_app() {
    let mut app = deployed(App::new());
    app.machines[1].state = MachineState::Destroying;
    app.apply(Command::DestroyApp { id: APP }).unwrap();
    assert_eq!(actions(&app, true), [Action::LocalTask(LocalTask::DestroyOrphan(app.machines[0].id))]);
    assert_eq!(actions(&app, false), []);
    let younger = Fact::Settings(Settings { cluster: Ulid::from_parts(1, 1), ..skein_testing::settings() });
    for facts in [Facts::default(), Facts::from_facts([younger])] {
        app.facts = facts;
        assert_eq!(actions(&app, true), []);
    }
}

#[test]
fn schedule_goes_on_after_a_clock_that_was_ahead() {
    let mut app = App::new();
    let config = serde_json::from_value(json!({"schedule": "hourly"})).unwrap();
    let id = MachineId::from_bits(9);
    app.machines.push(skein_testing::machine(id, "iad", config));
    add_event(&mut app.machines[0], "start", "user", MachineState::Starting, Value::Null);
    app.machines[0].state = MachineState::Stopped;
    assert_eq!(actions(&app, true), []);

    app.machines[0].events[0].timestamp = 30 * 24 * 3_600_000;
    assert_eq!(actions(&app, true), [Action::LocalTask(LocalTask::Start(id))]);
}

fn after_boot(app: &App, seconds: u64, has_caught_up: bool) -> Decision {
    let local_status = &LocalStatus {
        held: app.machines.iter().map(|machine| machine.id).collect(),
        ..LocalStatus::default()
    };
    let situation = ControllerInput {
        node: IAD,
        facts: &app.facts,
        local_status,
        uptime: Duration::from_secs(seconds),
        has_caught_up,
        failures: &BTreeMap::new(),
    };
    decide(&situation, app.machines.iter().map(|machine| (APP, machine.clone())).collect())
}

#[test]
fn booted_node_runs_only_current_machines_unless_it_stays_alone() {
    let mut app = deployed(App::new());
    assert_eq!(after_boot(&app, 1, false).lifted, []);
    assert_eq!(after_boot(&app, 5, false).lifted.len(), 2);

    let scope = json!({"scope": {"only_machines": [app.machines[0].id]}});
    app.begin(deploy("app", "", scope), SecretsChange::default()).unwrap();
    assert_eq!(after_boot(&app, 1, true).lifted.len(), 2, "the release may be undone");
    app.advance(ReleaseStatus::Complete, true);
    assert_eq!(after_boot(&app, 60, true).lifted, [app.machines[1].id]);
    app.begin(json!({"kind": "restart"}), SecretsChange::default()).unwrap();
    assert_eq!(after_boot(&app, 60, true).lifted, [app.machines[1].id]);
}

#[test]
fn release_command_does_not_run_again_after_a_boot() {
    let mut app = App::new();
    let id = MachineId::from_bits(9);
    let config = crate::machine::stamped(&Default::default(), 1, crate::Role::Command);
    app.machines
        .push(MachineJson { state: MachineState::Starting, ..skein_testing::machine(id, "iad", config) });
    let decision = after_boot(&app, 60, false);
    assert_eq!(decision.lifted, []);
    assert_eq!(decision.actions[&Subject::Machine(id)], Action::LocalTask(LocalTask::Stop(id)));
}
