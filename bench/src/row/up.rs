//! The time that `skein up --detach` takes until the cluster is ready.

use tokio::time::Instant;

use crate::Args;
use crate::figure::Figure;
use crate::program::skein::{Cluster, Cores};
use crate::report::{Better, Report};

/// Measures clusters of one, three and ten nodes.
pub(super) async fn ready(args: &Args) -> anyhow::Result<Report> {
    let mut figures = Vec::new();
    for nodes in ["1", "3", "10"] {
        let mut values = Vec::new();
        let mut version = String::new();
        let mut command = String::new();
        for _ in 0..args.rounds {
            let begin = Instant::now();
            let cluster = Cluster::up(&args.skein, Cores::All, &["--nodes", nodes])?;
            values.push(begin.elapsed().as_secs_f64() * 1e3);
            version.clone_from(&cluster.version);
            command.clone_from(&cluster.command);
        }
        figures.push(Figure::new(&format!("skein, {nodes} nodes"), &version, &command, values));
    }
    let settings =
        format!("`skein up --detach` with the sample app and real latencies, {} times each", args.rounds);
    Ok(Report::new("up to ready", "ms", Better::Lower, settings).with(figures, vec![]))
}
