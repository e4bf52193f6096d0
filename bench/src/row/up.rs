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
    let mut figures = Vec::new();
    let builds = args.builds();
    for nodes in ["1", "3", "10"] {
        let starts = in_turn(args.rounds, &builds, async |(_, build)| {
            let begin = Instant::now();
            let cluster = Cluster::up(&build.skein, Cores::All, &["--nodes", nodes])?;
            Ok((begin.elapsed().as_secs_f64() * 1e3, (cluster.version.clone(), cluster.command.clone())))
        });
        for ((name, _), starts) in builds.iter().zip(starts.await?) {
            let (values, clusters): (_, Vec<_>) = starts.into_iter().unzip();
            let (version, command) = clusters.first().context("no rounds")?;
            figures.push(Figure::new(&format!("{name}, {nodes} nodes"), version, command, values));
        }
    }
    let settings =
        format!("`skein up --detach` with the sample app and real latencies, {} times each", args.rounds);
    Ok(Report::new("up to ready", "ms", Better::Lower, settings).with(figures, vec![]))
}
