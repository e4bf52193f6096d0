//! Requests from a Machine to an app's Flycast address, which is in the private network, compared with those
//! to the app's public address at the same node.

use std::process::Command;

use anyhow::Context as _;
use serde_json::Value;

use crate::Args;
use crate::figure::Figure;
use crate::program::skein::{Cluster, Cores};
use crate::report::{Better, Report};
use crate::rounds::in_turn;

/// Measures requests per second with `wrk`, which runs in a Machine.
pub(super) async fn requests(args: &Args) -> anyhow::Result<Report> {
    let version = Command::new("wrk").arg("-v").output().context("start wrk, which measures this row")?;
    let version = String::from_utf8_lossy(&version.stdout).split(" [").next().unwrap_or_default().to_owned();
    let builds = args.builds().into_iter().map(|(name, args)| Deployed::start(name, &args));
    let builds = builds.collect::<anyhow::Result<Vec<_>>>()?;
    let targets: Vec<_> =
        builds.iter().flat_map(|build| build.urls.iter().map(move |url| (build, url))).collect();
    let connections = args.connections.to_string();
    // A second is the shortest time that wrk takes.
    let turns = args.rounds * usize::try_from(args.seconds)?;
    let values = in_turn(turns, &targets, async |(Deployed { cluster, client, .. }, (_, url))| {
        let wrk = ["wrk", "-t", "1", "-c", &connections, "-d", "1s", url];
        per_second(&cluster.skein(&[&["machines", "exec", client, "--"][..], &wrk].concat())?)
    });
    let settings = format!(
        "medians of {turns} interleaved rounds of 1 s; {version} in a Machine, {connections} keep-alive connections, all cores"
    );
    let figures = targets.iter().zip(values.await?).map(|((Deployed { cluster, .. }, (name, _)), values)| {
        Figure::new(name, &cluster.version, &cluster.command, values)
    });
    Ok(Report::new("requests to a private app", "requests/s", Better::Higher, settings)
        .with(figures.collect(), vec![])
        .with_ratios()
        .with_wanted_ratio("skein, public address", 0.85))
}

/// A node of one build, with the sample app and a Machine for the client.
struct Deployed {
    cluster: Cluster,
    client: String,
    /// The name of each figure, and where its requests go.
    urls: [(String, String); 2],
}

impl Deployed {
    fn start(build: &str, args: &Args) -> anyhow::Result<Self> {
        let cluster = Cluster::up(
            &args.skein,
            Cores::All,
            &["--regions", "iad", "--latency", "none", "--isolation", "netns"],
        )?;
        let json = |args: &[&str]| -> anyhow::Result<Value> {
            serde_json::from_str(&cluster.skein(args)?)
                .with_context(|| format!("read the output of {args:?}"))
        };
        cluster.skein(&["ips", "allocate-v6", "-a", "hello", "--private"])?;
        let addresses = json(&["ips", "list", "-a", "hello", "--json"])?;
        let address = |kind: &str| -> anyhow::Result<String> {
            let found = addresses.as_array().into_iter().flatten().find(|address| address["type"] == kind);
            let found = found.and_then(|address| address["ip"].as_str());
            Ok(format!("http://[{}]/", found.with_context(|| format!("the app has no {kind} address"))?))
        };
        cluster.skein(&["apps", "create", "client"])?;
        let run = ["machine", "run", "-a", "client", "--region", "iad", "--json", "--", "sleep", "3600"];
        let client = json(&run)?;
        let client = client["id"].as_str().context("the Machine has no id")?;
        let urls = [
            (format!("{build}, flycast"), address("private_v6")?),
            (format!("{build}, public address"), address("v6")?),
        ];
        Ok(Self { cluster, client: client.to_owned(), urls })
    }
}

/// Returns the requests per second from the output of `wrk`, which must report no failed request.
fn per_second(output: &str) -> anyhow::Result<f64> {
    let failed = output.lines().find(|line| line.contains("Non-2xx") || line.contains("Socket errors"));
    anyhow::ensure!(failed.is_none(), "requests failed: {output}");
    let line = output.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    line.and_then(|value| value.trim().parse().ok())
        .with_context(|| format!("wrk measured nothing: {output}"))
}
