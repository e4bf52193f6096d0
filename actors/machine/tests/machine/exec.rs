//! Commands that the operator runs in a Machine beside its main process (`exec`).

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use skein_machine::privileged::Author;
use skein_machine::restart::Exit;
use skein_machine::{Exec, Executed, MAX_EXEC_OUTPUT, MachineError};
use skein_model::MachineId;
use skein_model::machine::MachineState::{Started, Stopped};

use crate::common::{Node, TEST_TIMEOUT};

/// A node with a Machine that does nothing. `config` is added to the Machine's configuration.
async fn node_with_started_machine(config: Value) -> (Node, MachineId) {
    let node = Node::new().await;
    let id = node.script("exec tail -f /dev/null", config).await.id;
    node.wait_for_state(id, Started).await;
    (node, id)
}

/// A script that writes its process id to `file` and then runs until it is killed.
fn endless_script(file: &Path) -> String {
    format!("echo $$ > {}; exec tail -f /dev/null", file.display())
}

async fn exec(node: &Node, id: MachineId, script: &str, stdin: &str) -> Result<Executed, MachineError> {
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    node.machines
        .exec(id, Exec { command, stdin: stdin.into(), timeout: TEST_TIMEOUT, author: Author::Operator })
        .await
}

#[tokio::test]
async fn exec_has_the_machines_environment_and_returns_all_output() {
    let (node, id) = node_with_started_machine(json!({"env": {"COLOUR": "blue"}})).await;
    // The command exits immediately after its output. 50 runs, because lost output would be a race.
    for _ in 0..50 {
        let output = exec(&node, id, "echo $COLOUR $FLY_MACHINE_ID", "").await.unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("blue {id}\n"));
        assert_eq!(output.exit, Exit::Code(0));
    }
    let large = "x".repeat(300_000);
    let output = exec(&node, id, "cat; echo bad >&2; kill -9 $$", &large).await.unwrap();
    assert_eq!((output.stdout.len(), output.exit), (large.len(), Exit::Signal(9)));
    assert_eq!(output.stderr, b"bad\n");
    // A background process keeps the command's pipes open, but `exec` does not wait for it.
    let output = exec(&node, id, "setsid tail -f /dev/null & echo left", "").await.unwrap();
    assert_eq!(output.stdout, b"left\n");
    node.end().await;
}

#[tokio::test]
async fn exec_reports_which_output_is_truncated() {
    let (node, id) = node_with_started_machine(json!({})).await;
    for (length, is_truncated) in [(MAX_EXEC_OUTPUT, false), (MAX_EXEC_OUTPUT + 1, true)] {
        let output = exec(&node, id, &format!("head -c {length} /dev/zero"), "").await.unwrap();
        assert_eq!(output.stdout.len(), MAX_EXEC_OUTPUT);
        assert_eq!((output.stdout_truncated, output.stderr_truncated), (is_truncated, false), "{length}");
    }
    node.end().await;
}

#[tokio::test]
async fn exec_is_killed_at_its_timeout() {
    let (node, id) = node_with_started_machine(json!({})).await;
    let (_dir, file) = crate::common::pid_file();
    let command = ["sh", "-c", &endless_script(&file)].map(str::to_owned).to_vec();
    let short_exec =
        Exec { command, stdin: Vec::new(), timeout: Duration::from_millis(500), author: Author::Operator };
    let error = node.machines.exec(id, short_exec).await.unwrap_err();
    assert_eq!(error.status(), 408, "{error}");
    crate::common::wait_for_exit(&crate::common::wait_for_pids(&file, 1).await).await;
    node.end().await;
}

#[tokio::test]
async fn exec_fails_when_its_machine_is_stopped() {
    let (node, id) = node_with_started_machine(json!({})).await;
    let (_dir, file) = crate::common::pid_file();
    let stop_after_start = async {
        crate::common::wait_for_pids(&file, 1).await;
        node.machines.stop(id, None, None).await.unwrap();
    };
    let script = endless_script(&file);
    let (interrupted, ()) = tokio::join!(exec(&node, id, &script, ""), stop_after_start);
    let error = interrupted.unwrap_err().to_string();
    assert!(error.contains("the Machine's process ended"), "{error}");
    node.end().await;
}

#[tokio::test]
async fn exec_needs_a_started_machine() {
    let (node, id) = node_with_started_machine(json!({})).await;
    node.machines.stop(id, None, None).await.unwrap();
    node.wait_for_state(id, Stopped).await;
    let refused = exec(&node, id, "true", "").await.unwrap_err();
    assert!(refused.to_string().contains("not started"), "{refused}");
    node.end().await;
}
