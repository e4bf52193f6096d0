//! Tests of `skein node actors` and the fault `crash-actor`: what a crash loses, and what continues.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::servers::first_node;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

fn actors(cluster: &Cluster, node: &str) -> Vec<Value> {
    let tree = cluster.skein_json(&["node", "actors", node, "--json"]);
    let supervisors = tree["supervisors"].as_array().unwrap();
    supervisors.iter().flat_map(|supervisor| supervisor["actors"].as_array().unwrap().clone()).collect()
}

/// Crashes an actor of iad-1, and waits until it runs again.
fn crash(cluster: &Cluster, actor: &Value) {
    cluster
        .skein(&["chaos", "inject", "crash-actor", "iad-1", &json_string(&actor["name"])])
        .expect_success();
    eventually("the actor runs again", TIMEOUT, || {
        let now = actors(cluster, "iad-1").into_iter().find(|now| now["name"] == actor["name"]).unwrap();
        let has_restarted = now["restarts"].as_u64() == actor["restarts"].as_u64().map(|count| count + 1);
        if has_restarted && now["status"] == "running" { Ok(()) } else { Err(now) }
    });
}

/// The actor of iad-1 of this kind whose state contains `text`.
fn find(cluster: &Cluster, kind: &str, text: &str) -> Value {
    eventually("an actor with this state", TIMEOUT, || {
        let all = actors(cluster, "iad-1");
        let is_wanted = |actor: &&Value| actor["kind"] == kind && json_string(&actor["state"]).contains(text);
        all.iter().find(is_wanted).cloned().ok_or_else(|| all.clone())
    })
}

/// Whether the edge answers a further request on this connection. The response to HEAD ends with its head.
fn answers(connection: &mut TcpStream) -> bool {
    let mut head = Vec::new();
    let mut byte = [0];
    let is_sent = connection.write_all(b"HEAD / HTTP/1.1\r\nhost: hello\r\n\r\n").is_ok();
    while is_sent && !head.ends_with(b"\r\n\r\n") && connection.read_exact(&mut byte).is_ok() {
        head.push(byte[0]);
    }
    head.starts_with(b"HTTP/1.1 200")
}

fn connect(edge: SocketAddr) -> TcpStream {
    let connection = TcpStream::connect(edge).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    connection
}

#[test]
fn crashed_actors_come_back_and_lose_only_what_they_own() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let text = cluster.skein(&["node", "actors", "lhr-1"]).expect_success();
    for line in ["supervisor edge", "├─ dns", "─ wireguard-peer iad-1", "└─ machine ", "started, app hello"]
    {
        assert!(text.contains(line), "{line}: {text}");
    }
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let mut open = connect(edge);
    assert!(answers(&mut open));

    crash(&cluster, &find(&cluster, "listener", &format!("on {edge}, connections: 1")));
    assert!(answers(&mut open), "an open connection does not belong to the listener");
    Request::get(edge, "/").expect_success();

    eventually("only one connection is open", TIMEOUT, || {
        let all = actors(&cluster, "iad-1");
        let is_busy =
            |actor: &&Value| actor["kind"] == "connection-handler" && actor["state"] != "connections: 0";
        if all.iter().filter(is_busy).count() == 1 { Ok(()) } else { Err(all) }
    });
    let owner = find(&cluster, "connection-handler", "connections: 1");
    let is_other = |actor: &Value| actor["kind"] == "connection-handler" && actor["name"] != owner["name"];
    if let Some(other) = actors(&cluster, "iad-1").into_iter().find(is_other) {
        crash(&cluster, &other);
        assert!(answers(&mut open), "the connections of other handlers continue");
    }
    crash(&cluster, &owner);
    assert!(!answers(&mut open), "the connection ends with its handler");
    eventually("the restarted handler takes connections", TIMEOUT, || {
        let mut connection = connect(edge);
        assert!(answers(&mut connection));
        let now = actors(&cluster, "iad-1").into_iter().find(|now| now["name"] == owner["name"]).unwrap();
        if now["state"] == "connections: 0" { Err(now) } else { Ok(()) }
    });

    let error = cluster.skein(&["chaos", "inject", "crash-actor", "iad-1", "listen"]).refused();
    assert!(error.contains("no actor \"listen\"; `skein node actors` lists them"), "{error}");
}

#[test]
fn no_actor_is_crashed_on_a_node_that_does_not_allow_faults() {
    let environment = TestEnvironment::new();
    let node = first_node(&environment, "allow_faults = false");
    let call = node.call(&node.operator, "POST", "/skein/v1/faults/crash_actor");
    let reply = call.body(r#"{"actor": "dns"}"#).reply();
    assert!(reply.status == 403 && reply.text().contains("allow_faults"), "{reply:?}");
}
