//! The cost of a DNS answer, and how long DNS still returns a stopped Machine.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context as _;
use hyper::Method;
use serde_json::Value;
use tokio::time::Instant;

use super::propagation::median_and_p99;
use crate::Args;
use crate::dns_client::DnsClient;
use crate::http::Client;
use crate::program::skein::{Cluster, Cores};
use crate::program::{DNS, PUBLIC_DNS, start_selected};
use crate::report::{Better, Report};
use crate::rounds::{per_cpu_second, rounds};

/// Measures the processor time of a query whose answer has the addresses of two Machines.
pub(super) async fn query(args: &Args) -> anyhow::Result<Report> {
    // DNS servers have no app behind them.
    let no_app = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let (programs, skipped) = start_selected(DNS, args, no_app).await?;
    for program in &programs {
        let found = DnsClient::new("bench.internal", program.address).await?.count_addresses().await?;
        anyhow::ensure!(found == 2, "{}: {found} addresses", program.name);
    }
    let figures = rounds(args)
        .run(&programs, async |program, time| {
            let mut client = DnsClient::new("bench.internal", program.address).await?;
            Ok(1e6 / per_cpu_second(program, client.saturate(time, 2)).await?)
        })
        .await?;
    let settings = format!(
        "medians of {} interleaved rounds of {} s; AAAA over UDP as fast as answers come, two addresses in each",
        args.rounds, args.seconds
    );
    Ok(Report::new("dns", "µs of processor time per query", Better::Lower, settings)
        .with(figures, skipped)
        .with_ratios()
        .with_wanted_ratio("unbound", 1.0))
}

/// Measures with `dnsperf` the processor time of a public query for the edge of an app.
pub(super) async fn public(args: &Args) -> anyhow::Result<Report> {
    let (programs, skipped) =
        start_selected(PUBLIC_DNS, args, SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
    let queries = tempfile::NamedTempFile::new()?;
    std::fs::write(&queries, "bench.apps.example.net A\n")?;
    let figures = rounds(args)
        .run(&programs, async |program, time| {
            let port = program.address.port().to_string();
            let seconds = time.as_secs_f64().to_string();
            let mut dnsperf = std::process::Command::new("dnsperf");
            dnsperf.args(["-s", "127.0.0.1", "-p", &port, "-l", &seconds, "-e", "-d"]).arg(queries.path());
            let before = program.cpu_time()?;
            let output = dnsperf.output().context("run dnsperf (Debian package dnsperf)")?;
            let used = program.cpu_time()?.saturating_sub(before);
            let text = String::from_utf8_lossy(&output.stdout);
            let answers =
                text.split_once("NOERROR ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<f64>().ok());
            Ok(used.as_secs_f64() * 1e6
                / answers.with_context(|| format!("{} has not answered: {text}", program.name))?)
        })
        .await?;
    let settings = format!(
        "medians of {} interleaved rounds of {} s; dnsperf with EDNS and 100 queries in flight, one address in each answer",
        args.rounds, args.seconds
    );
    Ok(Report::new("public dns", "µs of processor time per query", Better::Lower, settings)
        .with(figures, skipped)
        .with_ratios())
}

/// Measures the time from the call that stops a Machine until no node's DNS returns its address.
pub(super) async fn stop(args: &Args) -> anyhow::Result<Vec<Report>> {
    let nodes = args.nodes.to_string();
    let flags = ["--nodes", nodes.as_str(), "--latency", "none", "--no-demo"];
    let cluster = Cluster::up(&args.skein, Cores::All, &flags)?;
    cluster.skein(&["apps", "create", "bench"])?;
    let region = cluster.json["nodes"][0]["region"].as_str().context("no node")?.to_owned();
    let machine = cluster
        .skein(&["machine", "run", "-a", "bench", "--region", &region, "--json", "--", "sleep", "3600"])?;
    let machine: Value = serde_json::from_str(&machine).context("read what `skein machine run` printed")?;
    let id = machine["id"].as_str().context("the Machine has no id")?;
    let api = cluster.json["nodes"][0]["api"].as_str().context("no API")?;
    let call = async |method: Method, verb: &str| -> anyhow::Result<()> {
        let url = format!("{api}/v1/apps/bench/machines/{id}/{verb}");
        Client::new().send(cluster.request(method, &url)).await.map(drop)
    };
    let mut servers = Vec::new();
    for node in cluster.nodes() {
        let address = node["dns"].as_str().context("no DNS")?.parse()?;
        servers.push(DnsClient::new("bench.internal", address).await?);
    }
    let mut delays = Vec::new();
    for _ in 0..args.changes {
        wait_for_addresses(&mut servers, 1).await?;
        let begin = Instant::now();
        call(Method::POST, "stop").await?;
        wait_for_addresses(&mut servers, 0).await?;
        delays.push(begin.elapsed().as_secs_f64() * 1e3);
        // The address is removed from DNS before the process has exited.
        call(Method::GET, "wait?state=stopped").await?;
        cluster.skein(&["machines", "start", id])?;
    }
    let settings = format!(
        "{} stops, from the call until the last of {} nodes gives no address, no simulated latency",
        args.changes, args.nodes
    );
    Ok(median_and_p99(["dns after a stop", "dns after a stop, p99"], &settings, &cluster, delays))
}

/// Waits until each server returns this number of addresses.
async fn wait_for_addresses(servers: &mut [DnsClient], addresses: u16) -> anyhow::Result<()> {
    for server in servers {
        let mut tries = 0;
        while server.count_addresses().await? != addresses {
            tries += 1;
            anyhow::ensure!(tries < 10_000, "a node's DNS does not have the change");
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }
    Ok(())
}
