//! The time until every node has learned of a change of a Machine.
//!
//! A Machine's record contains the time of its last change, and each node notes when it received the record. The result
//! is the difference of these times, so it does not depend on how often this program polls. All nodes run on one host,
//! so both times come from the same clock.

use anyhow::Context as _;
use hyper::Method;
use serde_json::Value;

use crate::Args;
use crate::args::INSTALLED;
use crate::figure::{Figure, quantile};
use crate::http::Client;
use crate::program::skein::{Cluster, Cores};
use crate::report::{Better, Report};

pub(super) async fn run(args: &Args) -> anyhow::Result<Vec<Report>> {
    let nodes = args.nodes.to_string();
    let flags = ["--nodes", nodes.as_str(), "--latency", "none", "--no-demo"];
    let cluster = Cluster::up(&args.skein, Cores::All, &flags)?;
    cluster.skein(&["apps", "create", "bench"])?;
    let region = cluster.json["nodes"][0]["region"].as_str().context("no node")?.to_owned();
    let machine = cluster
        .skein(&["machine", "run", "-a", "bench", "--region", &region, "--json", "--", "sleep", "3600"])?;
    let machine: Value = serde_json::from_str(&machine).context("read what `skein machine run` printed")?;
    let id = machine["id"].as_str().context("the Machine has no id")?.to_owned();
    let client = Client::new();
    let api = cluster.json["nodes"][0]["api"].as_str().context("no API")?.to_owned();
    let mut delays = Vec::new();
    for change in 0..args.changes {
        let verb = if change % 2 == 0 { "cordon" } else { "uncordon" };
        let url = format!("{api}/v1/apps/bench/machines/{id}/{verb}");
        client.send(cluster.request(Method::POST, &url)).await?;
        delays.push(wait_for_all_nodes(&client, &cluster, &id, verb == "cordon").await?);
    }
    let settings = format!(
        "time until a change reaches all {} nodes, {} changes, no simulated latency",
        args.nodes, args.changes
    );
    Ok(median_and_p99(["propagation", "propagation, p99"], &settings, &cluster, delays))
}

/// Reports how many milliseconds changes took to reach all nodes.
pub(super) fn median_and_p99(
    [of_median, of_p99]: [&'static str; 2],
    settings: &str,
    cluster: &Cluster,
    delays: Vec<f64>,
) -> Vec<Report> {
    let report = |title, values| {
        let figure = Figure::new(INSTALLED, &cluster.version, &cluster.command, values);
        Report::new(title, "ms", Better::Lower, settings.to_owned()).with(vec![figure], vec![])
    };
    let p99 = quantile(delays.clone(), 0.99);
    vec![report(of_median, delays), report(of_p99, vec![p99]).with_goal(&[INSTALLED], 500.0)]
}

/// Returns the milliseconds from the change until the last node learned of it.
async fn wait_for_all_nodes(
    client: &Client,
    cluster: &Cluster,
    id: &str,
    cordoned: bool,
) -> anyhow::Result<f64> {
    let mut longest_ms = 0f64;
    for node in cluster.nodes() {
        let url = format!("{}/skein/v1/machines", node["api"].as_str().context("no API")?);
        // Polling only detects that the node has the change. Its interval does not affect the measured time.
        let mut tries = 0;
        loop {
            let machines: Vec<Value> =
                serde_json::from_slice(&client.send(cluster.request(Method::GET, &url)).await?)?;
            let machine = machines.iter().find(|machine| machine["id"] == id);
            if let Some(machine) = machine
                && machine["cordoned"] == cordoned
            {
                let time =
                    |key: &str| machine[key].as_f64().with_context(|| format!("a Machine without {key}"));
                longest_ms = longest_ms.max(time("seen_ms")? - time("changed_ms")?);
                break;
            }
            tries += 1;
            anyhow::ensure!(tries < 2_000, "{} does not have the change", node["name"]);
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }
    Ok(longest_ms)
}
