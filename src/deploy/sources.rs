//! The input of a deploy, and where its Dockerfile and ignore file are.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::bail;
use fly_toml::AppConfig;

use super::build_args::BuildArgs;
use crate::images::ignore_file;

pub(super) const DOCKERFILES: [&str; 2] = ["Dockerfile", "dockerfile"];

#[derive(Debug, Clone, Copy)]
pub(super) struct Sources<'a> {
    /// The directory of the app, which is the context of its build.
    pub(super) directory: &'a Path,
    /// The path of the `fly.toml`.
    pub(super) config: &'a Path,
    pub(super) file: &'a AppConfig,
    /// The words after `--`.
    pub(super) command: &'a [String],
    pub(super) build_args: &'a BuildArgs,
}

impl<'a> Sources<'a> {
    /// A key of `[build]`.
    pub(super) fn build_setting(self, key: &str) -> Option<&'a str> {
        self.file.build.kept.get(key)?.as_str().filter(|text| !text.is_empty())
    }

    pub(super) fn all_build_args(self) -> BTreeMap<String, String> {
        let args = self.file.build.kept.get("args").and_then(|args| args.as_object()).into_iter().flatten();
        let text_of =
            |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        args.map(|(name, value)| (name.clone(), text_of(value)))
            .chain(self.build_args.args.iter().cloned())
            .collect()
    }

    pub(super) fn beside_config(self, name: &str) -> PathBuf {
        self.config.parent().unwrap_or(Path::new("")).join(name)
    }

    /// The file of a key of `[build]`. As with flyctl, it is below the directory of the `fly.toml` also after a slash.
    fn file_of_setting(self, key: &str) -> Option<PathBuf> {
        let name = self.build_setting(key)?;
        let as_written = self.beside_config(name);
        let below = self.beside_config(name.trim_start_matches('/'));
        // Earlier versions took such a path for one of this host.
        Some(if !self.directory.join(&below).exists() && as_written.is_file() { as_written } else { below })
    }

    /// The Dockerfile that `[build]` or an option names, from the app's directory.
    pub(super) fn named_dockerfile(self) -> Option<PathBuf> {
        self.file_of_setting("dockerfile").or_else(|| self.build_args.dockerfile.clone())
    }

    /// What has named the Dockerfile, for messages.
    pub(super) fn dockerfile_setting(self) -> String {
        match self.build_setting("dockerfile") {
            Some(_) => format!("`dockerfile` in {}", self.config.display()),
            None => "--dockerfile".to_owned(),
        }
    }

    /// The Dockerfile that the platform would build. One that is named may be missing.
    pub(super) fn dockerfile(self) -> Option<PathBuf> {
        match self.named_dockerfile() {
            Some(path) => Some(self.directory.join(path)),
            None => DOCKERFILES.iter().map(|name| self.directory.join(name)).find(|path| path.is_file()),
        }
    }

    pub(super) fn ignore_file(self) -> Option<PathBuf> {
        let named = self.file_of_setting("ignorefile").or_else(|| self.build_args.ignorefile.clone());
        named
            .map(|path| self.directory.join(path))
            .or_else(|| ignore_file::usual(self.directory, self.dockerfile().as_deref()))
    }

    pub(super) fn build_target(self) -> Option<&'a str> {
        self.build_setting("build-target").or(self.build_args.build_target.as_deref())
    }

    /// Refuses an option that contradicts `[build]`. flyctl ignores it, and users expect the opposite.
    pub(super) fn check_options(self) -> anyhow::Result<()> {
        let real = |path: &Path| self.directory.join(path).canonicalize().ok();
        let is_other_file = |key, option: &Option<PathBuf>| {
            self.file_of_setting(key)
                .zip(option.as_ref())
                .is_some_and(|(one, other)| real(&one) != real(other))
        };
        let BuildArgs { dockerfile, ignorefile, build_target, .. } = self.build_args;
        for (key, differs) in [
            ("dockerfile", is_other_file("dockerfile", dockerfile)),
            ("ignorefile", is_other_file("ignorefile", ignorefile)),
            ("build-target", build_target.is_some() && build_target.as_deref() != self.build_target()),
        ] {
            if differs {
                bail!(
                    "--{key} differs from `{key}` in [build] of {}; remove one of them",
                    self.config.display()
                );
            }
        }
        Ok(())
    }
}
