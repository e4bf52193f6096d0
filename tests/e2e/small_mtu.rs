//! Two servers whose link carries less than 1,500 bytes in a packet and drops fragments, as in many clouds.

use std::fs;
use std::process::Stdio;

use serde_json::Value;

use crate::external_hosts::{command_in, two_hosts};
use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::process::{ChildGuard, CommandResult, run};
use crate::support::{TIMEOUT, eventually};

/// Returns what it gets: by TCP after the client has ended its direction, and by UDP.
const ECHO: &str = "
import socket, threading
def datagrams():
    server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); server.bind(('::', 5000))
    while True: server.sendto(*server.recvfrom(65535))
threading.Thread(target=datagrams, daemon=True).start()
server = socket.create_server(('::', 7000), family=socket.AF_INET6, dualstack_ipv6=True)
def serve(client):
    with client: client.sendall(client.makefile('rb').read())
while True: threading.Thread(target=serve, args=(server.accept()[0],)).start()";

/// Sends full packets to `tcp` or `udp`, a host and a port, and prints whether the same bytes return.
const CLIENT: &str = "
import os, socket, sys
kind, to = sys.argv[1], (sys.argv[2], int(sys.argv[3]))
if kind == 'tcp':
    sent, client = os.urandom(300_000), socket.create_connection(to, 10)
    client.sendall(sent); client.shutdown(socket.SHUT_WR); print(client.makefile('rb').read() == sent)
else:
    sent, client = os.urandom(1_300), socket.socket(socket.getaddrinfo(*to)[0][0], socket.SOCK_DGRAM)
    client.settimeout(2); client.sendto(sent, to); print(client.recv(65535) == sent)";

/// The priority is before that of the kernel's reassembly.
const DROP_FRAGMENTS: &str =
    "add table inet path; add chain inet path in { type filter hook prerouting priority -500; };
    add rule inet path in ip frag-off & 0x1fff != 0 drop; add rule inet path in exthdr frag exists drop";

const APP: &str = "app = \"echo\"\n\
    [[services]]\nprotocol = \"tcp\"\ninternal_port = 7000\n[[services.ports]]\nport = 7000\n\
    [[services]]\nprotocol = \"udp\"\ninternal_port = 5000\n[[services.ports]]\nport = 5000\n";

/// A node in the network namespace of its host, with its own directory.
struct Server {
    _node: ChildGuard,
    environment: TestEnvironment,
}

impl Server {
    fn start(host: &ChildGuard, region: &str, ip: &str, membership: &str) -> Self {
        let mut environment = TestEnvironment::new();
        environment.netns_pid = Some(host.pid());
        let [data, config, log] = ["data", "node.toml", "node.log"].map(|name| environment.path().join(name));
        let toml = format!(
            "name = \"{region}-1\"\nregion = \"{region}\"\ndata_dir = {data:?}\n{membership}\nisolation = \"netns\"\n\
             api_bind = \"127.0.0.1:4280\"\nbackhaul_bind = \"{ip}:4281\"\nwireguard_bind = \"{ip}:51820\"\n\
             adopt_grace_ms = 0\n[dns]\nupstreams = []\n[acme]\nresolvers = [\"127.0.0.1:9\"]\n"
        );
        fs::write(&config, toml).unwrap();
        let mut command = environment.command();
        command.args(["node", "run", "--config"]).arg(config).stdin(Stdio::null()).stdout(Stdio::null());
        let node = ChildGuard::start(command.stderr(fs::File::create(&log).unwrap()));
        eventually("the node is ready", TIMEOUT, || {
            let ready = run(command_in(host, "curl").args(["-sf", "http://127.0.0.1:4280/ready"]), TIMEOUT);
            if ready.status.success() { Ok(()) } else { Err(fs::read_to_string(&log)) }
        });
        Self { _node: node, environment }
    }

    fn skein(&self, args: &[&str]) -> CommandResult {
        let token = fs::read_to_string(self.environment.path().join("data/operator.token")).unwrap();
        let mut command = self.environment.command();
        command.env("SKEIN_API_URL", "http://127.0.0.1:4280").env("SKEIN_API_TOKEN", token.trim());
        run(command.current_dir(self.environment.path()).args(args), TIMEOUT * 2)
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.skein(&[&["--json"], args].concat()).expect_success()).unwrap()
    }
}

fn full_packets_arrive_between(ips: [&str; 2], last_tunnel_mtu: u16) {
    let (near, far) = two_hosts();
    let set_mtu = |mtu: &str| {
        for (host, device) in [(&near, "near"), (&far, "far")] {
            run(command_in(host, "ip").args(["link", "set", device, "mtu", mtu]), TIMEOUT).expect_success();
        }
    };
    set_mtu("1280");
    for host in [&near, &far] {
        run(command_in(host, "nft").arg(DROP_FRAGMENTS), TIMEOUT).expect_success();
    }
    let iad = Server::start(&near, "iad", ips[0], "bootstrap = true");
    let token = iad.skein(&["node", "token"]).expect_success();
    let _lhr = Server::start(&far, "lhr", ips[1], &format!("join = {:?}", token.trim()));
    fs::write(iad.environment.path().join("fly.toml"), APP).unwrap();
    iad.skein(&["deploy", "--regions", "lhr", "--", "python3", "-c", ECHO]).expect_success();
    iad.skein(&["apps", "create", "caller"]).expect_success();
    let caller = iad.json(&["machines", "run", "-a", "caller", "-r", "iad", "--", "sleep", "600"]);

    let expect_echo = |way: &str, call: &dyn Fn() -> CommandResult| {
        eventually(way, TIMEOUT, || {
            Some(call()).filter(|result| result.stdout.trim() != "True").map_or(Ok(()), Err)
        });
    };
    for mtu in ["1280", "1400", "1450"] {
        set_mtu(mtu);
        for (kind, port) in [("tcp", "7000"), ("udp", "5000")] {
            let endpoints = iad.json(&["endpoint", "echo", "--port", port, "--node", "iad-1"]);
            for endpoint in endpoints.as_array().unwrap() {
                let to: std::net::SocketAddr = json_string(&endpoint["connect"]).parse().unwrap();
                let args = ["-c", CLIENT, kind, &to.ip().to_string(), &to.port().to_string()];
                expect_echo(&format!("{kind} to {to} at {mtu}"), &|| {
                    run(command_in(&near, "python3").args(args), TIMEOUT)
                });
            }
        }
        let id = json_string(&caller["id"]);
        let exec = ["machines", "exec", &id, "-a", "caller", "--", "python3", "-c", CLIENT];
        for to in [["tcp", "echo.internal", "7000"], ["udp", "echo.internal", "5000"]] {
            expect_echo(&format!("{to:?} at {mtu}"), &|| iad.skein(&[&exec[..], &to].concat()));
        }
    }
    eventually("the tunnels use the whole path", TIMEOUT, || {
        let links = iad.json(&["node", "check"])["links"].clone();
        if [0, 1].iter().all(|index| links[index]["tunnel_mtu"] == last_tunnel_mtu) {
            Ok(())
        } else {
            Err(links)
        }
    });
}

#[test]
fn full_packets_arrive_between_ipv4_servers() {
    require!(root);
    require!("nft");
    full_packets_arrive_between(["10.77.9.1", "10.77.9.2"], 1_390);
}

#[test]
fn full_packets_arrive_between_ipv6_servers() {
    require!(root);
    require!("nft");
    full_packets_arrive_between(["[fd77:9::1]", "[fd77:9::2]"], 1_370);
}
