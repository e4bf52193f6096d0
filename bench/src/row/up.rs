//! The time that `skein up --detach` takes until the cluster is ready.

use anyhow::Context as _;
use tokio::time::Instant;

use crate::Args;
use crate::figure::Figure;
use crate::program::skein::{Cluster, Cores};
use crate::report::{Better, Report};
use crate::rounds::in_turn;

/// Measures clusters of one, three and ten nodes.
pub(super) async fn ready(args: &Args) -> anyhow::Result<Report> {
    measure(args, "up to ready", &["1", "3", "10"]).await
}

/// Measures a hundred nodes beside ten.
pub(super) async fn many(args: &Args) -> anyhow::Result<Report> {
    let report = measure(args, "up to ready, many nodes", &["100", "10"]).await?;
    Ok(report.with_ratios().with_wanted_ratio("skein, 10 nodes", 13.0))
}

async fn measure(args: &Args, title: &'static str, sizes: &[&str]) -> anyhow::Result<Report> {
    let builds = args.builds();
    let clusters =
        Vec::from_iter(sizes.iter().flat_map(|nodes| builds.iter().map(move |build| (nodes, build))));
    let starts = in_turn(args.rounds, &clusters, async |(nodes, (_, build))| {
        let begin = Instant::now();
        let cluster = Cluster::up(&build.skein, Cores::All, &["--nodes", nodes])?;
        Ok((begin.elapsed().as_secs_f64() * 1e3, (cluster.version.clone(), cluster.command.clone())))
    });

    let mut figures = Vec::new();
    for ((nodes, (name, _)), starts) in clusters.iter().zip(starts.await?) {
        let (values, described): (_, Vec<_>) = starts.into_iter().unzip();
        let (version, command) = described.first().context("no rounds")?;
        figures.push(Figure::new(&format!("{name}, {nodes} nodes"), version, command, values));
    }
    let settings =
        format!("`skein up --detach` with the sample app and real latencies, {} times each", args.rounds);
    Ok(Report::new(title, "ms", Better::Lower, settings).with(figures, vec![]))
}
