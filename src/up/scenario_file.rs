//! Reads a scenario from a file, and checks the files that it names.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use skein_chaos::{
    AppFile, FileError, MAX_FILE_BYTES, ProjectFiles, Scenario, Surroundings, parse_scenario_in,
};

use super::apps::App;
use crate::app_arg::find_config;
use crate::{out, secrets, text};

pub(crate) fn read_text(path: &Path) -> anyhow::Result<String> {
    let shown = path.display();
    let size = std::fs::metadata(path).with_context(|| format!("read {shown}"))?.len();
    if size > MAX_FILE_BYTES {
        bail!("{shown} has {size} bytes; a scenario has {MAX_FILE_BYTES} at most");
    }
    text::read_file(path)
        .with_context(|| format!("read {shown}"))?
        .with_context(|| format!("{shown} is gone"))
}

/// Reads a scenario as if it were in the file `path`. Also returns the directory at which its paths begin.
pub(crate) fn parse(
    path: &Path,
    text: &str,
    surroundings: Surroundings<'_>,
) -> anyhow::Result<(Scenario, PathBuf)> {
    // The reader of scenarios reports the mistakes.
    let table: toml::Table = text.parse().unwrap_or_default();
    let named = table.get("directory").and_then(toml::Value::as_str).unwrap_or_default();
    let directory = ScenarioDirectory(std::path::absolute(path)?.with_file_name("").join(named));

    let surroundings = Surroundings { files: Some(&directory), ..surroundings };
    let scenario = parse_scenario_in(text, &surroundings).map_err(|diagnostics| {
        let shown = path.display().to_string();
        out::note(fly_toml::render(&shown, text, &diagnostics).trim_end());
        anyhow!("{shown} is not a valid scenario; its mistakes are listed above")
    })?;
    Ok((scenario, directory.0))
}

/// The absolute path of the directory at which the paths of a scenario begin.
struct ScenarioDirectory(PathBuf);

impl ScenarioDirectory {
    fn existing(&self, path: &str) -> Result<PathBuf, FileError> {
        let path = self.0.join(path);
        if path.exists() { Ok(path) } else { Err(FileError::Missing(path)) }
    }
}

fn invalid(error: anyhow::Error) -> FileError {
    FileError::Invalid(format!("{error:#}").into())
}

impl ProjectFiles for ScenarioDirectory {
    fn directory(&self, path: &str) -> Result<PathBuf, FileError> {
        let path = self.existing(path)?;
        if !path.is_dir() {
            return Err(invalid(anyhow!("{} is no directory", path.display())));
        }
        path.canonicalize().map_err(|error| invalid(anyhow!("find {}: {error}", path.display())))
    }

    fn app(&self, path: &str) -> Result<AppFile, FileError> {
        let App { name, config, serves_http, groups, needs_namespaces, .. } =
            App::read(&find_config(&self.existing(path)?)).map_err(invalid)?;
        Ok(AppFile { path: config, name, serves_http, groups, needs_namespaces })
    }

    fn secrets(&self, path: &str) -> Result<PathBuf, FileError> {
        let path = self.existing(path)?;
        secrets::read_file(&path).with_context(|| format!("read {}", path.display())).map_err(invalid)?;
        Ok(path)
    }

    /// Scenarios for earlier versions have paths that begin at the current directory. Such a path stays relative.
    fn argument(&self, path: &str) -> Result<PathBuf, FileError> {
        let is_left_as_it_is = path.contains("{n}") || path == "-" || PathBuf::from(path).exists();
        self.existing(path).or_else(|error| if is_left_as_it_is { Ok(path.into()) } else { Err(error) })
    }
}
