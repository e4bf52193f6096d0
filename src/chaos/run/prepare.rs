//! Brings up what a scenario needs: its cluster and its apps.

mod first_deploy;
mod waits;

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use fly_toml::quote_word;
use serde::{Deserialize, Serialize};
use skein_api_types::ClusterJson;
use skein_chaos::{
    AppSpec, ChaosError, Command, RunOptions, RunRecord, Runner, SAMPLE_APP, Scenario, Shell, StepRole, fits,
};
use skein_clock as clock;
use skein_machine::OWN_PROGRAM;
use skein_machine::isolation::choose;
use skein_model::AppName;
use skein_model::isolation::{Isolation, IsolationChoice};
use skein_testbed::{ClusterDir, Home, Latency, NodeSpec, Progress};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::args::ProjectArgs;
use super::deploys::{self, WritesDirectory};
use super::display::LiveDisplay;
use super::find::Found;
use super::project::Project;
use crate::ctx::{Ctx, testbed_client};
use crate::deploy::{self, Deploy};
use crate::images::ImageCache;
use crate::out;
use crate::up::{EmbeddedCluster, EmbeddedOptions, environment, first_deploys, namespaces, prepare_process};

/// The name of the clusters that scenarios run on.
const CLUSTER_NAME: &str = "chaos";
const NOT_DESCRIBED: &str = "the scenario does not describe the app: add an [[app]] with this name";

/// Checks and runs the command lines of a scenario's steps. `main` provides it, because only it knows all commands.
#[derive(Clone, Copy)]
pub(crate) struct Interpreter {
    pub(crate) check: fn(&[String]) -> anyhow::Result<()>,
    pub(crate) run: fn(&[String], &Ctx, &CancellationToken) -> anyhow::Result<()>,
}

/// The settings that all scenarios of a command share.
pub(super) struct RunContext {
    args: ProjectArgs,
    pub(super) project: Project,
    /// The running cluster that `--cluster` names.
    pub(super) running: Option<ClusterJson>,
    /// The absolute path of the binary that `--upgrade-from` names.
    upgrade_from: Option<PathBuf>,
    /// Where several runs share their images.
    image_cache: Option<ImageCache>,
    /// Whether this is one of the many runs of a search, which save time where that changes no verdict.
    pub(super) is_job: bool,
    home: Home,
    ctx: Ctx,
    interpreter: Interpreter,
}

/// What a [`RunContext`] has read. A job can't read it again, since secrets may have come from a pipe.
#[derive(Serialize, Deserialize)]
pub(super) struct Settings {
    args: ProjectArgs,
    project: Project,
    running: Option<ClusterJson>,
    upgrade_from: Option<PathBuf>,
    image_cache: Option<ImageCache>,
}

/// The absolute path of the binary that `--upgrade-from` names.
fn earlier_program(path: &Path) -> anyhow::Result<PathBuf> {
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
    project: &Project,
    running: Option<&ClusterJson>,
    interpreter: Interpreter,
) -> anyhow::Result<()> {
    let is_deployed = |app: &AppName| {
        project.apps.iter().any(|known| known.name == *app)
            || scenario.apps.iter().any(|known| known.name == *app)
            || (running.is_none()
                && project.apps.is_empty()
                && scenario.apps.is_empty()
                && app.as_str() == SAMPLE_APP)
    };
    if let Some(cluster) = running {
        let nodes =
            cluster.nodes.iter().map(|node| NodeSpec { name: node.name.clone(), region: node.region });
        fits(scenario, &nodes.collect::<Vec<_>>()).map_err(|error| {
            anyhow!("{error}; without --cluster {} it gets a cluster of its own", cluster.name)
        })?;
    }
    for command in scenario.commands() {
        let context = || format!("the command `{command}` of a [[step]]");
        match command {
            Command::Other(words) => {
                let mut first: Vec<String> = words.iter().map(|word| word.replace("{n}", "1")).collect();
                // The name of an app stands for its file.
                if matches!(&first[..], [deploy, app, ..] if deploy == "deploy" && !app.starts_with('-')) {
                    ensure!(is_deployed(&first[1].parse()?), "{}: {NOT_DESCRIBED}", context());
                    first.insert(1, "--app".to_owned());
                }
                (interpreter.check)(&first).with_context(context)?;
            }
            Command::Deploy { app } => ensure!(is_deployed(app), "{}: {NOT_DESCRIBED}", context()),
            Command::Machines { .. } | Command::Shell(_) | Command::Exec { .. } => {}
        }
    }
    Ok(())
}

/// Checks that the isolation of Machines can carry out the faults of a scenario.
pub(super) async fn check_isolation(
    scenario: &Scenario,
    running: Option<&ClusterJson>,
) -> anyhow::Result<()> {
    let Some(fault) = scenario.fault_between_apps() else { return Ok(()) };
    if is_portable(scenario, running).await? {
        Err(ChaosError::Portable).context(format!("`{fault}`"))
    } else {
        Ok(())
    }
}

pub(super) async fn is_portable(scenario: &Scenario, running: Option<&ClusterJson>) -> anyhow::Result<bool> {
    if let Some(cluster) = running {
        return Ok(cluster.isolation == "portable");
    }
    let chosen = choose(isolation(scenario), OWN_PROGRAM.as_ref()).await;
    Ok(chosen.map_err(|error| anyhow!("{error}; {}", error.remedy()))?.isolation == Isolation::Portable)
}

fn isolation(scenario: &Scenario) -> IsolationChoice {
    match scenario.cluster.isolation.as_str() {
        "netns" => IsolationChoice::Netns,
        "portable" => IsolationChoice::Portable,
        _ => IsolationChoice::Auto,
    }
}

impl RunContext {
    /// Checks the options, and reads the files that they name.
    pub(super) async fn new(args: ProjectArgs, ctx: Ctx, interpreter: Interpreter) -> anyhow::Result<Self> {
        let upgrade_from = args.upgrade_from.as_deref().map(earlier_program).transpose()?;
        let running = ctx.cluster.is_some().then(|| ctx.testbed()).transpose()?;
        args.check(running.is_some())?;
        let project = Project::read(&args, running.as_ref()).await?;
        Self::with_settings(
            Settings { args, project, running, upgrade_from, image_cache: None },
            ctx,
            interpreter,
        )
    }

    pub(super) fn with_settings(
        settings: Settings,
        ctx: Ctx,
        interpreter: Interpreter,
    ) -> anyhow::Result<Self> {
        let Settings { args, project, running, upgrade_from, image_cache } = settings;
        if running.is_none() {
            prepare_process()?;
        }
        Ok(Self {
            args,
            project,
            running,
            upgrade_from,
            image_cache,
            is_job: false,
            home: Home::new(ctx.state_root()?),
            ctx,
            interpreter,
        })
    }

    pub(super) fn settings(&self) -> Settings {
        Settings {
            args: self.args.clone(),
            project: self.project.clone(),
            running: self.running.clone(),
            upgrade_from: self.upgrade_from.clone(),
            image_cache: self.image_cache.clone(),
        }
    }

    /// Lets all further runs pull and build each image once. The images are kept until the result is dropped.
    pub(super) fn share_images(&mut self) -> anyhow::Result<TempDir> {
        let directory = tempfile::Builder::new()
            .prefix("skein-images-")
            .tempdir()
            .context("make a directory for images")?;
        self.image_cache = Some(ImageCache { directory: directory.path().to_owned() });
        Ok(directory)
    }

    /// Refuses apps that need namespaces, if their cluster would have none.
    pub(super) async fn check_namespaces(&self, scenario: &Scenario) -> anyhow::Result<()> {
        let files = scenario.apps.iter().filter_map(|app| app.file.as_ref());
        let described = files.filter(|file| file.needs_namespaces).map(|file| &file.path);
        let given = self.project.apps.iter().filter(|app| app.needs_namespaces).map(|app| &app.config);
        let Some(file) = described.chain(given).next() else { return Ok(()) };

        match &self.running {
            Some(cluster) if cluster.isolation != "portable" => Ok(()),
            Some(_) => namespaces::require(file, IsolationChoice::Portable).await,
            None => namespaces::require(file, isolation(scenario)).await,
        }
    }

    /// The apps of the first deploys.
    pub(super) fn deployed_apps(&self, scenario: &Scenario) -> BTreeSet<AppName> {
        let described = self.described_apps(scenario).into_iter().map(|app| app.name);
        described.chain(self.project.apps.iter().map(|app| app.name.clone())).collect()
    }

    /// The directories in which the apps and the commands of a scenario run.
    pub(super) fn directories(&self, found: &Found) -> anyhow::Result<Vec<PathBuf>> {
        let Found { scenario, .. } = found;
        let mut directories = Vec::new();
        for app in
            scenario.apps.iter().chain(&self.project.described_apps(scenario)).filter(|app| !app.is_sample)
        {
            directories.push(app.directory().map_or_else(std::env::current_dir, |path| Ok(path.to_owned()))?);
        }
        for app in self.project.apps.iter().filter(|app| app.description.is_none()) {
            directories.push(match self.project.apps.len() {
                1 => std::env::current_dir()?,
                _ => std::path::absolute(&app.config)?.with_file_name(""),
            });
        }
        if !directories.is_empty() || found.scenario.commands().any(|it| matches!(it, Command::Shell(_))) {
            directories.extend(found.directory.clone());
        }
        Ok(directories)
    }

    /// Whether the simulated latency begins only after the first deploys, each of which takes about 20 round trips.
    fn holds_latency(&self) -> bool {
        self.is_job && self.upgrade_from.is_none()
    }

    pub(super) async fn launch(&self, scenario: &Scenario) -> anyhow::Result<EmbeddedCluster> {
        let options = EmbeddedOptions {
            name: CLUSTER_NAME,
            nodes: scenario.cluster.nodes.clone(),
            latency: if scenario.cluster.real_latency { Latency::Real } else { Latency::None },
            holds_latency: self.holds_latency(),
            isolation: isolation(scenario),
            upgrade_from: self.upgrade_from.clone(),
            otlp: self.args.otlp.clone(),
            registry_mirrors: self.args.registry_mirror.iter().cloned().collect(),
            // The time line of the run shows the faults of nodes instead.
            progress: Progress::new(|_| {}),
        };
        let launch = EmbeddedCluster::launch(&self.home, options);
        waits::telling(launch, async |waited| waits::tell("the cluster to start", waited, &[])).await
    }

    /// Deploys the apps of a scenario and runs it.
    pub(super) async fn run(
        &self,
        own: Option<&EmbeddedCluster>,
        cluster: &ClusterJson,
        found: &Found,
        seed: u64,
        scratch_app: AppName,
        display: &mut dyn LiveDisplay,
    ) -> anyhow::Result<RunRecord> {
        let scenario = &found.scenario;
        let dir = self.home.cluster(&cluster.name.parse()?);
        let writes = WritesDirectory::new(scenario, cluster)?;
        let deploys = self.deploys(scenario, &dir, writes.as_ref())?;

        // The messages of a deploy are of interest only for the user's own apps.
        let has_own_apps =
            !self.project.apps.is_empty() || scenario.apps.iter().any(|app| app.file.is_some());
        let muted = (!has_own_apps).then(out::mute);
        let client = testbed_client(cluster)?;
        for deploy in deploys.iter().cloned() {
            let app = deploy.app.clone().context("invariant: the first deploys name their apps")?;
            let deploying = async {
                match own {
                    Some(own) => own.deploy(deploy).await.map(drop),
                    None => deploy::deploy(&client, deploy).await.map(drop),
                }
            };
            first_deploy::follow(&client, &app, deploying).await?;
        }
        drop(muted);
        if let Some(own) = own
            && self.holds_latency()
        {
            own.begin_latency().await?;
        }

        let options = RunOptions {
            scenario: found.name.clone(),
            seed,
            repeat: self.repeat(&found.argument, seed),
            runner: self.runner(scenario, cluster, deploys),
            shell: self.shell(found, cluster, &dir).await?,
            time_text: clock::rfc3339,
            began_ms: clock::unix_ms(),
            scratch_app,
            shares_host: self.is_job,
        };
        display.begin(scenario, cluster);

        // Unless output is muted, the display shows each wait as it begins.
        let tells_waits = out::is_muted();
        let (awaited, changes) = watch::channel(None);
        let running = async move {
            let mut on_progress = |progress| {
                if tells_waits {
                    awaited.send_replace(waits::awaited(&progress));
                }
                display.progress(progress);
            };
            skein_chaos::run(cluster, scenario, options, &mut on_progress).await
        };
        let (record, ()) = tokio::join!(Box::pin(running), waits::follow(changes));
        Ok(record?)
    }

    /// The first deploys: those that the scenario describes, and then those of the command line.
    fn deploys(
        &self,
        scenario: &Scenario,
        dir: &ClusterDir,
        writes: Option<&WritesDirectory>,
    ) -> anyhow::Result<Vec<Deploy>> {
        let regions = scenario.regions();
        let mut deploys = Vec::new();
        for app in self.described_apps(scenario) {
            let app = match writes {
                Some(writes) if app.is_sample => app.with_writes(&writes.place),
                Some(_) | None => app,
            };
            deploys.push(first_deploys::of_described(&app, &regions, dir)?);
        }
        deploys.extend(first_deploys::of_project(&self.project.apps, &self.args.command, &regions, dir)?);

        for deploy in &mut deploys {
            deploy.image_cache.clone_from(&self.image_cache);
        }
        Ok(deploys)
    }

    fn described_apps(&self, scenario: &Scenario) -> Vec<AppSpec> {
        let mut apps = scenario.apps.clone();
        // A running cluster has the sample app already.
        if self.running.is_none() && self.project.apps.is_empty() {
            apps.extend(scenario.sample_app());
        }
        apps
    }

    /// Runs the scenario's commands of `skein` in this process.
    fn runner(&self, scenario: &Scenario, cluster: &ClusterJson, mut deploys: Vec<Deploy>) -> Runner {
        // Such a step may edit the app's files or push an image, which a later deploy must get.
        if scenario
            .steps
            .iter()
            .any(|step| step.role == StepRole::Step && matches!(step.command, Command::Shell(_)))
        {
            for deploy in &mut deploys {
                deploy.image_cache = None;
            }
        }

        let ctx = Ctx {
            context: None,
            json: false,
            cluster: Some(cluster.name.clone()),
            environment: self.ctx.environment.clone(),
        };
        let run = self.interpreter.run;
        Arc::new(move |words, cancellation| {
            run(&deploys::complete(words, &deploys), &ctx, &cancellation)
                .map_err(|error| format!("{error:#}"))
        })
    }

    /// How the scenario's commands on this host run; `None` if it has none.
    async fn shell(
        &self,
        found: &Found,
        cluster: &ClusterJson,
        dir: &ClusterDir,
    ) -> anyhow::Result<Option<Shell>> {
        let Found { scenario, directory: Some(directory), .. } = found else { return Ok(None) };
        if !scenario.commands().any(|command| matches!(command, Command::Shell(_))) {
            return Ok(None);
        }
        let of_loads = scenario.clients().map(|(app, _)| app);
        let described = scenario.apps.iter().filter(|app| app.takes_requests()).map(|app| &app.name);
        let sample = SAMPLE_APP.parse()?;
        let first = self.project.tested.iter().chain(of_loads).chain(described).next().unwrap_or(&sample);
        let variables = environment(cluster, Some(first), dir).await?;
        Ok(Some(Shell {
            subcommand: crate::chaos::shell::SUBCOMMAND,
            directory: directory.clone(),
            variables,
        }))
    }

    /// The command that runs a scenario again.
    pub(super) fn repeat(&self, scenario: &str, seed: u64) -> String {
        self.command(&format!("run {} --seed {seed}", quote_word(scenario)))
    }

    /// A subcommand of `skein chaos`, for the same cluster and apps.
    pub(super) fn command(&self, subcommand: &str) -> String {
        let cluster =
            self.running.as_ref().map(|cluster| format!(" --cluster {}", cluster.name)).unwrap_or_default();
        let mut words = vec![format!("skein{cluster} chaos {subcommand}")];
        words.extend(self.args.words());
        words.join(" ")
    }
}
