//! Tests of static egress addresses. A test server on another host, or on this host, records from which addresses
//! Machines connect.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use crate::external_hosts::{command_in, two_hosts};
use crate::support::cluster::{TestEnvironment, User, json_string};
use crate::support::process::{ChildGuard, CommandResult, run};
use crate::support::{Cluster, TIMEOUT, eventually};

/// A Machine that sends its id to port 7779 of the other host again and again, by TCP and UDP over IPv4 and IPv6.
const CALLER: &str = "import os, socket, time\n\
                      me = os.environ['FLY_MACHINE_ID'].encode()\n\
                      while True:\n\
                      \x20 for ip in '10.77.9.2', 'fd77:9::2':\n\
                      \x20   for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:\n\
                      \x20     s = socket.socket(socket.AF_INET6 if ':' in ip else socket.AF_INET, kind); s.settimeout(5)\n\
                      \x20     try: s.connect((ip, 7779)); s.send(me)\n\
                      \x20     except OSError: pass\n\
                      \x20     s.close()\n\
                      \x20 time.sleep(1.5)";

/// A server that appends a line with the protocol, the Machine and the source address of each call to a file.
const RECORDER: &str = "import socket, sys, threading\n\
                        log = open(sys.argv[1], 'a', buffering=1); every = ('::', 7779)\n\
                        tcp = socket.create_server(every, family=socket.AF_INET6, dualstack_ipv6=True, backlog=256)\n\
                        udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); udp.bind(every)\n\
                        def record(how, who, at): log.write(f'{how} {who.decode()} {at[0].removeprefix(\"::ffff:\")}\\n')\n\
                        def connections():\n\
                        \x20 while True:\n\
                        \x20   c, at = tcp.accept(); c.settimeout(5)\n\
                        \x20   try: record('tcp', c.recv(99), at)\n\
                        \x20   except OSError: pass\n\
                        \x20   c.close()\n\
                        threading.Thread(target=connections, daemon=True).start()\n\
                        while True: record('udp', *udp.recvfrom(99))";

/// The recorded calls in their order: the protocol and version, the Machine and the source address.
fn recorded(log: &Path) -> Vec<(String, String, String)> {
    let lines = std::fs::read_to_string(log).unwrap_or_default();
    let calls = lines.lines().filter_map(|line| {
        let mut words = line.split(' ').map(str::to_owned);
        let protocol = words.next()?;
        let machine = words.next()?;
        let source = words.next()?;
        let version = if source.contains(':') { 6 } else { 4 };
        Some((format!("{protocol}{version}"), machine, source))
    });
    calls.collect()
}

/// Starts a cluster on a host with this number of pairs of egress addresses. A pair is an IPv4 and an IPv6 address that
/// end in the same number, from 11 on.
fn cluster_with_pool(host: &ChildGuard, regions: &str, pairs: u32) -> Cluster {
    let numbers = || 11..11 + pairs;
    let v4: Vec<String> = numbers().map(|number| format!("10.77.9.{number}")).collect();
    let v6: Vec<String> = numbers().map(|number| format!("fd77:9::{number}")).collect();
    let add = numbers().map(|number| {
        format!("ip addr add 10.77.9.{number}/24 dev near; ip addr add fd77:9::{number}/64 dev near nodad")
    });
    run(command_in(host, "sh").args(["-ec", &add.collect::<Vec<_>>().join("; ")]), TIMEOUT).expect_success();
    let mut environment = TestEnvironment::new();
    environment.netns_pid = Some(host.pid());
    let pool = [v4, v6].concat().join(",");
    let args = ["--regions", regions, "--no-demo", "--egress-addresses", &pool];
    Cluster::up_as_user_in_environment(environment, User::Root, &args)
}

fn start_caller(cluster: &Cluster, app: &str) -> String {
    let args = ["machines", "run", "-a", app, "--region", "iad", "--json", "--", "python3", "-c", CALLER];
    json_string(&cluster.skein_json(&args)["id"])
}

/// The pairs of egress addresses that an app has. The API is only reachable on the cluster's host.
fn pairs(host: &ChildGuard, cluster: &Cluster, app: &str) -> Vec<Value> {
    let [url, token] = ["url", "token"].map(|member| json_string(&cluster.up_output["api"][member]));
    let header = format!("authorization: Bearer {token}");
    let url = format!("{url}/skein/v1/apps/{app}/egress_ips");
    let pairs = run(command_in(host, "curl").args(["-sSf", "-H", &header, &url]), TIMEOUT).expect_success();
    serde_json::from_str(&pairs).unwrap()
}

fn events(cluster: &Cluster, machine: &str) -> Vec<String> {
    let status = cluster.skein_json(&["machines", "status", machine, "--json"]);
    status["events"].as_array().unwrap().iter().map(|event| json_string(&event["type"])).collect()
}

#[test]
fn every_connection_leaves_from_an_allocated_address_while_machines_and_nodes_change() {
    crate::support::run_with_load();
    require!(root);
    let (cluster_host, other_host) = two_hosts();
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("calls");
    let mut recorder = command_in(&other_host, "python3");
    let _recorder =
        ChildGuard::start(recorder.args(["-c", RECORDER, log.to_str().unwrap()]).stderr(Stdio::null()));
    let cluster = cluster_with_pool(&cluster_host, "iad:3", 6);
    cluster.skein(&["apps", "create", "out"]).expect_success();
    for _ in 0..3 {
        cluster.skein(&["ips", "allocate-egress", "-a", "out", "-r", "iad", "-y"]).expect_success();
    }
    let allocated = pairs(&cluster_host, &cluster, "out");
    let nodes_with_pairs: BTreeSet<String> =
        allocated.iter().map(|pair| json_string(&pair["node"])).collect();
    assert_eq!(nodes_with_pairs.len(), 3, "the pairs are spread over the nodes: {allocated:?}");
    let allocated: BTreeSet<String> =
        allocated.iter().flat_map(|pair| [json_string(&pair["v4"]), json_string(&pair["v6"])]).collect();

    let mut machines: Vec<String> = (0..20).map(|_| start_caller(&cluster, "out")).collect();
    eventually("all Machines reach the server by TCP and UDP over both versions", TIMEOUT, || {
        let calls = recorded(&log);
        let missing: Vec<_> = machines
            .iter()
            .flat_map(|machine| ["tcp4", "tcp6", "udp4", "udp6"].map(|how| (how, machine)))
            .filter(|(how, machine)| !calls.iter().any(|(known, id, _)| known == how && id == *machine))
            .collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?}")) }
    });

    // Machines are replaced and restarted, one node is drained, and another one is killed.
    for machine in machines.drain(..4) {
        cluster.skein(&["machines", "destroy", "--force", &machine]).expect_success();
    }
    machines.extend((0..4).map(|_| start_caller(&cluster, "out")));
    cluster.skein(&["machines", "restart", &machines[0], &machines[1]]).expect_success();
    cluster.skein(&["node", "drain", "iad-2"]).expect_success();
    cluster.kill("iad-3");
    cluster.skein(&["node", "restart", "iad-3"]).expect_success();

    let mut sources: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (_, machine, source) in recorded(&log) {
        assert!(
            allocated.contains(&source),
            "{machine} connected from {source}; allocated are {allocated:?}"
        );
        // A Machine that was killed may have connected without sending its name.
        if !machine.is_empty() {
            sources.entry(machine).or_default().insert(source);
        }
    }
    assert!(sources.values().all(|sources| sources.len() == 2), "a Machine keeps its pair: {sources:?}");
}

#[test]
fn machine_changes_to_a_reachable_pair_and_is_named_without_one() {
    require!(root);
    let (cluster_host, other_host) = two_hosts();
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("calls");
    let mut recorder = command_in(&other_host, "python3");
    let _recorder =
        ChildGuard::start(recorder.args(["-c", RECORDER, log.to_str().unwrap()]).stderr(Stdio::null()));
    let cluster = cluster_with_pool(&cluster_host, "iad:3", 6);
    let skein = |args: &[&str]| cluster.skein(args).expect_success();
    let allocate = || skein(&["ips", "allocate-egress", "-a", "out", "-r", "iad", "-y"]);
    skein(&["apps", "create", "out"]);
    allocate();
    let lost = json_string(&pairs(&cluster_host, &cluster, "out")[0]["node"]);
    start_caller(&cluster, "out");
    start_caller(&cluster, "out");
    let machine = cluster.machines("out").into_iter().find(|machine| machine["node"] != *lost).unwrap();
    let id = json_string(&machine["id"]);
    let await_event = |kind: &str| {
        eventually(kind, TIMEOUT, || {
            let events = events(&cluster, &id);
            if events[0] == kind { Ok(()) } else { Err(events) }
        });
    };
    let await_call = |pair: &Value| {
        eventually("the Machine connects from another pair", TIMEOUT, || {
            let last = recorded(&log).into_iter().rfind(|(how, caller, _)| how == "tcp4" && *caller == id);
            if last.as_ref().is_some_and(|(.., source)| pair["v4"] == **source) { Ok(()) } else { Err(last) }
        });
    };

    cluster.kill(&lost);
    await_event("egress_unreachable");
    let status = skein(&["status", "-a", "out"]);
    assert!(status.contains(&format!("Machine {id} has no reachable egress address")), "{status}");
    assert!(status.contains(&format!("{lost} does not answer")), "{status}");
    skein(&["node", "restart", &lost]);
    await_event("egress_restored");
    assert!(!skein(&["status", "-a", "out"]).contains("no reachable egress"));

    allocate();
    allocate();
    let allocated = pairs(&cluster_host, &cluster, "out");
    let (own, others): (Vec<_>, Vec<_>) =
        allocated[1..].iter().partition(|pair| pair["node"] == machine["node"]);
    skein(&["chaos", "inject", "kill", &lost]);
    await_call(own[0]);
    skein(&["ips", "release-egress", "-a", "out", &json_string(&own[0]["v4"])]);
    await_call(others[0]);

    for (_, _, source) in recorded(&log) {
        assert!(allocated.iter().any(|pair| pair["v4"] == *source || pair["v6"] == *source), "{source}");
    }
}

#[test]
fn last_pair_serves_one_app_until_it_is_released() {
    require!(root);
    let (cluster_host, other_host) = two_hosts();
    let serve = ["-m", "http.server", "--bind", "::", "7779"];
    let _server = ChildGuard::start(command_in(&other_host, "python3").args(serve).stderr(Stdio::null()));
    let cluster = cluster_with_pool(&cluster_host, "iad", 1);
    for app in ["one", "two"] {
        cluster.skein(&["apps", "create", app]).expect_success();
        cluster
            .skein(&["machines", "run", "-a", app, "--region", "iad", "--", "sleep", "3600"])
            .expect_success();
    }
    let allocate = |app| cluster.skein(&["ips", "allocate-egress", "-a", app, "-r", "iad", "-y"]);
    let source = |app: &str| {
        let checks = cluster.skein_json(&["egress", "check", "-a", app, "10.77.9.2:7779", "--json"]);
        json_string(&checks[0]["source"])
    };
    eventually("the server accepts connections", TIMEOUT, || {
        let check = cluster.skein(&["egress", "check", "-a", "one", "10.77.9.2:7779"]);
        if check.status.success() { Ok(()) } else { Err(check) }
    });
    assert_eq!(source("one"), "10.77.9.1");
    // The kernel would choose the newest address of the interface, which is that of the pool.
    let v6 = cluster.skein_json(&["egress", "check", "-a", "one", "[fd77:9::2]:7779", "--json"]);
    assert_eq!(json_string(&v6[0]["source"]), "fd77:9::1");
    let without_pair = cluster.machines_in("two", "iad")[0].clone();
    let public_ip = cluster
        .skein(&["machines", "exec", &without_pair, "--", "printenv", "FLY_PUBLIC_IP"])
        .expect_success();
    assert_eq!(public_ip.trim(), "fd77:9::1");
    allocate("one").expect_success();
    assert_eq!([source("one"), source("two")], ["10.77.9.11", "10.77.9.1"]);
    let refused = allocate("two").refused();
    assert!(refused.contains("no static egress address is left"), "{refused}");
    let list = cluster.skein_json(&["ips", "list", "-a", "one", "--json"]);
    let kinds: BTreeSet<String> =
        list.as_array().unwrap().iter().map(|row| json_string(&row["type"])).collect();
    assert!(kinds.contains("egress_v4") && kinds.contains("egress_v6"), "{kinds:?}");

    cluster.skein(&["ips", "release-egress", "-a", "two", "10.77.9.11"]).refused();
    cluster.skein(&["ips", "release-egress", "-a", "one", "fd77:9::11"]).expect_success();
    assert_eq!(source("one"), "10.77.9.1");

    // The pair of a single Machine, then of the whole app.
    let machine = cluster.machines_in("two", "iad")[0].clone();
    cluster.skein(&["machines", "egress-ip", "allocate", &machine, "-y"]).expect_success();
    assert_eq!(source("two"), "10.77.9.11");
    cluster.skein(&["machines", "egress-ip", "promote", &machine]).expect_success();
    assert_eq!(pairs(&cluster_host, &cluster, "two")[0]["machine"], Value::Null);
    cluster.skein(&["machines", "destroy", "--force", &machine]).expect_success();
    assert_eq!(pairs(&cluster_host, &cluster, "two").len(), 1, "a promoted pair outlives its Machine");

    let remove = ["addr", "del", "10.77.9.11/24", "dev", "near"];
    run(command_in(&cluster_host, "ip").args(remove), TIMEOUT).expect_success();
    let refused = allocate("one").refused();
    assert!(refused.contains("10.77.9.11 (iad-1)"), "{refused}");
}

/// Deploys the app `db`: a server on this host that answers each connection with the address of its client.
fn deploy_external_server(cluster: &Cluster) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let client = stream.peer_addr().unwrap().ip().to_string();
            // A client that has disconnected fails its own assertion.
            let _gone = std::io::Write::write_all(&mut &stream, client.as_bytes());
        }
    });
    let directory = tempfile::tempdir().unwrap();
    let toml = directory.path().join("db.toml");
    std::fs::write(&toml, "app = \"db\"\n[[services]]\ninternal_port = 5432\nprotocol = \"tcp\"\n").unwrap();
    let toml = toml.to_str().unwrap();
    let address = address.to_string();
    cluster.skein(&["deploy", "-c", toml, "--regions", "lhr", "--external", &address]).expect_success();
}

/// Connects a Machine to the app `db`. The output is the address that the server saw.
fn connect_to_external_server(cluster: &Cluster, machine: &str) -> CommandResult {
    let script =
        "import socket; print(socket.create_connection(('db.internal', 5432)).recv(99).decode(), end='')";
    cluster.skein(&["machines", "exec", machine, "--", "python3", "-c", script])
}

#[test]
fn server_on_this_host_sees_a_loopback_address_for_each_pair() {
    require!(root);
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "lhr", "--no-demo"]);
    deploy_external_server(&cluster);
    cluster.skein(&["apps", "create", "web"]).expect_success();
    cluster
        .skein(&["machines", "run", "-a", "web", "--region", "lhr", "--", "sleep", "3600"])
        .expect_success();
    let machine = cluster.machines_in("web", "lhr")[0].clone();
    let seen = || connect_to_external_server(&cluster, &machine).expect_success();
    assert_eq!(seen(), "127.0.0.1");
    let pair = cluster.skein_json(&["ips", "allocate-egress", "-a", "web", "-r", "lhr", "--json"]);
    assert_eq!(json_string(&pair["machines"][0]), machine);
    assert_eq!(seen(), json_string(&pair["v4"]));
    let check = |to: &str| cluster.skein(&["egress", "check", "-a", "web", to]).refused();
    let inside = check("db.internal:5432");
    assert!(
        inside.contains("stays inside the cluster") && inside.contains(&json_string(&pair["v4"])),
        "{inside}"
    );
}

#[test]
fn server_on_this_host_is_not_reached_while_the_node_of_the_pair_is_down() {
    require!(root);
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad:2,lhr", "--no-demo"]);
    deploy_external_server(&cluster);
    cluster.skein(&["apps", "create", "web"]).expect_success();
    let pair = cluster.skein_json(&["ips", "allocate-egress", "-a", "web", "-r", "iad", "--json"]);
    let address = json_string(&pair["v4"]);
    let home_node = json_string(&pair["node"]);
    for _ in 0..2 {
        cluster
            .skein(&["machines", "run", "-a", "web", "--region", "iad", "--", "sleep", "3600"])
            .expect_success();
    }
    let machines = cluster.machines("web");
    let elsewhere = machines.iter().find(|machine| machine["node"] != *home_node);
    let machine = json_string(&elsewhere.expect("a Machine on each node")["id"]);
    let wait_for_connection = || {
        eventually("the server sees the address of the pair", TIMEOUT, || {
            let seen = connect_to_external_server(&cluster, &machine);
            if seen.stdout == address { Ok(()) } else { Err(seen) }
        });
    };
    wait_for_connection();

    cluster.kill(&home_node);

    let failed = connect_to_external_server(&cluster, &machine).refused();
    assert!(failed.contains("Network is unreachable"), "{failed}");
    cluster.skein(&["node", "restart", &home_node]).expect_success();
    wait_for_connection();
}
