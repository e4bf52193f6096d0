//! Tests of interrupted deploys, apps that flood the log, and oversized secrets: running Machines are not
//! affected.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::support::cluster::json_string;
use crate::support::process::{ChildGuard, run, signal};
use crate::support::{Cluster, TIMEOUT, eventually};

fn write_config(directory: &Path, release: &str) -> String {
    let file = directory.join("fly.toml");
    let toml = format!(
        "app = \"hello\"\n[deploy]\nrelease_command = {release:?}\nrelease_command_timeout = \"2s\"\n\
         [http_service]\ninternal_port = 8080\n"
    );
    fs::write(&file, toml).unwrap();
    file.to_str().unwrap().to_owned()
}

#[test]
fn hanging_or_interrupted_release_command_changes_nothing() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let versions = || -> Vec<Value> {
        cluster.machines("hello").iter().map(|machine| machine["instance_id"].clone()).collect()
    };
    let before = versions();
    // The list can show the release command's Machine for a moment after it was destroyed.
    let expect_old_versions = || {
        eventually("only the old Machine is listed", TIMEOUT, || {
            let listed = versions();
            if listed == before { Ok(()) } else { Err(listed) }
        });
    };
    let file = write_config(cluster.environment.path(), "sleep 1000");
    let deploy = ["deploy", "-c", &file, "--", "sleep", "1000"];
    let output = cluster.skein(&deploy).refused();
    assert!(output.contains("ended after 2 s") && output.contains("release_command_timeout"), "{output}");
    expect_old_versions();

    let mut skein = cluster.environment.command();
    skein.args(["--cluster", cluster.name()]).args(deploy).stdout(Stdio::null()).stderr(Stdio::null());
    let interrupted = ChildGuard::start(&mut skein);
    let release_machine = eventually("the release command runs", TIMEOUT, || {
        let machines = cluster.machines("hello");
        let created = machines.iter().find(|machine| !before.contains(&machine["instance_id"]));
        created.map(|machine| json_string(&machine["id"])).ok_or(machines)
    });
    signal(interrupted.pid(), "INT");
    cluster.get("hello", "iad-1", "/");

    write_config(cluster.environment.path(), "sh -c 'echo no; exit 1'");
    let output = cluster.skein(&deploy).refused();
    assert!(output.contains("  no\n"), "{output}");
    let first = cluster.api("GET", &format!("/v1/apps/hello/machines/{release_machine}")).expect_success();
    assert!(first.field("state").starts_with("destroy"), "only one release command runs at a time");
    expect_old_versions();
    cluster.get("hello", "iad-1", "/");
}

#[test]
fn flood_of_log_lines_is_bounded_on_disk_and_in_the_answer() {
    // A debug build needs a whole core for a million lines, each of which is exported or counted.
    crate::support::run_alone();
    let cluster = Cluster::up(&["--regions", "iad"]);
    let script = r"yes 0123456789012345678901234567890123456789 | head -c 40000000; printf '\377\000 odd\r\nlast\n'; exec sleep 1000";
    let body = json!({"config": {"init": {"exec": ["sh", "-c", script]}}}).to_string();
    let machine = cluster.api("POST", "/v1/apps/hello/machines").body(body).expect_success().json();
    let logs = ["logs", "--no-events", "-a", "hello", "-m", &json_string(&machine["id"])];
    let log =
        eventually("the whole log is read", TIMEOUT * 3, || match cluster.skein(&logs).expect_success() {
            log if log.trim_end().ends_with(" last") => Ok(log),
            log => Err(log.lines().last().map(ToOwned::to_owned)),
        });
    let lines: Vec<&str> = log.lines().collect();
    assert_eq!(lines.len(), 1_000);
    assert!(lines[998].ends_with("\u{fffd}\u{fffd} odd"), "{:?}", lines[998]);
    cluster.get("hello", "iad-1", "/");
    let directory = cluster.data_dir("iad-1");
    let size = run(std::process::Command::new("du").arg("-sk").arg(directory.parent().unwrap()), TIMEOUT)
        .expect_success();
    let kilobytes: u64 = size.split_whitespace().next().unwrap().parse().unwrap();
    assert!(kilobytes < 20_000, "40 MB of lines are {kilobytes} kB on disk");
}

#[test]
fn secret_may_have_several_lines_and_64_kib() {
    let cluster = Cluster::up(&["--regions", "iad"]);
    let set =
        |value: &str| cluster.skein(&["secrets", "set", "-a", "hello", "--stage", &format!("KEY={value}")]);
    set("-----BEGIN-----\nabc\n-----END-----\n").expect_success();
    let output = set(&"x".repeat(100_000)).refused();
    assert!(output.contains("100000 bytes") && output.contains("volume"), "{output}");
}
