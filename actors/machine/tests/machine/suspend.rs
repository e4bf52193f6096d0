//! Suspending and resuming Machines. The processes are stopped, and keep their memory.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use skein_machine::MachineError;
use skein_model::machine::MachineState;
use skein_model::machine::MachineState::{Destroyed, Started, Stopped, Suspended};
use skein_model::node_faults::MachineFaults;

use crate::common::{
    Node, NodeProcess, alive, create_request, exit_event, pid_file, update_request, wait_for_exit,
    wait_for_pids,
};

/// A process, a child and a grandchild that count continuously. The descendants run in their own
/// sessions.
const COUNTING: &str = "count() { i=0; while :; do i=$((i+1)); echo \"$1 $$ $i\"; sleep 0.01; done; }; \
    setsid sh -c 'setsid sh -c \"i=0; while :; do i=\\$((i+1)); echo c \\$\\$ \\$i; sleep 0.01; done\" & \
    i=0; while :; do i=$((i+1)); echo b $$ $i; sleep 0.01; done' & count a";

/// The process id and the number in the last line that a counter wrote.
fn last_count(node: &Node, id: skein_model::MachineId, name: &str) -> Option<(String, u64)> {
    let lines = node.output(id);
    let line = lines.iter().rev().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    let (pid, number) = line.split_once(' ')?;
    Some((pid.to_owned(), number.parse().ok()?))
}

async fn wait_for_counts(node: &Node, id: skein_model::MachineId, minimum: [u64; 3]) -> [(String, u64); 3] {
    let mut found = None;
    crate::common::eventually(|| {
        let counts: Vec<_> = ["a", "b", "c"].iter().filter_map(|name| last_count(node, id, name)).collect();
        let all: Result<[(String, u64); 3], _> = counts.try_into();
        let all = all.map_err(|incomplete| format!("{incomplete:?}"))?;
        let have_advanced = all.iter().zip(minimum).all(|((_, number), minimum)| *number > minimum);
        if !have_advanced {
            return Err(format!("{all:?}"));
        }
        found = Some(all);
        Ok(())
    })
    .await;
    found.unwrap()
}

/// The state letter of a process in `/proc/PID/stat`.
fn process_state(pid: &str) -> char {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit_once(')').unwrap().1.trim_start().chars().next().unwrap()
}

/// Whether a process makes no progress. A process within vfork is in state D, because its child is
/// stopped, and stops when the vfork returns.
fn is_stopped(pid: &str) -> bool {
    matches!(process_state(pid), 'T' | 'D')
}

#[tokio::test]
async fn suspended_machine_stops_all_processes_and_resumes_them() {
    let node = Node::new().await;
    let machine = node.script(COUNTING, json!({})).await;
    let before = wait_for_counts(&node, machine.id, [0; 3]).await;
    assert_eq!(node.machines.suspend(machine.id).await.unwrap(), Started, "the previous state");
    node.wait_for_state(machine.id, Suspended).await;
    for (pid, _) in &before {
        assert!(is_stopped(pid), "{pid} of {before:?} is {}", process_state(pid));
    }
    assert!(!node.wait_for_record(machine.id, |record| record.state == Suspended).await.routable());
    assert_eq!(node.locals.load()[&machine.id].state, Suspended);
    assert_eq!(
        node.machines.suspend(machine.id).await.unwrap(),
        Suspended,
        "a repeated suspension has no effect"
    );
    let suspended_counts = wait_for_counts(&node, machine.id, [0; 3]).await.map(|(_, number)| number);

    assert_eq!(node.machines.start_machine(machine.id).await.unwrap(), Suspended);
    let resumed = node.wait_for_state(machine.id, Started).await;
    let after = wait_for_counts(&node, machine.id, suspended_counts).await;
    for ((pid, _), (same, _)) in before.iter().zip(&after) {
        assert_eq!(pid, same);
    }
    let kinds: Vec<_> = resumed.events.iter().map(|event| (&*event.kind, &*event.status)).collect();
    let expected = [
        ("start", "started"),
        ("start", "starting"),
        ("suspend", "suspended"),
        ("suspend", "suspending"),
        ("start", "started"),
        ("launch", "starting"),
    ];
    assert_eq!(kinds, expected, "newest first");
    assert!(resumed.resume_ms > 0, "the duration of the resumption is recorded");
    node.end().await;
}

#[tokio::test]
async fn suspend_waits_for_requests_in_flight() {
    let node = Node::new().await;
    let machine = node
        .script(
            "echo up; exec tail -f /dev/null",
            json!({"services": [{"internal_port": 8080}], "stop_config": {"timeout": "300s"}}),
        )
        .await;
    node.wait_for_output(machine.id, "up").await;
    node.wait_for_record(machine.id, |record| record.state == Started).await;
    let slot = node.locals.load()[&machine.id].slots[0].try_acquire(None).unwrap();
    node.machines.suspend(machine.id).await.unwrap();
    assert_eq!(
        node.locals.load()[&machine.id].state,
        MachineState::Suspending,
        "the Machine accepts no new requests"
    );
    let timeout = node.machines.wait(machine.id, Suspended, Duration::from_millis(100)).await;
    assert!(matches!(timeout, Err(MachineError::Deadline { .. })), "{timeout:?}");
    drop(slot);
    node.wait_for_state(machine.id, Suspended).await;
    node.end().await;
}

/// The stop resumes the processes, so that they can handle the signal.
#[tokio::test]
async fn suspended_machine_can_be_stopped_updated_and_destroyed() {
    let node = Node::new().await;
    let script = "trap 'echo bye; exit 7' INT; echo self $$; while :; do sleep 0.01; done";
    let machine = node.script(script, json!({})).await;
    let first = node.wait_for_output(machine.id, "self ").await;
    node.machines.suspend(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Suspended).await;
    node.machines.stop(machine.id, None, None).await.unwrap();
    let stopped = node.wait_for_state(machine.id, Stopped).await;
    assert_eq!(exit_event(&stopped)["exit_code"], 7);
    node.wait_for_output(machine.id, "bye").await;
    wait_for_exit(&[first]).await;
    // An update replaces the processes of a suspended Machine, too.
    node.machines.start_machine(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Started).await;
    node.machines.suspend(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Suspended).await;
    let config =
        create_request(json!({"init": {"exec": ["/bin/sh", "-c", "echo new; exec tail -f /dev/null"]}}))
            .config;
    node.machines.update(machine.id, update_request(config)).await.unwrap();
    node.wait_for_output(machine.id, "new").await;
    // A suspended Machine can be destroyed without force.
    node.wait_for_state(machine.id, Started).await;
    node.machines.suspend(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Suspended).await;
    node.machines.destroy(machine.id, false).await.unwrap();
    node.wait_for_state(machine.id, Destroyed).await;
    node.end().await;
}

#[tokio::test]
async fn process_killed_while_suspended_is_not_restarted() {
    let node = Node::new().await;
    let script = "echo self $$; exec tail -f /dev/null";
    let machine = node.script(script, json!({"restart": {"policy": "always"}})).await;
    let pid = node.wait_for_output(machine.id, "self ").await;
    node.machines.suspend(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Suspended).await;
    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    let stopped = node.wait_for_state(machine.id, Stopped).await;
    assert_eq!(exit_event(&stopped)["restarting"], false);
    node.machines.start_machine(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Started).await;
    node.end().await;
}

/// The child was stopped by SIGSTOP before the suspension.
#[tokio::test]
async fn resume_leaves_a_process_stopped_that_was_stopped_before() {
    let node = Node::new().await;
    let script = "sh -c 'kill -STOP $$; sleep 1000' & echo child $!; exec tail -f /dev/null";
    let machine = node.script(script, json!({})).await;
    let child = node.wait_for_output(machine.id, "child ").await;
    crate::common::eventually(|| if process_state(&child) == 'T' { Ok(()) } else { Err("it runs".into()) })
        .await;
    node.machines.suspend(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Suspended).await;
    node.machines.start_machine(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Started).await;
    assert_eq!(process_state(&child), 'T');
    node.end().await;
}

/// After a crash the next node adopts the suspended processes. After a shutdown there are none, and
/// the Machine is stopped.
#[tokio::test]
async fn suspended_machine_survives_a_crash_of_its_node_but_not_a_shutdown() {
    let (_dir, file) = pid_file();
    let grace = Duration::from_secs(120);
    let script = format!("echo $$ >> {}; i=0; while :; do echo tick; sleep 0.01; done", file.display());
    let node = Node::with_grace(tempfile::tempdir().unwrap(), grace).await;
    let id = node.script(&script, json!({"services": [{"internal_port": 8080}]})).await.id;
    wait_for_pids(&file, 1).await;
    let dir = node.end().await;
    // A node in its own process starts the Machine, suspends it, and is killed.
    let mut process = NodeProcess::on(dir.path(), grace);
    let pid = wait_for_pids(&file, 2).await.pop().unwrap();
    process.suspend(dir.path(), id).await;
    assert!(is_stopped(&pid), "{}", process_state(&pid));
    process.kill();
    let node = Node::with_grace(dir, grace).await;
    let found = node.machines.get(id).unwrap();
    assert_eq!(found.state, Suspended);
    assert!(alive(&pid) && is_stopped(&pid), "the process stays suspended until this node adopts it");
    node.machines.start_machine(id).await.unwrap();
    node.wait_for_output(id, "tick").await;
    assert_eq!(wait_for_pids(&file, 2).await.len(), 2, "the same process, not another");
    node.wait_for_state(id, Started).await;

    // The shutdown of a node ends all processes, so the next node shows the Machine as stopped and
    // starts it with new processes.
    node.machines.suspend(id).await.unwrap();
    node.wait_for_state(id, Suspended).await;
    let node = Node::with_grace(node.end().await, grace).await;
    wait_for_exit(&[pid]).await;
    assert_eq!(node.machines.get(id).unwrap().state, Stopped);
    node.machines.start_machine(id).await.unwrap();
    wait_for_pids(&file, 3).await;
    node.end().await;
}

#[tokio::test]
async fn injected_fault_stops_all_processes_of_a_started_machine_until_it_is_removed() {
    let node = Node::new().await;
    let machine = node.script(COUNTING, json!({})).await;
    let before = wait_for_counts(&node, machine.id, [0; 3]).await;
    let all_stopped = || {
        let running: Vec<_> = before.iter().filter(|(pid, _)| !is_stopped(pid)).collect();
        if running.is_empty() { Ok(()) } else { Err(format!("{running:?}")) }
    };
    node.machines
        .set_faults([(machine.id, MachineFaults { stopped: 1.0, ..MachineFaults::default() })].into());
    crate::common::eventually(all_stopped).await;
    assert_eq!(node.machines.get(machine.id).unwrap().state, Started);

    node.machines.suspend(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Suspended).await;
    node.machines.start_machine(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Started).await;
    all_stopped().expect("a resumed Machine still hangs");

    let stopped_counts = wait_for_counts(&node, machine.id, [0; 3]).await.map(|(_, number)| number);
    node.machines.set_faults(BTreeMap::new());
    wait_for_counts(&node, machine.id, stopped_counts).await;
}
