//! Installs programs from registries into directories of the test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::allow_all_users;
use crate::support::process::{program, run};

const INSTALL_TIMEOUT: Duration = Duration::from_secs(180);

/// Copies a Node.js project of this repository to `to` and installs the packages in its lock file.
pub(crate) fn node_project(from: &str, to: &Path) -> Result<(), String> {
    let npm = program("npm").ok_or("npm is not installed")?;
    program("node").ok_or("node is not installed")?;
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join(from);
    fs::create_dir_all(to).unwrap();
    allow_all_users(to);
    for entry in fs::read_dir(&from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
    let result =
        run(Command::new(npm).args(["ci", "--no-audit", "--no-fund"]).current_dir(to), INSTALL_TIMEOUT);
    if result.status.success() { Ok(()) } else { Err(format!("npm ci: {}", result.stderr)) }
}

/// Copies the notebook of `examples/express` into the directory of a test and installs its packages. Its Machines share
/// another directory of the test. Returns the directory of the app.
pub(crate) fn notebook(environment: &Path) -> Result<PathBuf, String> {
    let directory = environment.join("express");
    node_project("examples/express", &directory)?;
    let data = environment.join("litefs");
    fs::create_dir(&data).unwrap();
    allow_all_users(&data);
    let config = fs::read_to_string(directory.join("fly.toml")).unwrap();
    let own_config = config.replace("/tmp/skein-notebook", data.to_str().unwrap());
    assert_ne!(own_config, config, "fly.toml names the directory that all Machines share");
    fs::write(directory.join("fly.toml"), own_config).unwrap();
    Ok(directory)
}

/// Installs packages from PyPI in a new virtual environment and returns the path of its Python.
pub(crate) fn python_packages(packages: &[&str], to: &Path) -> Result<PathBuf, String> {
    // Machines run as the user `nobody`, who may be unable to read a Python in a home directory.
    let system = Some(PathBuf::from("/usr/bin/python3")).filter(|python| python.exists());
    let python = system.or_else(|| program("python3")).ok_or("python3 is not installed")?;
    let result = run(Command::new(python).args(["-m", "venv"]).arg(to), INSTALL_TIMEOUT);
    if !result.status.success() {
        return Err(format!("python3 -m venv: {}{}", result.stdout, result.stderr));
    }
    let mut install = Command::new(to.join("bin/pip"));
    let result =
        run(install.args(["install", "--quiet", "--only-binary", ":all:"]).args(packages), INSTALL_TIMEOUT);
    if !result.status.success() {
        return Err(format!("pip install {packages:?}: {}", result.stderr));
    }
    Ok(to.join("bin/python"))
}

/// Copies a program of `tests/acceptance/python` to a directory where Machines can read it.
pub(crate) fn python_program(name: &str, to: &Path) -> PathBuf {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/acceptance/python").join(name);
    let copy = to.join(name);
    fs::copy(program, &copy).unwrap();
    allow_all_users(&copy);
    copy
}

/// Installs a package from PyPI in a new virtual environment and returns the directory of its module.
pub(crate) fn python_package(package: &str, module: &str, to: &Path) -> Result<PathBuf, String> {
    python_packages(&[package], to)?;
    let versions = fs::read_dir(to.join("lib")).unwrap();
    let found = versions.map(|entry| entry.unwrap().path().join("site-packages").join(module));
    found
        .into_iter()
        .find(|directory| directory.is_dir())
        .ok_or(format!("{package} brought no module {module}"))
}
