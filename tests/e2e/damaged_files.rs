//! Tests of missing, empty or truncated files in a node's data directory. A node never replaces a file whose
//! content it cannot recreate.

use std::fs;
use std::path::Path;

use crate::support::cluster::TestEnvironment;
use crate::support::node::{self, Node, refused};
use crate::support::process::ChildGuard;

/// The ways in which a file can be damaged.
#[derive(Debug, Clone, Copy)]
enum Damage {
    Missing,
    Empty,
    CutOff,
}

impl Damage {
    const ALL: [Self; 3] = [Self::Missing, Self::Empty, Self::CutOff];

    fn apply(self, path: &Path) {
        match self {
            Self::Missing => fs::remove_file(path).unwrap(),
            Self::Empty => fs::write(path, "").unwrap(),
            Self::CutOff => {
                let bytes = fs::read(path).unwrap();
                fs::write(path, &bytes[..bytes.len() / 2]).unwrap();
            }
        }
    }
}

const BOOTSTRAP_LINE: &str = "bootstrap = true";

/// Returns the data directory of a stopped first node with an app and a Machine. As on a real server, the
/// node's configuration still says `bootstrap = true`.
fn stopped_node(environment: &TestEnvironment) -> std::path::PathBuf {
    let directory = environment.path().join("node");
    fs::create_dir(&directory).unwrap();
    let node = Node::start(environment, &directory, BOOTSTRAP_LINE);
    node.call_as_operator(
        "POST",
        "/v1/apps",
        serde_json::json!({"app_name": "kept", "org_slug": "personal"}),
    );
    let config = serde_json::json!({"skip_launch": true, "config": {"image": "skein/hello"}});
    node.call_as_operator("POST", "/v1/apps/kept/machines", config);
    node.stop();
    directory
}

#[test]
fn node_refuses_to_start_with_a_damaged_identity_or_store() {
    let environment = TestEnvironment::new();
    let directory = stopped_node(&environment);
    for (file, next_step) in [
        ("identity", "put"),
        ("node.key", "put"),
        ("registry.redb", "skein node remove"),
        ("machines.redb", "skein node recover --machines"),
    ] {
        let path = directory.join("data").join(file);
        let original = fs::read(&path).unwrap();
        for damage in Damage::ALL {
            damage.apply(&path);
            let output = refused(&environment, &directory, BOOTSTRAP_LINE);
            assert!(output.contains(file) && output.contains(next_step), "{file} {damage:?}: {output}");
            fs::write(&path, &original).unwrap();
        }
    }
    let node = Node::start(&environment, &directory, BOOTSTRAP_LINE);
    assert_eq!(
        node.call_as_operator("GET", "/v1/apps/kept/machines", serde_json::Value::Null)
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn node_starts_when_files_that_it_can_recreate_are_damaged() {
    let environment = TestEnvironment::new();
    let directory = stopped_node(&environment);
    for file in ["ports.json", "generation.json", "bound.json", "configs.redb", "reserve"] {
        for damage in Damage::ALL {
            damage.apply(&directory.join("data").join(file));
            let node = Node::start(&environment, &directory, BOOTSTRAP_LINE);
            assert_eq!(
                node.call(&node.operator, "GET", "/v1/apps/kept").reply().status,
                200,
                "{file} {damage:?}"
            );
            node.stop();
        }
    }
}

#[test]
fn lost_operator_token_is_replaced_only_on_request() {
    let environment = TestEnvironment::new();
    let directory = stopped_node(&environment);
    let data = directory.join("data");
    let file = directory.join("data/operator.token");
    Damage::Missing.apply(&file);
    Node::start(&environment, &directory, BOOTSTRAP_LINE).stop();
    let log = fs::read_to_string(directory.join("node.log")).unwrap();
    assert!(!file.exists() && log.contains("skein node recover --operator-token"), "{log}");

    let recover = |data: &Path| {
        environment.run(&["node", "recover", "--operator-token", "--data-dir", data.to_str().unwrap()])
    };
    assert!(recover(&directory).refused().contains("there is no node"));
    recover(&data).expect_success();
    let node = Node::start(&environment, &directory, BOOTSTRAP_LINE);
    let token =
        crate::support::eventually("a new token", crate::support::TIMEOUT, || fs::read_to_string(&file));
    node.call(&token, "GET", "/v1/apps/kept").expect_success();
    node.stop();
    let node = Node::start(&environment, &directory, BOOTSTRAP_LINE);
    node.call(&token, "GET", "/v1/apps/kept").expect_success();
    node.stop();
    assert_eq!(fs::read_to_string(&file).unwrap(), token, "one request gives one token");
}

#[test]
fn recover_discards_the_machines_of_a_damaged_store() {
    let environment = TestEnvironment::new();
    let directory = stopped_node(&environment);
    let data = directory.join("data");
    let recover = |more: &[&str]| {
        let mut command = environment.command();
        command.args(["node", "recover", "--machines", "--data-dir"]).arg(&data).args(more);
        crate::support::process::run(&mut command, crate::support::TIMEOUT)
    };
    let output = recover(&["--yes"]).refused();
    assert!(output.contains("iad-1 has its Machines"), "{output}");
    Damage::CutOff.apply(&data.join("machines.redb"));
    let output = recover(&[]).refused();
    assert!(output.contains("given up for good") && output.contains("--yes"), "{output}");
    recover(&["--yes"]).expect_success();
    assert!(data.join("machines.redb.damaged").exists());
    let node = Node::start(&environment, &directory, BOOTSTRAP_LINE);
    assert_eq!(
        node.call_as_operator("GET", "/v1/apps/kept/machines", serde_json::Value::Null),
        serde_json::json!([])
    );
}

#[test]
fn second_node_in_a_data_directory_is_not_advised_to_give_up_the_machines() {
    let environment = TestEnvironment::new();
    let directory = stopped_node(&environment);
    let running = Node::start(&environment, &directory, BOOTSTRAP_LINE);
    let output = refused(&environment, &directory, BOOTSTRAP_LINE);
    assert!(
        output.contains("another node runs in this data directory") && !output.contains("node recover"),
        "{output}"
    );
    running.stop();
}

fn wait_for_log(directory: &Path, text: &str) {
    crate::support::eventually(text, crate::support::TIMEOUT, || {
        let log = fs::read_to_string(directory.join("node.log")).unwrap();
        if log.contains(text) { Ok(()) } else { Err(log) }
    });
}

/// Moves the data directory of a stopped node away, as if its disk were not mounted, and starts the node.
fn start_without_disk(environment: &TestEnvironment, directory: &Path) -> ChildGuard {
    fs::remove_file(directory.join("data/bound.json")).unwrap();
    fs::rename(directory.join("data"), directory.join("disk")).unwrap();
    fs::create_dir(directory.join("data")).unwrap();
    let process = node::spawn(environment, directory, "iad", BOOTSTRAP_LINE);
    wait_for_log(directory, "skein node recover --found-anew --config");
    assert_eq!(fs::read_dir(directory.join("data")).unwrap().count(), 0, "it writes nothing while it waits");
    process
}

#[test]
fn founder_waits_for_its_data_directory_also_if_an_earlier_version_has_founded_the_cluster() {
    let environment = TestEnvironment::new();
    let directory = stopped_node(&environment);
    fs::remove_file(directory.join("node.toml.founded")).unwrap();
    Node::start(&environment, &directory, BOOTSTRAP_LINE).stop();

    let process = start_without_disk(&environment, &directory);
    fs::rename(directory.join("disk"), directory.join("data")).unwrap();
    let node = Node::when_serving(process, &directory);
    node.call(&node.operator, "GET", "/v1/apps/kept").expect_success();
}

#[test]
fn founder_founds_anew_only_on_request_and_then_refuses_its_earlier_data() {
    let environment = TestEnvironment::new();
    let directory = stopped_node(&environment);
    let process = start_without_disk(&environment, &directory);
    let config = directory.join("node.toml");
    let found_anew = ["node", "recover", "--found-anew", "--config", config.to_str().unwrap(), "--yes"];
    assert!(environment.run(&found_anew[..5]).refused().contains("--yes"));
    environment.run(&found_anew).expect_success();
    let node = Node::when_serving(process, &directory);
    assert_eq!(node.call(&node.operator, "GET", "/v1/apps/kept").reply().status, 404);

    // The disk comes back while the new cluster runs.
    let unknown = directory.join("disk/logs/00000000000001");
    fs::create_dir_all(directory.join("disk/logs")).unwrap();
    fs::write(&unknown, "of a Machine that the new cluster does not have").unwrap();
    let events = fs::read(directory.join("disk/events.jsonl")).unwrap();
    fs::rename(directory.join("data"), directory.join("empty")).unwrap();
    fs::rename(directory.join("disk"), directory.join("data")).unwrap();
    wait_for_log(&directory, "is no longer the directory with which the node iad-1 has started");
    assert!(directory.join("data/logs/00000000000001").exists());
    assert_eq!(fs::read(directory.join("data/events.jsonl")).unwrap(), events);

    let _waiting = node::spawn(&environment, &directory, "iad", BOOTSTRAP_LINE);
    wait_for_log(&directory, "belongs to another cluster");
}
