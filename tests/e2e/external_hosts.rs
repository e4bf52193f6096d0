//! Tests of connections from Machines to hosts outside their private network. The cluster runs in its own
//! network namespace.

use std::process::{Command, Stdio};

use crate::support::cluster::{TestEnvironment, User, json_string};
use crate::support::process::{ChildGuard, run};
use crate::support::{Cluster, TIMEOUT, eventually};

/// Creates a network namespace, which exists until the returned process is dropped.
fn network() -> ChildGuard {
    let process = ChildGuard::start(Command::new("unshare").args(["--net", "sleep", "infinity"]));
    let namespace_of = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    eventually("the network namespace exists", TIMEOUT, || {
        let own = namespace_of(&process.pid().to_string());
        if own.is_some() && own != namespace_of("self") { Ok(()) } else { Err(own) }
    });
    process
}

/// Returns a command that runs in the network namespace of another process.
pub(crate) fn command_in(network: &ChildGuard, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args([&format!("--net=/proc/{}/ns/net", network.pid()), program]);
    command
}

/// Creates two connected hosts as network namespaces. The cluster's host has the addresses 10.77.9.1 and
/// fd77:9::1; the other host has the same addresses ending in 2.
pub(crate) fn two_hosts() -> (ChildGuard, ChildGuard) {
    let cluster_host = network();
    let other_host = network();
    let script =
        format!("ip link set lo up; ip link add near type veth peer name far netns {}", other_host.pid());
    run(command_in(&cluster_host, "sh").args(["-ec", &script]), TIMEOUT).expect_success();
    for (host, device, own, other) in [(&cluster_host, "near", 1, 2), (&other_host, "far", 2, 1)] {
        let script = format!(
            "ip link set lo up; ip link set {device} up; \
             ip addr add 10.77.9.{own}/24 dev {device}; ip addr add fd77:9::{own}/64 dev {device} nodad; \
             ip route add default via 10.77.9.{other}; ip -6 route add default via fd77:9::{other}"
        );
        run(command_in(host, "sh").args(["-ec", &script]), TIMEOUT).expect_success();
    }
    (cluster_host, other_host)
}

/// Starts a service on port 7778 of all addresses of a host, by TCP and UDP, that answers with `name`.
fn service(host: &ChildGuard, name: &str) -> ChildGuard {
    let serve = "import socket, sys, threading\n\
                 name = sys.argv[1].encode(); every = ('::', 7778)\n\
                 tcp = socket.create_server(every, family=socket.AF_INET6, dualstack_ipv6=True)\n\
                 udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); udp.bind(every)\n\
                 def connections():\n\
                 \x20 while True: c, _ = tcp.accept(); c.sendall(name); c.close()\n\
                 threading.Thread(target=connections, daemon=True).start()\n\
                 while True: _, client = udp.recvfrom(99); udp.sendto(name, client)";
    ChildGuard::start(command_in(host, "python3").args(["-c", serve, name]).stderr(Stdio::null()))
}

/// A Python program that calls port 7778 of each address by TCP and UDP and prints the answers. `IP_RECVERR`
/// (11) and `IPV6_RECVERR` (25) report unreachable UDP destinations at once.
const CALL: &str = "import errno, socket, sys\n\
                    for ip in sys.argv[1:]:\n\
                    \x20 family, level, option = (socket.AF_INET6, 41, 25) if ':' in ip else (socket.AF_INET, 0, 11)\n\
                    \x20 for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:\n\
                    \x20   s = socket.socket(family, kind); s.settimeout(20); s.setsockopt(level, option, 1)\n\
                    \x20   try: s.connect((ip, 7778)); kind == socket.SOCK_DGRAM and s.send(b'?'); print(ip, s.recv(99).decode())\n\
                    \x20   except OSError as e: print(ip, errno.errorcode.get(e.errno, e))";

/// Starts a cluster on the given host and returns it with the id of its Machine.
fn testbed(host: &ChildGuard) -> (Cluster, String) {
    let mut environment = TestEnvironment::new();
    environment.netns_pid = Some(host.pid());
    let cluster = Cluster::up_as_user_in_environment(environment, User::Root, &["--regions", "iad"]);
    let machine = cluster.machines_in("hello", "iad")[0].clone();
    (cluster, machine)
}

#[test]
fn machines_reach_other_hosts_but_no_service_of_their_own_host() {
    require!(root);
    let (cluster_host, other_host) = two_hosts();
    // The setup of a typical server: addresses for apps, IP forwarding as for containers, and non-local binds
    // as for failover addresses.
    let setup = "ip -6 route add local 2001:db8:5ce1::/64 dev lo; \
                 sysctl -qw net.ipv6.conf.all.forwarding=1 net.ipv4.ip_nonlocal_bind=1 net.ipv6.ip_nonlocal_bind=1";
    run(command_in(&cluster_host, "sh").args(["-ec", setup]), TIMEOUT).expect_success();
    let _services = [service(&cluster_host, "this host"), service(&other_host, "another host")];
    run(command_in(&other_host, "ip").args(["addr", "add", "fd99::2/128", "dev", "lo"]), TIMEOUT)
        .expect_success();
    let (cluster, machine) = testbed(&cluster_host);
    let call = |addresses: &[&str]| {
        let command = ["machines", "exec", &machine, "--json", "--", "python3", "-c", CALL];
        let output = cluster.skein_json(&[&command, addresses].concat());
        let lines: Vec<String> = json_string(&output["stdout"]).lines().map(str::to_owned).collect();
        assert_eq!(lines.len(), 2 * addresses.len(), "{output}");
        lines
    };

    let others = ["10.77.9.2", "fd77:9::2"];
    let answered = others.map(|ip| format!("{ip} another host"));
    eventually("another host answers", TIMEOUT, || {
        let mut lines = call(&others);
        lines.dedup();
        if lines == answered { Ok(()) } else { Err(lines) }
    });
    // Two addresses of an interface, an address that is only routed to this host, and the subnet's anycast
    // address. The last address belongs to the other host; it is unique-local and has no route of its own.
    for own_address in ["10.77.9.1", "fd77:9::1", "2001:db8:5ce1::dead", "fd77:9::", "fd99::2"] {
        assert_eq!(call(&[own_address]), [0, 1].map(|_| format!("{own_address} ENETUNREACH")));
    }
}

#[test]
fn finished_udp_exchanges_do_not_count_towards_the_flow_limit() {
    require!(root);
    let (cluster_host, other_host) = two_hosts();
    let _service = service(&other_host, "another host");
    let (cluster, machine) = testbed(&cluster_host);
    // Each query uses its own socket, as DNS resolvers do.
    let ask = "import socket\n\
               def ask(kind):\n\
               \x20 with socket.socket(socket.AF_INET, kind) as s:\n\
               \x20   s.settimeout(20); s.connect(('10.77.9.2', 7778)); kind == socket.SOCK_DGRAM and s.send(b'?')\n\
               \x20   return s.recv(99).decode()\n\
               print({ask(socket.SOCK_DGRAM) for _ in range(1100)}, ask(socket.SOCK_STREAM))";
    let exec = ["machines", "exec", &machine, "--", "python3", "-c", ask];
    eventually("the service answers every time", TIMEOUT, || {
        let result = cluster.skein(&exec);
        if result.stdout == "{'another host'} another host\n" { Ok(()) } else { Err(result) }
    });
}
