//! Tests that binaries and nodes tell which version they are.

use crate::clusters::two_regions;

#[test]
fn program_nodes_and_metrics_show_version_format_level_and_commit() {
    let version = env!("CARGO_PKG_VERSION");
    let level = skein_model::facts::NEWEST_LEVEL;
    let commit = Some(env!("SKEIN_BUILD_COMMIT")).filter(|commit| !commit.is_empty());
    let cluster = two_regions();

    let program = cluster.skein_json(&["version", "--json"]);
    let nodes = cluster.skein_json(&["node", "list", "--json"]);
    for shown in [&program, &nodes[0], &nodes[1]] {
        assert_eq!(shown["version"], version);
        assert_eq!(shown["format_level"], level);
        assert_eq!(shown["commit"].as_str(), commit);
    }
    let line = cluster.skein(&["version"]).expect_success();
    assert!(
        line.starts_with(&format!("skein {version} linux/"))
            && line.contains(&format!("format level {level}")),
        "{line}"
    );
    let table = cluster.skein(&["node", "list"]).expect_success();
    let cells: Vec<&str> = table.split_whitespace().collect();
    assert!(
        cells.windows(3).any(|cells| cells == [version, &level.to_string(), commit.unwrap_or("-")]),
        "{table}"
    );
    let metrics = cluster.metrics_page("lhr-1");
    let info = metrics.lines().find(|line| line.starts_with("skein_build_info{")).unwrap();
    for (label, value) in
        [("version", version), ("format_level", &level.to_string()), ("commit", commit.unwrap_or(""))]
    {
        assert!(info.contains(&format!("{label}={value:?}")), "{info}");
    }
    assert_eq!(cluster.metric_sum("lhr-1", "skein_cluster_format_level"), f64::from(level));
}
