//! Packets between the Machines of one node: through a hub, where the kernel forwards them, and through the node.

use std::fs;
use std::net::Ipv6Addr;
use std::process::Command;

use serde_json::{Value, json};

use crate::as_root_and_as_nobody;
use crate::server_network::Server;
use crate::support::cluster::{User, json_string};
use crate::support::process::{pids_with_env, run};
use crate::support::{TIMEOUT, eventually};

const PROGRAM: &str = include_str!("hubs/neighbour.py");

as_root_and_as_nobody! {
    open_connection_needs_no_node_and_outlasts_its_restart_and_crash
    programs_see_the_same_network_on_each_path
    forged_sources_and_other_organizations_are_dropped_on_each_path
    policy_applies_when_its_call_returns_on_each_path
    fault_applies_when_its_call_returns_on_each_path
}

/// Who forwards the packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Path {
    Kernel,
    /// They enter the hub, which gives them to the node.
    Diverted,
    /// There is no hub.
    Node,
}

impl Path {
    const ALL: [Self; 3] = [Self::Kernel, Self::Diverted, Self::Node];

    fn start(self, user: User) -> Server {
        let mut server = Server::start_as(user, 60_000);
        match self {
            Self::Kernel => {}
            Self::Diverted => record_calls(&server, 600_000),
            Self::Node => {
                server.configure("kernel_forwarding", false.into());
                server.restart_node();
            }
        }
        server
    }

    /// Waits until so many Machines have this path, and none has another.
    #[track_caller]
    fn wait_for(self, server: &Server, machines: u32) {
        let expected =
            [Self::Kernel, Self::Diverted].map(|path| if path == self { machines.into() } else { 0.0 });
        eventually("the Machines have their path", TIMEOUT, || {
            let linked = linked(server);
            if linked == expected { Ok(()) } else { Err((self, linked, server.log())) }
        });
    }
}

/// The number of Machines in hubs whose packets the kernel forwards, and the node.
fn linked(server: &Server) -> [f64; 2] {
    ["kernel", "node"].map(|path| server.metric("skein_hub_machines", "path", path))
}

fn packets(server: &Server, end: &str) -> f64 {
    server.metric("skein_sixpn_packets", "end", end)
}

/// Has the node record calls, for which it must see all packets.
fn record_calls(server: &Server, for_ms: u32) {
    server.call("PUT", "/skein/v1/faults/dependencies", &json!({"for_ms": for_ms}));
}

struct Machine {
    id: String,
    app: &'static str,
    address: Ipv6Addr,
}

impl Machine {
    /// Starts a Machine that notes datagrams under `name`, and keeps talking to `peer`.
    fn start(server: &Server, app: &'static str, name: &str, peer: Option<&Self>) -> Self {
        let peer = peer.map(|peer| peer.address.to_string()).unwrap_or_default();
        let program = format!("NAME = {name:?}\nPEER = {peer:?}\n{PROGRAM}");
        let config = server.config(&program, json!({"metadata": {"role": name}}));
        let machine = server.call("POST", &format!("/v1/apps/{app}/machines"), &config);
        server.wait_for(&format!("{name} listens"), 1);
        let address = json_string(&machine["private_ip"]).parse().unwrap();
        Self { id: json_string(&machine["id"]), app, address }
    }

    fn url(&self, action: &str) -> String {
        format!("/v1/apps/{}/machines/{}/{action}", self.app, self.id)
    }

    /// Runs Python with the module `socket` in this Machine, and returns its output.
    #[track_caller]
    fn python(&self, server: &Server, program: &str) -> String {
        let command = json!({"command": ["python3", "-c", format!("from socket import *\n{program}")]});
        let done = server.call("POST", &self.url("exec"), &command);
        ["stdout", "stderr"].map(|output| done[output].as_str().unwrap_or_default()).concat()
    }

    #[track_caller]
    fn send(&self, server: &Server, source: Ipv6Addr, to: &Self, text: &str) {
        let program = format!(
            "s = socket(AF_INET6, SOCK_DGRAM); s.bind(('{source}', 0)); s.sendto(b'{text}', ('{}', 7002))",
            to.address
        );
        assert_eq!(self.python(server, &program), "");
    }

    /// Makes one exchange over a new connection, and returns `echo` or the name of the error.
    fn call(&self, server: &Server, to: &Self, port: u16, device: &str) -> String {
        let program = format!(
            "s = socket(AF_INET6); s.settimeout(20); s.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, b'{device}')\n\
             try: s.connect(('{}', {port})); s.send(b'echo'); print(s.recv(9).decode(), end='')\n\
             except OSError as error: print(type(error).__name__, end='')",
            to.address
        );
        self.python(server, &program)
    }

    /// Runs a script as the host's root in this Machine's network.
    #[track_caller]
    fn configure(&self, script: &str) -> String {
        let pid = pids_with_env("FLY_MACHINE_ID", &self.id)[0];
        let mut command = Command::new("nsenter");
        run(command.args([&format!("--net=/proc/{pid}/ns/net"), "sh", "-ec", script]), TIMEOUT)
            .expect_success()
    }

    fn sent_bytes(&self, server: &Server) -> f64 {
        let page = server.metrics_page();
        let labels = format!("instance=\"{}\",device=\"eth0\"}} ", self.id);
        let mut samples = page.lines().filter(|line| line.starts_with("fly_instance_net_sent_bytes"));
        samples.find_map(|line| line.split_once(&labels)).map_or(0.0, |(_, value)| value.parse().unwrap())
    }
}

/// Two Machines with a busy connection, which notes each `answer`.
fn talking_pair(server: &Server) -> [Machine; 2] {
    let db = Machine::start(server, "box", "db", None);
    let web = Machine::start(server, "box", "web", Some(&db));
    server.wait_for("answer", 1);
    [db, web]
}

#[track_caller]
fn wait_for_more_answers(server: &Server) {
    server.wait_for("answer", server.count("answer") + 20);
}

/// Waits for answers while the node is stopped, which only the kernel can carry.
#[track_caller]
fn assert_kernel_forwards(server: &Server) {
    Path::Kernel.wait_for(server, 2);
    let _stopped = server.suspend_node();
    wait_for_more_answers(server);
}

fn open_connection_needs_no_node_and_outlasts_its_restart_and_crash(user: User) {
    require!(root);
    let mut server = Server::start_as(user, 60_000);
    let _machines = talking_pair(&server);
    assert_kernel_forwards(&server);

    for signal in ["TERM", "KILL"] {
        server.end_node(signal);
        server.start_node();
        assert_kernel_forwards(&server);
    }
    assert_eq!(server.count("reset"), 0);
}

/// After a restart, such a node is in another user namespace than its Machines, and may not change their networks.
#[test]
fn node_with_subordinate_ids_forwards_the_packets_of_machines_from_before_its_restart() {
    require!(root);
    let mut server = Server::start_as(User::WithSubordinateIds, 60_000);
    let _machines = talking_pair(&server);
    assert_kernel_forwards(&server);

    server.restart_node();

    wait_for_more_answers(&server);
    Path::Node.wait_for(&server, 2);
}

fn programs_see_the_same_network_on_each_path(user: User) {
    require!(root);
    for path in Path::ALL {
        let server = path.start(user);
        let [db, web] = talking_pair(&server);
        path.wait_for(&server, 2);

        for (port, device) in [(7000, "eth0"), (7001, ""), (7001, "eth0")] {
            assert_eq!(web.call(&server, &db, port, device), "echo", "{path:?}: {port}, {device:?}");
        }
        assert_eq!(web.call(&server, &db, 9, ""), "ConnectionRefusedError", "{path:?}");
        for limit in [1, 255] {
            let option = format!("s.setsockopt(IPPROTO_IPV6, IPV6_UNICAST_HOPS, {limit})");
            let send = format!("s.sendto(b'probe', ('{}', 7002))", db.address);
            assert_eq!(
                web.python(&server, &format!("s = socket(AF_INET6, SOCK_DGRAM); {option}; {send}")),
                ""
            );
            server.wait_for(&format!("probe had hop limit {limit}"), 1);
        }

        let before = (packets(&server, "delivered"), web.sent_bytes(&server));
        wait_for_more_answers(&server);
        eventually("the metrics count the packets", TIMEOUT, || {
            let more = (packets(&server, "delivered") - before.0, web.sent_bytes(&server) - before.1);
            if more.0 >= 40.0 && more.1 >= 1e6 { Ok(()) } else { Err((path, more)) }
        });

        // A stopped Machine refuses connections, and is reached again when it has started.
        server.call("POST", &db.url("stop"), &json!({"signal": "SIGKILL"}));
        path.wait_for(&server, 1);
        eventually("the connection is refused", TIMEOUT, || {
            let outcome = web.call(&server, &db, 7000, "");
            if outcome == "ConnectionRefusedError" { Ok(()) } else { Err((path, outcome)) }
        });
        eventually("the Machine starts", TIMEOUT, || server.try_call("POST", &db.url("start"), &json!({})));
        server.wait_for("db listens", 2);
        path.wait_for(&server, 2);
        assert_eq!(web.call(&server, &db, 7000, ""), "echo", "{path:?}");
    }
}

fn forged_sources_and_other_organizations_are_dropped_on_each_path(user: User) {
    require!(root);
    for path in Path::ALL {
        let server = path.start(user);
        server.skein(&["orgs", "create", "rival"]);
        server.skein(&["apps", "create", "spy", "--org", "rival"]);
        let [db, web, other] = ["db", "web", "other"].map(|name| Machine::start(&server, "box", name, None));
        let [spy, _second] = ["spy", "second"].map(|name| Machine::start(&server, "spy", name, None));
        path.wait_for(&server, 5);
        if path != Path::Node {
            // A program with raw sockets could send these packets without a route.
            spy.configure("ip route add fdaa::/16 via fe80::1 dev skein0");
        }

        web.send(&server, other.address, &db, "forged");
        spy.send(&server, web.address, &db, "forged");
        spy.send(&server, spy.address, &db, "foreign");
        web.send(&server, Ipv6Addr::from_bits(web.address.to_bits() + 77), &db, "own range");

        server.wait_for("db got own range", 1);
        assert_eq!((server.count("db got forged"), server.count("db got foreign")), (0, 0), "{path:?}");
        let dropped = ["spoofed", "foreign"].map(|end| packets(&server, end));
        assert_eq!(dropped, [2.0, 1.0], "{path:?}");
    }
}

/// Lets the Machines with this role accept connections only at port 7001.
fn add_policy(server: &Server, role: &str) -> Value {
    add_policy_for("ingress", server, role)
}

fn add_policy_for(direction: &str, server: &Server, role: &str) -> Value {
    let rule = json!({"direction": direction, "ports": [{"protocol": "tcp", "port": 7001}]});
    let policy = json!({"name": role, "selector": {"metadata": {"role": role}}, "rules": [rule]});
    server.call("POST", "/v1/apps/box/network_policies", &policy)
}

fn policy_applies_when_its_call_returns_on_each_path(user: User) {
    require!(root);
    for path in [Path::Kernel, Path::Node] {
        let server = path.start(user);
        let [db, web] = talking_pair(&server);
        path.wait_for(&server, 2);

        let policy = add_policy(&server, "db");
        let answers = server.count("answer");

        assert_eq!(linked(&server), if path == Path::Kernel { [1.0; 2] } else { [0.0; 2] });
        server.wait_for("reset", 1);
        assert!(server.count("answer") <= answers + 1, "{path:?}: only an answer on its way may arrive");
        assert_eq!(web.call(&server, &db, 7000, ""), "ConnectionRefusedError", "{path:?}");
        assert_eq!(web.call(&server, &db, 7001, ""), "echo", "{path:?}");
        assert_eq!(db.call(&server, &web, 7000, ""), "echo", "{path:?}");

        // The policy applies to a new Machine from its start.
        add_policy(&server, "late");
        let late = Machine::start(&server, "box", "late", None);
        assert_eq!(web.call(&server, &late, 7000, ""), "ConnectionRefusedError", "{path:?}");

        let url = format!("/v1/apps/box/network_policies/{}", json_string(&policy["id"]));
        server.call("DELETE", &url, &json!({}));
        assert_eq!(web.call(&server, &db, 7000, ""), "echo", "{path:?}");
        assert_eq!(web.call(&server, &late, 7000, ""), "ConnectionRefusedError", "{path:?}");
    }
}

#[test]
fn client_that_waits_for_an_answer_is_reset_by_a_new_policy_of_either_end() {
    require!(root);
    for path in [Path::Kernel, Path::Node] {
        let server = path.start(User::Root);
        let [db, web] = ["db", "web"].map(|name| Machine::start(&server, "box", name, None));
        path.wait_for(&server, 2);

        for (held, direction, role) in [(1, "ingress", "db"), (2, "egress", "web")] {
            std::thread::scope(|scope| {
                let client = scope.spawn(|| web.call(&server, &db, 7003, ""));
                server.wait_for("db holds an answer", held);

                let policy = add_policy_for(direction, &server, role);
                db.send(&server, db.address, &db, "answer now");

                assert_eq!(client.join().unwrap(), "ConnectionResetError", "{path:?}, {direction}");
                let url = format!("/v1/apps/box/network_policies/{}", json_string(&policy["id"]));
                server.call("DELETE", &url, &json!({}));
            });
        }
    }
}

fn fault_applies_when_its_call_returns_on_each_path(user: User) {
    require!(root);
    for path in [Path::Kernel, Path::Node] {
        let server = path.start(user);
        let [db, web] = talking_pair(&server);
        path.wait_for(&server, 2);
        let inject = |id: u64, effect: &str| {
            let [from, to] = [&web, &db].map(|machine| json!([{"machines": {"id": machine.id}}]));
            let fault = json!({"id": id, "from": from, "to": to, "one_way": false, "effect": effect});
            server.call("PUT", "/skein/v1/faults/apps", &json!([fault]));
        };

        inject(1, "refuse");
        assert_eq!(linked(&server)[0], 0.0, "{path:?}");
        assert_eq!(web.call(&server, &db, 7000, ""), "ConnectionRefusedError", "{path:?}");
        wait_for_more_answers(&server);

        inject(2, "reset_open");
        let answers = server.count("answer");
        server.wait_for("reset", 1);
        assert!(server.count("answer") <= answers + 1, "{path:?}: only an answer on its way may arrive");

        server.call("PUT", "/skein/v1/faults/apps", &json!([]));
        assert_eq!(web.call(&server, &db, 7000, ""), "echo", "{path:?}");
        path.wait_for(&server, 2);
    }
}

#[test]
fn open_connection_outlasts_a_hundred_diversions() {
    require!(root);
    let server = Server::start(60_000);
    let _machines = talking_pair(&server);
    Path::Kernel.wait_for(&server, 2);

    for _ in 0..100 {
        record_calls(&server, 600_000);
        assert_eq!(linked(&server), [0.0, 2.0]);
        record_calls(&server, 0);
        Path::Kernel.wait_for(&server, 2);
    }

    assert_kernel_forwards(&server);
    assert_eq!(server.count("reset"), 0);
}

/// Removes the rules of the hub in which the process with this id has a netlink socket.
const REMOVE_RULES: &str = "
import ctypes, fcntl, os, subprocess, sys
libc = ctypes.CDLL(None); node = int(sys.argv[1]); handle = os.pidfd_open(node)
for number in os.listdir(f'/proc/{node}/fd'):
    # 438 is pidfd_getfd, and 0x894c is SIOCGSKNS.
    try: namespace = fcntl.ioctl(libc.syscall(438, handle, int(number), 0), 0x894c)
    except (OSError, ValueError): continue
    inside = ['nsenter', f'--net=/proc/{os.getpid()}/fd/{namespace}', 'ip', '-6', 'rule']
    if b'iif m' in subprocess.check_output(inside):
        subprocess.check_call(inside + ['flush', 'table', '1']); print('removed'); break";

#[test]
fn hub_that_refuses_a_diversion_is_removed() {
    require!(root);
    let server = Server::start(60_000);
    let [db, web] = talking_pair(&server);
    Path::Kernel.wait_for(&server, 2);
    let mut command = Command::new("python3");
    let removed = run(command.args(["-c", REMOVE_RULES, &server.node_pid().to_string()]), TIMEOUT);
    assert_eq!(removed.expect_success(), "removed\n");

    add_policy(&server, "db");

    assert!(!web.configure("ip link").contains("skein0"));
    assert!(server.log().contains("a hub refused a change and is removed"));
    assert_eq!(web.call(&server, &db, 7000, ""), "ConnectionRefusedError");
    assert_eq!(web.call(&server, &db, 7001, ""), "echo");
}

#[test]
fn machine_that_is_alone_or_from_an_earlier_version_gets_no_link() {
    require!(root);
    let server = Server::start(60_000);
    let old = Machine::start(&server, "box", "old", None);
    assert!(!old.configure("ip link").contains("skein0"));
    // This is what an earlier machine-init has left.
    old.configure("echo 0 > /proc/sys/net/ipv6/conf/default/addr_gen_mode");

    let new = Machine::start(&server, "box", "new", Some(&old));
    Path::Kernel.wait_for(&server, 1);

    wait_for_more_answers(&server);
    assert_eq!(old.call(&server, &new, 7000, ""), "echo");
    assert!(!old.configure("ip link").contains("skein0"));
}

#[test]
fn hub_ends_with_its_last_machine() {
    require!(root);
    let server = Server::start(60_000);
    let interfaces = || {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", server.node_pid())).unwrap();
        let targets = descriptors.filter_map(|descriptor| fs::read_link(descriptor.unwrap().path()).ok());
        targets.filter(|target| target.ends_with("net/tun") || target.ends_with("snmp6")).count()
    };
    let before = interfaces();
    let machines = talking_pair(&server);
    Path::Kernel.wait_for(&server, 2);
    assert_eq!(interfaces(), before + 4, "those of the Machines and of the hub, and its counters");
    wait_for_more_answers(&server);
    let delivered = packets(&server, "delivered");

    for machine in machines {
        server.call("POST", &machine.url("stop"), &json!({"signal": "SIGKILL"}));
    }

    eventually("the hub ends", TIMEOUT, || if interfaces() == before { Ok(()) } else { Err(interfaces()) });
    assert!(packets(&server, "delivered") >= delivered);
}
