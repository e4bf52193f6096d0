//! Tests of what a collector outside of Skein receives: spans, their links, log records and metrics.

mod apps;
mod causes;
mod collectors;
mod events;
mod signals;

use std::fs;
use std::path::Path;

use crate::support::cluster::TestEnvironment;
use crate::support::collector::Collector;
use crate::support::{Cluster, Reply};

fn up(args: &[&str]) -> (Cluster, Collector) {
    let environment = TestEnvironment::new();
    let collector = Collector::start();
    let args = [args, &["--otlp", &collector.url]].concat();
    (Cluster::up_in_working_dir(environment, Path::new("/"), &args, &[]), collector)
}

/// Deploys an app with a Machine in iad, and returns its id. `settings` follow the app's name in its `fly.toml`.
fn deploy(cluster: &Cluster, app: &str, settings: &str, more: &[&str]) -> String {
    let directory = cluster.environment.path().join(app);
    fs::create_dir_all(&directory).unwrap();
    let config = directory.join("fly.toml");
    fs::write(&config, format!("app = \"{app}\"\nprimary_region = \"iad\"\n{settings}")).unwrap();
    let args = ["deploy", "-c", config.to_str().unwrap(), "--regions", "iad"];
    cluster.skein(&[&args, more].concat()).expect_success();
    cluster.machines_in(app, "iad").remove(0)
}

fn inject(cluster: &Cluster, fault: &str) {
    let args: Vec<&str> = ["chaos", "inject"].into_iter().chain(fault.split(' ')).collect();
    cluster.skein(&args).expect_success();
}

fn id_of(reply: &Reply) -> String {
    reply.header("fly-request-id").unwrap().to_owned()
}
