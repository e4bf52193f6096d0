//! The options that say with which apps and on which cluster a scenario runs.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Args;
use fly_toml::quote_word;
use serde::{Deserialize, Serialize};
use skein_model::AppName;

#[derive(Debug, Clone, Default, Args, Serialize, Deserialize)]
pub(super) struct ProjectArgs {
    /// The app that takes the place of the sample app: one of the running cluster, or of --config [default: the first of --config that serves HTTP]
    #[arg(short, long)]
    pub(super) app: Option<AppName>,
    /// Deploys this app, one Machine per node, or the apps of this scenario. May be repeated: each app is then
    /// deployed from the directory of its file, in this order
    #[arg(short, long, value_name = "FILE")]
    pub(super) config: Vec<PathBuf>,
    /// Sets the secrets of this file, with lines NAME=VALUE, before the first deploy: for all apps of --config, or for one; may be repeated
    #[arg(long, value_name = "[APP=]FILE", requires = "config")]
    pub(super) secrets: Vec<String>,
    /// What the scenarios `dependency-…` break: an app, or `outside`; may be repeated [default: all other apps, or else outside]
    #[arg(long, value_name = "APP")]
    pub(super) dependency: Vec<AppName>,
    /// What loads ask of the tested app instead of /, such as /up [default: the path of the first load in the scenario of --config]
    #[arg(long, value_parser = path)]
    pub(super) path: Option<String>,
    /// Pulls the images of a registry from this URL instead; may be repeated [default registry: docker.io]
    #[arg(long, value_name = "[REGISTRY=]URL", value_parser = crate::up::mirror)]
    pub(super) registry_mirror: Vec<(String, String)>,
    /// Starts the nodes with this earlier version of Skein; a node that is restarted runs the current one
    #[arg(long, value_name = "BINARY")]
    pub(super) upgrade_from: Option<PathBuf>,
    /// Also sends the traces and logs of the run to this collector, such as http://127.0.0.1:4317; may be repeated
    #[arg(long, value_name = "URL", value_parser = skein_telemetry::collector_url)]
    pub(super) otlp: Vec<String>,
    /// The command that the app's Machines run
    #[arg(last = true, requires = "config")]
    pub(super) command: Vec<String>,
}

fn path(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with('/') && text.parse::<http::uri::PathAndQuery>().is_ok();
    if is_valid { Ok(text.to_owned()) } else { Err("write a path such as /up or /cart?id=1") }
}

impl ProjectArgs {
    /// Refuses the options that do not fit a running cluster, or a new one.
    pub(super) fn check(&self, is_running: bool) -> anyhow::Result<()> {
        if !is_running {
            ensure!(
                self.app.is_none() || !self.config.is_empty(),
                "--app needs --cluster; --config FILE deploys an app of your own"
            );
            return Ok(());
        }
        ensure!(
            self.config.is_empty(),
            "--config needs a cluster of its own; with --cluster, name an app that runs there with --app"
        );
        ensure!(
            self.upgrade_from.is_none(),
            "--upgrade-from needs a cluster of its own; leave out --cluster"
        );
        ensure!(
            self.otlp.is_empty(),
            "--otlp needs a cluster of its own; a running cluster sends to the collectors of its `skein up --otlp`"
        );
        ensure!(
            self.registry_mirror.is_empty(),
            "--registry-mirror needs a cluster of its own; a running cluster has the mirrors of its `skein up`"
        );
        Ok(())
    }

    /// The options that repeat a run, as a shell takes them.
    pub(super) fn words(&self) -> Vec<String> {
        let path_word = |path: &Path| quote_word(&path.display().to_string());
        let mut words = Vec::from_iter(self.app.iter().map(|app| format!("--app {app}")));
        words.extend(self.config.iter().map(|path| format!("--config {}", path_word(path))));
        words.extend(self.secrets.iter().map(|file| format!("--secrets {}", quote_word(file))));
        words.extend(self.dependency.iter().map(|app| format!("--dependency {app}")));
        words.extend(self.path.iter().map(|path| format!("--path {}", quote_word(path))));
        for (registry, url) in &self.registry_mirror {
            words.push(format!("--registry-mirror {}", quote_word(&format!("{registry}={url}"))));
        }
        words.extend(self.upgrade_from.iter().map(|path| format!("--upgrade-from {}", path_word(path))));
        if !self.command.is_empty() {
            words.push("--".into());
            words.extend(self.command.iter().map(|word| quote_word(word)));
        }
        words
    }
}
