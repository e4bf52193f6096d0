//! Tests of volumes and snapshots on one node: who gets them, and what happens when files are missing or a copy
//! is interrupted.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use skein_machine::privileged::Author;
use skein_machine::{Exec, MachineError, MachinesConfig, VolumeApps};
use skein_model::facts::{Fact, Facts, Settings, Volume};
use skein_model::machine::MachineState;
use skein_model::{AppId, NodeNumber, VolumeId};
use skein_testing as testing;
use ulid::Ulid;

use crate::common::{
    Node, TEST_TIMEOUT, create_request, make_readable_by_all_users, open_store, settings, update_request,
};

/// The app of [`create_request`].
const APP: AppId = AppId(Ulid(7));
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn id(number: u8) -> VolumeId {
    format!("vol_{number:012}").parse().unwrap()
}

fn volume(number: u8) -> Volume {
    Volume {
        id: id(number),
        app: APP,
        node: NodeNumber(1),
        name: "data".parse().unwrap(),
        size_gb: 1,
        snapshot_retention: 1,
        auto_backup: false,
        created_ms: 0,
        is_destroyed: false,
    }
}

fn directory(node: &Node, number: u8) -> PathBuf {
    node.dir.path().join("volumes").join(id(number).as_str())
}

fn config(script: &str, volume: u8) -> Value {
    json!({"init": {"exec": ["/bin/sh", "-c", script]}, "mounts": [{"volume": id(volume), "path": "/data"}]})
}

/// A node whose Machines can reach their volumes.
async fn node() -> Node {
    let node = Node::new().await;
    make_readable_by_all_users(node.dir.path());
    node
}

#[tokio::test]
async fn missing_files_are_an_error_and_never_an_empty_directory() {
    let node = node().await;
    let machine = node.create(config("exec sleep 1000", 1)).await.id;
    node.wait_for_state(machine, MachineState::Started).await;
    let snapshot = node.machines.create_snapshot(&volume(1)).await.unwrap().id;
    node.machines.stop(machine, None, None).await.unwrap();
    node.wait_for_state(machine, MachineState::Stopped).await;
    fs::remove_dir(directory(&node, 1)).unwrap();
    fs::remove_dir(node.dir.path().join("snapshots").join(snapshot.as_str())).unwrap();
    let node = Node::on(node.end().await).await;

    let assert_missing = |error: MachineError, name: &str| {
        assert!(error.to_string().contains(&format!("{name} are missing")), "{error}");
    };
    assert_missing(node.machines.create_snapshot(&volume(1)).await.unwrap_err(), id(1).as_str());
    assert_missing(node.machines.fork_volume(&id(1), &id(2), APP).await.unwrap_err(), id(1).as_str());
    assert_missing(
        node.machines.restore_snapshot(&snapshot, &id(2), APP).await.unwrap_err(),
        snapshot.as_str(),
    );
    node.machines.start_machine(machine).await.unwrap();
    assert_missing(
        node.machines.wait(machine, MachineState::Started, TEST_TIMEOUT).await.unwrap_err(),
        id(1).as_str(),
    );
    assert!(!directory(&node, 1).exists() && !directory(&node, 2).exists());

    // The operator gives up the files.
    fs::create_dir(directory(&node, 1)).unwrap();
    node.machines.start_machine(machine).await.unwrap();
    node.wait_for_state(machine, MachineState::Started).await;
    node.end().await;
}

#[tokio::test]
async fn store_of_an_older_release_tells_unused_volumes_from_lost_ones() {
    let node = node().await;
    let has_run = node.create(config("true", 1)).await.id;
    node.wait_for_state(has_run, MachineState::Stopped).await;
    let never_started = skein_machine::Create { skip_launch: true, ..create_request(config("true", 2)) };
    node.machines.create(never_started).await.unwrap();
    node.machines.create_snapshot(&volume(3)).await.unwrap();
    for number in [1, 2] {
        fs::remove_dir(directory(&node, number)).unwrap();
    }
    let dir = node.end().await;
    let store = open_store(dir.path()).await;
    for number in [1, 2, 3] {
        assert!(store.delete("volume_folders", id(number).as_str()).await.unwrap());
    }
    drop(store);

    let node = Node::on(dir).await;
    fs::remove_dir(directory(&node, 3)).unwrap();
    for (number, is_lost) in [(1, true), (2, false), (3, true)] {
        assert_eq!(node.machines.create_snapshot(&volume(number)).await.is_err(), is_lost, "volume {number}");
    }
    node.end().await;
}

#[tokio::test]
async fn machine_gets_only_the_volumes_of_its_app() {
    let dir = tempfile::tempdir().unwrap();
    let apps = [(id(1), APP), (id(2), AppId(Ulid(8)))];
    let app_of = move |volume| apps.iter().find(|(id, _)| *id == volume).map(|(_, app)| *app);
    let settings =
        MachinesConfig { volume_apps: Some(VolumeApps(Arc::new(app_of))), ..settings(dir.path()).await };
    let node = Node::start(dir, settings).await;
    let machine = node.create(config("true", 1)).await.id;
    for number in [2, 3] {
        let request = create_request(config("true", number));
        let updated = node.machines.update(machine, update_request(request.config.clone())).await;
        for error in [updated.unwrap_err(), node.machines.create(request).await.unwrap_err()] {
            assert!(error.to_string().contains("the app has no volume"), "{error}");
        }
    }
    node.end().await;
}

#[tokio::test]
async fn volume_is_in_use_until_the_process_that_has_it_has_ended() {
    let node = node().await;
    let mut stubborn = config("trap '' INT TERM; echo ready; exec sleep 1000", 1);
    stubborn["stop_config"] = json!({"timeout": "120s"});
    let machine = node.create(stubborn.clone()).await.id;
    node.wait_for_output(machine, "ready").await;
    node.wait_for_state(machine, MachineState::Started).await;
    stubborn["mounts"] = json!([]);
    node.machines.update(machine, update_request(create_request(stubborn).config)).await.unwrap();

    assert_eq!(node.machines.lock_unused_volume(&id(1)).await.unwrap_err().status(), 412);
    let refused = node.machines.create(create_request(config("true", 1))).await.unwrap_err();
    assert!(refused.to_string().contains(&machine.to_string()), "{refused}");

    node.machines.destroy(machine, true).await.unwrap();
    node.wait_for_state(machine, MachineState::Destroyed).await;
    let unused = node.machines.lock_unused_volume(&id(1)).await.unwrap();
    node.machines.remove_volume(unused).await.unwrap();
    assert!(!directory(&node, 1).exists());
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_does_not_run_while_the_machine_is_paused_for_a_copy() {
    let node = node().await;
    let machine = node.create(config("exec sleep 1000", 1)).await.id;
    node.wait_for_state(machine, MachineState::Started).await;
    let command = ["/bin/sh", "-c", "touch $SKEIN_MOUNT_DATA/file"].map(str::to_owned).into();
    let exec = Exec { command, stdin: Vec::new(), timeout: TEST_TIMEOUT, author: Author::Operator };
    let machines = node.machines.clone();
    let in_pause = exec.clone();
    let copying = node.machines.hold_volume(&id(1)).await.unwrap().while_paused(move |_| {
        Ok(tokio::runtime::Handle::current().block_on(machines.exec(machine, in_pause)))
    });

    let error = copying.await.unwrap().unwrap_err();

    assert!(error.to_string().contains("is paused"), "{error}");
    assert!(!directory(&node, 1).join("file").exists());
    node.machines.exec(machine, exec).await.unwrap();
    assert!(directory(&node, 1).join("file").exists());
    node.end().await;
}

#[tokio::test]
async fn leftovers_of_interrupted_copies_are_found_after_a_restart() {
    let node = node().await;
    node.machines.fork_volume(&id(1), &id(2), APP).await.unwrap().keep().await.unwrap();
    let undecided = node.machines.fork_volume(&id(1), &id(3), APP).await.unwrap();
    assert!(node.machines.abandoned_copies().await.unwrap().is_empty(), "its call still works on it");
    drop(undecided);
    fs::create_dir_all(directory(&node, 4).with_extension("part").join("half")).unwrap();
    let node = Node::on(node.end().await).await;

    node.machines.remove_unfinished_copies().await.unwrap();
    for copy in node.machines.abandoned_copies().await.unwrap() {
        copy.discard().await.unwrap();
    }
    let entries = fs::read_dir(node.dir.path().join("volumes")).unwrap();
    let mut left: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    left.sort();
    assert_eq!(left, [directory(&node, 1), directory(&node, 2)]);
    node.end().await;
}

#[tokio::test]
async fn snapshot_that_cannot_be_removed_does_not_keep_the_others() {
    let node = node().await;
    let mut directories = Vec::new();
    for _ in 0..3 {
        node.machines.create_snapshot(&volume(1)).await.unwrap();
    }
    for snapshot in node.machines.snapshots(&id(1)).await.unwrap() {
        directories.push(node.dir.path().join("snapshots").join(snapshot.id.as_str()));
    }
    let Some(_obstacle) = Immutable::new(directories[0].clone()) else {
        return testing::skipped("snapshot that can't be removed", "chattr +i does not work here");
    };
    let error = node.machines.remove_old_snapshots(|_| true).await.unwrap_err();
    assert!(error.to_string().contains(directories[0].file_name().unwrap().to_str().unwrap()), "{error}");
    assert_eq!(node.machines.snapshots(&id(1)).await.unwrap().len(), 1);
    assert!(!directories[1].exists() && !directories[2].exists());
}

/// A directory that not even root can remove, until this is dropped.
struct Immutable(PathBuf);

impl Immutable {
    fn new(directory: PathBuf) -> Option<Self> {
        let directory = Self(directory);
        directory.chattr("+i").then_some(directory)
    }

    fn chattr(&self, change: &str) -> bool {
        let output = std::process::Command::new("chattr").arg(change).arg(&self.0).output();
        output.is_ok_and(|output| output.status.success())
    }
}

impl Drop for Immutable {
    fn drop(&mut self) {
        self.chattr("-i");
    }
}

/// This is the only test of this binary that depends on the wall clock, which it changes for all.
#[tokio::test]
async fn counted_age_of_a_snapshot_survives_a_restart() {
    let node = node().await;
    node.machines.create_snapshot(&volume(1)).await.unwrap();
    skein_clock::set_ahead_ms(2 * DAY.as_millis() as i64);
    let count_after = async |node: &Node, elapsed| {
        node.machines.count_snapshot_age(elapsed).await.unwrap();
        node.machines.remove_old_snapshots(|_| false).await.unwrap();
        node.machines.snapshots(&id(1)).await.unwrap().len()
    };
    assert_eq!(count_after(&node, DAY).await, 1, "the time before the snapshot does not count");
    assert_eq!(count_after(&node, DAY / 2).await, 1);
    let node = Node::on(node.end().await).await;
    assert_eq!(count_after(&node, DAY / 2).await, 0);
    node.end().await;
}

#[tokio::test]
async fn apps_of_a_store_from_another_cluster_do_not_count_as_destroyed() {
    let cluster =
        |id| Facts::from_facts([Fact::Settings(Settings { cluster: Ulid(id), ..testing::settings() })]);
    let node = node().await;
    node.machines.create_snapshot(&volume(1)).await.unwrap();
    assert!(node.machines.foreign_apps(&cluster(1)).await.unwrap().is_empty());
    let node = Node::on(node.end().await).await;
    assert_eq!(node.machines.foreign_apps(&cluster(2)).await.unwrap(), [APP].into());
    node.machines.create_snapshot(&Volume { app: AppId(Ulid(8)), ..volume(2) }).await.unwrap();
    assert_eq!(node.machines.foreign_apps(&cluster(2)).await.unwrap(), [APP].into());
    node.end().await;
}
