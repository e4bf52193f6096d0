//! The clusters that the tests share. A test may add apps of its own, and must change nothing else.

use std::sync::Arc;

use crate::support::Cluster;

/// Virginia and London, whose Machines are plain processes.
pub(crate) fn two_regions() -> Arc<Cluster> {
    Cluster::shared(&["--regions", "iad,lhr"])
}

/// The cluster of a plain `skein up`: three regions with their latencies, and the best isolation that the host has.
pub(crate) fn three_regions() -> Arc<Cluster> {
    Cluster::shared(&["--regions", "iad,lhr,nrt", "--latency", "real", "--isolation", "auto"])
}

/// Deploys the sample app under this name, with a Machine in each of `regions`. `rest` continues its `[http_service]`.
#[track_caller]
pub(crate) fn deploy(cluster: &Cluster, app: &str, regions: &str, rest: &str) {
    let file = cluster.environment.path().join(format!("{app}.toml"));
    let config = format!(
        "app = '{app}'\nprimary_region = 'iad'\n[build]\nimage = 'skein/hello'\n\
         [http_service]\ninternal_port = 8080\n{rest}"
    );
    std::fs::write(&file, config).unwrap();
    cluster.skein(&["deploy", "-c", file.to_str().unwrap(), "--regions", regions]).expect_success();
}
