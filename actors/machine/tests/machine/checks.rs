//! Service checks, readiness, and external Machines.

use serde_json::json;
use skein_model::load::LoadClass;
use skein_model::machine::MachineState::{LaunchFailed, Started, Stopped};

use crate::common::{Node, make_readable_by_all_users, merge};

/// A failing check stops the routing to the Machine, and a passing check resumes it. The check
/// never restarts the Machine.
#[tokio::test]
async fn routing_to_a_machine_follows_its_service_check() {
    let node = Node::new().await;
    let flag = node.dir.path().join("fail");
    make_readable_by_all_users(node.dir.path());
    let check = json!({"type": "http", "path": "/health", "interval": "1s", "grace_period": "1s"});
    let service = json!([{"internal_port": 8080, "checks": [check]}]);
    let config = json!({"image": "skein/hello", "services": service, "env": {"FAIL": flag}});
    let machine = node.create(config).await;
    let healthy_record = node.wait_for_record(machine.id, |record| record.routable()).await;
    std::fs::write(&flag, "").unwrap();
    let unhealthy_record = node.wait_for_record(machine.id, |record| !record.healthy).await;
    assert_eq!(
        unhealthy_record.changed_ms, healthy_record.changed_ms,
        "edges would treat the change as a start, and wait for it"
    );
    let unhealthy_machine = node.machines.get(machine.id).unwrap();
    assert_eq!((unhealthy_machine.state, unhealthy_machine.checks[0].status.as_str()), (Started, "critical"));
    assert!(unhealthy_machine.checks[0].output.contains("500"), "{:?}", unhealthy_machine.checks);
    assert!(!node.locals.load()[&machine.id].healthy);
    std::fs::remove_file(&flag).unwrap();
    let recovered_record = node.wait_for_record(machine.id, |record| record.routable()).await;
    assert_eq!(recovered_record.version, healthy_record.version);
    let starts =
        node.machines.get(machine.id).unwrap().events.iter().filter(|event| event.kind == "start").count();
    assert_eq!(starts, 1, "never restarted");
    node.end().await;
}

#[tokio::test]
async fn top_level_check_is_reported_but_does_not_affect_routing() {
    let node = Node::new().await;
    let checks = json!({"checks": {"never": {"type": "tcp", "port": 9, "interval": "1s"}}});
    let machine = node.script("exec tail -f /dev/null", checks).await;
    node.wait_for_record(machine.id, |record| record.routable()).await;
    crate::common::eventually(|| match node.machines.get(machine.id).unwrap().checks[0].status.as_str() {
        "critical" => Ok(()),
        other => Err(other.to_owned()),
    })
    .await;
    assert!(node.machines.records().borrow()[&machine.id].healthy);
    node.end().await;
}

#[tokio::test]
async fn external_machine_has_no_process_and_follows_its_checks() {
    let node = Node::new().await;
    let listener = tokio::net::TcpListener::bind(skein_testing::unused_address()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = json!([{"internal_port": 8080, "checks": [{"type": "tcp", "interval": "1s"}]}]);
    let config = json!({"image": "skein/external", "metadata": {"skein_external": address.to_string()}, "services": service});
    let machine = node.create(config).await;
    node.wait_for_record(machine.id, |record| record.routable()).await;
    assert_eq!(node.locals.load()[&machine.id].upstream.destination(80), Some(address.into()));
    drop(listener);
    node.wait_for_record(machine.id, |record| !record.healthy).await;
    assert_eq!(node.machines.get(machine.id).unwrap().state, Started);
    let _listener = tokio::net::TcpListener::bind(address).await.unwrap();
    node.wait_for_record(machine.id, |record| record.healthy).await;
    node.machines.stop(machine.id, None, None).await.unwrap();
    node.wait_for_state(machine.id, Stopped).await;
    node.machines.start_machine(machine.id).await.unwrap();
    node.wait_for_state(machine.id, Started).await;
    let unresolvable = json!({"metadata": {"skein_external": "no-such-host.invalid:1"}});
    let unresolvable = node.create(merge(json!({"image": "skein/external"}), unresolvable)).await;
    node.wait_for_state(unresolvable.id, LaunchFailed).await;
    node.end().await;
}

/// The configuration of an app that starts to listen when a file exists, and the path of this file.
fn config_of_late_app(node: &Node, service: serde_json::Value) -> (serde_json::Value, std::path::PathBuf) {
    let file = node.dir.path().join("listen");
    make_readable_by_all_users(node.dir.path());
    (json!({"image": "skein/hello", "services": [service], "env": {"AFTER": file}}), file)
}

#[tokio::test]
async fn machine_is_routable_once_it_accepts_connections() {
    let node = Node::new().await;
    let (config, file) = config_of_late_app(&node, json!({"internal_port": 8080}));
    let machine = node.create(config).await;
    let starting = node.wait_for_record(machine.id, |record| record.state == Started).await;
    assert!(!starting.routable() && !node.locals.load()[&machine.id].healthy);
    assert_eq!(starting.start_ms, 0, "the start has not ended");
    std::fs::write(&file, "").unwrap();
    let listening = node.wait_for_record(machine.id, |record| record.routable()).await;
    assert!(listening.start_ms > 0);
    assert!(node.locals.load()[&machine.id].healthy);
    let kinds: Vec<_> = node.machines.get(machine.id).unwrap().events.into_iter().map(|e| e.kind).collect();
    assert_eq!(kinds, ["start", "launch"], "no event for the time until it listens");
    node.end().await;
}

/// The Machine becomes routable, so that clients get the error PC01, which explains the problem.
#[tokio::test]
async fn machine_that_never_listens_reports_an_error_and_becomes_routable() {
    let node = Node::with_short_listen_timeout().await;
    let (config, file) = config_of_late_app(&node, json!({"internal_port": 8080}));
    let machine = node.create(config).await;
    let record = node.wait_for_record(machine.id, |record| record.routable()).await;
    assert_eq!(record.start_ms, 0, "a failed start has no duration");
    let json = node.machines.get(machine.id).unwrap();
    let event = &json.events[0];
    assert_eq!((&*event.kind, &*event.status, &*event.source), ("unreachable", "started", "flyd"));
    assert_eq!(json.events[1].kind, "start");
    assert!(record.changed_ms <= json.events[1].timestamp, "the state has not changed since the start");
    let error = event.request.as_ref().unwrap()["error"].as_str().unwrap().to_owned();
    assert!(error.contains("port 8080") && error.contains("SKEIN_PORT_8080"), "{error}");
    assert_eq!(node.machines.last_error(machine.id), Some(error));
    // The error disappears when the app starts to listen.
    std::fs::write(&file, "").unwrap();
    crate::common::eventually(|| node.machines.last_error(machine.id).map_or(Ok(()), Err)).await;
    node.end().await;
}

#[tokio::test]
async fn machine_that_exits_at_its_start_is_never_routable() {
    let node = Node::new().await;
    let machine = node.script("exit 0", json!({"services": [{"internal_port": 8080}]})).await;
    let mut records = node.machines.records();
    let mut routable = false;
    let stopped = records.wait_for(|records| {
        routable |= records[&machine.id].routable();
        records[&machine.id].state == Stopped
    });
    drop(tokio::time::timeout(crate::common::TEST_TIMEOUT, stopped).await.unwrap().unwrap());
    assert!(!routable);
    let stopped = node.machines.get(machine.id).unwrap();
    assert_eq!(crate::common::exit_event(&stopped)["exit_code"], 0);
    assert_eq!(crate::common::exit_event(&stopped)["restarting"], false);
    node.end().await;
}

#[tokio::test]
async fn machine_that_does_not_answer_its_check_is_unhealthy() {
    let node = Node::new().await;
    let check = json!({"type": "http", "interval": "1s", "timeout": "1s", "grace_period": "0s"});
    let service = json!([{"internal_port": 8080, "checks": [check]}]);
    let machine =
        node.create(json!({"image": "skein/hello", "services": service, "env": {"MUTE": "1"}})).await;
    crate::common::eventually(|| match &node.machines.get(machine.id).unwrap().checks[..] {
        [check] if check.status == "critical" && check.output.contains("no answer within 1000 ms") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(!node.machines.records().borrow()[&machine.id].healthy);
    assert_eq!(node.machines.get(machine.id).unwrap().state, Started, "never restarted");
    node.end().await;
}

/// Gossip sends each change of a Machine's record to every node, so the number of changes is
/// limited.
#[tokio::test]
async fn record_of_a_flapping_machine_changes_less_often_than_its_health() {
    let node = Node::new().await;
    let check = json!({"type": "http", "interval": "1s", "grace_period": "0s"});
    let service = json!([{"internal_port": 8080, "checks": [check]}]);
    let machine =
        node.create(json!({"image": "skein/hello", "services": service, "env": {"FLAP": "1"}})).await;
    node.wait_for_record(machine.id, |record| record.routable()).await;
    let mut records = node.machines.records();
    let mut flaps = 0;
    let mut was_healthy = true;
    let mut record_changes = 0;
    crate::common::eventually(|| {
        let healthy = node.locals.load()[&machine.id].healthy;
        flaps += u32::from(healthy != was_healthy);
        was_healthy = healthy;
        record_changes += u32::from(records.has_changed().unwrap());
        records.mark_unchanged();
        if flaps >= 6 { Ok(()) } else { Err(format!("{flaps} times")) }
    })
    .await;
    assert!(record_changes < flaps, "{record_changes} times of {flaps}");
    node.end().await;
}

/// Gossip contains the class of the load instead of the number of requests, so that records change
/// rarely.
#[tokio::test]
async fn load_class_follows_the_number_of_requests_in_flight() {
    let node = Node::with_short_listen_timeout().await;
    let limits =
        json!({"services": [{"internal_port": 1, "concurrency": {"soft_limit": 1, "hard_limit": 2}}]});
    let machine = node.script("exec tail -f /dev/null", limits).await;
    node.wait_for_record(machine.id, |record| record.routable() && record.load == LoadClass::BelowSoft).await;
    let slots = node.locals.load()[&machine.id].slots[0].clone();
    let first = slots.try_acquire(Some(2)).unwrap();
    node.wait_for_record(machine.id, |record| record.load == LoadClass::SoftToHard).await;
    let second = slots.try_acquire(Some(2)).unwrap();
    node.wait_for_record(machine.id, |record| record.load == LoadClass::AtHard).await;
    drop((first, second));
    node.wait_for_record(machine.id, |record| record.load == LoadClass::BelowSoft).await;
    node.end().await;
}
