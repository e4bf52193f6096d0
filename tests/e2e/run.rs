//! `skein run`: its exit codes, and what it leaves behind.

use std::fs;
use std::process::{Command, Stdio};

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment};
use crate::support::process::{ChildGuard, alive, run, signal};
use crate::support::{TIMEOUT, eventually};

fn skein_run(environment: &TestEnvironment, options: &[&str], script: &str) -> Command {
    let mut command = environment.command();
    command.current_dir(environment.path()).args(["run", "--regions", "iad", "--isolation", "portable"]);
    command.args(["--acme-resolver", "127.0.0.1:9"]).args(options).args(["--", "sh", "-c", script]);
    command
}

fn names_in(directory: &std::path::Path, prefix: &str) -> Vec<String> {
    let names =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with(prefix)).collect()
}

#[test]
fn exit_code_is_that_of_the_command_and_only_a_failure_leaves_a_snapshot() {
    let environment = TestEnvironment::new();
    let code = |options: &[&str], script| {
        run(&mut skein_run(&environment, options, script), COMMAND_TIMEOUT).status.code()
    };
    let snapshots = || names_in(environment.path(), "skein-run-").len();
    assert_eq!((code(&[], r#"test "$SKEIN_URL" = "${SKEIN_URL_HELLO:?}""#), snapshots()), (Some(0), 0));
    assert_eq!((code(&[], "exit 7"), snapshots()), (Some(7), 1));
    fs::write(environment.path().join("fly.toml"), "app = \"shop\"\n[processes]\napp = \"false\"").unwrap();
    assert_eq!((code(&["-c", "fly.toml"], "true"), snapshots()), (Some(125), 2));
    assert_eq!(names_in(&environment.path().join("state"), "run-"), [""; 0]);
}

#[test]
fn two_runs_at_once_leave_nothing_after_ctrl_c_and_after_kill_9() {
    let environment = TestEnvironment::new();
    let state = environment.path().join("state");
    let runs = ["INT", "KILL"].map(|name| {
        let script = format!("setsid sleep 1000 & echo $! $$ $(cat {}/$SKEIN_RUN/lock) > new{name}; mv new{name} {name}; exec sleep 1000", state.display());
        (name, ChildGuard::start(skein_run(&environment, &[], &script).stdin(Stdio::null()).stderr(Stdio::null())))
    });
    let read =
        |name| eventually("the command runs", TIMEOUT, || fs::read_to_string(environment.path().join(name)));
    let pids: Vec<u32> =
        [read("INT"), read("KILL")].concat().split_whitespace().map(|pid| pid.parse().unwrap()).collect();
    assert_eq!((pids.len(), names_in(&state, "run-").len()), (6, 2));

    let codes = runs.map(|(name, mut process)| {
        signal(process.pid(), name);
        process.0.wait().unwrap().code()
    });

    assert_eq!(codes, [Some(130), None]);
    eventually("nothing is left", TIMEOUT, || {
        let left = (pids.iter().filter(|pid| alive(**pid)).count(), names_in(&state, "run-"));
        if left == (0, Vec::new()) { Ok(()) } else { Err(left) }
    });
}
