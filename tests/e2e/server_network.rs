//! Machines on a node that runs as on a server: what becomes of their connections, policies and processes when the node
//! ends, and which of their sockets public clients reach.

use std::fs;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::external_hosts::{command_in, two_hosts};
use crate::support::cluster::{TestEnvironment, User, allow_all_users, json_string, sum_of_metrics};
use crate::support::process::{ChildGuard, pids_with_env, run, signal, write_program};
use crate::support::{TIMEOUT, eventually};

/// A node with Machines in namespaces, on a host whose only neighbour is `other_host`.
pub(crate) struct Server {
    node: Option<ChildGuard>,
    environment: TestEnvironment,
    user: User,
    pub(crate) host: ChildGuard,
    other_host: ChildGuard,
}

impl Server {
    pub(crate) fn start(adopt_grace_ms: u32) -> Self {
        Self::start_as(User::Root, adopt_grace_ms)
    }

    pub(crate) fn start_as(user: User, adopt_grace_ms: u32) -> Self {
        let (host, other_host) = two_hosts();
        let set_up = "ip route add local 10.88.0.0/28 dev lo; ip route add local 2001:db8:88::/64 dev lo; \
                      echo 0 > /proc/sys/net/ipv4/ip_unprivileged_port_start";
        run(command_in(&host, "sh").args(["-ec", set_up]), TIMEOUT).expect_success();
        let mut environment = TestEnvironment::new();
        environment.netns_pid = Some(host.pid());
        let data = environment.path().join("data");
        let toml = format!(
            "name = \"iad-1\"\nregion = \"iad\"\ndata_dir = {data:?}\nbootstrap = true\nisolation = \"netns\"\n\
             public_bind = \"::\"\napi_bind = \"127.0.0.1:4280\"\ndrain_ms = 100\nadopt_grace_ms = {adopt_grace_ms}\n\
             [addresses]\nshared_v4 = \"10.88.0.1\"\nv4 = [\"10.88.0.0/28\"]\nv6 = \"2001:db8:88::/64\"\n\
             [dns]\nupstreams = []\n[acme]\nresolvers = [\"127.0.0.1:9\"]\n"
        );
        fs::write(environment.path().join("node.toml"), toml).unwrap();
        let mut server = Self { node: None, environment, user, host, other_host };
        server.set_system_state("running");
        server.start_node();
        server.call("POST", "/v1/apps", &json!({"app_name": "box", "org_slug": "personal"}));
        server
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.environment.path().join(name)
    }

    /// Sets what the node's `systemctl is-system-running` prints.
    fn set_system_state(&self, state: &str) {
        write_program(&self.path("systemctl"), &format!("#!/bin/sh\necho {state}\n"));
    }

    fn spawn_node(&self) -> ChildGuard {
        let log = fs::File::options().create(true).append(true).open(self.path("node.log")).unwrap();
        let path = format!("{}:{}", self.environment.path().display(), crate::support::env("PATH").unwrap());
        let mut command = self.environment.command_as_user(self.user);
        command.args(["node", "run", "--config"]).arg(self.path("node.toml")).env("PATH", path);
        ChildGuard::start(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log))
    }

    pub(crate) fn start_node(&mut self) {
        self.node = Some(self.spawn_node());
        eventually("the node is ready", TIMEOUT, || {
            let ready =
                run(command_in(&self.host, "curl").args(["-sf", "http://127.0.0.1:4280/ready"]), TIMEOUT);
            if ready.status.success() { Ok(()) } else { Err(fs::read_to_string(self.path("node.log"))) }
        });
    }

    /// Sends the node a signal, and waits until it has ended.
    pub(crate) fn end_node(&mut self, name: &str) {
        let mut node = self.node.take().unwrap();
        signal(node.pid(), name);
        eventually("the node ends", TIMEOUT, || node.0.try_wait().unwrap().ok_or("it runs"));
    }

    pub(crate) fn restart_node(&mut self) {
        self.end_node("TERM");
        self.start_node();
    }

    /// Runs a command of the operator.
    pub(crate) fn skein(&self, args: &[&str]) {
        let token = fs::read_to_string(self.path("data/operator.token")).unwrap();
        let mut command = self.environment.command();
        command.env("SKEIN_API_URL", "http://127.0.0.1:4280").env("SKEIN_API_TOKEN", token.trim());
        run(command.args(args), TIMEOUT).expect_success();
    }

    /// Sets a key of `node.toml` for the next start.
    pub(crate) fn configure(&self, key: &str, value: toml::Value) {
        let file = self.path("node.toml");
        let mut config: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
        config.insert(key.to_owned(), value);
        fs::write(file, config.to_string()).unwrap();
    }

    pub(crate) fn node_pid(&self) -> u32 {
        self.node.as_ref().unwrap().pid()
    }

    /// Stops the node's process until the result is dropped.
    pub(crate) fn suspend_node(&self) -> SuspendedNode {
        signal(self.node_pid(), "STOP");
        SuspendedNode(self.node_pid())
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.path("node.log")).unwrap()
    }

    #[track_caller]
    pub(crate) fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        self.try_call(method, path, body).unwrap()
    }

    /// Returns the response, or the text of an error.
    pub(crate) fn try_call(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let token = fs::read_to_string(self.path("data/operator.token")).unwrap();
        let header = format!("authorization: Bearer {}", token.trim());
        let url = format!("http://127.0.0.1:4280{path}");
        let args = ["-sS", "--fail-with-body", "-X", method, "-H", &header, "-d", &body.to_string(), &url];
        let done = run(command_in(&self.host, "curl").args(args), TIMEOUT);
        if !done.status.success() {
            return Err(format!("{method} {path}: {}{}", done.stdout, done.stderr));
        }
        Ok(serde_json::from_str(&done.stdout).unwrap_or_default())
    }

    pub(crate) fn metrics_page(&self) -> String {
        run(command_in(&self.host, "curl").args(["-sSf", "http://127.0.0.1:4280/metrics"]), TIMEOUT)
            .expect_success()
    }

    /// The sum of the samples of a metric whose `label` has this value.
    #[track_caller]
    pub(crate) fn metric(&self, name: &str, label: &str, value: &str) -> f64 {
        let page = self.metrics_page();
        let labelled = page.lines().filter(|line| line.contains(&format!("{label}=\"{value}\"")));
        sum_of_metrics(&Vec::from_iter(labelled).join("\n"), name)
    }

    /// The configuration of a Machine that runs a Python program. Its function `note` writes to the file `notes`.
    pub(crate) fn config(&self, program: &str, mut more: Value) -> Value {
        more["init"] = json!({"exec": ["python3", "-c", self.with_notes(program)]});
        json!({ "config": more })
    }

    fn with_notes(&self, program: &str) -> String {
        let notes = self.path("notes");
        fs::File::options().create(true).append(true).open(&notes).unwrap();
        allow_all_users(&notes);
        format!(
            "import os, select, signal, socket, sys, threading, time\n\
             def note(text): os.write(os.open({notes:?}, os.O_WRONLY | os.O_APPEND), f'{{text}}\\n'.encode())\n{program}"
        )
    }

    /// Creates a Machine, and returns its id.
    pub(crate) fn create_machine(&self, program: &str, more: Value) -> String {
        json_string(&self.call("POST", "/v1/apps/box/machines", &self.config(program, more))["id"])
    }

    pub(crate) fn start_on_other_host(&self, program: &str) -> ChildGuard {
        ChildGuard::start(command_in(&self.other_host, "python3").args(["-c", &self.with_notes(program)]))
    }

    fn notes(&self) -> Vec<String> {
        fs::read_to_string(self.path("notes")).unwrap().lines().map(str::to_owned).collect()
    }

    pub(crate) fn count(&self, note: &str) -> usize {
        self.notes().iter().filter(|line| *line == note).count()
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, note: &str, count: usize) {
        eventually(&format!("{count} times {note:?}"), TIMEOUT, || {
            if self.count(note) >= count { Ok(()) } else { Err(self.notes()) }
        });
    }
}

pub(crate) struct SuspendedNode(u32);

impl Drop for SuspendedNode {
    fn drop(&mut self) {
        signal(self.0, "CONT");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The node stops its Machines after this signal. Without a node, they stop when `adopt_grace_ms` has passed.
        if let Some(mut node) = self.node.take() {
            signal(node.pid(), "QUIT");
            let _ended = node.0.wait();
        }
    }
}

/// Accepts connections, sends nothing, and notes how each one ends.
pub(crate) const SILENT_SERVER: &str = "
def wait(connection):
    try: connection.recv(1); note('server: end')
    except ConnectionResetError: note('server: reset')
listener = socket.create_server(('::', 7000), family=socket.AF_INET6, dualstack_ipv6=True); note('listening')
while True: threading.Thread(target=wait, args=(listener.accept()[0],)).start()";

/// Waits on connections to the other host and to the node's API, and opens each again when it is reset.
pub(crate) const SUBSCRIBER: &str = "
def subscribe(*to):
    while True:
        try: connection = socket.create_connection(to)
        except OSError: time.sleep(0.05); continue
        note('connected')
        try: connection.recv(1); note('end')
        except ConnectionResetError: note('reset')
for to in ('10.77.9.2', 7000), ('fd77:9::2', 7000), ('fdaa::3', 4280): threading.Thread(target=subscribe, args=to, daemon=True).start()
time.sleep(1000)";

#[test]
fn waiting_connections_are_reset_at_both_ends_when_the_node_crashes_or_stops() {
    require!(root);
    let mut server = Server::start(60_000);
    let _other = server.start_on_other_host(SILENT_SERVER);
    server.wait_for("listening", 1);
    server.create_machine(SUBSCRIBER, json!({}));
    server.wait_for("connected", 3);

    server.end_node("KILL");
    server.start_node();
    server.wait_for("reset", 3);
    server.wait_for("server: reset", 2);
    server.wait_for("connected", 6);

    // A node that keeps no connections does not leave the resets to its successor.
    server.end_node("INT");
    server.wait_for("reset", 6);
    server.wait_for("server: reset", 4);
    server.start_node();
    server.wait_for("connected", 9);
    assert_eq!((server.count("end"), server.count("server: end"), server.count("reset")), (0, 0, 6));
}

/// Notes the port of each datagram, with the sender's word.
const RECORDER: &str = "
sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(2)]
for s, port in zip(sockets, (6000, 6001)): s.bind(('', port))
note('listening'); seen = set()
while True:
    for s in select.select(sockets, [], [])[0]:
        text = f'{s.getsockname()[1]} {s.recv(99).decode()}'
        if text not in seen: seen.add(text); note(text)";

/// Sends the content of the file `word` to two ports of the other host again and again.
const KNOCKER: &str = "
s = socket.socket(type=socket.SOCK_DGRAM)
while True:
    word = open(os.environ['WORD'], 'rb').read()
    for port in 6000, 6001: s.sendto(word, ('10.77.9.2', port))
    time.sleep(0.002)";

#[test]
fn no_packet_passes_a_policy_while_a_machine_starts_or_its_node_restarts() {
    require!(root);
    let mut server = Server::start(60_000);
    let _other = server.start_on_other_host(RECORDER);
    server.wait_for("listening", 1);
    let rule = json!({"direction": "egress", "ports": [{"protocol": "udp", "port": 6001}]});
    let policy = json!({"name": "jail", "selector": {"metadata": {"jailed": "yes"}}, "rules": [rule]});
    server.call("POST", "/v1/apps/box/network_policies", &policy);
    let word = server.path("word");
    let free_word = server.path("free-word");
    let jailed = json!({"metadata": {"jailed": "yes"}, "env": {"WORD": word}});

    fs::write(&word, "new").unwrap();
    server.create_machine(KNOCKER, jailed);
    server.wait_for("6001 new", 1);
    for name in ["TERM", "KILL"] {
        server.end_node(name);
        fs::write(&word, name).unwrap();
        server.start_node();
        server.wait_for(&format!("6001 {name}"), 1);
    }

    // A Machine that no policy selects reaches the port, until it is updated.
    fs::write(&free_word, "free").unwrap();
    let id = server.create_machine(KNOCKER, json!({"env": {"WORD": free_word}}));
    server.wait_for("6000 free", 1);
    let updated_word = server.path("updated-word");
    fs::write(&updated_word, "updated").unwrap();
    let updated = json!({"metadata": {"jailed": "yes"}, "env": {"WORD": updated_word}});
    server.call("POST", &format!("/v1/apps/box/machines/{id}"), &server.config(KNOCKER, updated));
    server.wait_for("6001 updated", 1);

    let passed: Vec<String> = server.notes().into_iter().filter(|note| note.starts_with("6000")).collect();
    assert_eq!(passed, ["6000 free"]);
}

/// Needs `PAUSE` seconds to end after SIGUSR1.
const DATABASE: &str = "
def stop(*_): note('stopping'); time.sleep(float(os.environ['PAUSE'])); note('stopped'); sys.exit()
signal.signal(signal.SIGUSR1, stop); note('running'); time.sleep(1000)";

fn database_config(pause: u32) -> Value {
    json!({"stop_config": {"signal": "SIGUSR1", "timeout": "60s"}, "env": {"PAUSE": pause.to_string()}})
}

#[test]
fn machines_get_their_stop_sequence_when_the_server_shuts_down() {
    require!(root);
    let mut server = Server::start(60_000);
    server.create_machine(DATABASE, database_config(6));
    server.wait_for("running", 1);
    server.end_node("TERM");
    server.start_node();
    assert_eq!(server.notes(), ["running"], "a restart of the node stops no Machine");

    server.set_system_state("stopping");
    server.end_node("TERM");
    assert_eq!(server.notes(), ["running", "stopping", "stopped"]);
    server.start_node();
    server.wait_for("running", 2);
}

#[test]
fn machines_get_their_stop_sequence_when_the_server_shuts_down_while_the_node_starts() {
    require!(root);
    let mut server = Server::start(60_000);
    server.create_machine(DATABASE, database_config(0));
    server.wait_for("running", 1);
    server.end_node("TERM");
    server.set_system_state("stopping");

    // The node reads this file after it has restored its Machines. A pipe holds it there until the pipe is closed.
    let pipe = server.path("pipe");
    let file = server.path("data/mappings.json");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    fs::rename(pipe, &file).unwrap();
    let mut node = server.spawn_node();
    let open = || fs::File::options().write(true).custom_flags(nix::libc::O_NONBLOCK).open(&file);
    let writer = eventually("the node reads the file", TIMEOUT, open);
    signal(node.pid(), "TERM");
    drop(writer);

    let status = eventually("the node ends", TIMEOUT, || node.0.try_wait().unwrap().ok_or("it runs"));
    assert_eq!(server.notes(), ["running", "stopping", "stopped"]);
    assert!(status.success(), "{status}");
}

#[test]
fn node_that_returns_after_the_grace_period_waits_for_the_stop_sequence() {
    require!(root);
    let mut server = Server::start(200);
    server.create_machine(DATABASE, database_config(3));
    server.wait_for("running", 1);
    server.end_node("TERM");
    server.wait_for("stopping", 1);
    server.start_node();
    server.wait_for("running", 2);
    assert_eq!(server.notes(), ["running", "stopping", "stopped", "running"]);
}

#[test]
fn stop_that_a_crash_of_the_node_interrupts_is_finished_with_the_stop_sequence() {
    require!(root);
    let mut server = Server::start(60_000);
    // The program ends at the second signal.
    let program = "
def stop(*_): signal.signal(signal.SIGUSR1, lambda *_: (note('stopped'), sys.exit())); note('stopping')
signal.signal(signal.SIGUSR1, stop); note('running'); time.sleep(1000)";
    let id = server.create_machine(program, database_config(0));
    server.wait_for("running", 1);
    server.call("POST", &format!("/v1/apps/box/machines/{id}/stop"), &json!({}));
    server.wait_for("stopping", 1);
    server.end_node("KILL");
    server.start_node();
    server.call("GET", &format!("/v1/apps/box/machines/{id}/wait?state=stopped&timeout=25"), &json!({}));
    assert_eq!(server.notes(), ["running", "stopping", "stopped"]);
    assert!(pids_with_env("FLY_MACHINE_ID", &id).is_empty());
}

/// Answers by TCP and UDP with the name to which the socket is bound. Port 5300 has a private and a public socket, 5301
/// one for all IPv6 addresses, and 5302 only a private one.
const SOCKETS: &str = "
names = {}
for host, port in ('fly-local-6pn', 5300), ('fly-global-services', 5300), ('::', 5301), ('fly-local-6pn', 5302):
    for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
        family, _, _, _, at = socket.getaddrinfo(host, port, type=kind)[0]
        s = socket.socket(family, kind); names[s] = host.encode()
        if host == '::': s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        s.bind(at)
        if kind == socket.SOCK_STREAM: s.listen()
while True:
    for s in select.select(list(names), [], [])[0]:
        if s.type == socket.SOCK_DGRAM: s.sendto(names[s], s.recvfrom(99)[1]); continue
        with s.accept()[0] as connection: connection.sendall(names[s])";

/// Prints the answers of an address and port, by TCP and by UDP.
const ASK: &str = "import socket, sys
for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
    s = socket.socket(socket.AF_INET6, kind); s.settimeout(2)
    try: s.connect((sys.argv[1], int(sys.argv[2]))); kind == socket.SOCK_DGRAM and s.send(b'?'); print(s.recv(99).decode() or '-')
    except OSError: print('-')";

#[test]
fn public_clients_reach_no_socket_that_is_bound_to_the_private_address() {
    require!(root);
    let server = Server::start(0);
    let service = |protocol: &str, port: u16| json!({"protocol": protocol, "internal_port": port, "ports": [{"port": port}]});
    // Port 5302 gets its TCP service later, because a Machine waits for all its TCP ports before it takes clients.
    let services: Vec<Value> = [5300, 5301]
        .into_iter()
        .flat_map(|port| [service("tcp", port), service("udp", port)])
        .chain([service("udp", 5302)])
        .collect();
    let check = json!({"private": {"type": "tcp", "port": 5302, "interval": "1s", "timeout": "1s"}});
    let address =
        json_string(&server.call("POST", "/v1/apps/box/ip_assignments", &json!({"type": "v6"}))["ip"]);
    let id = server.create_machine(SOCKETS, json!({"services": services, "checks": check}));
    let path = format!("/v1/apps/box/machines/{id}");
    let ask = |port: &str| {
        run(command_in(&server.other_host, "python3").args(["-c", ASK, &address, port]), TIMEOUT)
            .expect_success()
    };

    for (port, expected) in [("5300", "fly-global-services\nfly-global-services\n"), ("5301", "::\n::\n")] {
        eventually("the public socket answers", TIMEOUT, || {
            Some(ask(port)).filter(|answer| answer == expected).ok_or_else(|| ask(port))
        });
    }
    assert_eq!(ask("5302"), "-\n-\n");
    eventually("a check that decides no routing reaches the private socket", TIMEOUT, || {
        let machine = server.call("GET", &path, &json!({}));
        if machine["checks"][0]["status"] == "passing" { Ok(()) } else { Err(machine) }
    });

    server.call("POST", &path, &server.config(SOCKETS, json!({"services": [service("tcp", 5302)]})));
    eventually("the Machine is reported as unreachable", TIMEOUT, || {
        let machine = server.call("GET", &path, &json!({}));
        if machine["events"].as_array().unwrap().iter().any(|event| event["type"] == "unreachable") {
            Ok(())
        } else {
            Err(machine)
        }
    });
    assert_eq!(ask("5302"), "-\n-\n");
}

fn udp_service(port: u16) -> Value {
    json!({"protocol": "udp", "internal_port": port, "ports": [{"port": port}]})
}

/// Notes each new sender with its word, and answers `hello`.
const SUBSCRIBER_BY_UDP: &str = "
sockets = [socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) for _ in range(2)]
for s, port in zip(sockets, (6000, 6001)): s.bind(('::', port))
note('listening'); seen = set()
while True:
    for s in select.select(sockets, [], [])[0]:
        word, sender = s.recvfrom(99)
        text = f'{s.getsockname()[1]} {word.decode()} from {sender[0].removeprefix(\"::ffff:\")} {sender[1]}'
        if text not in seen: seen.add(text); note(text)
        if word == b'ask': s.sendto(b'hello', sender)";

/// Sends the content of the file `word` from its service's port to both hosts, and notes what it receives.
const STREAMER: &str = "
s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); s.bind(('::', 5100))
while True:
    word = open(os.environ['WORD'], 'rb').read()
    for host in '::ffff:10.77.9.1', '::ffff:10.77.9.2', 'fd77:9::2':
        for port in 6000, 6001: word and s.sendto(word, (host, port))
    while select.select([s], [], [], 0.02)[0]: note('Machine got ' + s.recv(99).decode())";

#[test]
fn datagrams_from_the_port_of_a_service_leave_from_its_public_address_within_the_policies() {
    require!(root);
    let mut server = Server::start(60_000);
    let program = server.with_notes(&SUBSCRIBER_BY_UDP.replace(" from {", " at the server from {"));
    let _own_service = ChildGuard::start(command_in(&server.host, "python3").args(["-c", &program]));
    let _other = server.start_on_other_host(SUBSCRIBER_BY_UDP);
    server.wait_for("listening", 2);
    let addresses = ["v4", "v6"].map(|kind| {
        json_string(&server.call("POST", "/v1/apps/box/ip_assignments", &json!({"type": kind}))["ip"])
    });
    let rule = json!({"direction": "egress", "ports": [{"protocol": "udp", "port": 6001}]});
    let policy = json!({"name": "jail", "selector": {"all": true}, "rules": [rule]});
    server.call("POST", "/v1/apps/box/network_policies", &policy);
    let word = server.path("word");
    fs::write(&word, "first").unwrap();
    server.create_machine(STREAMER, json!({"services": [udp_service(5100)], "env": {"WORD": word}}));
    let mut expected = Vec::new();
    for text in ["first", "restarted", "ask"] {
        if text == "restarted" {
            server.end_node("TERM");
            server.start_node();
        }
        fs::write(server.path("next-word"), text).unwrap();
        fs::rename(server.path("next-word"), &word).unwrap();
        for address in &addresses {
            expected.push(format!("6001 {text} from {address} 5100"));
            server.wait_for(&expected[expected.len() - 1], 1);
        }
    }
    server.wait_for("Machine got hello", 2);
    let mut received: Vec<String> =
        server.notes().into_iter().filter(|note| note.starts_with("600")).collect();
    received.sort();
    expected.sort();
    assert_eq!(
        received, expected,
        "nothing comes from another address, passes the policy, or reaches the server"
    );
}

/// Answers with the port that it sees, from the same socket or, like a TFTP server, from a new one.
const MIRROR: &str = "
sockets = [socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) for _ in range(3)]
for s, port in zip(sockets, (6000, 6001, 6002)): s.bind(('::', port))
note('listening')
while True:
    for s in select.select(sockets, [], [])[0]:
        word, sender = s.recvfrom(99); (sockets[2] if word == b'tftp' else s).sendto(b'%d' % sender[1], sender)";

const STUN_CLIENT: &str = "
for family, host in (socket.AF_INET, '10.77.9.2'), (socket.AF_INET6, 'fd77:9::2'):
    s = socket.socket(family, socket.SOCK_DGRAM)
    def ask(word, port): s.sendto(word, (host, port)); seen, sender = s.recvfrom(99); return seen, sender[1]
    answers = [ask(b'tftp', 6000), ask(b'stun', 6000), ask(b'stun', 6001)]
    note(f'{len({seen for seen, _ in answers})} port, answers from {[port for _, port in answers]}')
time.sleep(1000)";

#[test]
fn socket_of_a_machine_has_one_outer_port_and_hears_other_ports_of_its_destination() {
    require!(root);
    let server = Server::start(0);
    let _other = server.start_on_other_host(MIRROR);
    server.wait_for("listening", 1);
    server.create_machine(STUN_CLIENT, json!({}));
    server.wait_for("1 port, answers from [6002, 6000, 6001]", 2);
}
