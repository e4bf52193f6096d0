//! `skein config`: validates and shows a `fly.toml`. It needs no cluster.

mod kind;

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use fly_toml::{AppConfig, Diagnostic, Format, Loaded, MAX_BYTES, Severity, render};
use serde::Serialize;
use skein_app_config as config;
use skein_model::ProcessGroup;

pub(crate) use self::kind::FileKind;
use super::ctx::Ctx;
use super::out;

/// The option that names a configuration file.
#[derive(Debug, Args)]
pub(crate) struct FileArg {
    /// The configuration
    #[arg(short, long, default_value = "fly.toml")]
    config: PathBuf,
}

/// The subcommands of `skein config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Reports the errors in a configuration
    Validate {
        #[command(flatten)]
        file: FileArg,
        /// Also fails for warnings, such as about unknown keys
        #[arg(short, long)]
        strict: bool,
    },
    /// Shows the variables of an app's current release, and the names of its secrets
    Env {
        #[command(flatten)]
        app: crate::app_arg::AppArg,
    },
    /// Shows the settings that a configuration results in
    Show {
        #[command(flatten)]
        file: FileArg,
        /// The configuration of this process group's Machines instead, as JSON
        #[arg(long, value_name = "GROUP")]
        machine: Option<ProcessGroup>,
        /// As TOML, the default without --json
        #[arg(long, conflicts_with_all = ["machine", "json"])]
        toml: bool,
    },
}

#[derive(Debug, Serialize)]
struct Verdict<'a> {
    valid: bool,
    app: Option<&'a str>,
    diagnostics: &'a [Diagnostic],
}

pub(crate) fn run(command: ConfigCommand, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    match command {
        ConfigCommand::Validate { file: FileArg { config }, strict } => {
            let loaded = load(&config)?;
            let has_warning = loaded.diagnostics.iter().any(|found| found.severity == Severity::Warning);
            let valid = loaded.is_valid() && !(strict && has_warning);
            if ctx.json {
                let Loaded { app, diagnostics, .. } = &loaded;
                out::json(&Verdict { valid, app: app.as_deref(), diagnostics })?;
            }
            if !valid {
                return Ok(ExitCode::FAILURE);
            }
            out::note(&format!("{} is valid", config.display()));
            Ok(ExitCode::SUCCESS)
        }
        ConfigCommand::Env { .. } => bail!("invariant: this verb is run elsewhere"),
        ConfigCommand::Show { file: FileArg { config }, machine, toml: _ } => {
            let app = valid(&config)?;
            match machine {
                Some(group) => match config::machine_config(&app, group.as_str()) {
                    Some(machine) => out::json(&machine)?,
                    None => {
                        bail!("there is no process group {group}; the groups are {}", app.groups().join(", "))
                    }
                },
                None if ctx.json => out::json(&app)?,
                None => out::data(toml::to_string(&app).context("write it as TOML")?.trim_end())?,
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Reads a file and prints its diagnostics to stderr.
fn load(path: &Path) -> anyhow::Result<Loaded> {
    let loaded = read(path)?;
    print_diagnostics(path, &loaded);
    Ok(loaded.0)
}

/// Prints the diagnostics of a file to stderr.
fn print_diagnostics(path: &Path, (loaded, text): &(Loaded, String)) {
    if !loaded.diagnostics.is_empty() {
        let output = render(&path.display().to_string(), text, &loaded.diagnostics);
        out::note(output.trim_end());
    }
}

/// Reads a file. Returns the parsed configuration and the text.
fn read(path: &Path) -> anyhow::Result<(Loaded, String)> {
    FileKind::require_app(path)?;
    let context = || format!("read {}; -c names another file", path.display());
    let mut bytes = Vec::new();
    // Reads one byte more than the limit, which is enough to detect a file that is too long.
    let limit = MAX_BYTES as u64 + 1;
    File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)).with_context(context)?;
    Ok((config::load(&bytes, Format::of(path)), String::from_utf8_lossy(&bytes).into_owned()))
}

/// Reads a file that must be valid. Instead of one note per key without effect, returns a single line that lists these
/// keys.
///
/// # Errors
/// When the file can't be read or is not valid. Its diagnostics have then been printed to stderr.
pub(crate) fn load_valid_with_notes(path: &Path) -> anyhow::Result<(AppConfig, Option<String>)> {
    let mut loaded = read(path)?;
    let (notes, others) = loaded.0.diagnostics.drain(..).partition(|found| found.severity == Severity::Note);
    loaded.0.diagnostics = others;
    let mut notes: Vec<Diagnostic> = notes;
    notes.retain(|note| !note.message.contains(skein_app_config::SIZE_NOTE));
    print_diagnostics(path, &loaded);
    let keys: Vec<&str> =
        notes.iter().map(|note| note.key_path.as_str()).filter(|key| !key.is_empty()).collect();
    let line = (!keys.is_empty()).then(|| {
        let file = path.display();
        format!(
            "{file}: without effect here: {} (`skein config validate -c {file}` explains why)",
            keys.join(", ")
        )
    });
    Ok((required(path, loaded.0)?, line))
}

/// Reads a file that must be valid. Prints diagnostics only if it is not.
///
/// # Errors
/// When the file can't be read or is not valid. Its diagnostics have then been printed to stderr.
pub(crate) fn load_valid(path: &Path) -> anyhow::Result<AppConfig> {
    let loaded = read(path)?;
    if !loaded.0.is_valid() {
        print_diagnostics(path, &loaded);
    }
    required(path, loaded.0)
}

/// Reads a file that must be valid. Always prints its diagnostics to stderr.
///
/// # Errors
/// When the file can't be read or is not valid. Its diagnostics have then been printed to stderr.
pub(crate) fn valid(path: &Path) -> anyhow::Result<AppConfig> {
    required(path, load(path)?)
}

fn required(path: &Path, loaded: Loaded) -> anyhow::Result<AppConfig> {
    let errors = loaded.diagnostics_of(Severity::Error).count();
    loaded.config.with_context(|| format!("{} has {errors} error(s), see above", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        (dir, path)
    }

    #[test]
    fn format_follows_from_the_file_name_and_all_formats_are_equivalent() {
        let (_a, toml) = file("fly.toml", "app = \"web\"\n[http_service]\ninternal_port = 8080\n");
        let (_b, json) = file("fly.json", r#"{"app": "web", "http_service": {"internal_port": 8080}}"#);
        let (_c, yaml) = file("fly.yaml", "app: web\nhttp_service:\n  internal_port: 8080\n");
        let expected = valid(&toml).unwrap();
        assert_eq!(valid(&json).unwrap(), expected);
        assert_eq!(valid(&yaml).unwrap(), expected);
    }

    #[test]
    fn oversized_file_is_not_read_beyond_the_limit() {
        let (_dir, path) = file("fly.toml", &"#".repeat(3 * MAX_BYTES));
        let loaded = load(&path).unwrap();
        assert!(!loaded.is_valid());
        let message = &loaded.diagnostics[0].message;
        assert!(message.starts_with(&format!("the file has more than {} bytes", MAX_BYTES)), "{message}");
    }
}
