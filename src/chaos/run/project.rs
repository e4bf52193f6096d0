//! The user's apps and files, as the command line or a running cluster brings them to a scenario.

use std::collections::BTreeSet;

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use skein_api_types::ClusterJson;
use skein_chaos::{AppSpec, OUTSIDE, SAMPLE_APP, Scenario};
use skein_model::AppName;

use super::args::ProjectArgs;
use crate::ctx::testbed_client;
use crate::up;
use crate::up::apps::App;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Project {
    /// The apps of `--config`.
    pub(super) apps: Vec<App>,
    /// Their names, or those of the apps of the running cluster.
    pub(super) names: Vec<AppName>,
    /// The app that takes the place of the sample app.
    pub(super) tested: Option<AppName>,
    /// What loads ask of that app instead of `/`.
    pub(super) path: Option<String>,
    /// What that app uses.
    pub(super) dependencies: Vec<AppName>,
}

impl Project {
    pub(super) async fn read(args: &ProjectArgs, running: Option<&ClusterJson>) -> anyhow::Result<Self> {
        let files = up::project::Project::read(&args.config, &args.secrets, &args.command)?;
        let apps = &files.apps;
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
        let tested = args.app.clone().or(files.front_app().or(first.map(|app| &app.name)).cloned());
        ensure!(tested.is_some() || args.dependency.is_empty(), "--dependency needs --config or --app");
        ensure!(tested.is_some() || args.path.is_none(), "--path needs --config or --app");
        let path = args.path.clone().or_else(|| Some(files.path_of(tested.as_ref()?)?.to_owned()));
        with_machines.retain(|app| Some(app) != tested.as_ref());
        let dependencies =
            if args.dependency.is_empty() { Vec::from_iter(with_machines) } else { args.dependency.clone() };
        Ok(Self { apps: files.apps, names, tested, path, dependencies })
    }

    /// The apps that a scenario of `--config` describes, as they run on the cluster of `scenario`.
    pub(super) fn described_apps(&self, scenario: &Scenario) -> Vec<AppSpec> {
        let described = self.apps.iter().filter_map(|app| app.description.clone());
        described.map(|app| app.within(&scenario.regions())).collect()
    }

    /// Refuses a scenario whose verdict would say nothing about the apps that a scenario of `--config` describes.
    pub(super) fn check_use(&self, scenario: &Scenario) -> anyhow::Result<()> {
        let described = self.described_apps(scenario);
        if described.is_empty() {
            return Ok(());
        }

        let mut clients = scenario.clients().peekable();
        ensure!(
            clients.peek().is_none() || clients.any(|(app, _)| self.names.contains(app)),
            "it sends requests only to apps of its own; leave out --config"
        );
        for AppSpec { name, .. } in described {
            ensure!(
                scenario.apps.iter().all(|own| own.name != name),
                "it has an app {name} of its own, and --config has one too; rename one of them, or leave out --config"
            );
        }
        Ok(())
    }
}
