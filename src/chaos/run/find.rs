//! Finds scenarios by name or as files.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use skein_chaos::{Builtin, Scenario, Surroundings, builtin, builtins, parse_scenario};

use super::project::Project;
use crate::up::scenario_file;

/// A scenario and how it was named.
#[derive(Debug, Clone)]
pub(super) struct Found {
    pub(super) name: String,
    /// The argument that names it again.
    pub(super) argument: String,
    pub(super) scenario: Scenario,
    pub(super) text: String,
    /// The directory at which its paths begin; `None` for a built-in one.
    pub(super) directory: Option<PathBuf>,
}

impl Found {
    /// Puts the tested app in the place of the sample app.
    fn with_app(self, project: &Project) -> Self {
        match &project.tested {
            Some(app) => Self { scenario: self.scenario.with_app(app), ..self }.with_path(project),
            None => self,
        }
    }

    /// Also replaces the apps that stand for the tested one and its dependencies.
    pub(super) fn with_project(self, project: &Project) -> Self {
        let Some(app) = &project.tested else { return self };
        Self { scenario: self.scenario.with_app(app).with_project(app, &project.dependencies), ..self }
            .with_path(project)
    }

    fn with_path(self, project: &Project) -> Self {
        let (Some(app), Some(path)) = (&project.tested, &project.path) else { return self };
        Self { scenario: self.scenario.with_path(app, path), ..self }
    }
}

pub(super) fn scenarios(argument: &str, project: &Project) -> anyhow::Result<Vec<Found>> {
    if argument == "all" {
        // An app without known dependencies may have none, and their faults would then not happen.
        let replace = if project.dependencies.is_empty() { Found::with_app } else { Found::with_project };
        return builtins().iter().map(|builtin| Ok(replace(built_in(builtin)?, project))).collect();
    }
    if let Some(found) = builtin(argument) {
        return Ok(vec![built_in(found)?.with_project(project)]);
    }
    let path = Path::new(argument);
    if path.extension().is_some_and(|extension| extension == "toml") || argument.contains('/') {
        return Ok(vec![of_text(path, scenario_file::read_text(path)?, project)?.with_project(project)]);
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
    Ok(Found {
        name: builtin.name.to_owned(),
        argument: builtin.name.to_owned(),
        // Its limit is for Skein, and the user has not chosen it.
        scenario: Scenario { limits_agreement: false, ..scenario },
        directory: None,
        text: builtin.text.to_owned(),
    })
}

/// Reads a scenario as if it were in the file `path`.
pub(super) fn of_text(path: &Path, text: String, project: &Project) -> anyhow::Result<Found> {
    let shown = path.display().to_string();
    let surroundings = Surroundings {
        apps: Some(project.names.clone()),
        replaces_sample_app: project.tested.is_some(),
        ..Surroundings::default()
    };
    let (scenario, directory) = scenario_file::parse(path, &text, surroundings)?;
    let name = path.file_stem().map_or_else(|| shown.clone(), |name| name.to_string_lossy().into_owned());
    Ok(Found { name, argument: shown, scenario, directory: Some(directory), text })
}
