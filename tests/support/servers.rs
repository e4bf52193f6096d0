//! Clusters of nodes that are started as on servers, each in a directory named after its region.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::cluster::{COMMAND_TIMEOUT, TestEnvironment, allow_all_users, json_string};
use super::node::Node;
use super::process::{CommandResult, run};
use super::{TIMEOUT, eventually};

/// Returns the directory of the node in `region`, and creates it if it is missing.
pub(crate) fn directory_of(environment: &TestEnvironment, region: &str) -> PathBuf {
    let directory = environment.path().join(region);
    fs::create_dir_all(&directory).expect("make the node's directory");
    allow_all_users(&directory);
    directory
}

/// Starts `iad-1`, which creates the cluster if it has not run before.
#[track_caller]
pub(crate) fn first_node(environment: &TestEnvironment, extra_config: &str) -> Node {
    Node::start(environment, &directory_of(environment, "iad"), &format!("bootstrap = true\n{extra_config}"))
}

/// Lets a node in `region` join, and waits until the two see each other.
#[track_caller]
pub(crate) fn joined_node(environment: &TestEnvironment, first: &Node, region: &str) -> Node {
    joined_node_with(environment, first, region, "")
}

#[track_caller]
pub(crate) fn joined_node_with(
    environment: &TestEnvironment,
    first: &Node,
    region: &str,
    extra_config: &str,
) -> Node {
    let token = json_string(&first.call_as_operator("POST", "/skein/v1/join_tokens", json!({}))["token"]);
    let mut node = Node::start_in(
        environment,
        &directory_of(environment, region),
        region,
        &format!("join = {token:?}\n{extra_config}"),
    );
    node.operator.clone_from(&first.operator);
    for viewer in [first, &node] {
        eventually("all nodes are alive", TIMEOUT, || {
            let reply = viewer.call(&first.operator, "GET", "/skein/v1/nodes").reply();
            let nodes: Vec<Value> = serde_json::from_slice(&reply.body).unwrap_or_default();
            if nodes.len() > 1 && nodes.iter().all(|node| node["alive"] == true) {
                Ok(())
            } else {
                Err(reply)
            }
        });
    }
    node
}

/// Runs `skein` against the API of `node`, with the operator's token.
#[track_caller]
pub(crate) fn skein_at(environment: &TestEnvironment, node: &Node, args: &[&str]) -> CommandResult {
    let mut command = environment.command();
    command.env("SKEIN_API_URL", format!("http://{}", node.api)).env("SKEIN_API_TOKEN", node.operator.trim());
    run(command.args(args), COMMAND_TIMEOUT)
}
