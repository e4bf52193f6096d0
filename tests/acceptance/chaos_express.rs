//! `skein chaos run` with the Express example as the tested app. It survives a scenario, and fails it with a bug.
//! `chaos/README.md` shows the same.

use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use crate::browser::Browser;
use crate::install::notebook;
use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment};
use crate::support::process::{CommandResult, run};
use crate::support::{env, run_with_load, skipped};

/// A copy of the example with its packages, whose Machines share a directory of this test.
struct Express {
    environment: TestEnvironment,
    directory: PathBuf,
}

impl Express {
    /// # Errors
    /// The reason why the packages can't be installed.
    fn install() -> Result<Self, String> {
        run_with_load();
        let environment = TestEnvironment::new();
        let directory = notebook(environment.path())?;
        Ok(Self { environment, directory })
    }

    /// Lets replicas confirm notes while the primary is unreachable.
    fn plant_bug(&self) {
        let mut patch = Command::new("git");
        patch.args(["apply", "notes-anywhere.patch"]).current_dir(&self.directory);
        run(&mut patch, COMMAND_TIMEOUT).expect_success();
    }

    /// The bug shows only after the link has been given up, some 4 s into the partition. On a busy host, the app may
    /// stall for the rest of the example's 8 s.
    fn lengthen_partition(&self) {
        self.change_scenario("for = \"8s\"", "for = \"20s\"");
        self.change_scenario("duration = \"13s\"", "duration = \"25s\"");
    }

    fn change_scenario(&self, old: &str, new: &str) {
        let path = self.directory.join("virginia-away.toml");
        let scenario = std::fs::read_to_string(&path).unwrap();
        assert!(scenario.contains(old), "{scenario}");
        std::fs::write(path, scenario.replace(old, new)).unwrap();
    }

    fn run_scenario(&self, args: &[&str]) -> CommandResult {
        let mut skein = self.environment.command();
        skein.current_dir(&self.directory).args([
            "chaos",
            "run",
            "virginia-away.toml",
            "--config",
            "fly.toml",
        ]);
        run(skein.args(args).args(["--", "node", "server.js"]), COMMAND_TIMEOUT)
    }
}

#[test]
fn app_that_replays_writes_survives_the_absence_of_its_primary_region() {
    let express = match Express::install() {
        Ok(express) => express,
        Err(reason) => return skipped("Express in a scenario", &reason),
    };
    let result = express.run_scenario(&[]);
    assert_eq!(result.status.code(), Some(0), "{result:#?}");
    assert!(result.stdout.contains("✓ no write is executed twice: 0 of "), "{result:#?}");
}

#[test]
fn write_that_a_replica_confirmed_fails_the_scenario_with_its_story() {
    let express = match Express::install() {
        Ok(express) => express,
        Err(reason) => return skipped("Express with a bug in a scenario", &reason),
    };
    express.plant_bug();
    express.lengthen_partition();
    let result = express.run_scenario(&[]);
    assert_eq!(result.status.code(), Some(1), "{result:#?}");
    let lines: Vec<&str> = result.stdout.lines().collect();
    let failed: Vec<&&str> = lines.iter().filter(|line| line.starts_with("  ✗ ")).collect();
    assert!(
        failed.len() == 1 && failed[0].contains("an acknowledged write is never lost"),
        "only the lost writes are reported: {failed:#?}"
    );
    // The story of a lost write names the replica that answered.
    let story = result.stdout.split_once("POST /notes for the app notebook").map(|(_, story)| story);
    let story = story.unwrap_or_else(|| panic!("{result:#?}"));
    assert!(story.contains("lhr") && story.contains("answered 200"), "{story}");
}

/// `just screenshots` has this test write the picture of `chaos/README.md`. Look at it before you commit it.
#[test]
fn picture_of_a_report_can_be_taken() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("picture of a report", &reason),
    };
    let express = match Express::install() {
        Ok(express) => express,
        Err(reason) => return skipped("picture of a report", &reason),
    };
    express.plant_bug();
    let pictures = env("SKEIN_PICTURES").map(PathBuf::from);
    if pictures.is_none() {
        express.lengthen_partition();
    }
    let report = express.environment.path().join("report.html");
    let result = express.run_scenario(&["--report", report.to_str().unwrap()]);
    assert_eq!(result.status.code(), Some(1), "{result:#?}");
    browser.open(&format!("file://{}", report.display()));
    for (width, scheme) in [(400, "dark"), (1_000, "light")] {
        browser.resize(width, 1_025);
        browser.prefer_color_scheme(scheme);
        let overflow = browser.run("return document.documentElement.scrollWidth - innerWidth");
        assert_eq!(overflow, json!(0), "the page fits a window of {width} pixels");
    }
    browser.wait_for("li.broken", "an acknowledged write is never lost");
    let directory = pictures.unwrap_or_else(|| express.environment.path().to_owned());
    browser.take_picture(&directory.join("chaos-report.webp"));
}
