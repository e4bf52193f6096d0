//! Load tests of the proxy. They are short in `just test-full`; `SKEIN_SCALE` makes them longer (`just soak`). Their
//! measurements are printed to stderr.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

#[allow(dead_code, reason = "the acceptance tests use the rest")]
#[path = "../acceptance/browser.rs"]
mod browser;
#[macro_use]
#[path = "../support/mod.rs"]
mod support;

mod autostart_burst;
mod certificates;
mod churn;
mod connection;
mod cut_link;
mod dashboard;
mod failed_region;
mod full_disks;
mod hard_limit;
mod large_bodies;
mod large_cluster;
mod load;
mod load_balancing;
mod machine_restarts;
mod networks;
mod rolling_restart;
mod servers;
mod websocket;

use support::scale;

/// Returns a failure's text, followed by the output of the `skein explain` command that it names.
fn explain(cluster: &support::Cluster, failure: &str) -> String {
    let id = failure.split_once("skein explain ").map(|(_, rest)| rest.split(')').next().unwrap_or_default());
    let explanation = id.map(|id| cluster.skein(&["explain", id]));
    format!(
        "{failure}\n{}",
        explanation.map_or("no explanation".to_owned(), |result| result.stdout + &result.stderr)
    )
}
