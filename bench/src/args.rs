//! The options that all rows share, and the cores that they use.

use std::net::SocketAddr;
use std::path::PathBuf;

/// The core of the measured program.
pub(crate) const PROXY_CORE: usize = 0;
/// The core of the clients, the app and this process.
pub(crate) const LOAD_CORE: usize = 1;

/// The names of the builds of Skein in reports.
pub(crate) const INSTALLED: &str = "skein";
pub(crate) const PACKAGED: &str = "packaged";
pub(crate) const BESIDE: &str = "beside";

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// The binary to measure
    #[arg(long, default_value = "target/release/skein")]
    pub(crate) skein: PathBuf,
    /// Measures this build of `just dist` too
    #[arg(long, value_name = "BINARY")]
    pub(crate) packaged: Option<PathBuf>,
    /// Measures this build of the binary too, as a peer
    #[arg(long, value_name = "BINARY")]
    pub(crate) beside: Option<PathBuf>,
    /// Only these peers, for example nginx,haproxy, or `none`
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) peers: Option<Vec<String>>,
    /// Rounds; each runs every program once
    #[arg(long, default_value_t = 5)]
    pub(crate) rounds: usize,
    /// Seconds of load on each program in each round
    #[arg(long, default_value_t = 4)]
    pub(crate) seconds: u64,
    /// The number of client connections
    #[arg(long, default_value_t = 64)]
    pub(crate) connections: usize,
    /// The number of connections in the row `connections`
    #[arg(long, default_value_t = 10_000)]
    pub(crate) idle: usize,
    /// The number of nodes in the rows `propagation` and `dns-stop`
    #[arg(long, default_value_t = 25)]
    pub(crate) nodes: usize,
    /// The number of nodes in the row `idle-nodes`
    #[arg(long, default_value_t = 50)]
    pub(crate) idle_nodes: usize,
    /// The larger number of apps in the row `growth`
    #[arg(long, default_value_t = 10_000)]
    pub(crate) apps: usize,
    /// The number of changes in the rows `propagation`, `growth` and `dns-stop`
    #[arg(long, default_value_t = 200)]
    pub(crate) changes: usize,
    /// Records CPU profiles of Skein with perf into this directory, for flame graphs
    #[arg(long, value_name = "DIR")]
    pub(crate) profile: Option<PathBuf>,
    /// Serves the benchmark's app at this address
    #[arg(long, value_name = "ADDRESS", hide = true)]
    pub(crate) serve: Option<SocketAddr>,
    /// Runs the app of the row `failover`, with its files in this directory
    #[arg(long, hide = true)]
    pub(crate) serve_with_faults: Option<PathBuf>,
    /// Writes all results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Draws the results to this file as SVG
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
}

impl Args {
    /// Whether `--peers` selects a peer.
    pub(crate) fn has_peer(&self, peer: &str) -> bool {
        self.peers.as_ref().is_none_or(|names| names.iter().any(|name| name == peer))
    }

    /// The builds of Skein that are measured, each with its name and with options whose `skein` is that build.
    pub(crate) fn builds(&self) -> Vec<(&'static str, Self)> {
        let all = [
            (INSTALLED, Some(&self.skein)),
            (PACKAGED, self.packaged.as_ref()),
            (BESIDE, self.beside.as_ref()),
        ];
        all.into_iter()
            .filter_map(|(name, path)| Some((name, Self { skein: path?.clone(), ..self.clone() })))
            .collect()
    }
}
