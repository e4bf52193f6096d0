//! Machines with their own namespaces.
//!
//! These tests need root, which CI has. Without root they are skipped.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use skein_model::MachineId;
use skein_model::isolation::Isolation;
use skein_model::machine::MachineState::{Started, Stopped, Suspended};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::{Node, NodeProcess, PROGRAM, eventually, exit_event};

/// Whether this test runs as root. Otherwise it is reported as skipped.
fn runs_as_root(test: &str) -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        crate::common::skipped_without_root(test);
    }
    root
}

/// The configuration of an app that listens on all addresses of the Machine.
fn server(more: serde_json::Value) -> serde_json::Value {
    let base = json!({
        "image": "skein/hello", "env": {"HOST": "0.0.0.0"}, "services": [{"internal_port": 8080}]
    });
    crate::common::merge(base, more)
}

/// All processes of a Machine, with the process ids of the host, including its inits but no
/// zombies.
fn processes(id: MachineId) -> BTreeSet<i32> {
    let in_environment = format!("FLY_MACHINE_ID={id}");
    let in_arguments = id.to_string();
    let has = |file: String, word: &str| {
        let text = fs::read(file).unwrap_or_default();
        text.split(|byte| *byte == 0).any(|part| part == word.as_bytes())
    };
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid: &i32| {
            has(format!("/proc/{pid}/environ"), &in_environment)
                || has(format!("/proc/{pid}/cmdline"), &in_arguments)
        })
        .collect()
}

async fn wait_for_no_processes(id: MachineId) {
    eventually(|| {
        let left = processes(id);
        if left.is_empty() { Ok(()) } else { Err(format!("still there: {left:?}")) }
    })
    .await;
}

/// Sends `GET /` to a Machine over the same path as the proxy.
async fn send_request(node: &Node, id: MachineId) -> Result<String, std::io::Error> {
    let upstream = node.locals.load()[&id].upstream.clone();
    let to = upstream.destination(8080).unwrap();
    let mut stream = upstream.connect(to).await?;
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn machine_has_its_own_namespaces_host_name_and_address() {
    if !runs_as_root("private addresses") {
        return;
    }
    let node = Node::with_namespaces(tempfile::tempdir().unwrap(), Duration::ZERO).await;
    let script = "for space in net mnt uts pid ipc; do echo $space $(readlink /proc/self/ns/$space); done; \
                  echo host $(hostname); echo private $FLY_PRIVATE_IP; echo port ${PORT-none}; \
                  sed 's/^/hosts /' /etc/hosts; sed 's/^/resolver /' /etc/resolv.conf; \
                  sed 's/^/interface /' /proc/net/if_inet6; echo pids $(ls /proc | grep -c '^[0-9]'); \
                  echo top $(ls -d /.fly /etc /usr); echo done; exec tail -f /dev/null";
    let machine = node.script(script, json!({"services": [{"internal_port": 3000}]})).await;
    node.wait_for_output(machine.id, "done").await;
    for space in ["net", "mnt", "uts", "pid", "ipc"] {
        let own = fs::read_link(format!("/proc/self/ns/{space}")).unwrap();
        let inside = node.wait_for_output(machine.id, &format!("{space} ")).await;
        assert_ne!(inside, own.display().to_string(), "{space}");
    }
    assert_eq!(node.wait_for_output(machine.id, "host ").await, machine.id.to_string());
    let address = node.wait_for_output(machine.id, "private ").await;
    assert_eq!(address, "fdaa:0:1:0:1:0:1:2", "network 1, node 1, its first Machine");
    assert_eq!(
        node.wait_for_output(machine.id, "port ").await,
        "none",
        "a Machine with its own network needs no port from the node"
    );
    let lines = node.output(machine.id);
    let has_line = |expected: &str| lines.iter().any(|line| line.contains(expected));
    for expected in [
        &format!("hosts {address}\tfly-local-6pn"),
        "hosts 172.19.0.2\tfly-global-services",
        "resolver nameserver fdaa::3",
        "top /.fly /etc /usr",
        // The address in `/proc/net/if_inet6`; the interface's index and flags follow.
        "interface fdaa0000000100000001000000010002 ",
        "interface 00000000000000000000000000000001 ",
    ] {
        assert!(has_line(expected), "{expected:?} is not in {lines:#?}");
    }
    assert!(lines.iter().filter(|line| line.starts_with("interface fe80")).count() == 0, "{lines:#?}");
    let pids: u32 = node.wait_for_output(machine.id, "pids ").await.parse().unwrap();
    assert!(pids <= 5, "only init, the shell and its commands are visible, not {pids} processes");
    assert!(!std::path::Path::new("/.fly").exists() && !std::path::Path::new("/.host").exists());
    node.end().await;
}

/// A connection that the node closed occupies its port for a minute (TIME_WAIT). The test reduces
/// the range from 28,000 ports to 21.
#[tokio::test]
async fn connections_to_a_machine_are_not_limited_by_ports_in_time_wait() {
    if !runs_as_root("ports") {
        return;
    }
    let node = Node::with_listen_timeout(Isolation::Netns, Duration::from_millis(100)).await;
    let id = node.create(server(json!({}))).await.id;
    node.wait_for_state(id, Started).await;
    node.wait_for_record(id, |record| record.healthy).await;
    let inside = processes(id).into_iter().max().unwrap().to_string();
    let limit_ports = "echo 40000 40020 > /proc/sys/net/ipv4/ip_local_port_range";
    let status =
        Command::new("nsenter").args(["-t", &inside, "-n", "sh", "-c", limit_ports]).status().unwrap();
    assert!(status.success());
    let upstream = node.locals.load()[&id].upstream.clone();
    let to = upstream.destination(8080).unwrap();
    let mut connections = 0;
    let connect_all = async {
        while connections < 60 {
            match upstream.connect(to).await {
                Ok(_) => connections += 1,
                // The kernel reuses a port that has been in TIME_WAIT for a second.
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let in_time = tokio::time::timeout(Duration::from_secs(20), connect_all).await;
    assert!(in_time.is_ok(), "connections in 20 s: {connections}");
    node.end().await;
}

#[tokio::test]
async fn proxy_reaches_the_private_address_and_a_loopback_bind_is_reported() {
    if !runs_as_root("processes of a Machine") {
        return;
    }
    // The report is made once, so the process must have bound its socket by then.
    let node = Node::with_listen_timeout(Isolation::Netns, Duration::from_secs(3)).await;
    let reachable = node.create(server(json!({}))).await.id;
    node.wait_for_state(reachable, Started).await;
    node.wait_for_record(reachable, |record| record.healthy).await;
    assert!(send_request(&node, reachable).await.unwrap().starts_with("HTTP/1.1 200"));
    // More connections than the node prepares sockets for at once.
    let requests = (0..200).map(|_| send_request(&node, reachable));
    let mut answers = Vec::new();
    for answer in requests {
        answers.push(answer.await.unwrap());
    }
    assert!(answers.iter().all(|answer| answer.starts_with("HTTP/1.1 200")));

    let on_loopback = node.create(server(json!({"env": {"HOST": "127.0.0.1"}}))).await.id;
    eventually(|| {
        let error = node.machines.last_error(on_loopback).unwrap_or_default();
        if error.contains("127.0.0.1 only") && error.contains("0.0.0.0:8080") { Ok(()) } else { Err(error) }
    })
    .await;
    assert_eq!(
        send_request(&node, on_loopback).await.unwrap_err().kind(),
        std::io::ErrorKind::ConnectionRefused,
        "PC01"
    );
    node.end().await;
}

#[tokio::test]
async fn stop_suspend_and_exit_codes_work_inside_namespaces() {
    if !runs_as_root("stop signals") {
        return;
    }
    let node = Node::with_namespaces(tempfile::tempdir().unwrap(), Duration::ZERO).await;
    let machine = node.create(server(json!({}))).await;
    let id = machine.id;
    node.wait_for_state(id, Started).await;
    node.machines.suspend(id).await.unwrap();
    node.wait_for_state(id, Suspended).await;
    let before = processes(id);
    node.machines.start_machine(id).await.unwrap();
    node.wait_for_state(id, Started).await;
    assert_eq!(processes(id), before, "the same processes");
    assert!(send_request(&node, id).await.unwrap().starts_with("HTTP/1.1 200"));
    node.machines.stop(id, None, None).await.unwrap();
    let stopped = node.wait_for_state(id, Stopped).await;
    assert_eq!(exit_event(&stopped)["signal"], 2, "{:?}", exit_event(&stopped));
    wait_for_no_processes(id).await;
    let failing = node.script("exit 7", json!({"restart": {"policy": "no"}})).await.id;
    assert_eq!(exit_event(&node.wait_for_state(failing, Stopped).await)["exit_code"], 7);
    node.end().await;
}

/// An app that ignores all signals that can be ignored, and leaves processes in their own sessions. It writes
/// "ready" when their parents have ended.
const STUBBORN: &str = "trap '' INT TERM HUP QUIT; for i in 1 2 3; do setsid sh -c 'setsid tail -f /dev/null & exec sleep 0' & done; \
                        wait; echo ready; while :; do sleep 0.05; done";

#[tokio::test]
async fn no_process_survives_its_node_or_its_inits_even_if_the_inits_are_stopped() {
    if !runs_as_root("restart of the node") {
        return;
    }
    let node = Node::with_namespaces(tempfile::tempdir().unwrap(), Duration::ZERO).await;
    let id = node.script(STUBBORN, json!({"stop_config": {"timeout": "1ms"}})).await.id;
    node.wait_for_output(id, "ready").await;
    let dir = node.end().await;
    wait_for_no_processes(id).await;

    let running = || processes(id).len() >= 6;
    let start_node = async |dir: &std::path::Path| {
        let process = NodeProcess::with(dir, Duration::ZERO, Isolation::Netns);
        eventually(|| if running() { Ok(()) } else { Err(format!("{:?}", processes(id))) }).await;
        process
    };
    let mut process = start_node(dir.path()).await;
    process.kill();
    wait_for_no_processes(id).await;

    // A stopped init cannot notice that its connection to the node has closed.
    let mut process = start_node(dir.path()).await;
    for pid in inits(id) {
        kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
    }
    process.kill();
    wait_for_no_processes(id).await;

    // Killing either of the two inits ends the Machine.
    for which in [0, 1] {
        let node = Node::with_namespaces(tempfile::tempdir().unwrap(), Duration::ZERO).await;
        let machine = node.script(STUBBORN, json!({"restart": {"policy": "no"}})).await.id;
        node.wait_for_output(machine, "ready").await;
        let inits = inits(machine);
        assert_eq!(inits.len(), 2, "{inits:?}");
        kill(Pid::from_raw(inits[which]), Signal::SIGKILL).unwrap();
        node.wait_for_state(machine, Stopped).await;
        wait_for_no_processes(machine).await;
        node.end().await;
    }
}

/// The inits of a Machine. The init outside the namespaces is the first one.
fn inits(id: MachineId) -> Vec<i32> {
    let is_init = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "machine-init")
    };
    processes(id).into_iter().filter(is_init).collect()
}

#[tokio::test]
async fn machine_keeps_its_network_when_the_next_node_adopts_it() {
    if !runs_as_root("grace period") {
        return;
    }
    let grace = Duration::from_secs(120);
    let node = Node::with_namespaces(tempfile::tempdir().unwrap(), grace).await;
    let id = node.create(server(json!({}))).await.id;
    node.wait_for_state(id, Started).await;
    let dir = node.end().await;
    wait_for_no_processes(id).await;
    let mut process = NodeProcess::with(dir.path(), grace, Isolation::Netns);
    eventually(|| if processes(id).len() >= 3 { Ok(()) } else { Err(format!("{:?}", processes(id))) }).await;
    let before = processes(id);
    process.kill();
    let node = Node::with_namespaces(dir, grace).await;
    node.wait_for_state(id, Started).await;
    node.wait_for_record(id, |record| record.healthy).await;
    assert_eq!(processes(id), before, "the same processes, not others");
    assert!(send_request(&node, id).await.unwrap().starts_with("HTTP/1.1 200"));
    node.end().await;
    wait_for_no_processes(id).await;
}

/// Without root, namespaces need access to `/dev/net/tun`.
#[test]
fn unprivileged_node_has_namespaces_only_with_access_to_dev_net_tun() {
    if !runs_as_root("an ordinary user") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    crate::common::make_readable_by_all_users(dir.path());
    // Replaces `/dev/net/tun` by another device node, only for this process and its children.
    let probe = |mode: &str| {
        let script = format!(
            "mknod -m {mode} $0/tun{mode} c 10 200 && mount --bind $0/tun{mode} /dev/net/tun && \
             touch $0/program && mount --bind $1 $0/program && \
             exec setpriv --reuid 65534 --regid 65534 --clear-groups --no-new-privs $0/program probe"
        );
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", &script]).arg(dir.path()).arg(PROGRAM);
        let out = command.output().unwrap();
        assert!(out.status.success(), "{out:?}");
        String::from_utf8(out.stdout).unwrap()
    };
    assert_eq!(probe("0666"), "netns\n");
    let output = probe("0600");
    assert!(
        output.starts_with("portable: ") && output.contains("/dev/net/tun") && output.contains("EACCES"),
        "{output}"
    );
}
