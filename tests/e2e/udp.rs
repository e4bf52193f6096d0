//! Tests of UDP services: datagrams reach a Machine through every edge, and the flows of a Machine that stops
//! move to another one.

use std::collections::BTreeMap;
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::sixpn::run_in_machine;
use crate::support::cluster::json_string;
use crate::support::{Cluster, TIMEOUT, eventually};

/// How long a client waits for a response before it sends its datagram again.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns each datagram to its sender. If it begins with `who`, the Machine's id and the sender's address
/// are added.
pub(crate) const ECHO: &str = "import os, socket
port = os.environ.get('SKEIN_PORT_5000')
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(('127.0.0.1', int(port)) if port else ('fly-global-services', 5000))
while True:
    data, client = server.recvfrom(65535)
    identity = f' {os.environ[\"FLY_MACHINE_ID\"]} {client[0]} {client[1]}' if data.startswith(b'who') else ''
    server.sendto(data + identity.encode(), client)
";

/// Deploys the app `echo` in the regions, and returns its endpoints of all edges. `limits` is the table with the
/// limits of its service.
pub(crate) fn deploy_echo(cluster: &Cluster, regions: &str, limits: &str) -> Vec<SocketAddr> {
    let directory = cluster.environment.path().join("echo");
    fs::create_dir_all(&directory).unwrap();
    let config = directory.join("fly.toml");
    let toml = "app = \"echo\"\nprimary_region = \"iad\"\n[[services]]\nprotocol = \"udp\"\ninternal_port = 5000\n\
                [[services.ports]]\nport = 5000\n";
    fs::write(&config, format!("{toml}{limits}")).unwrap();
    let config = config.to_str().unwrap();
    cluster
        .skein(&["deploy", "-c", config, "--regions", regions, "--", "python3", "-c", ECHO])
        .expect_success();
    endpoints(cluster, &[])
}

fn endpoints(cluster: &Cluster, options: &[&str]) -> Vec<SocketAddr> {
    let command = ["endpoint", "echo", "--port", "5000", "--protocol", "udp", "--json"];
    let found = cluster.skein_json(&[&command[..], options].concat());
    found
        .as_array()
        .unwrap()
        .iter()
        .map(|endpoint| json_string(&endpoint["connect"]).parse().unwrap())
        .collect()
}

pub(crate) fn client(to: SocketAddr) -> UdpSocket {
    let own: SocketAddr = if to.is_ipv4() { "127.0.0.1:0" } else { "[::1]:0" }.parse().unwrap();
    let socket = UdpSocket::bind(own).unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    socket
}

/// Sends a datagram until its response arrives, and returns what the response adds to it. Late responses to
/// other datagrams are skipped.
fn ask(client: &UdpSocket, payload: &[u8]) -> Vec<u8> {
    let mut buffer = vec![0; 65_535];
    eventually("a response", TIMEOUT, || {
        client.send(payload).map_err(|error| error.to_string())?;
        loop {
            let length = client.recv(&mut buffer).map_err(|error| error.to_string())?;
            if let Some(added) = buffer[..length].strip_prefix(payload) {
                return Ok::<_, String>(added.to_vec());
            }
        }
    })
}

/// The Machine that answers a client, and the address under which it sees the client.
pub(crate) fn responder(client: &UdpSocket) -> (String, SocketAddr) {
    // No two questions are the same, so a late response does not answer a later question.
    static QUESTIONS: AtomicU32 = AtomicU32::new(0);
    let question = format!("who {}", QUESTIONS.fetch_add(1, Ordering::Relaxed));
    let answer = String::from_utf8(ask(client, question.as_bytes())).unwrap();
    let parts: Vec<&str> = answer.split_whitespace().collect();
    (parts[0].to_owned(), format!("{}:{}", parts[1], parts[2]).parse().unwrap())
}

/// The number of clients that each Machine answers.
fn clients_by_machine(clients: &[UdpSocket]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for client in clients {
        // With its second question, the client has a session, which counts as load.
        responder(client);
        *counts.entry(responder(client).0).or_default() += 1;
    }
    counts
}

/// Sends numbered datagrams that each fill a packet, and returns the numbers of the responses as they arrive.
fn order_of_responses(endpoint: SocketAddr) -> Vec<u8> {
    let client = client(endpoint);
    // The flow exists when the burst begins.
    ask(&client, &[u8::MAX]);
    for number in 0..40 {
        client.send(&[number; 1_472]).unwrap();
    }
    let mut buffer = [0; 1_472];
    let responses = std::iter::from_fn(|| client.recv(&mut buffer).ok().map(|length| (length, buffer[0])));
    let mut numbers = responses.filter(|(length, _)| *length > 1).map(|(_, number)| number);
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    let first: Vec<u8> = numbers.by_ref().take(2).collect();
    // Some datagrams of a burst may be lost.
    client.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    first.into_iter().chain(numbers).collect()
}

/// Sends payloads of different lengths through all edges to a Machine with this isolation.
fn assert_payloads_are_returned_whole(isolation: &str) {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", isolation]);
    for endpoint in deploy_echo(&cluster, "iad", "") {
        let client = client(endpoint);
        // 1,472 bytes fit into one IPv4 packet of a network with an MTU of 1,500 bytes. 65,507 is the maximum
        // of IPv4.
        for length in [1, 1_100, 1_472, 65_507] {
            let payload: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
            assert!(ask(&client, &payload).is_empty(), "{length} bytes through {endpoint}");
        }
        let order = order_of_responses(endpoint);
        assert!(order.len() > 1 && order.is_sorted(), "through {endpoint}: {order:?}");
    }
}

#[test]
fn portable_machine_gets_payloads_of_all_lengths() {
    require!("python3");
    assert_payloads_are_returned_whole("portable");
}

#[test]
fn machine_with_its_own_network_gets_payloads_of_all_lengths() {
    if crate::support::runs_as_root() {
        assert_payloads_are_returned_whole("netns");
    }
}

#[test]
fn machine_with_its_own_network_sees_the_port_of_each_client() {
    require!(root);
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "netns"]);
    let endpoints = deploy_echo(&cluster, "iad", "");
    assert_eq!(endpoints.len(), 4, "each node has an IPv4 and an IPv6 address: {endpoints:?}");
    assert!(endpoints[0].is_ipv4(), "{endpoints:?}");
    for endpoint in &endpoints {
        let client = client(*endpoint);
        let (_, visible_address) = responder(&client);
        let client_address = client.local_addr().unwrap();
        // Loopback addresses can't be the source of packets in the Machine's network.
        let stand_in = format!("198.51.100.1:{}", client_address.port());
        assert_eq!(visible_address, stand_in.parse().unwrap(), "{endpoint}");
        let explained = cluster.skein(&["explain", &client_address.to_string()]).expect_success();
        assert!(explained.contains(&format!("{client_address} to ")), "{explained}");
    }
    // Another app's Machine sends to the public address.
    let machine = cluster.machines_in("hello", "lhr").remove(0);
    let addresses = cluster.skein_json(&["ips", "list", "-a", "echo", "--json"]);
    let public =
        json_string(&addresses.as_array().unwrap().iter().find(|ip| ip["type"] == "v4").unwrap()["ip"]);
    let response_from_port = |port: u16| {
        let script = format!(
            "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(10); \
             s.connect((\"{public}\", {port})); s.send(b\"hello\"); print(s.recv(9))"
        );
        run_in_machine(&cluster, &machine, &format!("python3 -c '{script}' 2>&1"))
    };
    assert_eq!(response_from_port(5_000).trim(), "b'hello'");
    assert!(response_from_port(5_001).contains("Connection refused"), "no service has this port");
    for (port, decision) in [(5_000, "allowed"), (5_001, "denied")] {
        let to = format!("{public}:{port}");
        let explained =
            cluster.skein(&["policies", "explain", "-a", "hello", &machine, "udp", &to]).expect_success();
        assert!(explained.trim_end().ends_with(decision), "{explained}");
    }
}

#[test]
fn flows_are_balanced_and_move_when_their_machine_stops() {
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "portable"]);
    deploy_echo(&cluster, "iad", "");
    let second_machine = ["machine", "run", "-a", "echo", "--region", "iad", "--port", "5000:5000/udp"];
    cluster.skein(&[&second_machine[..], &["--", "python3", "-c", ECHO]].concat()).expect_success();
    let machines = cluster.machines_in("echo", "iad");
    assert_eq!(machines.len(), 2);
    let endpoints = endpoints(&cluster, &[]);
    // Wait until each edge can reach a Machine.
    for endpoint in &endpoints {
        responder(&client(*endpoint));
    }
    let nearest = self::endpoints(&cluster, &["--from", "cdg"]);
    assert!(
        nearest.len() == 2 && nearest.iter().all(|endpoint| endpoints[2..].contains(endpoint)),
        "{nearest:?}"
    );
    for endpoint in &endpoints {
        let client = client(*endpoint);
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.send(b"one").unwrap();
        assert_eq!(client.recv(&mut [0; 9]).unwrap(), 3, "the first datagram of a flow arrives");
    }
    let endpoint = *endpoints.last().unwrap();
    let clients: Vec<UdpSocket> = (0..16).map(|_| client(endpoint)).collect();
    let balanced = clients_by_machine(&clients);
    let most = balanced.values().max().unwrap();
    let least = balanced.values().min().unwrap();
    assert!(balanced.len() == 2 && most - least <= 2, "{balanced:?}");
    assert_eq!(clients_by_machine(&clients), balanced, "each client stays at its Machine");
    cluster.skein(&["machines", "stop", &machines[0]]).expect_success();
    assert_eq!(clients_by_machine(&clients), BTreeMap::from([(machines[1].clone(), clients.len())]));
    let refused = cluster.skein(&["endpoint", "echo", "--port", "5001", "--protocol", "udp"]).refused();
    assert!(refused.contains("has the UDP port 5001"), "{refused}");
}

#[test]
fn client_beyond_the_hard_limit_gets_no_response() {
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad", "--isolation", "portable"]);
    let endpoint =
        deploy_echo(&cluster, "iad", "[services.concurrency]\nsoft_limit = 1\nhard_limit = 2\n")[0];
    let [first, second, third] = [endpoint; 3].map(client);
    for session in [&first, &second] {
        assert_eq!(responder(session).0, responder(session).0);
    }
    third.send(b"hello").unwrap();
    assert!(third.recv(&mut [0; 9]).is_err());
    let explained = cluster.skein(&["explain", &third.local_addr().unwrap().to_string()]).expect_success();
    assert!(explained.contains("no Machine can serve the client (PR04)"), "{explained}");
    responder(&first);
}

#[test]
fn answered_queries_do_not_count_towards_the_hard_limit() {
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad", "--isolation", "portable"]);
    let endpoint = deploy_echo(&cluster, "iad", "[services.concurrency]\nhard_limit = 2\n")[0];
    responder(&client(endpoint));
    for (number, client) in [endpoint; 50].map(client).iter().enumerate() {
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.send(b"one").unwrap();
        assert_eq!(client.recv(&mut [0; 9]).ok(), Some(3), "query {number}");
    }
}

#[test]
fn udp_service_that_cannot_work_is_refused_with_the_remedy() {
    let cluster = Cluster::up(&["--regions", "iad", "--isolation", "portable"]);
    let config = cluster.environment.path().join("fly.toml");
    let toml = "app = \"names\"\n[[services]]\nprotocol = \"udp\"\ninternal_port = 5353\n[[services.ports]]\nport = 53\n";
    fs::write(&config, toml).unwrap();
    let deploy = ["deploy", "-c", config.to_str().unwrap(), "--", "sleep", "1000"];
    let error = cluster.skein(&deploy).refused();
    assert!(error.contains("UDP ports are not rewritten") && error.contains("internal_port = 53"), "{error}");
    fs::write(&config, toml.replace("5353", "53")).unwrap();
    cluster.skein(&deploy).expect_success();
    let error = cluster.skein(&["ips", "allocate-v4", "--shared", "-a", "names"]).refused();
    assert!(error.contains("udp 53") && error.contains("skein ips allocate-v4"), "{error}");
}

#[test]
fn session_keeps_its_machine_when_its_datagrams_arrive_at_another_edge() {
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    deploy_echo(&cluster, "iad,lhr", "");
    let [iad, lhr] = ["iad-1", "lhr-1"].map(|node| endpoints(&cluster, &["--node", node])[0]);
    let moving = client(iad);
    let other = client(lhr);
    let (machine, _) = responder(&moving);
    assert_ne!(responder(&other).0, machine, "each edge prefers its own region");
    // The second datagram makes the session. The barrier takes longer than the news of it.
    responder(&moving);
    cluster.api("POST", "/skein/v1/barrier").expect_success();

    moving.connect(lhr).unwrap();

    assert_eq!([responder(&moving).0, responder(&moving).0], [machine.clone(), machine]);
}
