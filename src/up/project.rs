//! The project that the files of `-c` describe: each is the `fly.toml` of an app, or a scenario with several apps.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use skein_chaos::{Scenario, Surroundings};
use skein_model::AppName;

use super::apps::App;
use super::scenario_file;
use crate::config::FileKind;
use crate::secrets;

#[derive(Default)]
pub(crate) struct Project {
    /// In the order of their deploys.
    pub(crate) apps: Vec<App>,
    /// The scenario among the files, and its path.
    pub(crate) scenario: Option<(Scenario, PathBuf)>,
}

impl Project {
    /// Reads and checks the files, before anything is started.
    pub(crate) fn read(
        files: &[PathBuf],
        secret_files: &[String],
        command: &[String],
    ) -> anyhow::Result<Self> {
        let mut project = Self::default();
        for path in files {
            if FileKind::of(path) == FileKind::Scenario {
                project.add_scenario(path)?;
            } else {
                project.add(App::read(path)?)?;
            }
        }
        ensure!(
            command.is_empty() || (files.len() == 1 && project.scenario.is_none()),
            "the words after -- are the command of one app; give each of several apps its command in [processes]"
        );

        for option in secret_files {
            project.add_secrets(option)?;
        }
        Ok(project)
    }

    /// The app to which the scenario sends its first requests, or else its first one that can take any.
    pub(crate) fn front_app(&self) -> Option<&AppName> {
        let (scenario, _) = self.scenario.as_ref()?;
        let serving = scenario.apps.iter().filter(|app| app.takes_requests()).map(|app| &app.name);
        let mut candidates = scenario.clients().map(|(app, _)| app).chain(serving);
        candidates.find(|name| self.apps.iter().any(|app| app.name == **name))
    }

    /// The path that the scenario's first reading load asks of `app`.
    pub(crate) fn path_of(&self, app: &AppName) -> Option<&str> {
        let (scenario, _) = self.scenario.as_ref()?;
        let load = scenario.loads.iter().find(|load| load.app == *app && load.is_safe())?;
        Some(&load.path)
    }

    fn add(&mut self, app: App) -> anyhow::Result<()> {
        if let Some(other) = self.apps.iter().find(|other| other.name == app.name) {
            bail!(
                "{} and {} are both the app {}; give one of them another name",
                other.config.display(),
                app.config.display(),
                app.name
            );
        }
        self.apps.push(app);
        Ok(())
    }

    fn add_scenario(&mut self, path: &Path) -> anyhow::Result<()> {
        if let Some((_, first)) = &self.scenario {
            bail!("{} and {} are both scenarios; name only one", first.display(), path.display());
        }
        let text = scenario_file::read_text(path)?;
        let (scenario, _) = scenario_file::parse(path, &text, Surroundings::default())?;
        ensure!(
            !scenario.apps.is_empty(),
            "the scenario {} describes no app; add an [[app]] with config = \"fly.toml\"",
            path.display()
        );

        for description in &scenario.apps {
            self.add(App::described(description.clone(), path)?)?;
        }
        self.scenario = Some((scenario, path.to_owned()));
        Ok(())
    }

    /// `option` is `[APP=]FILE`.
    fn add_secrets(&mut self, option: &str) -> anyhow::Result<()> {
        let (app, file) = match option.split_once('=') {
            Some((app, file)) if !Path::new(option).exists() => (Some(app), file),
            Some(_) | None => (None, option),
        };
        let is_meant = |known: &App| app.is_none_or(|app| known.name.as_str() == app);
        ensure!(
            self.apps.iter().any(is_meant),
            "--secrets: no file of -c has the app {}",
            app.unwrap_or_default()
        );

        let values =
            secrets::read_file(file.as_ref()).with_context(|| format!("read the secrets in {file}"))?;
        for known in self.apps.iter_mut().filter(|known| is_meant(known)) {
            known.secrets.extend(values.clone());
        }
        Ok(())
    }
}
