//! Tests of what an operator sees and can do when a node's cluster store is an older copy, or has never arrived.

use std::fs;

use serde_json::{Value, json};

use crate::support::cluster::TestEnvironment;
use crate::support::node::{Node, refused};
use crate::support::process::CommandResult;
use crate::support::servers::{directory_of, first_node, joined_node, skein_at};
use crate::support::{Request, TIMEOUT, eventually};

fn create_app(node: &Node, name: &str) {
    node.call_as_operator("POST", "/v1/apps", json!({"app_name": name, "org_slug": "personal"}));
}

fn apps(node: &Node) -> Vec<Value> {
    let list = node.call_as_operator("GET", "/v1/apps?org_slug=personal", Value::Null);
    list["apps"].as_array().unwrap().iter().map(|app| app["name"].clone()).collect()
}

#[track_caller]
fn until_ready_says(node: &Node, status: u16, words: &str) {
    eventually("/ready changes", TIMEOUT, || match Request::get(node.api, "/ready").reply() {
        reply if reply.status == status && reply.text().contains(words) => Ok(()),
        reply => Err(reply),
    });
}

fn recover(environment: &TestEnvironment, region: &str, options: &[&str]) -> CommandResult {
    let data = directory_of(environment, region).join("data");
    environment.run(&[&["node", "recover", "--data-dir", data.to_str().unwrap()], options].concat())
}

#[test]
fn only_node_starts_with_an_older_cluster_store_once_the_operator_accepts_the_loss() {
    let environment = TestEnvironment::new();
    let directory = directory_of(&environment, "iad");
    first_node(&environment, "").stop();
    let copy = fs::read(directory.join("data/registry.redb")).unwrap();
    let node = first_node(&environment, "");
    create_app(&node, "lost");
    node.stop();
    assert!(recover(&environment, "iad", &["--accept-copy", "--yes"]).refused().contains("no older copy"));
    assert!(recover(&environment, "iad", &["--discard-registry", "--yes"]).refused().contains("only voter"));

    fs::write(directory.join("data/registry.redb"), copy).unwrap();

    let output = refused(&environment, &directory, "bootstrap = true");
    assert!(
        output.contains("is an older copy") && output.contains("skein node recover --accept-copy"),
        "{output}"
    );
    assert!(recover(&environment, "iad", &["--accept-copy"]).refused().contains("lost for good"));
    recover(&environment, "iad", &["--accept-copy", "--yes"]).expect_success();
    let node = first_node(&environment, "");
    create_app(&node, "new");
    assert_eq!(apps(&node), ["new"]);
}

#[test]
fn node_whose_cluster_store_differs_from_the_leaders_says_so_until_it_is_discarded() {
    // Given: a leader that went on with an older cluster store while the node with the later changes was unreachable.
    let environment = TestEnvironment::new();
    let file = directory_of(&environment, "iad").join("data/registry.redb");
    let start_second = |first: &Node| {
        let mut second = Node::start_in(&environment, &directory_of(&environment, "lhr"), "lhr", "");
        second.operator.clone_from(&first.operator);
        second
    };
    let first = first_node(&environment, "");
    let second = joined_node(&environment, &first, "lhr");
    first.stop();
    let copy = fs::read(&file).unwrap();
    let first = first_node(&environment, "");
    create_app(&second, "old");
    second.stop();
    first.stop();
    fs::write(&file, copy).unwrap();
    let waiting = first_node(&environment, "");
    until_ready_says(&waiting, 503, "--accept-copy");
    waiting.stop();
    recover(&environment, "iad", &["--accept-copy", "--yes"]).expect_success();
    let first = first_node(&environment, "");
    create_app(&first, "new");

    let second = start_second(&first);

    until_ready_says(&second, 503, "its cluster store differs from that of iad-1");
    assert!(
        Request::get(second.api, "/metrics").expect_success().text().contains("\nskein_registry_diverged 1")
    );
    eventually("the leader lists the problem", TIMEOUT, || {
        let list = skein_at(&environment, &first, &["node", "list"]).expect_success();
        if list.contains("its cluster store differs") { Ok(()) } else { Err(list) }
    });
    assert_eq!(apps(&second), ["old"], "the node keeps what only it has");

    second.stop();
    recover(&environment, "lhr", &["--discard-registry", "--yes"]).expect_success();
    let second = start_second(&first);
    until_ready_says(&second, 200, "true");
    assert_eq!(apps(&second), ["new"]);
}

#[test]
fn node_is_not_ready_before_it_has_had_the_cluster_store() {
    // Given: the files of a node that was interrupted directly after it had joined.
    let environment = TestEnvironment::new();
    let first = first_node(&environment, "");
    joined_node(&environment, &first, "lhr").stop();
    first.stop();
    let directory = directory_of(&environment, "lhr");
    fs::remove_file(directory.join("data/registry.redb")).unwrap();
    fs::write(directory.join("data/unfinished"), "").unwrap();

    let second = Node::start_in(&environment, &directory, "lhr", "");

    until_ready_says(&second, 503, "it has not received the cluster store yet");
    let _first = first_node(&environment, "");
    until_ready_says(&second, 200, "true");
}
