//! Tests of starting and stopping clusters with `skein up` and `skein down`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::process::{ChildGuard, alive, parent, pids_with_env, run, signal};
use crate::support::{Cluster, TIMEOUT, eventually};

/// Returns every process of a cluster: nodes, launcher and Machines.
fn processes(cluster: &Cluster) -> Vec<u32> {
    let nodes = cluster.node_names().into_iter().map(|node| cluster.pid(&node));
    let machines = cluster.machines("hello").into_iter().flat_map(|machine| {
        let pids = pids_with_env("FLY_MACHINE_ID", &json_string(&machine["id"]));
        assert!(!pids.is_empty(), "a Machine is a process of its own: {machine}");
        pids
    });
    nodes.chain([cluster.launcher_pid()]).chain(machines).collect()
}

#[track_caller]
fn wait_until_ended(pids: &[u32]) {
    eventually("no process is left", TIMEOUT, || {
        let left: Vec<u32> = pids.iter().copied().filter(|pid| alive(*pid)).collect();
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
}

#[track_caller]
fn assert_apis_closed(cluster: &Cluster) {
    for url in std::iter::once(&cluster.up_output["api"]["url"])
        .chain(cluster.up_output["nodes"].as_array().expect("nodes").iter().map(|node| &node["api"]))
    {
        let address = json_string(url);
        assert!(
            TcpStream::connect(address.trim_start_matches("http://")).is_err(),
            "{address} still listens"
        );
    }
}

#[test]
fn down_stops_all_processes_and_can_be_repeated() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let pids = processes(&cluster);
    cluster.environment.run(&["down", "--name", cluster.name()]).expect_success();
    let left: Vec<u32> = pids.into_iter().filter(|pid| alive(*pid)).collect();
    assert!(left.is_empty(), "no process runs after `skein down`: {left:?}");
    assert_apis_closed(&cluster);
    cluster.environment.run(&["down", "--name", cluster.name()]).expect_success();
    cluster.environment.run(&["down", "--name", "never-heard-of"]).expect_success();
}

#[test]
fn killing_the_launcher_stops_all_nodes_and_machines() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let pids = processes(&cluster);
    signal(cluster.launcher_pid(), "KILL");
    wait_until_ended(&pids);
    assert_apis_closed(&cluster);
}

#[test]
fn detached_cluster_is_resumed_after_its_launcher_has_ended_in_any_way() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let environment = &cluster.environment;
    cluster.skein(&["apps", "create", "kept"]).expect_success();
    let directory = cluster.data_dir("iad-1").join("../..");
    // The last one is a cluster of an earlier version, which did not mark it.
    for (name, has_mark) in [("TERM", true), ("KILL", true), ("KILL", false)] {
        let launcher = std::fs::read_to_string(directory.join("lock")).unwrap().trim().parse().unwrap();
        signal(launcher, name);
        wait_until_ended(&[launcher]);
        if !has_mark {
            std::fs::remove_file(directory.join("kept")).unwrap();
        }
        let resumed = environment.up(environment.path(), &[], &[]);
        assert!(resumed.stderr.contains("resuming the stopped cluster"), "{name}: {resumed:?}");
        resumed.expect_success();
        assert!(cluster.skein(&["apps", "list"]).expect_success().contains("kept"), "{name}");
    }
    environment.run(&["down", "--name", cluster.name()]).expect_success();
    assert!(!directory.exists());
}

#[test]
fn ctrl_c_stops_a_foreground_cluster_and_its_machines() {
    let environment = TestEnvironment::new();
    let mut command = environment.command();
    command.args(["up", "--name", &environment.name, "--regions", "iad"]).current_dir("/");
    command.stdin(std::process::Stdio::null()).stdout(std::process::Stdio::null());
    command.stderr(std::process::Stdio::null());
    let mut up = crate::support::process::ChildGuard::start(&mut command);
    let ids = eventually("the cluster serves", crate::support::cluster::COMMAND_TIMEOUT, || {
        let list = run(
            environment.command().args([
                "--cluster",
                &environment.name,
                "machines",
                "list",
                "-a",
                "hello",
                "--json",
            ]),
            TIMEOUT,
        );
        let machines: Vec<serde_json::Value> = serde_json::from_str(&list.stdout).map_err(|_| list.stderr)?;
        let started = !machines.is_empty() && machines.iter().all(|machine| machine["state"] == "started");
        if started { Ok(machines) } else { Err(list.stdout) }
    });
    let pids: Vec<u32> = ids
        .iter()
        .flat_map(|machine| pids_with_env("FLY_MACHINE_ID", &json_string(&machine["id"])))
        .collect();
    assert!(!pids.is_empty());
    signal(up.pid(), "INT");
    let status = eventually("up ends", TIMEOUT, || up.0.try_wait().expect("wait").ok_or("still running"));
    assert_eq!(status.code(), Some(130), "128 + SIGINT, as in a shell");
    wait_until_ended(&pids);
}

/// Each listener has a task on every core. All of them stop when one has shut the socket down.
#[test]
fn node_stops_without_warnings_about_its_listeners() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    assert_eq!(cluster.get("hello", "iad-1", "/").field("region"), "iad", "the app has a listener");
    cluster.skein(&["node", "restart", "iad-1"]).expect_success();
    let log = fs::read_to_string(cluster.data_dir("iad-1").join("node.log")).unwrap();
    for warning in ["could not be accepted", "connections that were just accepted may be reset"] {
        assert!(!log.contains(warning), "{log}");
    }
}

/// A stalled disk blocks the writes to a log file in the same way.
#[test]
fn node_serves_while_nothing_reads_its_log() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let log = cluster.data_dir("iad-1").join("node.log");
    cluster.kill("iad-1");
    fs::remove_file(&log).unwrap();
    nix::unistd::mkfifo(&log, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut pipe =
        fs::File::options().read(true).write(true).custom_flags(nix::libc::O_NONBLOCK).open(&log).unwrap();
    while pipe.write(b"\n").is_ok() {}

    cluster.skein(&["node", "restart", "iad-1"]).expect_success();

    cluster.wait_for_app("hello", "iad-1");
    let mut lines = String::new();
    eventually("the lines have waited", TIMEOUT, || {
        let read = pipe.read_to_string(&mut lines);
        if lines.contains("node starts") { Ok(()) } else { Err(read) }
    });
}

#[test]
fn copied_data_directory_is_refused_while_the_node_runs() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let output = run(&mut copy_of_lhr(&cluster), TIMEOUT).refused();
    assert!(output.contains("lhr-1 runs already"), "{output}");
    assert_eq!(cluster.get("hello", "lhr-1", "/").field("region"), "lhr");
}

/// The node was suspended while the copy started, so the copy did not notice it.
#[test]
fn resumed_node_exits_if_a_copy_of_it_has_joined_meanwhile() {
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt"]);
    let original = cluster.pid("lhr-1");
    let log = cluster.data_dir("lhr-1").join("node.log");
    let api_of_lhr = || {
        let nodes = cluster.skein_json(&["node", "list", "--json"]);
        let lhr = nodes.as_array().unwrap().iter().find(|node| node["name"] == "lhr-1").unwrap();
        json_string(&lhr["api"])
    };
    let before = api_of_lhr();
    signal(original, "STOP");
    let mut command = copy_of_lhr(&cluster);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let copy = ChildGuard::start(&mut command);
    eventually("the others know the copy", TIMEOUT, || {
        let now = api_of_lhr();
        if now != before { Ok(()) } else { Err(now) }
    });
    signal(original, "CONT");
    let log_text = || fs::read_to_string(&log).unwrap();
    eventually("the original ends", TIMEOUT, || if alive(original) { Err(log_text()) } else { Ok(()) });
    let log_text = log_text();
    assert!(log_text.contains("another process runs with the identity of node lhr-1"), "{log_text}");
    assert!(alive(copy.pid()), "the copy keeps running");
}

/// Returns the command that starts a second node from a copy of lhr-1's data directory.
fn copy_of_lhr(cluster: &Cluster) -> Command {
    let copy = cluster.environment.path().join("copy");
    fs::create_dir(&copy).unwrap();
    let original = cluster.environment.path().join("state").join(cluster.name()).join("nodes/lhr-1");
    for file in fs::read_dir(&original).unwrap() {
        let file = file.unwrap();
        if file.file_type().unwrap().is_file() {
            fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
    }
    let config = copy.join("node.toml");
    let text = fs::read_to_string(&config).unwrap();
    let text = text.replace(original.to_str().unwrap(), copy.to_str().unwrap());
    fs::write(&config, text.replace("exit_with_stdin = true", "")).unwrap();
    let mut second = cluster.environment.command();
    second.args(["node", "run", "--config"]).arg(&config);
    second
}

#[test]
fn clusters_run_side_by_side_and_need_distinct_names() {
    let one = Cluster::up(&["--regions", "iad"]);
    let refused = one.environment.up(Path::new("/"), &["--regions", "lhr"], &[]).refused();
    assert!(refused.contains(one.name()), "{refused}");
    assert_eq!(one.get("hello", "iad-1", "/").field("region"), "iad", "the first cluster keeps running");

    let two = Cluster::up(&["--regions", "iad"]);
    assert_ne!(one.up_output["api"]["url"], two.up_output["api"]["url"]);
    assert_ne!(
        one.get("hello", "iad-1", "/").field("machine"),
        two.get("hello", "iad-1", "/").field("machine")
    );
}

#[test]
fn up_reports_addresses_and_runs_nodes_and_machines_as_processes() {
    let cluster = Cluster::up(&["--regions", "iad:2"]);
    let json = &cluster.up_output;
    assert_eq!(json["name"], cluster.name());
    let dashboard = format!(
        "{}/dashboard/#token={}",
        json_string(&json["api"]["url"]),
        json_string(&json["api"]["token"])
    );
    assert_eq!(json["dashboard"], dashboard);
    let authority = std::fs::read_to_string(json_string(&json["ca"])).unwrap();
    assert_eq!(cluster.skein(&["certs", "ca"]).expect_success().trim(), authority.trim());
    for key in ["grpc", "http"] {
        assert!(json_string(&json["otlp"][key]).starts_with("http://127.0.0.1:"), "{json}");
    }
    let mut pids: Vec<u32> = cluster.node_names().iter().map(|node| cluster.pid(node)).collect();
    for node in cluster.node_names() {
        assert_eq!(parent(cluster.pid(&node)), Some(cluster.launcher_pid()));
        assert!(cluster.metrics_page(&node).contains("fly_"), "no token is needed on loopback");
        assert!(cluster.data_dir(&node).is_dir());
    }
    for machine in cluster.machines("hello") {
        assert_eq!(machine["state"], "started");
        assert_eq!(machine["config"]["image"], "skein/hello");
        pids.extend(pids_with_env("FLY_MACHINE_ID", &json_string(&machine["id"])));
    }
    pids.sort_unstable();
    pids.dedup();
    assert!(pids.len() >= 4, "two nodes and two Machines are four processes or more: {pids:?}");
}
