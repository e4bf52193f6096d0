//! Wherever Skein ends a TCP connection and continues it in another, the two ends see what they would see on a direct
//! connection. One table of cases runs over every such path, and over a direct connection.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::as_root_and_as_nobody;
use crate::external_hosts::{command_in, two_hosts};
use crate::support::cluster::{TestEnvironment, User, json_string, local_address_for_dedicated_ipv6};
use crate::support::process::{ChildGuard, run};
use crate::support::{Cluster, TIMEOUT, eventually};

/// The program of clients and servers.
const PROGRAM: &str = include_str!("connections.py");
const SHORT_CONNECTIONS: &str = include_str!("connections/short_connections.py");
/// The metric that counts the connections in a node's TCP namespace.
const ENTRIES: &str = "skein_kernel_tcp_connections";
/// How long the cases may take on one path. It exceeds the deadline of a step, so that the program names the step.
const CASES_TIMEOUT: Duration = Duration::from_secs(200);

/// A name, and the steps of two ends. Each case runs twice: with the client as the first end, and with the server.
const CASES: &[(&str, &str, &str)] = &[
    (
        "request, half-close, response",
        "send 500000, half-close, receive 500000, see end",
        "receive 500000, see end, send 500000, close",
    ),
    ("close before the bytes are read", "send 500000, close", "receive 500000 slowly, see end"),
    (
        "slow reader that has half-closed",
        "see end, send 1000000, close",
        "half-close, receive 1000000 slowly, see end",
    ),
    (
        "reader that has half-closed pauses",
        "see end, send 3000000, close",
        "half-close, pause 7, receive 3000000, see end",
    ),
    (
        "sender pauses after a half-close",
        "see end, pause 7, send 1000, close",
        "half-close, receive 1000, see end",
    ),
    (
        "both half-close at once",
        "send 9000, half-close, receive 9000, see end",
        "send 9000, half-close, receive 9000, see end",
    ),
    ("reset of an idle connection", "receive 1, reset", "send 1, see reset"),
    ("bytes, then a reset", "receive 1, send 1000, reset", "send 1, receive 1000, see reset"),
    ("close with unread bytes", "peek, send 1000, close", "send 100, receive 1000, see reset"),
    ("refusal of an upload", "receive 100000, send 1000, reset", "send until reset, receive 1000"),
    (
        "reset after the other end's half-close",
        "see end, send 1000, reset",
        "half-close, receive 1000, see reset",
    ),
    ("reset after a half-close", "half-close, receive 1, reset", "see end, send 1, send until reset"),
    ("bytes for a closed socket", "close", "see end, send until reset"),
];

/// The ports of the server: one for raw TCP, and one for HTTP.
const SERVE: [&str; 6] = ["python3", "-c", PROGRAM, "serve", "7000", "8080"];

/// The arguments of `python3` for a client that runs these cases.
fn client_args(how: &str, host: &str, port: u16, cases: &[(&str, &str, &str)]) -> Vec<String> {
    let both_ways = cases.iter().flat_map(|(name, first, second)| {
        [json!([name, first, second]), json!([format!("{name} (reversed)"), second, first])]
    });
    let cases = json!(both_ways.collect::<Vec<_>>()).to_string();
    ["-c", PROGRAM, "run", how, host, &port.to_string(), &cases].map(str::to_owned).into()
}

/// Where a client runs.
#[derive(Clone, Copy)]
enum Client<'a> {
    /// On the cluster's host.
    Host,
    Machine(&'a str),
}

/// A way from a client to a server.
struct Path<'a> {
    name: String,
    client: Client<'a>,
    /// `tcp`, `socks` or `upgrade`.
    how: &'static str,
    host: String,
    port: u16,
}

impl<'a> Path<'a> {
    fn new(name: impl Into<String>, client: Client<'a>, host: &str, port: u16) -> Self {
        Self { name: name.into(), client, how: "tcp", host: host.to_owned(), port }
    }

    fn from_host(name: impl Into<String>, to: SocketAddr) -> Self {
        Self::new(name, Client::Host, &to.ip().to_string(), to.port())
    }

    /// Runs cases, and returns the failures.
    fn run(&self, cluster: &Cluster, cases: &[(&str, &str, &str)]) -> Result<(), String> {
        let mut command = match (self.client, cluster.environment.netns_pid) {
            (Client::Machine(id), _) => {
                let mut command = cluster.environment.command();
                command.args(["--cluster", cluster.name(), "machines", "exec", id, "--", "python3"]);
                command
            }
            (Client::Host, Some(pid)) => {
                let mut command = Command::new("nsenter");
                command.args([&format!("--net=/proc/{pid}/ns/net"), "python3"]);
                command
            }
            (Client::Host, None) => Command::new("python3"),
        };
        let result = run(command.args(client_args(self.how, &self.host, self.port, cases)), CASES_TIMEOUT);
        if result.stdout == "done\n" {
            Ok(())
        } else {
            Err(format!("{}:\n{}{}", self.name, result.stdout, result.stderr))
        }
    }
}

/// Runs all cases over each path.
fn assert_like_direct_connections(cluster: &Cluster, paths: &[Path<'_>]) {
    for path in paths {
        eventually("the path works", TIMEOUT, || path.run(cluster, &[("a byte", "send 1", "receive 1")]));
    }
    // The bytes before a reset are not sent again if their packet is lost, so these cases do not run beside large transfers.
    let (resets, others): (Vec<_>, Vec<_>) =
        CASES.iter().partition(|(_, first, second)| first.contains("reset") || second.contains("reset"));
    let mut failures = Vec::new();
    for cases in [&others, &resets] {
        std::thread::scope(|scope| {
            let threads: Vec<_> = paths.iter().map(|path| scope.spawn(|| path.run(cluster, cases))).collect();
            failures.extend(threads.into_iter().filter_map(|thread| thread.join().unwrap().err()));
        });
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Deploys the server as the app `steps`, with one Machine in iad.
fn deploy_server(cluster: &Cluster) {
    let limits = "[services.concurrency]\nsoft_limit = 1000\nhard_limit = 1000";
    let toml = format!(
        "app = \"steps\"\nprimary_region = \"iad\"\n\
         [[services]]\nprotocol = \"tcp\"\ninternal_port = 7000\n{limits}\n[[services.ports]]\nport = 7000\n\
         [[services]]\nprotocol = \"tcp\"\ninternal_port = 8080\n{limits}\n[[services.ports]]\nport = 80\nhandlers = [\"http\"]\n"
    );
    let config = cluster.environment.path().join("fly.toml");
    fs::write(&config, toml).unwrap();
    let deploy = ["deploy", "-c", config.to_str().unwrap(), "--regions", "iad", "--"];
    cluster.skein(&[&deploy[..], &SERVE].concat()).expect_success();
}

/// Creates an idle Machine, and returns its id and its node.
fn idle_machine(cluster: &Cluster, app: &str, region: &str) -> (String, String) {
    let machine =
        cluster.skein_json(&["machines", "run", "-a", app, "-r", region, "--json", "--", "sleep", "1000"]);
    (json_string(&machine["id"]), json_string(&machine["node"]))
}

/// Starts `skein proxy` to the server through an API, and returns it with its local address.
fn start_proxy(cluster: &Cluster, api: &str) -> (ChildGuard, SocketAddr) {
    let mut command = cluster.environment.command();
    command.env("SKEIN_API_URL", api).env("SKEIN_API_TOKEN", json_string(&cluster.up_output["api"]["token"]));
    let mut proxy =
        ChildGuard::start(command.args(["proxy", "0:7000", "-a", "steps"]).stderr(Stdio::piped()));
    let mut line = String::new();
    BufReader::new(proxy.0.stderr.as_mut().unwrap()).read_line(&mut line).unwrap();
    let address =
        line.split_whitespace().find_map(|word| word.parse().ok()).unwrap_or_else(|| panic!("{line}"));
    (proxy, address)
}

/// The paths of `skein proxy` through each node and through the testbed's API, with their processes.
fn proxy_paths(cluster: &Cluster) -> (Vec<ChildGuard>, Vec<Path<'static>>) {
    let nodes = cluster.node_names().into_iter().map(|node| (json_string(&cluster.node(&node)["api"]), node));
    let apis = nodes.chain([(json_string(&cluster.up_output["api"]["url"]), "the testbed".to_owned())]);
    apis.map(|(api, name)| {
        let (proxy, address) = start_proxy(cluster, &api);
        (proxy, Path::from_host(format!("skein proxy through {name}"), address))
    })
    .unzip()
}

#[test]
fn connections_of_clients_and_portable_machines_are_like_direct_ones() {
    crate::support::run_with_load();
    require!("python3");
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    deploy_server(&cluster);
    cluster.skein(&["apps", "create", "caller"]).expect_success();
    let callers = ["iad", "lhr"].map(|region| idle_machine(&cluster, "caller", region));
    let endpoint = |port: &str, place: [&str; 2]| {
        let args = ["endpoint", "steps", "--json", "--port", port, place[0], place[1]];
        local_address_for_dedicated_ipv6(&cluster.skein_json(&args))
    };

    let (_proxies, mut paths) = proxy_paths(&cluster);
    paths.push(Path::from_host("raw service by anycast", endpoint("7000", ["--from", "lhr"])));
    for (id, node) in &callers {
        paths.push(Path::from_host(format!("raw service at {node}"), endpoint("7000", ["--node", node])));
        let upgraded =
            Path::from_host(format!("upgraded request at {node}"), endpoint("80", ["--node", node]));
        paths.push(Path { how: "upgrade", ..upgraded });
        let socks = Path::new(format!("SOCKS at {node}"), Client::Machine(id), "steps.internal", 7000);
        paths.push(Path { how: "socks", ..socks });
    }
    assert_like_direct_connections(&cluster, &paths);
}

/// Who ends the connections of Machines at their node, and forwards their packets within it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Carrier {
    Kernel,
    Node,
}

/// Restarts the nodes with another carrier if necessary, and checks that they have it.
fn use_carrier(cluster: &Cluster, carrier: Carrier) {
    for node in cluster.node_names() {
        if carrier == Carrier::Node {
            let file = cluster.data_dir(&node).join("node.toml");
            let keys = "kernel_tcp = false\nkernel_forwarding = false\n";
            fs::write(&file, keys.to_owned() + &fs::read_to_string(&file).unwrap()).unwrap();
            cluster.skein(&["node", "restart", &node]).expect_success();
        }
        assert_eq!(cluster.metrics_page(&node).contains(ENTRIES), carrier == Carrier::Kernel, "{node}");
        let log = fs::read_to_string(cluster.data_dir(&node).join("node.log")).unwrap();
        let reasons = log.matches("ends TCP connections in user space").count();
        assert_eq!(reasons, usize::from(carrier == Carrier::Node), "{log}");
    }
}

as_root_and_as_nobody! {
    connections_that_the_kernel_carries_are_like_direct_ones
    connections_that_the_node_carries_are_like_direct_ones
}

fn connections_that_the_kernel_carries_are_like_direct_ones(user: User) {
    connections_of_machines_with_a_network_are_like_direct_ones(user, Carrier::Kernel);
}

fn connections_that_the_node_carries_are_like_direct_ones(user: User) {
    connections_of_machines_with_a_network_are_like_direct_ones(user, Carrier::Node);
}

#[test]
fn kernel_carries_the_connections_for_a_user_with_subordinate_ids() {
    connections_of_machines_with_a_network_are_like_direct_ones(User::WithSubordinateIds, Carrier::Kernel);
}

fn connections_of_machines_with_a_network_are_like_direct_ones(user: User, carrier: Carrier) {
    crate::support::run_with_load();
    require!(root);
    let (host, other_host) = two_hosts();
    let _other_server = ChildGuard::start(command_in(&other_host, SERVE[0]).args(&SERVE[1..]));
    let add = "for n in 11 12 13; do ip addr add 10.77.9.$n/24 dev near; ip addr add fd77:9::$n/64 dev near nodad; done";
    run(command_in(&host, "sh").args(["-ec", add]), TIMEOUT).expect_success();
    let mut environment = TestEnvironment::new();
    environment.netns_pid = Some(host.pid());
    let pool = "10.77.9.11,10.77.9.12,10.77.9.13,fd77:9::11,fd77:9::12,fd77:9::13";
    let args = ["--regions", "iad:2", "--no-demo", "--egress-addresses", pool];
    let cluster = Cluster::up_as_user_in_environment(environment, user, &args);
    use_carrier(&cluster, carrier);
    deploy_server(&cluster);
    cluster.skein(&["ips", "allocate-v6", "-a", "steps", "--private"]).expect_success();
    for app in ["caller", "fixed"] {
        cluster.skein(&["apps", "create", app]).expect_success();
    }
    cluster.skein(&["ips", "allocate-egress", "-a", "fixed", "-r", "iad", "-y"]).expect_success();
    let [callers, fixed] =
        ["caller", "fixed"].map(|app| [(); 2].map(|()| idle_machine(&cluster, app, "iad")));
    assert!(callers[0].1 != callers[1].1 && fixed[0].1 != fixed[1].1, "each node has a Machine of each app");

    let (_proxies, mut paths) = proxy_paths(&cluster);
    paths.push(Path::new("direct", Client::Host, "10.77.9.2", 7000));
    for ip in ["10.77.9.2", "fd77:9::2"] {
        paths.push(Path::new(format!("other host at {ip}"), Client::Machine(&callers[0].0), ip, 7000));
    }
    for ((caller, node), (fixed, fixed_node)) in callers.iter().zip(&fixed) {
        paths.push(Path::new(format!("Flycast at {node}"), Client::Machine(caller), "steps.flycast", 7000));
        paths.push(Path::new(format!("6PN at {node}"), Client::Machine(caller), "steps.internal", 7000));
        paths.push(Path::new(
            format!("egress address at {fixed_node}"),
            Client::Machine(fixed),
            "10.77.9.2",
            7000,
        ));
    }
    assert_like_direct_connections(&cluster, &paths);

    for node in cluster.node_names() {
        let linked = cluster.metric_sum(&node, "skein_hub_machines{path=\"kernel\"");
        assert_eq!(linked >= 2.0, carrier == Carrier::Kernel, "{node}: {linked}");
    }
}

#[test]
fn short_connections_leave_no_descriptors_and_no_entries() {
    crate::support::run_with_load();
    require!(root);
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad"]);
    cluster.skein(&["ips", "allocate-v6", "-a", "hello", "--private"]).expect_success();
    let caller = cluster.machines_in("hello", "iad").remove(0);
    let connect = |rounds: &str| {
        let mut command = cluster.environment.command();
        command.args(["--cluster", cluster.name(), "machines", "exec", &caller, "--", "python3", "-c"]);
        command.args([SHORT_CONNECTIONS, rounds, "fdaa::3", "4280", "hello.flycast", "80"]);
        let result = run(&mut command, CASES_TIMEOUT);
        if result.stdout == "done\n" { Ok(()) } else { Err(result) }
    };
    let metric = |name| cluster.metric_sum("iad-1", name);
    eventually("the paths work", TIMEOUT, || connect("1"));
    let descriptors = metric("process_open_fds");

    connect("300").unwrap();

    assert!(metric(ENTRIES) > 0.0, "entries outlive their sockets");
    eventually("all is freed", TIMEOUT, || {
        let left = (metric(ENTRIES), metric("process_open_fds") - descriptors);
        // The edge keeps a few connections to the Machine, and unused sockets for further ones.
        if left.0 == 0.0 && left.1 < 20.0 { Ok(()) } else { Err(left) }
    });
}

#[test]
fn machine_cannot_name_another_client_even_if_its_address_is_that_of_a_balancer() {
    require!(root);
    let cluster = Cluster::up_as_user(User::Root, &["--regions", "iad"]);
    let file = cluster.data_dir("iad-1").join("node.toml");
    fs::write(&file, format!("proxy_protocol_from = ['fdaa::/16']\n{}", fs::read_to_string(&file).unwrap()))
        .unwrap();
    cluster.skein(&["node", "restart", "iad-1"]).expect_success();
    cluster.skein(&["ips", "allocate-v6", "-a", "hello", "--private"]).expect_success();
    let caller = cluster.machines_in("hello", "iad").remove(0);
    let curl = |options: &str| {
        let command = format!("curl -s -m 20 -w ' %{{http_code}}' {options} http://hello.flycast/");
        let done = cluster.skein(&["machines", "exec", &caller, "--", "sh", "-c", &command]);
        done.stdout
    };

    eventually("the app sees the Machine's address", TIMEOUT, || {
        let response = curl("");
        if response.contains("\"fly-client-ip\":\"fdaa:") { Ok(()) } else { Err(response) }
    });

    assert_eq!(curl("--haproxy-protocol"), " 000", "the header is no request, and ends the connection");
}
