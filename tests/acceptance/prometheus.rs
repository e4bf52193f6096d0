//! The Grafana dashboard and the alert rules for Prometheus in `docs/`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::process::{program, run};
use crate::support::{TIMEOUT, skipped};

/// The files that use metrics.
const METRIC_USERS: [&str; 2] = ["docs/grafana/skein.json", "docs/prometheus/alerts.yml"];

/// The directories with the source of the binary's metrics.
const SOURCES: [&str; 6] = [
    "actors/api-server/src",
    "actors/node/src",
    "cluster/src",
    "actors/dns/src",
    "actors/edge/src",
    "actors/wireguard/src",
];

/// Returns the names of Skein's metrics in a file.
fn metrics_in(file: &Path) -> BTreeSet<String> {
    // JSON writes a line break as a backslash and a character, which does not belong to the next name.
    let text = fs::read_to_string(file).unwrap().replace("\\n", " ");
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let is_metric = |word: &&str| ["fly_", "process_", "skein_"].iter().any(|begin| word.starts_with(begin));
    words.filter(is_metric).map(str::to_owned).collect()
}

/// Returns the text of all Rust files in a directory and its subfolders.
fn source(directory: &Path) -> String {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let texts = paths.filter_map(|path| match path.is_dir() {
        true => Some(source(&path)),
        false => path.extension().is_some_and(|end| end == "rs").then(|| fs::read_to_string(&path).unwrap()),
    });
    texts.collect()
}

#[test]
fn dashboard_and_alerts_use_only_metrics_that_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let code: String = SOURCES.iter().map(|directory| source(&root.join(directory))).collect();
    let is_declared = |name: &str| code.contains(&format!("\"{name}\""));
    for file in METRIC_USERS {
        let metrics = metrics_in(&root.join(file));
        assert!(!metrics.is_empty(), "{file} uses no metric");
        let unknown = metrics.iter().filter(|name| {
            // Prometheus derives these names from that of a histogram.
            let histogram = ["_bucket", "_count", "_sum"].iter().find_map(|end| name.strip_suffix(end));
            !is_declared(name) && !histogram.is_some_and(is_declared)
        });
        let unknown: Vec<&String> = unknown.collect();
        assert!(unknown.is_empty(), "{file} uses metrics that the binary does not have: {unknown:?}");
    }
}

#[test]
fn alerts_fire_for_faults_and_not_in_normal_operation() {
    let Some(promtool) = program("promtool") else {
        return skipped("alert rules", "Prometheus is not installed");
    };
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/acceptance/prometheus/alerts.yml");
    run(Command::new(promtool).args(["test", "rules"]).arg(cases), TIMEOUT * 4).expect_success();
}
