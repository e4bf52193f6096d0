//! Tests of public IP addresses: allocation, release, shared addresses and the anycast proxy.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;

use serde_json::Value;

use crate::support::cluster::json_string;
use crate::support::process::ChildGuard;
use crate::support::{Cluster, Request, TIMEOUT, eventually};

/// A Python program that runs a TCP echo server on the port from the environment variable `PORT`.
const ECHO: &str = "import os, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(4096):
            self.request.sendall(data)
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
Server(('127.0.0.1', int(os.environ['PORT'])), Echo).serve_forever()
";

fn deploy(cluster: &Cluster, app: &str, ports: &str) -> Result<Value, String> {
    let config = cluster.environment.path().join(format!("{app}.toml"));
    let toml = format!(
        "app = \"{app}\"\nprimary_region = \"lhr\"\n[[services]]\ninternal_port = 8080\nprotocol = \"tcp\"\n{ports}"
    );
    fs::write(&config, toml).unwrap();
    let path = config.to_str().unwrap();
    let result = cluster.skein(&["deploy", "-c", path, "--json", "--", "/usr/bin/python3", "-c", ECHO]);
    if result.status.success() {
        Ok(serde_json::from_str(&result.stdout).unwrap())
    } else {
        Err(result.refused())
    }
}

fn address_types(ips: &Value) -> Vec<String> {
    let mut kinds: Vec<_> = ips.as_array().unwrap().iter().map(|ip| json_string(&ip["type"])).collect();
    kinds.sort();
    kinds
}

/// Returns whether the app's port echoes a byte. A connection that is refused, or closed at once, counts as no.
fn echoes(connect: &Value) -> bool {
    let to: SocketAddr = json_string(connect).parse().unwrap();
    let mut stream = match TcpStream::connect(to) {
        // The node closes the listener of a released address some time after it has stopped serving it.
        Err(error) if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) => {
            return false;
        }
        result => result.unwrap(),
    };
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The server may reset the connection during the write. The read below then fails.
    let _closed = stream.write_all(b"x");
    let mut byte = [0];
    stream.read_exact(&mut byte).is_ok() && byte == *b"x"
}

#[test]
fn first_deploy_allocates_addresses_and_release_disables_them() {
    if !std::path::Path::new("/usr/bin/python3").exists() {
        return crate::support::skipped("released address", "/usr/bin/python3 is missing");
    }
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let ips = |app: &str| cluster.skein_json(&["ips", "list", "-a", app, "--json"]);
    assert_eq!(address_types(&ips("hello")), ["shared_v4", "v6"]);

    let deployed =
        deploy(&cluster, "bytes", "[[services.ports]]\nstart_port = 7000\nend_port = 7009\n").unwrap();
    assert_eq!(address_types(&deployed["ips"]), ["v6"], "an app with raw TCP ports gets no shared address");
    cluster.skein(&["ips", "allocate-v4", "-a", "bytes"]).expect_success();
    let endpoints = |port: &str| {
        let list = cluster.skein_json(&["endpoint", "bytes", "--port", port, "--json"]);
        list.as_array().unwrap().clone()
    };
    let all = endpoints("7005");
    assert_eq!(all.len(), 4, "two addresses at two nodes: {all:?}");
    assert!(all.iter().all(|endpoint| echoes(&endpoint["connect"])));
    let outside = endpoints("7010");
    assert!(!outside.iter().any(|endpoint| echoes(&endpoint["connect"])));

    let v4 = json_string(&all[0]["public"]);
    assert!(!v4.contains(':'), "IPv4 comes first: {all:?}");
    cluster.skein(&["ips", "release", "-a", "bytes", &v4]).expect_success();
    for endpoint in &all {
        let released = json_string(&endpoint["public"]) == v4;
        assert_eq!(
            echoes(&endpoint["connect"]),
            !released,
            "the address is disabled when the command returns: {endpoint}"
        );
    }
    let output = cluster.skein(&["ips", "release", "-a", "bytes", &v4]).refused();
    assert!(output.contains("is not an address of bytes"), "{output}");
    assert_eq!(address_types(&ips("bytes")), ["v6"]);
}

#[test]
fn shared_address_is_refused_for_raw_tcp_ports() {
    if !std::path::Path::new("/usr/bin/python3").exists() {
        return crate::support::skipped("shared address", "/usr/bin/python3 is missing");
    }
    let cluster = Cluster::up(&["--regions", "lhr", "--no-demo"]);
    let raw = "[[services.ports]]\nport = 7000\n";
    deploy(&cluster, "bytes", raw).unwrap();
    let output = cluster.skein(&["ips", "allocate-v4", "--shared", "-a", "bytes"]).refused();
    assert!(output.contains("port 7000 name no app") && output.contains("skein ips"), "{output}");

    cluster.skein(&["apps", "create", "shared"]).expect_success();
    cluster.skein(&["ips", "allocate-v4", "--shared", "-a", "shared"]).expect_success();
    let output = deploy(&cluster, "shared", raw).unwrap_err();
    assert!(output.contains("port 7000 name no app"), "{output}");
    let ports = serde_json::json!([{ "port": 7000 }]);
    let services = serde_json::json!([{ "protocol": "tcp", "internal_port": 8080, "ports": ports }]);
    let body = serde_json::json!({ "config": { "init": { "exec": ["sleep", "99"] }, "services": services } });
    let refused = cluster
        .api("POST", "/v1/apps/shared/machines")
        .header("content-type", "application/json")
        .body(body.to_string())
        .reply();
    assert_eq!(refused.status, 422, "{refused:?}");
    assert!(refused.field("error").contains("port 7000 name no app"), "{refused:?}");
    assert!(cluster.machines("shared").is_empty(), "nothing was changed");
    let named = raw.replace("7000\n", "7000\nhandlers = [\"tls\"]\n");
    deploy(&cluster, "shared", &named).unwrap();
}

/// The client connects to the same port throughout, while edges fail and return.
#[test]
fn anycast_front_routes_to_the_nearest_running_edge() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real"]);
    let front = || {
        let list = cluster.skein_json(&["endpoint", "hello", "--from", "cdg", "--json"]);
        let own = list
            .as_array()
            .unwrap()
            .iter()
            .find(|endpoint| json_string(&endpoint["public"]).contains(':'))
            .unwrap()
            .clone();
        (json_string(&own["node"]), json_string(&own["connect"]).parse::<SocketAddr>().unwrap())
    };
    let (node, from_paris) = front();
    assert_eq!(node, "lhr-1");
    let wait_for_region = |region: &str| {
        eventually(region, TIMEOUT, || match Request::get(from_paris, "/").send() {
            Ok(reply) if reply.field("edge_region") == region => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    wait_for_region("lhr");
    let tokyo = cluster.skein_json(&["endpoint", "hello", "--from", "nrt", "--json"]);
    let tokyo: SocketAddr = json_string(&tokyo[0]["connect"]).parse().unwrap();
    let shared = Request::get(tokyo, "/").header("host", "hello.localhost").expect_success();
    assert_eq!(shared.field("edge_region"), "nrt");
    // `fly-client-ip` holds the address of the client, not that of the anycast proxy.
    let request = Request::get(from_paris, "/").expect_success().json();
    assert_eq!(json_string(&request["headers"]["fly-client-ip"]), "127.0.0.1");

    cluster.kill("lhr-1");
    let killed = crate::support::now();
    // The process counts as dead slightly before its last thread has closed its sockets.
    wait_for_region("iad");
    eprintln!("withdrawn {:?} after its process was gone", killed.elapsed());
    assert_eq!(front(), ("iad-1".to_owned(), from_paris), "the same port");
    cluster.skein(&["node", "drain", "iad-1"]).expect_success();
    wait_for_region("nrt");
    cluster.skein(&["node", "undrain", "iad-1"]).expect_success();
    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    wait_for_region("lhr");
}

#[test]
fn public_node_serves_apps_on_their_configured_ports() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let token = cluster.skein(&["node", "token"]).expect_success().trim().to_owned();
    let directory = cluster.environment.path().join("lhr-1");
    let mut node = cluster.environment.command();
    node.args(["node", "run", "--region", "lhr", "--public", "127.0.0.1", "--join", &token, "--data-dir"]);
    let log = fs::File::create(cluster.environment.path().join("lhr-1.log")).unwrap();
    let _node = ChildGuard::start(
        node.arg(&directory).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log),
    );
    // This port was free a moment ago, and no other test binds a fixed port.
    let port = skein_testing::unused_address().port();
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    assert!(TcpStream::connect(address).is_err(), "the port is free");
    cluster.skein(&["apps", "create", "web"]).expect_success();
    let port_mapping = format!("{port}:8080/tcp:http");
    cluster
        .skein(&["machines", "run", "-a", "web", "--image", "skein/hello", "-p", &port_mapping])
        .expect_success();
    cluster.skein(&["ips", "allocate-v4", "--shared", "-a", "web"]).expect_success();
    eventually("the other node accepts clients", TIMEOUT, || {
        TcpStream::connect(address).map_err(|error| error.to_string())?;
        let reply = Request::new("GET", address, "/").header("host", "web.localhost").reply();
        if reply.status == 200 { Ok(()) } else { Err(format!("{reply:?}")) }
    });
}
