//! Runs `skein chaos` on a copy of a project.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::install;
use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::process::run;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(40 * 60);

/// A copy of an example, with its packages.
pub(crate) struct Example {
    environment: TestEnvironment,
    pub(crate) scenario: String,
}

impl Example {
    pub(crate) fn new(name: &str, scenario: &str) -> Self {
        Self::in_directory(&format!("examples/{name}"), scenario)
    }

    /// `directory` is relative to the repository.
    pub(crate) fn in_directory(directory: &str, scenario: &str) -> Self {
        let environment = TestEnvironment::new();
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
        let copy = environment.path().join("example");
        run(Command::new("cp").arg("-r").args([&source, &copy]), TIMEOUT).expect_success();
        if let Ok(packages) = fs::read_to_string(copy.join("web/requirements.txt")) {
            install::python_packages(&Vec::from_iter(packages.lines()), &copy.join("web/.venv")).unwrap();
        }
        Self { environment, scenario: fs::read_to_string(copy.join(scenario)).unwrap() }
    }

    /// The path of a file in the copy.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.environment.path().join("example").join(name)
    }

    /// `skein chaos` with JSON output, for a scenario `test.toml` that has this text.
    pub(crate) fn command(&self, args: &str, scenario: &str) -> Command {
        let file = self.path("test.toml");
        fs::write(&file, scenario).unwrap();
        let mut command = self.environment.command();
        command.arg("chaos").args(args.split(' ')).arg(file).arg("--json");
        command
    }

    /// Runs that command, and returns its JSON.
    pub(crate) fn chaos(&self, args: &str, scenario: &str, exit_code: i32) -> Value {
        let result = run(&mut self.command(args, scenario), TIMEOUT);
        let json: Value = serde_json::from_str(&result.stdout).expect(&result.stderr);
        let verdicts = json.get("record").unwrap_or(&json["runs"][0]).get("verdicts").unwrap_or_default();
        assert_eq!(result.status.code(), Some(exit_code), "{}\n{verdicts:#}", result.stderr);
        json
    }

    /// Checks that a run breaks exactly the expectations with these words.
    pub(crate) fn row(&self, title: &str, scenario: &str, expected: &[&str]) {
        let json = self.chaos("run --seed 1", scenario, i32::from(!expected.is_empty()));
        let findings = json["runs"][0]["verdicts"]["survived"].as_array().unwrap();
        let line = |finding: &Value| {
            format!("{}: {}", json_string(&finding["expected"]), json_string(&finding["observed"]))
        };
        let broken: Vec<String> =
            findings.iter().filter(|finding| finding["held"] == false).map(line).collect();
        eprintln!("{title} ({}): broken: {broken:?}", json_string(&findings[0]["observed"]));
        assert!(
            broken.len() == expected.len()
                && broken.iter().zip(expected).all(|(line, words)| line.contains(words))
        );
    }

    pub(crate) fn switched_on(&self) -> String {
        self.scenario.replace("\"false\"", "\"true\"")
    }
}

/// Prints the rows of the plan of a search, and returns them.
pub(crate) fn print_plan<'j>(title: &str, json: &'j Value) -> &'j [Value] {
    let plan = json["plan"].as_array().unwrap();
    for row in plan {
        let reason = row["reason"].as_str().unwrap_or_default();
        eprintln!("{title}: {}: {} {reason}", json_string(&row["fault"]), json_string(&row["status"]));
    }
    plan
}
