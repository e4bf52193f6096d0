//! Generates an app from a directory of `tests/real_apps`, and runs scenarios with it.
//!
//! Such a directory has `generate.sh`, `fly.toml` and `scenario.toml`. The packages of its `requirements.txt` or
//! `package-lock.json` appear in the app as `packages`.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::install::{node_project, python_packages};
use crate::support::cluster::TestEnvironment;
use crate::support::process::{CommandResult, run};
use crate::support::run_with_load;

const TIMEOUT: Duration = Duration::from_secs(10 * 60);

pub(crate) struct Project {
    pub(crate) name: &'static str,
    /// The text of `scenario.toml`.
    pub(crate) scenario: String,
    environment: TestEnvironment,
}

impl Project {
    pub(crate) fn generate(name: &'static str) -> Self {
        run_with_load();
        let environment = TestEnvironment::new();
        let directory = environment.path().join(name);
        let source = format!("tests/real_apps/{name}");

        let mut copy = Command::new("cp");
        copy.current_dir(env!("CARGO_MANIFEST_DIR")).arg("-r");
        copy.args([&source, "tests/real_apps/django.sh", "examples/orders/db"]).arg(environment.path());
        run(&mut copy, TIMEOUT).expect_success();

        for pins_file in ["requirements.txt", "package-lock.json"] {
            if !directory.join(pins_file).exists() {
                continue;
            }
            let pins = fs::read_to_string(directory.join(pins_file)).unwrap();
            let packages = install_once(name, &pins, |to| match pins_file {
                "requirements.txt" => drop(python_packages(&Vec::from_iter(pins.lines()), to).unwrap()),
                _ => node_project(&source, to).unwrap(),
            });
            symlink(packages, directory.join("packages")).unwrap();
        }

        run(Command::new("sh").arg("generate.sh").current_dir(&directory), TIMEOUT).expect_success();
        let scenario = fs::read_to_string(directory.join("scenario.toml")).unwrap();
        Self { name, scenario, environment }
    }

    /// Runs `skein chaos run --json` with a scenario that has this text.
    pub(crate) fn run(&self, scenario: &str) -> CommandResult {
        let file = self.environment.path().join(self.name).join("test.toml");
        fs::write(&file, scenario).unwrap();
        run(self.environment.command().args(["chaos", "run", "--json"]).arg(file), TIMEOUT)
    }
}

/// Returns a directory below `target` that `install` has filled, now or in an earlier test with the same `pins`.
fn install_once(name: &str, pins: &str, install: impl FnOnce(&Path)) -> PathBuf {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("real_apps");
    fs::create_dir_all(&cache).unwrap();
    let lock = File::create(cache.join(format!("{name}.lock"))).unwrap();
    lock.lock().unwrap();

    // A virtual environment works only at the path where it was made.
    let directory = cache.join(name);
    let description = format!("{}\n{pins}", directory.display());
    let marker = directory.join("installed");
    if fs::read_to_string(&marker).is_ok_and(|installed| installed == description) {
        return directory;
    }

    if directory.exists() {
        fs::remove_dir_all(&directory).unwrap();
    }
    install(&directory);
    fs::write(marker, description).unwrap();
    directory
}
