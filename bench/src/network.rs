//! A client's host and a server's host with a network between them: two Machines, or two network namespaces that a
//! peer connects. All processes use both cores.

use std::process::{Command, Stdio};

use anyhow::Context as _;
use serde_json::Value;

use crate::figure::Figure;
use crate::process::{ChildGuard, command_line, on_cores};
use crate::program::skein::{Cluster, Cores};
use crate::program::version;
use crate::{Args, LOAD_CORE, PROXY_CORE};

pub(crate) const BRIDGE: &str = "bridge";
pub(crate) const WIREGUARD_GO: &str = "wireguard-go";
/// Where `just bench-peers` builds it. Debian's has no offloads, and is several times slower.
const WIREGUARD_PROGRAM: &str = "target/peers/wireguard";
/// The longest run of a client, in seconds.
const CLIENT_TIMEOUT: &str = "300";

pub(crate) struct Network {
    name: &'static str,
    version: String,
    command: String,
    hosts: Hosts,
}

enum Hosts {
    Machines {
        cluster: Cluster,
        client: String,
        server_region: &'static str,
    },
    /// A namespace ends with its processes.
    Namespaces {
        client: ChildGuard,
        server: ChildGuard,
        programs: Vec<ChildGuard>,
    },
}

impl Network {
    /// A cluster of each build. The client is in the first region, and the server in the last one.
    pub(crate) fn of_builds(args: &Args, regions: &'static str) -> anyhow::Result<Vec<Self>> {
        let flags = ["--regions", regions, "--latency", "none", "--no-demo", "--isolation", "netns"];
        let (client_region, server_region) = regions.split_once(',').unwrap_or((regions, regions));
        let start = |(name, args): (_, Args)| {
            let cluster = Cluster::up(&args.skein, Cores::All, &flags)?;
            cluster.skein(&["apps", "create", "bench"])?;
            let client = run_machine(&cluster, client_region, &["sleep", "3600"], "id")?;
            Ok(Self {
                name,
                version: cluster.version.clone(),
                command: cluster.command.clone(),
                hosts: Hosts::Machines { cluster, client, server_region },
            })
        };
        args.builds().into_iter().map(start).collect()
    }

    /// Two namespaces on a bridge of the kernel, as containers have.
    pub(crate) fn bridge() -> anyhow::Result<Self> {
        let [client, server, switch] = [namespace()?, namespace()?, namespace()?];
        let ip = format!("nsenter --net -t {} ip", switch.pid());
        sh(&format!("{ip} link add br0 up type bridge"))?;
        for (own, pid) in [(1, client.pid()), (2, server.pid())] {
            sh(&format!(
                "{ip} link add port{own} master br0 up type veth peer name out netns {pid}
                 nsenter --net -t {pid} sh -ec 'ip addr add fd00::{own}/64 dev out nodad; ip link set out up'"
            ))?;
        }
        Ok(Self {
            name: BRIDGE,
            version: sh("uname -sr")?,
            command: "ip link add br0 type bridge".to_owned(),
            hosts: Hosts::Namespaces { client, server, programs: vec![switch] },
        })
    }

    /// Two namespaces with a `wireguard-go` in each.
    pub(crate) fn wireguard_go() -> anyhow::Result<Self> {
        let version = version(WIREGUARD_PROGRAM, "--version")
            .context("wireguard-go is not built; `just bench-peers` builds it")?;
        let [client, server] = [namespace()?, namespace()?];
        let [one, two] = [client.pid(), server.pid()];
        sh(&format!("nsenter --net -t {one} ip link add out type veth peer name out netns {two}"))?;
        let mut programs = Vec::new();
        let keys = [sh("wg genkey")?, sh("wg genkey")?];
        for (index, pid) in [one, two].into_iter().enumerate() {
            let inside = ["--net", "-t", &pid.to_string()].map(str::to_owned);
            // The control socket is named after the interface, so each process has its own mount of `/run`.
            let start_wireguard = format!("mount -t tmpfs none /run; exec {WIREGUARD_PROGRAM} -f wg0");
            programs.push(ChildGuard::start(
                on_all_cores("nsenter")
                    .args(&inside)
                    .args(["unshare", "--mount", "sh", "-c", &start_wireguard])
                    .stdout(Stdio::null())
                    .stderr(Stdio::null()),
            )?);
            let own = index + 1;
            let far = 2 - index;
            let program = programs[index].pid();
            sh(&format!(
                "in='nsenter --net --mount -t {program}'; for i in $(seq 200); do $in wg show wg0 > /dev/null 2>&1 && break; sleep 0.05; done
                 $in sh -ec 'ip link set lo up; ip addr add 192.0.2.{own}/24 dev out; ip link set out up
                 echo {key} > /run/key; wg set wg0 listen-port 51820 private-key /run/key peer {peer} allowed-ips fd00::{far}/128 endpoint 192.0.2.{far}:51820
                 ip addr add fd00::{own}/64 dev wg0 nodad; ip link set wg0 mtu 1420 up'",
                key = keys[index],
                peer = sh(&format!("echo {} | wg pubkey", keys[1 - index]))?,
            ))?;
        }
        Ok(Self {
            name: WIREGUARD_GO,
            version,
            command: "wireguard -f wg0, twice".to_owned(),
            hosts: Hosts::Namespaces { client, server, programs },
        })
    }

    pub(crate) fn cluster(&self) -> anyhow::Result<&Cluster> {
        match &self.hosts {
            Hosts::Machines { cluster, .. } => Ok(cluster),
            Hosts::Namespaces { .. } => anyhow::bail!("{} is not a testbed", self.name),
        }
    }

    /// Starts a server, and returns its address once the client can connect to the port.
    pub(crate) fn serve(&mut self, command: &[&str], port: u16) -> anyhow::Result<String> {
        let address = match &mut self.hosts {
            Hosts::Machines { cluster, server_region, .. } => {
                run_machine(cluster, server_region, command, "private_ip")?
            }
            Hosts::Namespaces { server, programs, .. } => {
                programs.push(ChildGuard::start(inside(server).args(command).stderr(Stdio::null()))?);
                "fd00::2".to_owned()
            }
        };
        let wait = format!("until : < /dev/tcp/{address}/{port}; do sleep 0.1; done");
        self.run_client(&["timeout", "20", "bash", "-c", &wait])?;
        Ok(address)
    }

    /// Runs a command at the client's host, and returns its standard output.
    pub(crate) fn run_client(&self, command: &[&str]) -> anyhow::Result<String> {
        match &self.hosts {
            Hosts::Machines { cluster, client, .. } => {
                cluster.skein(&[&["machines", "exec", client, "--"], command].concat())
            }
            Hosts::Namespaces { client, .. } => {
                output(inside(client).args(["timeout", CLIENT_TIMEOUT]).args(command))
            }
        }
    }

    pub(crate) fn figure(&self, suffix: &str, values: Vec<f64>) -> Figure {
        Figure::new(&format!("{}{suffix}", self.name), &self.version, &self.command, values)
    }
}

/// Networks with the same server in each.
pub(crate) struct Servers(Vec<(Network, String)>);

impl Servers {
    pub(crate) fn start(networks: Vec<Network>, command: &[&str], port: u16) -> anyhow::Result<Self> {
        let start = |mut network: Network| network.serve(command, port).map(|address| (network, address));
        networks.into_iter().map(start).collect::<Result<_, _>>().map(Self)
    }

    /// Calls `measure` with each network and its server's address, in turn in each round.
    pub(crate) fn measure(
        &self,
        rounds: usize,
        measure: impl Fn(&Network, &str) -> anyhow::Result<f64>,
    ) -> anyhow::Result<Vec<Figure>> {
        let mut values = vec![Vec::new(); self.0.len()];
        for _ in 0..rounds {
            for ((network, address), values) in self.0.iter().zip(&mut values) {
                values.push(measure(network, address)?);
            }
        }
        Ok(self.0.iter().zip(values).map(|((network, _), values)| network.figure("", values)).collect())
    }
}

/// Starts a Machine, and returns this field of its description.
fn run_machine(cluster: &Cluster, region: &str, command: &[&str], member: &str) -> anyhow::Result<String> {
    let run = ["machine", "run", "-a", "bench", "--region", region, "--json", "--"];
    let machine: Value = serde_json::from_str(&cluster.skein(&[&run[..], command].concat())?)?;
    Ok(machine[member].as_str().with_context(|| format!("the Machine has no {member}"))?.to_owned())
}

/// A process in a new network namespace.
fn namespace() -> anyhow::Result<ChildGuard> {
    let process = ChildGuard::start(Command::new("unshare").args(["--net", "sleep", "3600"]))?;
    let pid = process.pid();
    sh(&format!(
        r#"while [ "$(readlink /proc/{pid}/ns/net)" = "$(readlink /proc/self/ns/net)" ]; do :; done"#
    ))?;
    Ok(process)
}

fn inside(namespace: &ChildGuard) -> Command {
    let mut command = on_all_cores("nsenter");
    command.args(["--net", "-t", &namespace.pid().to_string()]);
    command
}

/// Returns a command that uses the same cores as Skein. This process has only one, which its children would
/// inherit.
pub(crate) fn on_all_cores(program: &str) -> Command {
    on_cores(&[PROXY_CORE, LOAD_CORE], program)
}

fn sh(script: &str) -> anyhow::Result<String> {
    output(on_all_cores("sh").args(["-ec", script])).context("set up a network, which needs root, ip and wg")
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    let stdout = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{}: {stdout}{stderr}", command_line(command));
    Ok(stdout)
}
