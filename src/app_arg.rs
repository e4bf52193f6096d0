//! Options that several commands have, such as `-a`, which can be left out in the directory of an app's `fly.toml`.

use std::path::Path;

use anyhow::{Context as _, bail};
use clap::Args;
use fly_toml::Format;
use skein_app_config as config;
use skein_model::AppName;

/// The app that a command applies to.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AppArg {
    /// The app [default: $FLY_APP, or the app of ./fly.toml]
    #[arg(short, long)]
    app: Option<AppName>,
}

impl AppArg {
    /// The app that the command line names.
    pub(crate) fn given(&self) -> Option<&AppName> {
        self.app.as_ref()
    }

    /// The app's name.
    ///
    /// # Errors
    /// When no app is given, and the current directory has no `fly.toml` that names one.
    pub(crate) fn name(self) -> anyhow::Result<AppName> {
        match self.app {
            Some(app) => Ok(app),
            None => {
                let of_file = app_in_folder(Path::new("."));
                app_of_environment(of_file.as_ref().ok().map(AppName::as_str))?.map_or(of_file, Ok)
            }
        }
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

fn app_in_folder(folder: &Path) -> anyhow::Result<AppName> {
    let path = folder.join("fly.toml");
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            bail!("name an app with -a, or go to the folder of its fly.toml")
        }
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let loaded = config::load(&bytes, Format::Toml);
    let name = loaded.app.context("./fly.toml names no app; name one with -a")?;
    Ok(name.parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_name_is_read_from_fly_toml_in_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(app_in_folder(dir.path()).unwrap_err().to_string().contains("-a"));
        std::fs::write(dir.path().join("fly.toml"), "app = \"shop\"\nunknown = 1\n").unwrap();
        assert_eq!(app_in_folder(dir.path()).unwrap().as_str(), "shop");
        std::fs::write(dir.path().join("fly.toml"), "[env]\n").unwrap();
        assert!(app_in_folder(dir.path()).is_err());
    }
}
