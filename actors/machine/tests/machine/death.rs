//! Cleanup after a node or a machine-init (the parent of a Machine's processes) is killed, and the grace period
//! in which Machines survive their node.

use std::time::Duration;

use serde_json::json;
use skein_model::machine::MachineState::{Destroyed, Started, Stopped};

use crate::common::{Node, NodeProcess, alive, pid_file, wait_for_exit, wait_for_pids};

/// An app that ignores all signals that can be ignored, and leaves descendants in their own
/// sessions. Each start appends four process ids to a file.
fn stubborn(file: &std::path::Path) -> String {
    let file = file.display();
    format!(
        "trap '' INT TERM HUP QUIT; \
         for i in 1 2 3; do setsid sh -c \"setsid sh -c 'echo \\$\\$ >> {file}; exec tail -f /dev/null' & exec sleep 0\" & done; \
         echo $$ >> {file}; while :; do sleep 0.05; done"
    )
}

#[tokio::test]
async fn killed_node_leaves_no_process_and_restarts_its_machines() {
    let node = Node::new().await;
    let (_dir, file) = pid_file();
    let machine = node.script(&stubborn(&file), json!({"stop_config": {"timeout": "1ms"}})).await;
    let first = wait_for_pids(&file, 4).await;
    assert!(first.iter().all(|pid| alive(pid)), "{first:?}");
    let dir = node.end().await;
    wait_for_exit(&first).await;

    // A node in its own process, which can be killed, starts the Machine again.
    let mut process = NodeProcess::on(dir.path(), Duration::ZERO);
    let second = wait_for_pids(&file, 8).await;
    process.kill();
    wait_for_exit(&second).await;

    // The Machine is still known after the node was killed.
    let node = Node::on(dir).await;
    node.wait_for_state(machine.id, Started).await;
    let third = wait_for_pids(&file, 12).await;
    node.machines.destroy(machine.id, true).await.unwrap();
    wait_for_exit(&third).await;
    node.end().await;
}

fn kill_9(pid: &str) {
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(pid.parse().unwrap()),
        nix::sys::signal::Signal::SIGKILL,
    )
    .unwrap();
}

#[tokio::test]
async fn killed_machine_init_stops_its_machine_and_leaves_no_process() {
    let node = Node::new().await;
    let script = "echo parent $PPID; setsid sh -c 'echo child $$; exec tail -f /dev/null' & \
                  echo self $$; exec tail -f /dev/null";
    let machine = node.script(script, json!({"restart": {"policy": "no"}})).await;
    let init = node.wait_for_output(machine.id, "parent ").await;
    let app = node.wait_for_output(machine.id, "self ").await;
    let child = node.wait_for_output(machine.id, "child ").await;
    kill_9(&init);
    node.wait_for_state(machine.id, Stopped).await;
    assert!(node.machines.last_error(machine.id).unwrap().contains("machine-init"));
    wait_for_exit(&[init, app, child]).await;
    node.end().await;
}

/// The next node with the same identity adopts the Machines within the grace period.
#[tokio::test]
async fn machine_survives_its_node_within_the_grace_period_and_is_adopted() {
    let (_dir, file) = pid_file();
    let grace = Duration::from_secs(120);
    let script = format!("echo $$ >> {}; while :; do echo tick; sleep 0.05; done", file.display());
    let service = json!({"services": [{"internal_port": 8080}]});
    // Adoption must also work in a directory whose sockets have paths of more than the 107 bytes that the kernel
    // permits.
    let dir = tempfile::Builder::new().prefix(&"long-".repeat(20)).tempdir().unwrap();
    // The first node creates the Machine. The second one runs in its own process, which can be killed.
    let node = Node::with_grace(dir, grace).await;
    let id = node.script(&script, service).await.id;
    let first = wait_for_pids(&file, 1).await;
    let dir = node.end().await;
    wait_for_exit(&first).await;
    let mut process = NodeProcess::on(dir.path(), grace);
    let pid = wait_for_pids(&file, 2).await.pop().unwrap();
    // The test need not wait for `Started`: machine-init accepts connections from the next node before it reports
    // the start to this one.
    process.kill();
    assert!(alive(&pid), "the process outlives its node");
    let node = Node::with_grace(dir, grace).await;
    node.wait_for_state(id, Started).await;
    assert!(alive(&pid));
    assert_eq!(wait_for_pids(&file, 2).await.len(), 2, "the same process, not another");
    node.wait_for_output(id, "tick").await;
    assert!(
        matches!(&node.locals.load()[&id].upstream, skein_cluster::Upstream::Loopback(p) if p.len() == 1)
    );
    node.machines.stop(id, None, None).await.unwrap();
    node.wait_for_state(id, Stopped).await;
    wait_for_exit(&[pid]).await;
    node.end().await;
}

/// A node that could not write to its disk leaves processes of which the next node's store knows nothing.
#[tokio::test]
async fn process_that_was_never_stored_is_replaced_by_the_next_node() {
    let (_dir, file) = pid_file();
    let grace = Duration::from_secs(120);
    let node = Node::with_grace(tempfile::tempdir().unwrap(), grace).await;
    let script = format!("echo $$ >> {}; exec tail -f /dev/null", file.display());
    let id = node.script(&script, json!({})).await.id;
    let first = wait_for_pids(&file, 1).await;
    let dir = node.end().await;
    wait_for_exit(&first).await;
    let database = dir.path().join("machines.redb");
    let copy = dir.path().join("copy");
    std::fs::copy(&database, &copy).unwrap();
    let mut process = NodeProcess::on(dir.path(), grace);
    let second = wait_for_pids(&file, 2).await.pop().unwrap();
    process.kill();
    assert!(alive(&second), "the process outlives its node");

    // The same as if all writes of that node had failed.
    std::fs::copy(&copy, &database).unwrap();
    let node = Node::with_grace(dir, grace).await;
    assert!(!alive(&second));
    let third = wait_for_pids(&file, 3).await.pop().unwrap();
    node.wait_for_state(id, Started).await;
    assert!(alive(&third));
    node.machines.destroy(id, true).await.unwrap();
    node.end().await;
}

#[tokio::test]
async fn no_process_survives_its_node_after_the_grace_period() {
    let (_dir, file) = pid_file();
    let node = Node::new().await;
    let machine = node.script(&stubborn(&file), json!({"stop_config": {"timeout": "1ms"}})).await;
    let first = wait_for_pids(&file, 4).await;
    let dir = node.end().await;
    wait_for_exit(&first).await;
    let mut process = NodeProcess::on(dir.path(), Duration::from_millis(200));
    let second = wait_for_pids(&file, 8).await;
    process.kill();
    wait_for_exit(&second).await;
    // The next node starts the Machine with new processes.
    let node = Node::with_grace(dir, Duration::from_millis(200)).await;
    node.wait_for_state(machine.id, Started).await;
    wait_for_pids(&file, 12).await;
    node.machines.destroy(machine.id, true).await.unwrap();
    node.wait_for_state(machine.id, Destroyed).await;
    node.end().await;
}
