//! Options that several commands have, such as `-a`, which can be left out in the directory of an app's `fly.toml`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;
use fly_toml::{Format, Preset, preset};
use skein_app_config as config;
use skein_model::AppName;

use crate::config::FileKind;

/// The app that a command applies to.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AppArg {
    /// The app [default: $FLY_APP, or the app of ./fly.toml]
    #[arg(short, long)]
    app: Option<AppName>,
    /// The configuration that names the app, instead of ./fly.toml
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// An app that a command can do without.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct OptionalApp {
    /// The app
    #[arg(short, long)]
    app: Option<AppName>,
    /// The configuration that names the app
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl OptionalApp {
    /// The app that the command line names, itself or by a configuration.
    pub(crate) fn name(&self) -> anyhow::Result<Option<AppName>> {
        AppArg { app: self.app.clone(), config: self.config.clone() }.given()
    }
}

impl AppArg {
    /// The app that the command line names, itself or by a configuration.
    pub(crate) fn given(&self) -> anyhow::Result<Option<AppName>> {
        if self.config.is_some() { self.clone().name().map(Some) } else { Ok(self.app.clone()) }
    }

    pub(crate) fn config_path(&self) -> PathBuf {
        find_config(self.config.as_deref().unwrap_or(Path::new("")))
    }

    /// The app's name.
    ///
    /// # Errors
    /// When no app is given, and no configuration names one.
    pub(crate) fn name(self) -> anyhow::Result<AppName> {
        if let Some(app) = self.app {
            return Ok(app);
        }
        let path = self.config_path();
        if self.config.is_some() && !path.exists() {
            bail!("{}, which -c names, does not exist", path.display());
        }
        let of_file = app_in_file(&path);
        app_of_environment(of_file.as_ref().ok().map(AppName::as_str))?.map_or(of_file, Ok)
    }
}

/// The app that `FLY_APP` names. As on the platform, it takes precedence over that of the file.
pub(crate) fn app_of_environment(of_file: Option<&str>) -> anyhow::Result<Option<AppName>> {
    let value = std::env::var_os("FLY_APP").unwrap_or_default();
    let name = value.to_string_lossy();
    if name.trim().is_empty() {
        return Ok(None);
    }
    let app: AppName = name.trim().parse().context("read FLY_APP")?;
    if let Some(other) = of_file.filter(|other| *other != app.as_str()) {
        crate::out::note(&format!(
            "FLY_APP names the app {app}, so this command is not for {other} of fly.toml"
        ));
    }
    Ok(Some(app))
}

/// The configuration at a path, which can be that of its directory. An empty path is the current directory.
pub(crate) fn find_config(path: &Path) -> PathBuf {
    if !path.as_os_str().is_empty() && !path.is_dir() {
        return path.to_owned();
    }
    let mut files = ["fly.toml", "fly.json", "fly.yaml"].into_iter().map(|name| path.join(name));
    files.find(|file| file.exists()).unwrap_or_else(|| path.join("fly.toml"))
}

/// Parses `NAME=VALUE`.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write NAME=VALUE".to_owned()),
    }
}

pub(crate) fn memory(text: &str) -> Result<u32, &'static str> {
    fly_toml::memory_mb(text).filter(|size| *size > 0).ok_or("write megabytes, or a size such as 1gb")
}

pub(crate) fn size(text: &str) -> Result<Preset, &'static str> {
    preset(&text.to_ascii_lowercase()).ok_or("write a size such as shared-cpu-2x or performance-1x")
}

fn app_in_file(path: &Path) -> anyhow::Result<AppName> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            bail!("name an app with -a, or go to the directory of its fly.toml")
        }
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    FileKind::require_app(path)?;
    let loaded = config::load(&bytes, Format::of(path));
    let name = loaded.app.with_context(|| format!("{} names no app; name one with -a", path.display()))?;
    Ok(name.parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_name_is_read_from_fly_toml_in_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(app_in_file(&find_config(dir.path())).unwrap_err().to_string().contains("-a"));
        std::fs::write(dir.path().join("fly.toml"), "app = \"shop\"\nunknown = 1\n").unwrap();
        assert_eq!(app_in_file(&find_config(dir.path())).unwrap().as_str(), "shop");
        std::fs::write(dir.path().join("fly.toml"), "[env]\n").unwrap();
        assert!(app_in_file(&find_config(dir.path())).is_err());
    }
}
