//! The user's apps and files, as the command line or a running cluster brings them to a scenario.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use skein_api_types::ClusterJson;
use skein_chaos::{AppFile, FileError, OUTSIDE, ProjectFiles, SAMPLE_APP};
use skein_model::AppName;

use super::args::ProjectArgs;
use crate::app_arg::find_config;
use crate::ctx::testbed_client;
use crate::secrets;
use crate::up::apps::{self, App};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Project {
    /// The apps of `--config`.
    pub(super) apps: Vec<App>,
    /// Their names, or those of the apps of the running cluster.
    pub(super) names: Vec<AppName>,
    /// The app that takes the place of the sample app.
    pub(super) tested: Option<AppName>,
    /// What that app uses.
    pub(super) dependencies: Vec<AppName>,
}

impl Project {
    pub(super) async fn read(args: &ProjectArgs, running: Option<&ClusterJson>) -> anyhow::Result<Self> {
        let apps = apps::read(&args.config, &args.secrets, &args.command)?;
        let mut names: Vec<AppName> = apps.iter().map(|app| app.name.clone()).collect();
        let mut with_machines: BTreeSet<AppName> = names.iter().cloned().collect();
        if let Some(cluster) = running {
            let client = testbed_client(cluster)?;
            with_machines.extend(client.seen_machines().await?.into_iter().filter_map(|machine| machine.app));
            with_machines.retain(|app| app.as_str() != SAMPLE_APP);
            for org in client.orgs().await? {
                names.extend(client.apps(&org.slug).await?.apps.into_iter().map(|app| app.name));
            }
        }
        let dependencies = args.dependency.iter().filter(|app| app.as_str() != OUTSIDE);
        for app in args.app.iter().chain(dependencies) {
            let place = if running.is_some() { "the cluster has" } else { "the files of --config have" };
            ensure!(names.contains(app), "{place} no app {app}");
        }
        let first = apps.iter().find(|app| app.serves_http).or(apps.first());
        let tested = args.app.clone().or(first.map(|app| app.name.clone()));
        ensure!(tested.is_some() || args.dependency.is_empty(), "--dependency needs --config or --app");
        with_machines.retain(|app| Some(app) != tested.as_ref());
        let dependencies =
            if args.dependency.is_empty() { Vec::from_iter(with_machines) } else { args.dependency.clone() };
        Ok(Self { apps, names, tested, dependencies })
    }
}

/// The absolute path of the directory at which the paths of a scenario begin.
pub(super) struct ScenarioDirectory(pub(super) PathBuf);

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
    fn check_directory(&self) -> Result<(), FileError> {
        self.existing("").map(drop)
    }

    fn app(&self, path: &str) -> Result<AppFile, FileError> {
        let App { name, config, serves_http, groups, .. } =
            App::read(&find_config(&self.existing(path)?)).map_err(invalid)?;
        Ok(AppFile { path: config, name, serves_http, groups })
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
