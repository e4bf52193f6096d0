use serde_json::{Value, json};
use skein_api_types::releases::Strategy;
use skein_model::facts::{
    Command, Deferred, Facts, KEPT_RELEASES, NEWEST_LEVEL, ReleaseStatus, Secret, SecretsChange, Volume, Work,
};
use skein_model::machine::MachineState;

use super::*;
use crate::testing::{APP, App, IAD, deploy};

fn scale(count: u32) -> Value {
    json!({"kind": "count", "counts": {"app": count}, "regions": ["iad", "lhr"]})
}

fn with_volume() -> App {
    let mut app = App::new();
    app.release(deploy("app", "data", Value::Null)).unwrap();
    app
}

fn versions(target: &Target) -> Vec<(&str, u32)> {
    target.wanted().iter().map(|machine| (machine.region.as_str(), machine.version)).collect()
}

#[test]
fn deploy_takes_a_volume_only_with_consent_and_a_rollback_returns_the_same() {
    for (group, volume) in [("app", "dta"), ("app", ""), ("web", "")] {
        let mut app = with_volume();
        app.release(scale(3)).unwrap();
        app.machines.iter_mut().for_each(|machine| machine.state = MachineState::Stopped);
        let before = app.mounts();

        assert!(matches!(app.release(deploy(group, volume, Value::Null)), Err(TargetError::TakesVolumes(_))));
        app.release(deploy(group, volume, json!({"may_detach_volumes": true}))).unwrap();
        assert!(app.mounts().keys().all(|volume| !before.contains_key(volume)));

        app.release(json!({"kind": "rollback", "may_replace_volumes": !volume.is_empty()})).unwrap();
        assert!(app.machines.len() == 3 && app.mounts().keys().eq(before.keys()), "{group} {volume}");
    }
}

#[test]
fn renamed_group_keeps_its_machines_and_volumes() {
    let mut app = with_volume();
    let before = app.mounts();
    let target = app.release(deploy("web", "data", Value::Null)).unwrap();
    assert_eq!((app.mounts(), target.wanted()[0].group.as_str()), (before, "web"));
}

#[test]
fn scaling_down_keeps_the_oldest_volume_and_names_the_others() {
    let mut app = with_volume();
    let before = app.mounts();
    app.release(scale(3)).unwrap();
    app.machines[0].state = MachineState::Stopped;
    let target = app.release(scale(1)).unwrap();
    assert_eq!((app.mounts(), target.notes.len()), (before, 2));
}

#[test]
fn rollback_gives_an_empty_volume_only_with_consent() {
    let mut app = with_volume();
    app.release(deploy("app", "", json!({"may_detach_volumes": true}))).unwrap();
    let volume = Volume { is_destroyed: true, ..Volume::clone(app.facts.volumes_of(APP).next().unwrap()) };
    app.apply(Command::PutVolume { volume }).unwrap();
    assert!(matches!(app.release(json!({"kind": "rollback"})), Err(TargetError::VolumeGone(_))));
    app.release(json!({"kind": "rollback", "may_replace_volumes": true})).unwrap();
    assert_eq!(app.mounts().len(), 1);
}

#[test]
fn partial_release_stays_partial_through_scaling_and_restarts() {
    let mut app = App::new();
    let first = app.release(deploy("app", "", json!({"regions": ["iad", "lhr"]}))).unwrap();
    let scopes = [
        json!({"only_regions": ["LHR"]}),
        json!({"exclude_regions": ["iad"]}),
        json!({"only_machines": [first.wanted()[1].id]}),
    ];
    for (scope, number) in scopes.into_iter().zip(2..) {
        let target = app.release(deploy("app", "", json!({"scope": scope}))).unwrap();
        assert_eq!(versions(&target), [("iad", 1), ("lhr", number)]);
    }
    for scope in [
        json!({"only_regions": ["nrt"]}),
        json!({"process_groups": ["web"]}),
        json!({"only_machines": ["00000000000001"]}),
    ] {
        assert!(app.release(deploy("app", "", json!({"scope": scope}))).is_err(), "{scope}");
    }
    app.release(json!({"kind": "restart"})).unwrap();
    let scaled = app.release(scale(4)).unwrap();
    assert!(scaled.is_partial());
    assert_eq!(versions(&scaled), [("iad", 1), ("lhr", 4), ("iad", 1), ("lhr", 4)]);
}

#[test]
fn way_back_outlasts_restarts_and_has_the_strategy_of_the_file() {
    let mut app = App::new();
    app.release(deploy(
        "old",
        "",
        json!({"options": {"strategy": "immediate", "usual_pace": {"strategy": "canary"}}}),
    ))
    .unwrap();
    app.release(deploy("new", "", Value::Null)).unwrap();
    for _ in 0..100 {
        app.release(json!({"kind": "restart"})).unwrap();
    }
    assert!(app.facts.releases_of(APP).count() <= KEPT_RELEASES + 2);
    let target = app.release(json!({"kind": "rollback"})).unwrap();
    assert_eq!((target.wanted()[0].group.as_str(), target.options.strategy), ("old", Strategy::Canary));
}

#[test]
fn release_of_level_3_can_be_returned_to() {
    let mut app = App::at_level(3);
    app.release(deploy("app", "data", json!({"regions": ["iad", "lhr"]}))).unwrap();
    let before = app.mounts();
    app.release(deploy("web", "", json!({"may_detach_volumes": true}))).unwrap();
    assert!(History::of(&app.facts, APP).unwrap().0.iter().all(|entry| entry.target.machines.is_none()));
    app.apply(Command::RaiseLevel { level: NEWEST_LEVEL }).unwrap();
    app.release(json!({"kind": "rollback"})).unwrap();
    assert!(app.mounts().keys().eq(before.keys()));
}

#[test]
fn undone_release_restores_the_secrets_that_nobody_has_set_since() {
    let secrets = |pairs: &[(&str, &str)]| -> Vec<Secret> {
        let secret = |(name, digest): &(&str, &str)| Secret {
            app: APP,
            name: name.parse().unwrap(),
            sealed: Vec::new(),
            digest: digest.to_string(),
            created_ms: 0,
            updated_ms: 0,
            key: None,
        };
        pairs.iter().map(secret).collect()
    };
    let set = |pairs| Command::ChangeSecrets { app: APP, set: secrets(pairs), unset: Default::default() };
    let mut app = with_volume();
    app.apply(set(&[("A", "old"), ("B", "old"), ("C", "old")])).unwrap();
    let change = SecretsChange {
        set: secrets(&[("A", "bad"), ("B", "bad"), ("D", "bad")]),
        unset: ["C".parse().unwrap()].into(),
        by_operator: true,
    };
    app.begin(json!({"kind": "restart"}), change).unwrap();
    app.apply(set(&[("B", "later")])).unwrap();

    app.advance(ReleaseStatus::RollingBack, false);

    let left: Vec<_> = app.facts.secrets_of(APP).map(|secret| Secret::clone(secret)).collect();
    assert_eq!(left, secrets(&[("A", "old"), ("B", "later"), ("C", "old")]));
}

#[test]
fn release_is_either_committed_or_cancelled() {
    let commit = Command::CommitRollout { app: APP, number: 2, driver: IAD };
    let cancel = Command::CancelRollout { app: APP, number: 2 };
    for [first, second] in [[&commit, &cancel], [&cancel, &commit]] {
        let mut app = with_volume();
        app.begin(scale(2), SecretsChange::default()).unwrap();
        assert_eq!(
            [first, second, first].map(|command| app.apply(command.clone()).is_ok()),
            [true, false, true]
        );
    }
}

fn rollback(is_confirmed: bool) -> Value {
    json!({"kind": "rollback", "may_replace_volumes": is_confirmed})
}

#[test]
fn rollback_to_no_machines_needs_consent_and_names_the_last_release_with_some() {
    let mut app = App::new();
    for change in [deploy("app", "", Value::Null), scale(0), deploy("app", "", Value::Null)] {
        app.release(change).unwrap();
    }
    let error = app.release(rollback(false)).unwrap_err();
    assert!(matches!(error, TargetError::RollbackLoses { to: 2, harmless: Some(1), .. }), "{error}");
    assert_eq!(app.release(rollback(true)).unwrap().wanted(), []);
}

#[test]
fn rollback_warns_of_the_port_that_it_closes() {
    let mut app = App::new();
    for ports in [json!([{"port": 80}]), json!([{"port": 80}, {"port": 5432}])] {
        let mut change = deploy("app", "", Value::Null);
        change["groups"]["app"]["config"]["services"][0]["ports"] = ports;
        app.release(change).unwrap();
    }
    assert_eq!(
        app.release(rollback(false)).unwrap().notes,
        ["warning: this rollback closes the port 5432/tcp"]
    );
}

#[test]
fn volume_that_was_replaced_is_not_used_again_after_any_number_of_releases() {
    let mut app = with_volume();
    let damaged = Volume::clone(app.facts.volumes_of(APP).next().unwrap());
    let restored = VolumeId::generate(1 << 40, &mut skein_entropy::Entropy::seeded(1));
    app.apply(Command::PutVolume { volume: Volume { id: restored.clone(), ..damaged.clone() } }).unwrap();
    app.release(json!({"kind": "exchange", "machine": app.machines[0].id, "volumes": [restored]})).unwrap();
    app.release(scale(0)).unwrap();
    for _ in 0..2 * KEPT_RELEASES {
        app.release(json!({"kind": "restart"})).unwrap();
    }

    app.release(scale(4)).unwrap();

    assert!(app.mounts().contains_key(restored.as_str()) && !app.mounts().contains_key(damaged.id.as_str()));
}

fn remove_lhr(app: &mut App) {
    app.apply(Command::RemoveNode { number: skein_model::NodeNumber(2) }).unwrap();
    app.machines.clear();
}

#[test]
fn lost_volume_is_replaced_by_an_empty_one_only_with_consent() {
    let mut app = with_volume();
    remove_lhr(&mut app);
    assert!(matches!(app.release(json!({"kind": "replace"})), Err(TargetError::NothingToReplace)));
    let in_iad = |is_confirmed| {
        deploy("app", "data", json!({"regions": ["iad"], "may_replace_volumes": is_confirmed}))
    };
    assert!(matches!(app.release(in_iad(false)), Err(TargetError::VolumeLost(_))));
    assert_eq!(app.release(in_iad(true)).unwrap().settled.len(), 1);
}

#[test]
fn machine_that_was_destroyed_on_a_dead_node_is_not_missing_and_none_is_below_level_5() {
    for (level, expected) in [(NEWEST_LEVEL, 1), (4, 0)] {
        let mut app = App::at_level(level);
        app.release(deploy("app", "", json!({"regions": ["lhr", "lhr"]}))).unwrap();
        let deferred = Deferred {
            id: ulid::Ulid(1),
            machine: app.machines[0].id,
            app: APP,
            node: skein_model::NodeNumber(2),
            work: Work::Destroy,
        };
        app.apply(Command::Defer { deferred }).unwrap();
        remove_lhr(&mut app);
        assert_eq!(crate::missing(&app.facts, APP).unwrap().machines.len(), expected);
        assert_eq!(Facts::from_facts(app.facts.facts()), app.facts);
    }
}

#[test]
fn leaving_node_hands_over_stopped_machines_as_stopped_and_no_failing_ones() {
    let mut app = App::new();
    app.release(deploy("app", "", json!({"regions": ["lhr", "lhr"]}))).unwrap();
    app.apply(skein_testing::add_node([0; 32], "lhr", [3; 32])).unwrap();
    app.machines[0].state = MachineState::Stopped;
    app.machines[1].state = MachineState::Failed;

    let target = app.begin(json!({"kind": "replace", "leaving": "lhr-1"}), SecretsChange::default()).unwrap();

    assert!(target.successors.keys().eq([&app.machines[0].id]));
    assert!(target.successors.values().eq(&target.stopped));
}

#[test]
fn rollback_finds_a_volume_that_was_moved_while_no_machine_had_it() {
    let mut app = with_volume();
    app.release(deploy("web", "", json!({"may_detach_volumes": true}))).unwrap();
    let original = Volume::clone(app.facts.volumes_of(APP).next().unwrap());
    let copy = VolumeId::generate(1 << 40, &mut skein_entropy::Entropy::seeded(1));
    app.apply(Command::PutVolume { volume: Volume { id: copy.clone(), node: IAD, ..original.clone() } })
        .unwrap();
    app.apply(Command::RecordMove { from: original.id.clone(), to: copy.clone() }).unwrap();
    app.apply(Command::PutVolume { volume: Volume { is_destroyed: true, ..original } }).unwrap();

    app.release(rollback(false)).unwrap();

    assert!(app.mounts().keys().eq([copy.as_str()]));
}
