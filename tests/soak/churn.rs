//! Apps, Machines and WireGuard peers are created, used and destroyed. Afterwards the nodes and the launcher have what
//! they had before.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::scale;
use crate::support::cluster::json_string;
use crate::support::{Cluster, eventually};

/// The number of rounds at scale 1.
const ROUNDS: f64 = 12.0;
/// How long after the last round everything has to be gone.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Idle connections between the command line, the launcher and the nodes come and go.
const SPARE_FILES: usize = 6;
/// The output of destroyed Machines is kept.
const KEPT_DIRECTORIES: [&str; 1] = ["logs"];
/// All apps share these. A node writes them with a delay, which can be longer than the first round.
const DELAYED_PATHS: [&str; 2] = ["events.jsonl", "logs"];

#[derive(Debug, Default)]
struct Inventory {
    /// By process.
    open_files: BTreeMap<String, usize>,
    /// The actors, series of metrics and paths of all nodes.
    names: BTreeSet<String>,
}

impl Inventory {
    fn of(cluster: &Cluster) -> Self {
        let open_files = |pid: u32| fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count();
        let mut inventory = Self::default();
        inventory.open_files.insert("launcher".into(), open_files(cluster.launcher_pid()));
        for node in cluster.node_names() {
            inventory.open_files.insert(node.clone(), open_files(cluster.pid(&node)));
            let mut names = Vec::new();
            let tree = cluster.skein_json(&["node", "actors", &node, "--json"]);
            for supervisor in tree["supervisors"].as_array().unwrap() {
                let actors = supervisor["actors"].as_array().unwrap();
                names.extend(actors.iter().map(|actor| json_string(&actor["name"])));
            }
            let metrics = cluster.metrics_page(&node);
            // Other series appear with the first status or error of a kind, and are bounded by these kinds.
            let of_destroyed = metrics.lines().filter(|line| line.contains("app=") || line.contains("churn"));
            names.extend(of_destroyed.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()));
            add_paths(&cluster.data_dir(&node), &mut names);
            inventory.names.extend(names.iter().map(|name| format!("{node}: {name}")));
        }
        inventory
    }

    /// What this inventory has beyond an earlier one.
    fn beyond(&self, before: &Self) -> Vec<String> {
        let grown =
            self.open_files.iter().filter(|(process, now)| **now > before.open_files[*process] + SPARE_FILES);
        let grown = grown
            .map(|(process, now)| format!("{process}: {now} files, {} before", before.open_files[process]));
        grown.chain(self.names.difference(&before.names).cloned()).collect()
    }
}

fn add_paths(directory: &Path, paths: &mut Vec<String>) {
    // The node may have removed the directory meanwhile.
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        paths.push(entry.path().display().to_string());
        let is_kept = KEPT_DIRECTORIES.iter().any(|kept| entry.file_name() == *kept);
        if !is_kept && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            add_paths(&entry.path(), paths);
        }
    }
}

fn create_and_destroy(cluster: &Cluster, round: usize) {
    let app = format!("churn-{round}");
    let config = cluster.environment.path().join("fly.toml");
    let toml =
        format!("app = \"{app}\"\n[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\n");
    fs::write(&config, toml).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad,lhr"]).expect_success();
    for node in cluster.node_names() {
        cluster.wait_for_app(&app, &node);
    }
    cluster.skein(&["curl", "--from", "lhr", "-a", &app, "/"]).expect_success();
    let extra = ["machine", "run", "-a", &app, "--region", "lhr", "--image", "skein/hello"];
    cluster.skein(&extra).expect_success();
    cluster.skein(&["machines", "destroy", &cluster.machines_in(&app, "lhr")[0], "--force"]).expect_success();

    let peer = cluster.environment.path().join(format!("{app}.conf"));
    cluster.skein(&["wireguard", "create", "personal", "iad", &app, peer.to_str().unwrap()]).expect_success();
    cluster.skein(&["wireguard", "remove", "personal", &app]).expect_success();
    cluster.skein(&["apps", "destroy", &app, "--yes"]).expect_success();
}

#[test]
fn destroyed_apps_machines_and_peers_leave_nothing() {
    let rounds = (ROUNDS * scale()).ceil() as usize;
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    // The first app makes a node create what all apps share.
    create_and_destroy(&cluster, 0);
    for node in cluster.node_names() {
        for path in DELAYED_PATHS.map(|name| cluster.data_dir(&node).join(name)) {
            eventually(&format!("{} exists", path.display()), SETTLE_TIMEOUT, || fs::metadata(&path));
        }
    }
    let mut before = Inventory::of(&cluster);
    before.names.retain(|name| !name.contains("churn") && !name.contains("app="));
    (1..=rounds).for_each(|round| create_and_destroy(&cluster, round));
    eventually("nothing is left", SETTLE_TIMEOUT, || {
        let left = Inventory::of(&cluster).beyond(&before);
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
    let after = Inventory::of(&cluster);
    eprintln!(
        "churn: {rounds} rounds; open files {:?} before, {:?} after",
        before.open_files, after.open_files
    );
}
