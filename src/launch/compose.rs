//! Finds the Compose files of a project, and lets Compose read them.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use skein_launch::{Compose, Entry, Project};
use tokio::process::Command;

use super::directory::Directory;
use crate::out;

/// The names of the file, in Compose's order of preference.
const FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const PROGRAMS: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
/// Compose usually needs less than a second.
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// Reads the named files, or else the usual ones. `None` if the project has no Compose file.
pub(super) async fn read(directory: &Directory, named: Vec<PathBuf>) -> anyhow::Result<Option<Compose>> {
    let files = if named.is_empty() { usual_files(directory)? } else { named };
    let Some(first) = files.first() else { return Ok(None) };
    skein_launch::check_yaml(directory, &files)?;
    let program = find_program(directory.root()).await?.with_context(|| {
        format!(
            "Compose has to read {}, and neither `docker compose` nor `docker-compose` of version 2 or newer is \
             installed. Install Docker's Compose plugin, or the package docker-compose of conda-forge; it needs no \
             Docker engine",
            first.display()
        )
    })?;

    let config = async |options: &[&str], refusal: &str| {
        let files = files.iter().flat_map(|file| [OsStr::new("--file"), file.as_os_str()]);
        let words = ["config", "--format", "json"].iter().chain(options).map(OsStr::new);
        let output = run(program, directory.root(), files.chain(words)).await?;
        let output = output.with_context(|| format!("{} has disappeared", program[0]))?;
        let messages = String::from_utf8_lossy(&output.stderr).trim_end().to_owned();
        ensure!(output.status.success(), "{refusal}:\n{messages}");
        anyhow::Ok((String::from_utf8(output.stdout).context("read the output of Compose")?, messages))
    };

    let refusal = format!("Compose refuses {}, so nothing is written", first.display());
    let (resolved, warnings) = config(&[], &refusal).await?;

    // The second run shows which values come from variables. Its warnings are among those of the first.
    let refusal = format!(
        "Compose can't show which values of {} come from variables, so nothing is written. Give the key below a \
         value without a variable",
        first.display()
    );
    let (written, _) = config(&["--no-interpolate"], &refusal).await?;

    if !warnings.is_empty() {
        out::note(&warnings);
    }
    Ok(Some(Compose::parse(&resolved, &written)?))
}

fn usual_files(directory: &Directory) -> anyhow::Result<Vec<PathBuf>> {
    let find = |names: [&str; 4]| {
        names.into_iter().map(PathBuf::from).find(|name| directory.entry(name) != Entry::Missing)
    };
    let Some(first) = find(FILES) else { return Ok(Vec::new()) };

    // A directory of this name is a virtual environment of Python.
    let has_env_file = matches!(directory.entry(".env".as_ref()), Entry::File { .. });
    let variables = if has_env_file { directory.text(".env".as_ref()).context("read .env")? } else { None };
    let sets_files = |line: &str| line.trim_start_matches("export ").starts_with("COMPOSE_FILE=");
    if variables.is_some_and(|text| text.lines().any(sets_files))
        || std::env::var_os("COMPOSE_FILE").is_some()
    {
        out::note("warning: COMPOSE_FILE has no effect here; name its files with --file");
    }
    Ok([first].into_iter().chain(find(OVERRIDES)).collect())
}

async fn find_program(directory: &Path) -> anyhow::Result<Option<&'static [&'static str]>> {
    for program in PROGRAMS {
        let output = run(program, directory, ["version", "--short"].map(OsStr::new)).await?;
        // Version 1 can't print JSON.
        if output.is_some_and(|output| output.status.success() && !output.stdout.starts_with(b"1.")) {
            return Ok(Some(program));
        }
    }
    Ok(None)
}

/// `None` if the program is not installed.
async fn run<'a>(
    program: &[&str],
    directory: &Path,
    args: impl IntoIterator<Item = &'a OsStr>,
) -> anyhow::Result<Option<Output>> {
    let mut command = Command::new(program[0]);
    command.args(&program[1..]).args(args).current_dir(directory).env("PWD", directory);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let name = program.join(" ");
    match tokio::time::timeout(TIME_LIMIT, command.output()).await {
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
        Ok(output) => output.map(Some).with_context(|| format!("run `{name}`")),
        Err(_) => bail!("`{name}` has not ended within {} s", TIME_LIMIT.as_secs()),
    }
}
