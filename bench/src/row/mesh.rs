//! Throughput between two Machines on different nodes through the private network, compared with two
//! `wireguard-go` processes that connect two network namespaces. Both are measured with `iperf3`.

use anyhow::Context as _;
use serde_json::Value;

use crate::Args;
use crate::network::{Network, Servers, WIREGUARD_GO, on_all_cores};
use crate::process::ChildGuard;
use crate::program::free_port;
use crate::report::{Better, Report};
use crate::rounds::in_turn;

/// An app that consists of a server on this host.
const SERVER_TOML: &str = "app = \"server\"\n[[services]]\ninternal_port = 5201\nprotocol = \"tcp\"\n";
const PORT: u16 = 5201;

fn run_iperf(network: &Network, args: &Args, options: &[&str]) -> anyhow::Result<f64> {
    let iperf = ["iperf3", "-J", "-t", &args.seconds.to_string()];
    parse_throughput(&network.run_client(&[&iperf, options].concat())?)
}

fn settings(args: &Args) -> String {
    format!(
        "medians of {} rounds of {} s; one TCP connection of iperf3, MTU 1,420, all cores",
        args.rounds, args.seconds
    )
}

/// Measures the received data in Mbit/s.
pub(super) async fn bulk(args: &Args) -> anyhow::Result<Report> {
    let mut networks = Network::of_builds(args, "iad,lhr")?;
    networks.extend(args.has_peer(WIREGUARD_GO).then(Network::wireguard_go).transpose()?);
    let servers = Servers::start(networks, &["iperf3", "-s"], PORT)?;
    let figures =
        servers.measure(args.rounds, |network, server| run_iperf(network, args, &["-c", server]))?;
    let report = Report::new("bulk on the private network", "Mbit/s", Better::Higher, settings(args));
    Ok(report.with(figures, vec![]).with_ratios().with_wanted_ratio(WIREGUARD_GO, 2.0))
}

/// Measures both directions of a connection that the node carries out of the private network.
pub(super) async fn outside(args: &Args) -> anyhow::Result<Report> {
    let port = free_port()?.to_string();
    let mut figures = Vec::new();
    let _server = ChildGuard::start(on_all_cores("iperf3").args(["-s", "-B", "127.0.0.1", "-p", &port]))?;
    let senders = Network::of_builds(args, "iad")?;
    for sender in &senders {
        let cluster = sender.cluster()?;
        let toml = cluster.home().join("fly.toml");
        std::fs::write(&toml, SERVER_TOML)?;
        cluster.skein(&[
            "deploy",
            "-c",
            &toml.to_string_lossy(),
            "--external",
            &format!("127.0.0.1:{port}"),
        ])?;
    }
    for (suffix, direction) in [(", sending", &[][..]), (", receiving", &["-R"])] {
        let options = [&["-c", "server.internal"], direction].concat();
        let values = in_turn(args.rounds, &senders, async |sender| run_iperf(sender, args, &options)).await?;
        figures.extend(senders.iter().zip(values).map(|(sender, values)| sender.figure(suffix, values)));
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
