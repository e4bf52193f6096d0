//! Runs `skein chaos explore`, and reads its result.

use std::fs;
use std::process::Command;

use serde_json::Value;

use super::cluster::{COMMAND_TIMEOUT, TestEnvironment, json_string};
use super::process::run;

/// The command for a scenario with this text, in the directory `app` of the environment.
pub(crate) fn explore(environment: &TestEnvironment, scenario: &str, options: &str) -> Command {
    let directory = environment.path().join("app");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("test.toml"), scenario).unwrap();

    let mut command = environment.command();
    command.current_dir(directory).args(["chaos", "explore", "test.toml"]).args(options.split(' '));
    command
}

/// Runs the search, and returns its JSON.
pub(crate) fn searched(command: &mut Command, exit_code: i32) -> Value {
    let result = run(command.arg("--json"), COMMAND_TIMEOUT * 3);
    assert_eq!(result.status.code(), Some(exit_code), "{}", result.stderr);
    serde_json::from_str(&result.stdout).unwrap()
}

/// The rows of the plan, as `fault: status`.
pub(crate) fn rows(search: &Value) -> Vec<String> {
    let row = |row: &Value| format!("{}: {}", json_string(&row["fault"]), json_string(&row["status"]));
    search["plan"].as_array().unwrap().iter().map(row).collect()
}

/// The names of the clusters that have a directory.
pub(crate) fn clusters(environment: &TestEnvironment) -> Vec<String> {
    let entries = fs::read_dir(environment.path().join("state")).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}
