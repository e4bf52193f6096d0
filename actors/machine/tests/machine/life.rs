//! The life cycle of Machines, with real processes under machine-init.

use std::time::Duration;

use nix::sys::signal::{SigHandler, Signal, signal};
use serde_json::json;
use skein_clock as clock;
use skein_cluster::Upstream;
use skein_machine::{MachineError, Update, WaitFor};
use skein_model::machine::MachineState::{Destroyed, LaunchFailed, Started, Stopped};

use crate::common::{Node, TEST_TIMEOUT, create_request, exit_event, merge, update_request, wait_for_exit};

const FOREVER: &str = "echo up; exec tail -f /dev/null";

#[tokio::test]
async fn machine_starts_logs_its_output_and_stops_on_sigint() {
    let node = Node::new().await;
    let machine = node.script("echo hi; echo oh >&2; exec tail -f /dev/null", json!({})).await;
    assert_eq!(machine.private_ip, "fdaa:0:1:0:1:0:1:2");
    let id = node.wait_for_state(machine.id, Started).await.id;
    node.wait_for_output(id, "hi").await;
    node.wait_for_output(id, "oh").await;
    let lines = node.machines.logs(id).unwrap();
    assert!(lines.iter().any(|line| line.stream == "stderr" && line.line == "oh"), "{lines:?}");
    node.machines.stop(id, None, None).await.unwrap();
    let stopped = node.wait_for_state(id, Stopped).await;
    assert_eq!(exit_event(&stopped)["signal"], 2, "SIGINT by default");
    assert_eq!(exit_event(&stopped)["requested_stop"], true);
    let kinds: Vec<&str> = stopped.events.iter().map(|event| event.kind.as_str()).collect();
    assert_eq!(kinds, ["exit", "stop", "start", "launch"], "newest first");
    assert_eq!(exit_event(&stopped)["exited_at"], clock::rfc3339(stopped.events[0].timestamp));
    let previous = node.machines.start_machine(id).await.unwrap();
    assert_eq!(previous, Stopped);
    node.wait_for_state(id, Started).await;
    node.end().await;
}

/// The proxy uses this duration to decide whether a request waits for a start. It must survive a
/// restart of the node.
#[tokio::test]
async fn duration_of_the_last_start_is_recorded() {
    let node = Node::new().await;
    let create_stopped = skein_machine::Create {
        skip_launch: true,
        ..create_request(json!({"init": {"exec": ["/bin/sh", "-c", FOREVER]}}))
    };
    let id = node.machines.create(create_stopped).await.unwrap().id;
    assert_eq!(node.wait_for_record(id, |_| true).await.start_ms, 0, "the Machine was never started");
    node.machines.start_machine(id).await.unwrap();
    let start_ms = node.wait_for_record(id, |record| record.start_ms > 0).await.start_ms;
    node.machines.stop(id, None, None).await.unwrap();
    assert_eq!(node.wait_for_state(id, Stopped).await.start_ms, start_ms);
    let node = Node::on(node.end().await).await;
    assert_eq!(node.wait_for_record(id, |_| true).await.start_ms, start_ms);
    node.end().await;
}

/// A shell starts background processes with SIGINT ignored, and child processes inherit this.
#[tokio::test]
async fn machine_stops_on_sigint_even_if_its_node_ignores_sigint() {
    // This applies to the whole test process, and so to the nodes of the other tests.
    #[allow(unsafe_code, reason = "installs no handler")]
    unsafe { signal(Signal::SIGINT, SigHandler::SigIgn) }.unwrap();
    let node = Node::new().await;
    let id = node.script(FOREVER, json!({})).await.id;
    node.wait_for_output(id, "up").await;
    node.machines.stop(id, None, None).await.unwrap();
    assert_eq!(exit_event(&node.wait_for_state(id, Stopped).await)["signal"], 2);
    node.end().await;
}

/// A node disables transparent huge pages for itself to save memory. Machines must not inherit
/// this.
#[tokio::test]
async fn machine_has_huge_pages_although_its_node_has_disabled_them() {
    nix::sys::prctl::set_thp_disable(true).unwrap();
    let node = Node::new().await;
    let machine = node.script(&format!("grep THP_enabled /proc/self/status; {FOREVER}"), json!({})).await;
    node.wait_for_output(machine.id, "up").await;
    assert_eq!(node.output(machine.id).first().unwrap().split_whitespace().last(), Some("1"));
    node.end().await;
}

#[tokio::test]
async fn restart_policy_decides_what_follows_an_exit() {
    let node = Node::new().await;
    let policy = |name: &str, retries: u32| json!({"restart": {"policy": name, "max_retries": retries}});
    let never = node.script("exit 3", policy("no", 9)).await;
    let failing = node.script("echo run; exit 3", policy("on-failure", 2)).await;
    let done = node.script("exit 0", policy("on-failure", 9)).await;
    let always = node.script("echo run; exit 0", policy("always", 2)).await;
    assert_eq!(exit_event(&node.wait_for_state(never.id, Stopped).await)["exit_code"], 3);
    assert_eq!(exit_event(&node.wait_for_state(done.id, Stopped).await)["exit_code"], 0);
    for (machine, code) in [(failing, 3), (always, 0)] {
        let stopped = node.wait_for_state(machine.id, Stopped).await;
        assert_eq!(exit_event(&stopped)["exit_code"], code);
        assert_eq!(node.output(machine.id), ["run"; 3], "two restarts");
        let why = node.machines.last_error(machine.id).unwrap();
        assert!(why.contains("restarted 2 times within 5 minutes"), "{why}");
    }
    node.end().await;
}

#[tokio::test]
async fn failed_process_has_its_last_output_in_the_error_and_the_event() {
    let node = Node::new().await;
    let script = "echo fine; echo 'Traceback:' >&2; printf 'Address in use' >&2; exit 1";
    let machine = node.script(script, json!({"restart": {"policy": "no"}})).await;
    let stopped = node.wait_for_state(machine.id, Stopped).await;
    let expected = "its process exited with code 1; it last wrote: Traceback: / Address in use";
    let error = node.machines.last_error(machine.id).unwrap();
    let context = error.strip_prefix(expected).expect(&error);
    assert!(context.starts_with(" (it ran as user "), "{error}");
    assert_eq!(exit_event(&stopped)["error"], *error);
    let quiet = node.script("exit 1", json!({"restart": {"policy": "no"}})).await;
    node.wait_for_state(quiet.id, Stopped).await;
    let expected = "its process exited with code 1; see its log";
    assert_eq!(node.machines.last_error(quiet.id).as_deref(), Some(expected));
    let successful = node.script("echo bye >&2", json!({"restart": {"policy": "no"}})).await;
    assert_eq!(exit_event(&node.wait_for_state(successful.id, Stopped).await)["error"], "");
    assert_eq!(node.machines.last_error(successful.id), None);
    node.end().await;
}

#[tokio::test]
async fn missing_command_fails_at_once_with_a_helpful_error() {
    let node = Node::new().await;
    let machine = node.create(json!({"init": {"exec": ["no-such-command-here", "x"]}})).await;
    let error = node.machines.wait(machine.id, Started, TEST_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, MachineError::Unreachable { current: LaunchFailed, .. }), "{error:?}");
    assert!(error.to_string().contains("was not found in PATH"), "{error}");
    let failed = node.machines.get(machine.id).unwrap();
    let text = failed.events[0].request.as_ref().unwrap()["error"].as_str().unwrap().to_owned();
    assert!(text.contains("no-such-command-here"), "{text}");
    // The Machine starts after an update to a command that exists.
    let config = serde_json::from_value(json!({"init": {"exec": ["/bin/sh", "-c", FOREVER]}})).unwrap();
    node.machines.update(machine.id, update_request(config)).await.unwrap();
    node.wait_for_state(machine.id, Started).await;
    node.end().await;
}

#[tokio::test]
async fn unsupported_image_is_refused_and_creates_no_machine() {
    let node = Node::new().await;
    let error = node.machines.create(create_request(json!({"image": "nginx"}))).await.unwrap_err();
    assert_eq!(error.status(), 400);
    assert!(node.machines.list(None).is_empty());
    node.end().await;
}

/// The signals are SIGINT, SIGTERM and finally SIGKILL.
#[tokio::test]
async fn process_that_ignores_signals_is_killed_with_its_descendants() {
    let node = Node::new().await;
    let stubborn = "trap 'echo int' INT; trap 'echo term' TERM; setsid sh -c 'echo pid $$; exec tail -f /dev/null' & \
                    echo up; while :; do sleep 0.05; done";
    let machine = node.script(stubborn, json!({"stop_config": {"timeout": "100ms"}})).await;
    node.wait_for_output(machine.id, "up").await;
    let pid = node.wait_for_output(machine.id, "pid ").await;
    assert!(crate::common::alive(&pid));
    node.machines.stop(machine.id, None, None).await.unwrap();
    let stopped = node.wait_for_state(machine.id, Stopped).await;
    assert_eq!(exit_event(&stopped)["signal"], 9);
    let output = node.output(machine.id);
    assert!(output.contains(&"int".into()) && output.contains(&"term".into()), "{output:?}");
    wait_for_exit(&[pid]).await;
    node.end().await;
}

/// The Machine gets no new requests, and the signal is sent when no request is in flight.
#[tokio::test]
async fn stop_waits_for_requests_in_flight() {
    let node = Node::new().await;
    let machine = node
        .script(FOREVER, json!({"services": [{"internal_port": 80}], "stop_config": {"timeout": "60s"}}))
        .await;
    let id = node.wait_for_state(machine.id, Started).await.id;
    let permit = node.locals.load()[&id].slots[0].try_acquire(None).unwrap();
    node.machines.stop(id, None, None).await.unwrap();
    let local = node.locals.load()[&id].clone();
    assert_eq!(local.state, skein_model::machine::MachineState::Stopping);
    assert_eq!(local.slots[0].in_flight(), 1, "the same slots");
    // Without the request in flight, the Machine would have stopped within this time.
    let timeout = node.machines.wait(id, Stopped, Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(timeout, MachineError::Deadline { .. }), "{timeout:?}");
    drop(permit);
    node.wait_for_state(id, Stopped).await;
    node.end().await;
}

/// Descendants are killed when the Machine's first process exits.
#[tokio::test]
async fn no_process_survives_the_first_process_of_a_machine() {
    let node = Node::new().await;
    let (_dir, file) = crate::common::pid_file();
    // The first process exits when the other three have written their ids.
    let script = format!(
        "for i in 1 2 3; do setsid sh -c 'echo $$ >> {0}; exec tail -f /dev/null' & done; \
         until [ $(wc -l < {0}) -eq 3 ]; do sleep 0.01; done; exit 7",
        file.display()
    );
    let machine = node.script(&script, json!({"restart": {"policy": "no"}})).await;
    let stopped = node.wait_for_state(machine.id, Stopped).await;
    assert_eq!(exit_event(&stopped)["exit_code"], 7);
    let pids = crate::common::wait_for_pids(&file, 3).await;
    assert!(pids.iter().all(|pid| !crate::common::alive(pid)), "gone before the Machine counts as stopped");
    node.end().await;
}

#[tokio::test]
async fn process_has_its_identity_and_its_own_ports_in_the_environment() {
    let node = Node::new().await;
    let config = json!({"services": [{"internal_port": 8080}, {"internal_port": 9000}], "env": {"A": "b"}, "image": "skein/command"});
    let first = node.script("env; exec tail -f /dev/null", config.clone()).await;
    let second = node.script("env; exec tail -f /dev/null", config).await;
    let mut seen = std::collections::BTreeSet::new();
    for machine in [first, second] {
        let id = node.wait_for_state(machine.id, Started).await.id;
        for (key, value) in [
            ("FLY_APP_NAME=", "an-app".to_owned()),
            ("FLY_MACHINE_ID=", id.to_string()),
            ("FLY_ALLOC_ID=", id.to_string()),
            ("FLY_REGION=", "iad".to_owned()),
            ("FLY_PRIVATE_IP=", machine.private_ip.clone()),
            ("FLY_IMAGE_REF=", format!("skein/command:deployment-{}", machine.instance_id)),
            ("FLY_MACHINE_VERSION=", machine.instance_id.to_string()),
            ("FLY_PROCESS_GROUP=", "app".to_owned()),
            ("FLY_VM_MEMORY_MB=", "256".to_owned()),
            ("A=", "b".to_owned()),
            ("HOME=", "/tmp".to_owned()),
        ] {
            assert_eq!(node.wait_for_output(id, key).await, value, "{key}");
        }
        let port = node.wait_for_output(id, "SKEIN_PORT_8080=").await;
        assert_eq!(node.wait_for_output(id, "PORT=").await, port);
        let other = node.wait_for_output(id, "SKEIN_PORT_9000=").await;
        let Upstream::Loopback(ports) = &node.locals.load()[&id].upstream else { panic!("not by loopback") };
        assert_eq!(ports[&8080].port().to_string(), port);
        assert_eq!(ports[&9000].port().to_string(), other);
        assert!(seen.insert(port) && seen.insert(other), "each port once");
    }
    node.end().await;
}

/// With a node that runs as root, processes run as the user `nobody` by default.
#[tokio::test]
async fn node_that_runs_as_root_starts_processes_as_nobody_by_default() {
    let node = Node::new().await;
    let who = "echo id $(id -u):$(id -g):$(id -G); exec tail -f /dev/null";
    let plain = node.script(who, json!({})).await;
    let plain = node.wait_for_output(plain.id, "id ").await;
    if !nix::unistd::geteuid().is_root() {
        assert!(plain.starts_with(&format!("{}:", nix::unistd::geteuid())), "the invoking user: {plain}");
        let other = json!({"init": {"exec": ["id"]}, "metadata": {"skein_user": "0"}});
        let refused = node.machines.create(create_request(other)).await.unwrap_err();
        assert!(refused.to_string().contains("run the node as root"), "{refused}");
        crate::common::skipped_without_root("users of processes");
        return drop(node.end().await);
    }
    assert_eq!(plain, "65534:65534:65534");
    let root = node.script(who, json!({"metadata": {"skein_user": "root"}})).await;
    assert!(node.wait_for_output(root.id, "id ").await.starts_with("0:0:"));
    let numbers = node.script(who, json!({"processes": [{"user": "1234:4321"}]})).await;
    assert_eq!(node.wait_for_output(numbers.id, "id ").await, "1234:4321:4321");
    // A file of root is not readable for `nobody`, but for root.
    let secret = node.dir.path().join("secret");
    std::fs::write(&secret, "s").unwrap();
    nix::sys::stat::fchmodat(
        nix::fcntl::AT_FDCWD,
        &secret,
        nix::sys::stat::Mode::from_bits_truncate(0o600),
        nix::sys::stat::FchmodatFlags::FollowSymlink,
    )
    .unwrap();
    let read = format!("cat {} 2>/dev/null && echo read || echo refused", secret.display());
    let refused = node.script(&read, json!({"restart": {"policy": "no"}})).await;
    node.wait_for_output(refused.id, "refused").await;
    let granted =
        node.script(&read, json!({"restart": {"policy": "no"}, "metadata": {"skein_user": "0"}})).await;
    node.wait_for_output(granted.id, "sread").await;
    node.end().await;
}

#[tokio::test]
async fn update_replaces_the_process_and_refuses_an_outdated_version() {
    let node = Node::new().await;
    let machine = node.script("echo one; exec tail -f /dev/null", json!({})).await;
    node.wait_for_output(machine.id, "one").await;
    let next =
        |script: &str| serde_json::from_value(json!({"init": {"exec": ["/bin/sh", "-c", script]}})).unwrap();
    let stale = Some("01JNRQ9VVKJ7HZFMJWJB3M3RYN".to_owned());
    let error = node
        .machines
        .update(machine.id, Update { current_version: stale, ..update_request(next("exit 0")) })
        .await
        .unwrap_err();
    assert_eq!(error.status(), 409, "{error}");
    let current = Some(machine.instance_id.to_string());
    let script = "echo two; exec tail -f /dev/null";
    let updated = node
        .machines
        .update(machine.id, Update { current_version: current, ..update_request(next(script)) })
        .await
        .unwrap();
    assert_ne!(updated.instance_id, machine.instance_id);
    let version = Some(updated.instance_id);
    node.machines.wait(machine.id, WaitFor { version, ..Started.into() }, TEST_TIMEOUT).await.unwrap();
    node.wait_for_output(machine.id, "two").await;
    let hash = node.wait_for_record(machine.id, |_| true).await.config;
    let json = node.machines.config_json(hash).unwrap();
    assert!(String::from_utf8_lossy(&json).contains("echo two"));
    // With `skip_launch` the Machine stays stopped after the update.
    node.machines
        .update(machine.id, Update { skip_launch: true, ..update_request(next("exit 0")) })
        .await
        .unwrap();
    node.wait_for_state(machine.id, Stopped).await;
    node.end().await;
}

#[tokio::test]
async fn running_machine_is_destroyed_only_with_force() {
    let node = Node::new().await;
    let machine = node.script(FOREVER, json!({})).await;
    node.wait_for_state(machine.id, Started).await;
    let error = node.machines.destroy(machine.id, false).await.unwrap_err();
    assert_eq!(error.status(), 412, "{error}");
    node.machines.destroy(machine.id, true).await.unwrap();
    node.wait_for_state(machine.id, Destroyed).await;
    assert!(!node.machines.records().borrow().contains_key(&machine.id));
    assert!(!node.locals.load().contains_key(&machine.id));
    assert_eq!(node.machines.start_machine(machine.id).await.unwrap_err().status(), 404);
    let node = Node::on(node.end().await).await;
    assert_eq!(node.machines.get(machine.id).unwrap_err().status(), 404);
    // The Machine's number is part of its address, and is not reused.
    let next = node.script(FOREVER, json!({})).await;
    assert_eq!(next.private_ip, "fdaa:0:1:0:1:0:2:2");
    node.end().await;
}

#[tokio::test]
async fn cordon_and_uncordon_are_published() {
    let node = Node::new().await;
    let machine = node.script(FOREVER, json!({})).await;
    node.machines.cordon(machine.id).await.unwrap();
    assert!(node.wait_for_record(machine.id, |record| record.cordoned).await.cordoned);
    assert!(node.locals.load()[&machine.id].cordoned);
    node.machines.uncordon(machine.id).await.unwrap();
    node.wait_for_record(machine.id, |record| !record.cordoned).await;
    node.end().await;
}

#[tokio::test]
async fn update_cordons_its_machine_only_if_it_is_accepted() {
    let node = Node::new().await;
    let machine = node.script(FOREVER, json!({})).await;
    let cordoning = Update { cordon: true, ..update_request(machine.config.clone()) };
    let stale = Some("01JNRQ9VVKJ7HZFMJWJB3M3RYN".to_owned());
    let error = node
        .machines
        .update(machine.id, Update { current_version: stale, ..cordoning.clone() })
        .await
        .unwrap_err();
    assert_eq!(error.status(), 409, "{error}");
    assert!(!node.machines.get(machine.id).unwrap().cordoned);
    assert!(node.machines.update(machine.id, cordoning).await.unwrap().cordoned);
    node.end().await;
}

/// A restart of the node keeps the state, the version and the events of each Machine.
#[tokio::test]
async fn machines_keep_their_state_and_history_when_the_node_restarts() {
    let node = Node::new().await;
    let running = node.script(FOREVER, json!({})).await;
    let stopped = node.script(FOREVER, json!({})).await;
    let exited = node.script("exit 0", json!({})).await;
    let cordoned = node.script(FOREVER, json!({})).await;
    for id in [running.id, stopped.id, cordoned.id] {
        node.wait_for_state(id, Started).await;
    }
    node.machines.stop(stopped.id, None, None).await.unwrap();
    node.machines.cordon(cordoned.id).await.unwrap();
    node.wait_for_state(stopped.id, Stopped).await;
    node.wait_for_state(exited.id, Stopped).await;
    let node = Node::on(node.end().await).await;
    assert_eq!(node.machines.records().borrow().len(), 4, "all are known at once");
    let restored = node.wait_for_state(running.id, Started).await;
    assert_eq!(restored.instance_id, running.instance_id);
    assert!(restored.events.iter().any(|event| event.kind == "launch"), "{:?}", restored.events);
    assert_eq!(node.machines.get(stopped.id).unwrap().state, Stopped);
    assert_eq!(node.machines.get(exited.id).unwrap().state, Stopped);
    assert!(node.wait_for_state(cordoned.id, Started).await.cordoned);
    node.end().await;
}

#[tokio::test]
async fn sample_app_starts_and_passes_its_check() {
    let node = Node::new().await;
    let service = json!([{"internal_port": 8080, "checks": [{"type": "http", "interval": "1s"}]}]);
    let machine = node.create(merge(json!({"image": "skein/hello"}), json!({"services": service}))).await;
    node.wait_for_record(machine.id, |record| record.routable()).await;
    node.end().await;
}

/// Without network namespaces, all Machines share the ports of the host.
#[tokio::test]
async fn machines_without_services_get_different_ports() {
    let node = Node::new().await;
    let mut ports = std::collections::BTreeSet::new();
    for _ in 0..2 {
        let machine = node.script("env; exec tail -f /dev/null", json!({})).await;
        assert!(ports.insert(node.wait_for_output(machine.id, "PORT=").await));
    }
    node.end().await;
}
