//! Tests of the ports that a node with `public_bind` opens for apps.

use std::fs;
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::node::Node;
use crate::support::{TIMEOUT, eventually};

const MACHINES: &str = "/v1/apps/web/machines";

/// Starts a node that serves clients on loopback.
fn start(environment: &TestEnvironment, app_ports: &str) -> Node {
    let config = format!("bootstrap = true\npublic_bind = \"127.0.0.1\"\n{app_ports}");
    Node::start(environment, environment.path(), &config)
}

/// A Machine that is never started, with these ports for TCP and for UDP.
fn machine(ports: &[u16]) -> Value {
    let service =
        |protocol, port| json!({"protocol": protocol, "internal_port": port, "ports": [{"port": port}]});
    let services: Vec<Value> =
        ports.iter().flat_map(|port| [service("tcp", port), service("udp", port)]).collect();
    json!({"config": {"image": "skein/hello", "services": services}, "skip_launch": true})
}

/// Waits until a port is open, or closed, for both protocols.
#[track_caller]
fn wait_until(port: u16, is_open: bool) {
    eventually("the port is opened or closed", TIMEOUT, || {
        // The second column is the local address. That of an app is in 203.0.113.0/24, written backwards.
        let has_udp = fs::read_to_string("/proc/net/udp").unwrap().contains(&format!("7100CB:{port:04X} "));
        let state = (TcpStream::connect(("127.0.0.1", port)).is_ok(), has_udp);
        if state == (is_open, is_open) { Ok(()) } else { Err(state) }
    });
}

#[test]
fn port_is_open_only_while_an_app_has_it_and_may_have_it() {
    let environment = TestEnvironment::new();
    let node = start(&environment, "");
    let [kept, other] = [(); 2].map(|()| skein_testing::unused_address().port());
    node.call_as_operator("POST", "/v1/apps", json!({"name": "web", "org_slug": "personal"}));
    node.call_as_operator("POST", "/v1/apps/web/ip_assignments", json!({"type": "v4"}));
    let id = json_string(&node.call_as_operator("POST", MACHINES, machine(&[kept, other]))["id"]);
    wait_until(other, true);

    node.call_as_operator("POST", &format!("{MACHINES}/{id}"), machine(&[kept]));
    wait_until(other, false);
    node.call_as_operator("POST", &format!("{MACHINES}/{id}"), machine(&[kept, other]));
    wait_until(other, true);

    // The list also applies to Machines that exist.
    node.stop();
    let node = start(&environment, &format!("app_ports = [{kept}]"));
    wait_until(kept, true);
    wait_until(other, false);
    let refused = node.call(&node.operator, "POST", MACHINES).body(machine(&[other]).to_string()).reply();
    assert!(refused.status == 403 && refused.text().contains("app_ports"), "{refused:?}");

    node.call_as_operator("DELETE", "/v1/apps/web", Value::Null);
    wait_until(kept, false);
    node.stop();
}

#[test]
fn tenant_gets_no_public_port_of_the_servers_own_services() {
    const DOCKER: u16 = 2375;
    let environment = TestEnvironment::new();
    let node = start(&environment, "");
    node.call_as_operator("POST", "/v1/apps", json!({"name": "web", "org_slug": "personal"}));
    node.call_as_operator("POST", "/skein/v1/tokens", json!({"org": "personal"}));
    let status = |path: &str, body: Value| {
        node.call(&node.operator, "POST", path).body(body.to_string()).reply().status
    };
    let allocate = || status("/v1/apps/web/ip_assignments", json!({"type": "v4"}));

    // A private app may have the port, and then gets no public address.
    let id = json_string(&node.call_as_operator("POST", MACHINES, machine(&[DOCKER]))["id"]);
    assert_eq!(allocate(), 403);

    let path = format!("{MACHINES}/{id}");
    assert_eq!(status(&path, machine(&[(); 2].map(|()| skein_testing::unused_address().port()))), 200);
    eventually("the app gets an address", TIMEOUT, || if allocate() == 200 { Ok(()) } else { Err(()) });
    assert_eq!([MACHINES, &path].map(|path| status(path, machine(&[DOCKER]))), [403, 403]);
    node.stop();
}
