//! Brings up what a scenario needs: its cluster and its apps.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use skein_api_types::ClusterJson;
use skein_chaos::{
    AppSpec, Command, Load, RunOptions, RunRecord, Runner, SAMPLE_APP, Scenario, WritesPlace, fits,
};
use skein_model::AppName;
use skein_model::isolation::IsolationChoice;
use skein_testbed::{Home, Latency, NodeSpec, Progress};
use tokio_util::sync::CancellationToken;

use super::RunArgs;
use super::display::LiveDisplay;
use super::find::Found;
use crate::ctx::{Ctx, testbed_client};
use crate::deploy::{self, Deploy, Placement};
use crate::up::{EmbeddedCluster, EmbeddedOptions};
use crate::{apps, config, out};

/// The name of the clusters that scenarios run on.
const CLUSTER_NAME: &str = "chaos";
/// The organization of the apps of scenarios.
const ORG: &str = "personal";

/// Checks and runs the command lines of a scenario's steps. `main` provides it, because only it knows all commands.
#[derive(Clone, Copy)]
pub(crate) struct Interpreter {
    pub(crate) check: fn(&[String]) -> anyhow::Result<()>,
    pub(crate) run: fn(&[String], &Ctx, &CancellationToken) -> anyhow::Result<()>,
}

/// The settings that all scenarios of a command share.
pub(super) struct RunContext<'a> {
    pub(super) args: &'a RunArgs,
    /// The running cluster that `--cluster` names.
    pub(super) running: Option<&'a ClusterJson>,
    /// The absolute path of the binary that `--upgrade-from` names.
    pub(super) upgrade_from: Option<&'a Path>,
    /// The directory for the state of clusters.
    pub(super) home: PathBuf,
    pub(super) ctx: &'a Ctx,
    pub(super) interpreter: Interpreter,
}

/// The app that a `fly.toml` names.
pub(super) fn app_name(path: &Path) -> anyhow::Result<AppName> {
    let file = config::load_valid(path)?;
    let name =
        file.app.with_context(|| format!("{} names no app; write app = \"…\" at its top", path.display()))?;
    Ok(name.parse()?)
}

/// The absolute path of the binary that `--upgrade-from` names.
pub(super) fn earlier_program(path: &Path) -> anyhow::Result<PathBuf> {
    let context = || format!("--upgrade-from {}", path.display());
    let program = path.canonicalize().with_context(context)?;
    let metadata = program.metadata().with_context(context)?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o111 == 0 {
        bail!("{}: this is not an executable file; name the binary `skein` of an earlier version", context());
    }
    Ok(program)
}

/// Checks that a scenario fits the cluster and the apps, and that its commands are valid.
pub(super) fn check(
    scenario: &Scenario,
    own_app: Option<&AppName>,
    running: Option<&ClusterJson>,
    interpreter: Interpreter,
) -> anyhow::Result<()> {
    if let Some(cluster) = running {
        let nodes =
            cluster.nodes.iter().map(|node| NodeSpec { name: node.name.clone(), region: node.region });
        fits(scenario, &nodes.collect::<Vec<_>>()).map_err(|error| {
            anyhow!("{error}; without --cluster {} it gets a cluster of its own", cluster.name)
        })?;
    } else {
        // The app of a load is the sample app, the one of --config, or one that the scenario describes.
        let is_known = |app: &AppName| {
            own_app == Some(app)
                || scenario.apps.iter().any(|known| known.name == *app)
                || (own_app.is_none() && scenario.apps.is_empty() && app.as_str() == SAMPLE_APP)
        };
        if let Some(load) = scenario.loads.iter().find(|load| !is_known(&load.app)) {
            bail!(
                "its load goes to the app {}, which it does not describe: add an [[app]] with this name, or give the \
                 app's fly.toml with --config",
                load.app
            );
        }
    }
    for step in &scenario.steps {
        let context = || format!("the command `{}` of a [[step]]", step.command);
        match &step.command {
            Command::Other(words) => {
                let mut first: Vec<String> = words.iter().map(|word| word.replace("{n}", "1")).collect();
                // The name of an app stands for its file.
                if matches!(&first[..], [deploy, app, ..] if deploy == "deploy" && !app.starts_with('-')) {
                    first.insert(1, "--app".to_owned());
                }
                (interpreter.check)(&first).with_context(context)?;
            }
            Command::Deploy { app } => {
                let is_deployed = own_app == Some(app)
                    || scenario.apps.iter().any(|known| known.name == *app)
                    || (running.is_none() && scenario.sample_app().is_some_and(|sample| sample.name == *app));
                if !is_deployed {
                    bail!(
                        "{}: the scenario does not describe the app: add an [[app]] with this name",
                        context()
                    );
                }
            }
            Command::Machines { .. } => {}
        }
    }
    Ok(())
}

/// The command that deploys an app again: one that the scenario describes, or else the user's own.
fn deploy_words(
    directory: &Path,
    app: &str,
    options: &[String],
    own: Option<&(PathBuf, Vec<String>)>,
) -> Vec<String> {
    let described = directory.join(format!("{app}.toml"));
    let (config, command) = match own {
        Some((config, command)) if !described.exists() => (config.clone(), command.clone()),
        Some(_) | None => (described, Vec::new()),
    };
    let words = ["deploy".to_owned(), "--config".to_owned(), config.display().to_string()];
    let command =
        std::iter::once("--".to_owned()).chain(command).filter(|_| options.iter().all(|word| word != "--"));
    words.into_iter().chain(options.iter().cloned()).chain(command).collect()
}

impl RunContext<'_> {
    pub(super) async fn launch(&self, scenario: &Scenario) -> anyhow::Result<EmbeddedCluster> {
        let isolation = match scenario.cluster.isolation.as_str() {
            "netns" => IsolationChoice::Netns,
            "portable" => IsolationChoice::Portable,
            _ => IsolationChoice::Auto,
        };
        let options = EmbeddedOptions {
            name: CLUSTER_NAME,
            nodes: scenario.cluster.nodes.clone(),
            latency: if scenario.cluster.real_latency { Latency::Real } else { Latency::None },
            isolation,
            upgrade_from: self.upgrade_from.map(Path::to_owned),
            otlp: self.args.otlp.clone(),
            // The time line of the run shows the faults of nodes instead.
            progress: Progress::new(|_| {}),
        };
        EmbeddedCluster::launch(&Home::new(self.home.clone()), options).await
    }

    /// Deploys the apps of a scenario and runs it.
    pub(super) async fn run(
        &self,
        own: Option<&EmbeddedCluster>,
        cluster: &ClusterJson,
        scenario: &Scenario,
        options: RunOptions,
        display: &mut dyn LiveDisplay,
    ) -> anyhow::Result<RunRecord> {
        // A running cluster has the sample app already.
        let sample_app = own.and_then(|_| scenario.sample_app());
        let writes = WritesDirectory::new(scenario, cluster)?;
        let described = scenario.apps.iter().chain(&sample_app).cloned().map(|app| match &writes {
            Some(writes) if app.is_sample => app.with_writes(&writes.place),
            Some(_) | None => app,
        });
        let described = described.map(|app| self.prepare_deploy(&app, cluster, scenario));
        let mut deploys: Vec<Deploy> = described.collect::<anyhow::Result<_>>()?;
        if let Some(config) = &self.args.config {
            let deploy = deploy_to(config.clone(), Placement::EachNode)?;
            deploys.push(Deploy { command: self.args.command.clone(), ..deploy });
        }
        create_apps_with_networks(scenario, cluster).await?;
        // The messages of a deploy are of interest only for the user's own app.
        let muted = self.args.config.is_none().then(out::mute);
        match own {
            Some(own) => {
                for deploy in deploys {
                    own.deploy(deploy).await?;
                }
            }
            None => {
                let client = testbed_client(cluster)?;
                for deploy in deploys {
                    deploy::deploy(&client, deploy).await?;
                }
            }
        }
        drop(muted);
        display.begin(scenario, cluster);
        let record =
            skein_chaos::run(cluster, scenario, options, &mut |progress| display.progress(progress)).await?;
        drop(writes);
        Ok(record)
    }

    /// Runs the commands of scenarios in this process.
    pub(super) fn runner(&self, cluster: &ClusterJson) -> Runner {
        let ctx = Ctx {
            context: None,
            json: false,
            cluster: Some(cluster.name.clone()),
            environment: self.ctx.environment.clone(),
        };
        let directory = self.config_directory(cluster);
        let own = self.args.config.clone().map(|config| (config, self.args.command.clone()));
        let run = self.interpreter.run;
        Arc::new(move |words, cancellation| {
            let result = match words {
                [deploy, app, options @ ..] if deploy == "deploy" && !app.starts_with('-') => {
                    run(&deploy_words(&directory, app, options, own.as_ref()), &ctx, &cancellation)
                }
                words => run(words, &ctx, &cancellation),
            };
            result.map_err(|error| format!("{error:#}"))
        })
    }

    /// The directory with the `fly.toml` of each app that the scenario describes.
    fn config_directory(&self, cluster: &ClusterJson) -> PathBuf {
        self.home.join(&cluster.name).join("nodes")
    }

    /// Prepares the deploy of an app that the scenario describes. The app's `fly.toml` is written to the
    /// cluster's directory.
    fn prepare_deploy(
        &self,
        app: &AppSpec,
        cluster: &ClusterJson,
        scenario: &Scenario,
    ) -> anyhow::Result<Deploy> {
        let path = self.config_directory(cluster).join(format!("{}.toml", app.name));
        std::fs::write(&path, &app.config).with_context(|| format!("write {}", path.display()))?;
        if app.regions.is_empty() && app.machines == 1 {
            return deploy_to(path, Placement::EachNode);
        }
        let regions = if app.regions.is_empty() { scenario.regions() } else { app.regions.clone() };
        let regions =
            regions.iter().flat_map(|region| std::iter::repeat_n(region.to_string(), app.machines as usize));
        deploy_to(path, Placement::Regions(regions.collect()))
    }

    pub(super) fn repeat(&self, found: &Found, seed: u64) -> String {
        let mut words = vec!["skein".to_owned()];
        if let Some(cluster) = self.running {
            words.extend(["--cluster".into(), cluster.name.clone()]);
        }
        words.extend([
            "chaos".into(),
            "run".into(),
            crate::text::shell_word(&found.argument),
            format!("--seed {seed}"),
        ]);
        if let Some(app) = &self.args.app {
            words.push(format!("--app {app}"));
        }
        if let Some(config) = &self.args.config {
            words.push(format!("--config {}", crate::text::shell_word(&config.display().to_string())));
        }
        if let Some(program) = &self.args.upgrade_from {
            words.push(format!("--upgrade-from {}", crate::text::shell_word(&program.display().to_string())));
        }
        if !self.args.command.is_empty() {
            words.push("--".into());
            words.extend(self.args.command.iter().map(|word| crate::text::shell_word(word)));
        }
        words.join(" ")
    }
}

/// The place in which the sample app keeps the ids of writes. A directory is removed when this is dropped.
struct WritesDirectory {
    place: WritesPlace,
}

impl WritesDirectory {
    /// Returns `None` if the load only reads.
    fn new(scenario: &Scenario, cluster: &ClusterJson) -> anyhow::Result<Option<Self>> {
        if scenario.loads.iter().all(Load::is_safe) {
            return Ok(None);
        }
        // A `portable` Machine has no file system of its own, so it can't use a volume if another user has started
        // the cluster. It gets a directory instead.
        if cluster.isolation != "portable" {
            return Ok(Some(Self { place: WritesPlace::Volume }));
        }
        let directory = std::env::temp_dir().join(format!("skein-writes-{:x}", fastrand::u64(..)));
        std::fs::create_dir(&directory).with_context(|| format!("make {}", directory.display()))?;
        // All users can add files, and remove only their own.
        let mode = std::fs::Permissions::from_mode(0o1777);
        std::fs::set_permissions(&directory, mode)
            .with_context(|| format!("open {}", directory.display()))?;
        Ok(Some(Self { place: WritesPlace::Directory(directory.display().to_string()) }))
    }
}

impl Drop for WritesDirectory {
    fn drop(&mut self) {
        if let WritesPlace::Directory(directory) = &self.place {
            // An error is ignored: the system removes old temporary files too.
            let _removed = std::fs::remove_dir_all(directory);
        }
    }
}

/// Creates the apps that have a private network of their own. A deploy would create them in the default network.
async fn create_apps_with_networks(scenario: &Scenario, cluster: &ClusterJson) -> anyhow::Result<()> {
    let client = testbed_client(cluster)?;
    for app in &scenario.apps {
        let Some(network) = &app.network else { continue };
        let created = apps::create(&client, &app.name, &ORG.parse()?, network).await;
        created.with_context(|| format!("create the app {}", app.name))?;
        client.barrier().await?;
    }
    Ok(())
}

fn deploy_to(config: PathBuf, placement: Placement) -> anyhow::Result<Deploy> {
    Ok(Deploy::new(config, ORG.parse()?, placement))
}
