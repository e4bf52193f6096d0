//! Finds scenarios by name or as files.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use skein_chaos::{Builtin, MAX_FILE_BYTES, Scenario, builtin, builtins, parse_scenario};
use skein_model::AppName;

use crate::out;

/// A scenario and how it was named.
#[derive(Debug, Clone)]
pub(super) struct Found {
    pub(super) name: String,
    /// The argument that names it again.
    pub(super) argument: String,
    pub(super) scenario: Scenario,
}

impl Found {
    /// Puts `app` in the place of the sample app.
    pub(super) fn with_app(self, app: Option<&AppName>) -> Self {
        match app {
            Some(app) => Self { scenario: self.scenario.with_app(app), ..self },
            None => self,
        }
    }
}

pub(super) fn scenarios(argument: &str) -> anyhow::Result<Vec<Found>> {
    if argument == "all" {
        return builtins().iter().map(built_in).collect();
    }
    if let Some(found) = builtin(argument) {
        return Ok(vec![built_in(found)?]);
    }
    let path = Path::new(argument);
    if path.extension().is_some_and(|extension| extension == "toml") || argument.contains('/') {
        return Ok(vec![file(path)?]);
    }
    bail!("{}, and a file is given as ./{argument}.toml", unknown(argument))
}

/// The error for a name that no built-in scenario has.
pub(super) fn unknown(name: &str) -> anyhow::Error {
    let near = fly_toml::did_you_mean(name, builtins().iter().map(|builtin| builtin.name));
    anyhow!("there is no scenario {name:?}{near}; `skein chaos list` shows them")
}

/// Reads a built-in scenario.
pub(super) fn built_in(builtin: &Builtin) -> anyhow::Result<Found> {
    let scenario = parse_scenario(builtin.text);
    let scenario =
        scenario.map_err(|_| anyhow!("invariant: built-in scenarios are valid: {}", builtin.file))?;
    Ok(Found { name: builtin.name.to_owned(), argument: builtin.name.to_owned(), scenario })
}

fn file(path: &Path) -> anyhow::Result<Found> {
    let shown = path.display().to_string();
    let size = std::fs::metadata(path).with_context(|| format!("read {shown}"))?.len();
    if size > MAX_FILE_BYTES {
        bail!("{shown} has {size} bytes; a scenario has {MAX_FILE_BYTES} at most");
    }
    let text = std::fs::read_to_string(path).with_context(|| format!("read {shown}"))?;
    let scenario = parse_scenario(&text).map_err(|diagnostics| {
        out::note(fly_toml::render(&shown, &text, &diagnostics).trim_end());
        anyhow!("{shown} is not a valid scenario; its mistakes are listed above")
    })?;
    let name = path.file_stem().map_or_else(|| shown.clone(), |name| name.to_string_lossy().into_owned());
    Ok(Found { name, argument: shown, scenario })
}
