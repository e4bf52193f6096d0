//! Throughput between two Machines on different nodes through the private network, compared with two
//! `wireguard-go` processes that connect two network namespaces. Both are measured with `iperf3`.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;

use crate::figure::Figure;
use crate::process::{ChildGuard, on_cores};
use crate::program::free_port;
use crate::program::skein::{Cluster, Cores};
use crate::report::{Better, Report};
use crate::{Args, LOAD_CORE, PROXY_CORE};

/// An app that consists of a server on this host.
const SERVER_TOML: &str = "app = \"server\"\n[[services]]\ninternal_port = 5201\nprotocol = \"tcp\"\n";
/// The time that an `iperf3` run may take in addition to its measurement.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A cluster with a Machine that runs the client of `iperf3`.
struct Sender {
    name: &'static str,
    cluster: Cluster,
    machine: String,
}

impl Sender {
    fn start(name: &'static str, args: &Args, regions: &str) -> anyhow::Result<Self> {
        let flags = ["--regions", regions, "--latency", "none", "--no-demo", "--isolation", "netns"];
        let cluster = Cluster::up(&args.skein, Cores::All, &flags)?;
        cluster.skein(&["apps", "create", "bulk"])?;
        let machine = run_machine(&cluster, "iad", &["sleep", "3600"], "id")?;
        Ok(Self { name, cluster, machine })
    }

    fn measure(&self, args: &Args, options: &[&str]) -> anyhow::Result<f64> {
        let exec = ["machines", "exec", &self.machine, "--", "iperf3", "-J", "-t", &args.seconds.to_string()];
        parse_throughput(&self.cluster.skein(&[&exec, options].concat())?)
    }

    fn figure(&self, suffix: &str, values: Vec<f64>) -> Figure {
        Figure::new(&format!("{}{suffix}", self.name), &self.cluster.version, &self.cluster.command, values)
    }
}

/// Starts a Machine, and returns this field of its description.
fn run_machine(cluster: &Cluster, region: &str, command: &[&str], member: &str) -> anyhow::Result<String> {
    let run = ["machine", "run", "-a", "bulk", "--region", region, "--json", "--"];
    let machine: Value = serde_json::from_str(&cluster.skein(&[&run[..], command].concat())?)?;
    Ok(machine[member].as_str().with_context(|| format!("the Machine has no {member}"))?.to_owned())
}

fn settings(args: &Args) -> String {
    format!(
        "medians of {} rounds of {} s; one TCP connection of iperf3, MTU 1,420, all cores",
        args.rounds, args.seconds
    )
}

/// Measures the received data in Mbit/s.
pub(super) async fn bulk(args: &Args) -> anyhow::Result<Report> {
    let mut senders = Vec::new();
    for (name, args) in args.builds() {
        let sender = Sender::start(name, &args, "iad,lhr")?;
        let server = run_machine(&sender.cluster, "lhr", &["iperf3", "-s"], "private_ip")?;
        senders.push((sender, server, Vec::new()));
    }
    let pair = WireGuardPair::start()?;
    let mut other = Vec::new();
    for _ in 0..args.rounds {
        for (sender, server, values) in &mut senders {
            values.push(sender.measure(args, &["-c", server])?);
        }
        other.push(parse_throughput(&pair.run_iperf(&args.seconds.to_string())?)?);
    }
    let mut figures: Vec<_> =
        senders.into_iter().map(|(sender, _, values)| sender.figure("", values)).collect();
    figures.push(Figure::new("wireguard-go", &pair.version, "wireguard-go -f wg0, twice", other));
    let report = Report::new("bulk on the private network", "Mbit/s", Better::Higher, settings(args));
    Ok(report.with(figures, vec![]).with_ratios().with_wanted_ratio("wireguard-go", 3.0))
}

/// Measures both directions of a connection that the node carries out of the private network.
pub(super) async fn outside(args: &Args) -> anyhow::Result<Report> {
    let port = free_port()?.to_string();
    let mut figures = Vec::new();
    let _server = ChildGuard::start(on_all_cores("iperf3").args(["-s", "-B", "127.0.0.1", "-p", &port]))?;
    for (name, args) in args.builds() {
        let sender = Sender::start(name, &args, "iad")?;
        let toml = sender.cluster.home().join("fly.toml");
        std::fs::write(&toml, SERVER_TOML)?;
        sender.cluster.skein(&[
            "deploy",
            "-c",
            &toml.to_string_lossy(),
            "--external",
            &format!("127.0.0.1:{port}"),
        ])?;
        for (suffix, direction) in [(", sending", &[][..]), (", receiving", &["-R"])] {
            let options = [&["-c", "server.internal"], direction].concat();
            let values = (0..args.rounds).map(|_| sender.measure(&args, &options));
            figures.push(sender.figure(suffix, values.collect::<anyhow::Result<_>>()?));
        }
    }
    Ok(Report::new("bulk out of the private network", "Mbit/s", Better::Higher, settings(args))
        .with(figures, vec![]))
}

/// Returns the received Mbit/s from the output of `iperf3 -J`.
fn parse_throughput(output: &str) -> anyhow::Result<f64> {
    let output: Value = serde_json::from_str(output).context("read what iperf3 printed")?;
    let bits = output["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.map(|bits| bits / 1e6).with_context(|| format!("iperf3 measured nothing: {}", output["error"]))
}

/// Two network namespaces with a `wireguard-go` in each. The namespaces end with their processes.
struct WireGuardPair {
    version: String,
    namespaces: [ChildGuard; 2],
    _programs: Vec<ChildGuard>,
}

impl WireGuardPair {
    fn start() -> anyhow::Result<Self> {
        let namespace = || ChildGuard::start(Command::new("unshare").args(["--net", "sleep", "3600"]));
        let namespaces = [namespace()?, namespace()?];
        let [one, two] = namespaces.each_ref().map(ChildGuard::pid);
        sh(&format!(
            "for p in {one} {two}; do until [ $(readlink /proc/$p/ns/net) != $(readlink /proc/self/ns/net) ]; do :; done; done
             nsenter --net -t {one} ip link add out type veth peer name out netns {two}"
        ))?;
        let mut programs = Vec::new();
        let keys = [sh("wg genkey")?, sh("wg genkey")?];
        for (index, pid) in [one, two].into_iter().enumerate() {
            let inside = ["--net", "-t", &pid.to_string()].map(str::to_owned);
            // The control socket is named after the interface, so each process has its own mount of `/run`.
            let start_wireguard = "mount -t tmpfs none /run; exec wireguard-go -f wg0";
            programs.push(ChildGuard::start(
                on_all_cores("nsenter")
                    .args(&inside)
                    .args(["unshare", "--mount", "sh", "-c", start_wireguard])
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
        let server = ["--net", "-t", &two.to_string(), "iperf3", "-s"].map(str::to_owned);
        programs.push(ChildGuard::start(on_all_cores("nsenter").args(&server).stdout(Stdio::null()))?);
        let version = sh("dpkg-query -W -f '${Version}' wireguard-go 2> /dev/null || echo unknown")?;
        Ok(Self { version, namespaces, _programs: programs })
    }

    fn run_iperf(&self, seconds: &str) -> anyhow::Result<String> {
        let limit = TIMEOUT.as_secs();
        let namespace = self.namespaces[0].pid();
        sh(&format!(
            "timeout $(({limit} + {seconds})) nsenter --net -t {namespace} iperf3 -c fd00::2 -J -t {seconds}"
        ))
    }
}

/// Returns a command that uses the same cores as Skein. This process has only one, which its children would
/// inherit.
fn on_all_cores(program: &str) -> Command {
    on_cores(&[PROXY_CORE, LOAD_CORE], program)
}

/// Runs a shell script on all cores. Returns its output, or an error if the script fails.
fn sh(script: &str) -> anyhow::Result<String> {
    let output = on_all_cores("sh").args(["-ec", script]).output()?;
    let stdout = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    anyhow::ensure!(
        output.status.success(),
        "{script}: {stdout}{stderr} (root, wireguard-go, wg, ip and iperf3 are needed)"
    );
    Ok(stdout)
}
