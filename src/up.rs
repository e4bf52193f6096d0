//! `skein up`: starts or resumes a testbed, a cluster on this host.
//!
//! In the foreground, this process is the testbed's daemon and stops the testbed on Ctrl-C. With `--detach`, it starts
//! a daemon in the background and waits until the testbed is ready.

pub(crate) mod apps;
mod args;
mod collectors;
mod daemon;
mod demo;
mod descriptors;
mod embedded;
pub(crate) mod first_deploys;
pub(crate) mod namespaces;
pub(crate) mod project;
mod report;
mod run;
pub(crate) mod scenario_file;
mod traced_faults;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use skein_api_types::ClusterJson;
use skein_machine::OWN_PROGRAM;
use skein_machine::isolation::{ChosenIsolation, choose};
use skein_model::AppName;
use skein_model::isolation::{Isolation, IsolationChoice};
use skein_testbed::{ApiProxy, ClusterDir, ClusterName, Home, NodeSpec, Progress, Testbed};

use self::apps::App;
use self::args::ClusterArgs;
pub(crate) use self::args::{directory, mirror};
use self::daemon::{Daemon, Order, Started};
pub(crate) use self::embedded::{EmbeddedCluster, EmbeddedOptions, StoppedCluster, prepare_process};
use self::project::Project;
use self::report::Reporter;
pub(crate) use self::run::{RunArgs, environment, run_command};
use super::chaos::run::Interpreter;
use super::ctx::{Ctx, Environment, testbed_client};
use super::logs::LogReader;
use super::out::note;
use super::signals::{End, Signals};
use super::{chaos, snapshot};

/// The arguments of `skein up`.
#[derive(Debug, Clone, PartialEq, Args)]
pub(crate) struct UpArgs {
    /// The cluster's name; --cluster means the same [default: default]
    #[arg(long)]
    name: Option<ClusterName>,
    #[command(flatten)]
    options: ClusterArgs,
    /// Runs the cluster in the background, and returns when it is ready
    #[arg(long)]
    detach: bool,
    /// Runs as the background process of --detach
    #[arg(long, hide = true, conflicts_with = "detach")]
    daemon: bool,
    /// The command that the app's Machines run
    #[arg(last = true, requires = "config")]
    command: Vec<String>,
}

/// What the options come to.
struct Plan {
    /// With the defaults of the project's scenario.
    options: ClusterArgs,
    nodes: Vec<NodeSpec>,
    isolation: IsolationChoice,
    apps: Vec<App>,
    /// The app whose addresses and log are shown.
    front_app: Option<AppName>,
    /// The file for whose sake Machines must have namespaces.
    needs_namespaces: Option<PathBuf>,
    resumes: bool,
}

impl Plan {
    /// Checks the options before anything is started.
    fn new(order: &Order, dir: &ClusterDir) -> anyhow::Result<Self> {
        let project = Project::read(&order.options.files(), &order.options.secrets, &order.command)?;
        let front_app = project.front_app().or(project.apps.first().map(|app| &app.name)).cloned();
        let Project { apps, scenario } = project;
        let kept = dir.kept()?.filter(|_| dir.holder().is_none());

        let mut options = order.options.clone();
        let mut needs_namespaces = apps.iter().find(|app| app.needs_namespaces).map(|app| app.config.clone());
        // A stopped cluster keeps its own settings.
        if let (Some((scenario, path)), None) = (scenario, &kept) {
            if options.isolation.is_none() && scenario.cluster.isolation == "netns" {
                needs_namespaces = Some(path);
            }
            options = options.with_defaults(&scenario.cluster);
        }

        let primary = apps.first().and_then(|app| app.primary);
        let chosen = options
            .nodes(primary, kept.as_ref())
            .and_then(|nodes| Ok((nodes, options.isolation(kept.as_ref())?)));
        let name = dir.name();
        let (nodes, isolation) = match kept {
            Some(_) => chosen.with_context(|| {
                format!("resume the stopped cluster {name}, which `skein down --name {name}` would delete")
            })?,
            None => chosen?,
        };
        Ok(Self { options, nodes, isolation, apps, front_app, needs_namespaces, resumes: kept.is_some() })
    }

    /// Deploys the apps one after the other, or else the sample app if it is wanted. Returns the front app.
    async fn deploy(
        &self,
        cluster: &ClusterJson,
        dir: &ClusterDir,
        command: &[String],
    ) -> anyhow::Result<Option<AppName>> {
        if self.apps.is_empty() && !self.options.no_demo {
            return demo::deploy(cluster, demo::on_each_node(demo::write(cluster, dir)?)?).await.map(Some);
        }

        let deploys = first_deploys::of_project(&self.apps, command, &first_deploys::regions(cluster), dir)?;
        for (app, mut deploy) in self.apps.iter().zip(deploys) {
            deploy.flycast |= self.options.flycast;
            let deployed = demo::deploy(cluster, deploy).await;
            if self.apps.len() > 1 {
                deployed.with_context(|| format!("deploy {}", app.name))?;
            } else {
                deployed?;
            }
        }
        Ok(self.front_app.clone())
    }
}

pub(crate) async fn run(args: UpArgs, ctx: &Ctx, interpreter: Interpreter) -> anyhow::Result<ExitCode> {
    let UpArgs { name, options, detach, daemon: is_daemon, command } = args;
    let state_root = ctx.state_root()?;
    let dir = Home::new(&state_root).cluster(&ctx.testbed_name(name)?);
    let order = if is_daemon { Order::read()? } else { Order { options, command, ends_with_parent: false } };
    if !is_daemon {
        let name = dir.name();
        dir.keep_if_detached().with_context(|| {
            format!("read what the cluster {name} has left; `skein down --name {name}` deletes it")
        })?;
    }
    let plan = Plan::new(&order, &dir)?;
    if !is_daemon && dir.holder().is_some() && dir.unready_mark().exists() {
        return complete(&order, &plan, &dir, ctx).await;
    }
    if detach {
        return match Daemon::start(&order, &dir, &mut Signals::new()?).await? {
            Started::Ready(cluster, app) => {
                report::print(&cluster, app.as_ref(), ctx.json).await.map(|()| ExitCode::SUCCESS)
            }
            Started::Unready(error) => {
                bail!("{error}\n{}", report::next_steps(dir.name(), &order.options, &order.command))
            }
            Started::Interrupted(end) => Ok(end.into()),
        };
    }
    if !is_daemon && !plan.resumes && dir.holder().is_none() {
        dir.remove_daemon_log().context("remove the log of an earlier cluster")?;
    }
    let is_detached = is_daemon && !order.ends_with_parent;
    let reporter = if is_daemon { daemon::reporter(&order)? } else { Reporter::terminal(ctx.json) };
    prepare_process()?;
    let up = Up {
        order,
        plan,
        is_detached,
        dir,
        state_root,
        environment: ctx.environment.clone(),
        reporter,
        interpreter,
    };
    let result = up.run().await;
    if let Err(error) = &result {
        up.reporter.failed(error);
    }
    match result {
        // The waiting parent has already received the error. In the foreground, the caller of this function prints it.
        Err(_) if is_daemon => Ok(ExitCode::FAILURE),
        other => other.map(ExitCode::from),
    }
}

/// Deploys the apps to a running testbed whose `skein up` has failed at that.
async fn complete(order: &Order, plan: &Plan, dir: &ClusterDir, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let cluster =
        dir.read_description().context("read cluster.json")?.context("the cluster has just ended")?;
    note(&format!("cluster {} runs, but lacks its apps: they are deployed again", dir.name()));
    let app = plan.deploy(&cluster, dir, &order.command).await;
    let next_steps = || report::next_steps(dir.name(), &order.options, &order.command);
    let app = app.map_err(|error| anyhow::anyhow!("{error:#}\n{}", next_steps()))?;
    std::fs::remove_file(dir.unready_mark()).context("mark the cluster as ready")?;
    report::print(&cluster, app.as_ref(), ctx.json).await.map(|()| ExitCode::SUCCESS)
}

struct Up {
    order: Order,
    plan: Plan,
    /// Whether only `skein down` deletes the testbed once it has been ready.
    is_detached: bool,
    dir: ClusterDir,
    state_root: PathBuf,
    environment: Environment,
    reporter: Reporter,
    interpreter: Interpreter,
}

impl Up {
    async fn run(&self) -> anyhow::Result<End> {
        let mut signals = Signals::new()?;
        let isolation = self.isolation().await?;
        self.plan
            .apps
            .iter()
            .filter_map(|app| app.warning(&self.plan.nodes))
            .for_each(|warning| note(&warning));
        let testbed = tokio::select! {
            testbed = self.launch(isolation) => testbed?,
            end = signals.next() => {
                // Dropping the launch future killed the nodes.
                self.clean().await?;
                return Ok(end);
            }
            () = self.reporter.until_parent_gone() => {
                self.clean().await?;
                return Ok(End::Requested);
            }
        };
        let result = self.serve(&testbed, &mut signals).await;
        if self.order.ends_with_parent {
            run::end_processes(self.dir.name()).await?;
        }
        note(if self.dir.is_kept() {
            "stopping the cluster; `skein up` resumes it"
        } else {
            "ending the cluster"
        });
        tokio::select! {
            down = testbed.down() => down?,
            // A second signal stops the wait. Dropping the testbed kills the remaining processes.
            _ = signals.next(), if !self.order.ends_with_parent => {}
        }
        result
    }

    /// Chooses the isolation of Machines. All nodes are on this host, so a single test is enough.
    async fn isolation(&self) -> anyhow::Result<Isolation> {
        if let Some(file) = &self.plan.needs_namespaces {
            namespaces::require(file, self.plan.isolation).await?;
        }
        let ChosenIsolation { isolation, reason } =
            match choose(self.plan.isolation, OWN_PROGRAM.as_ref()).await {
                Ok(chosen) => chosen,
                Err(error) if self.plan.resumes => {
                    bail!("the stopped cluster needs network namespaces: {error}; {}", error.remedy())
                }
                Err(error) => {
                    bail!("--isolation netns: {error}; {}, or use --isolation portable", error.remedy())
                }
            };
        note(&format!("isolation: {isolation} ({reason})"));
        note(match isolation {
            Isolation::Netns => {
                "each Machine has a network of its own: apps listen on 0.0.0.0 or [::], not on 127.0.0.1"
            }
            Isolation::Portable => "portable Machines are plain processes: no boundary between tenants",
        });
        Ok(isolation)
    }

    async fn launch(&self, isolation: Isolation) -> anyhow::Result<Testbed> {
        let Plan { nodes, resumes, .. } = &self.plan;
        let options = self.plan.options.launch_options(
            (self.dir.name(), &self.state_root),
            nodes.clone(),
            isolation,
            *resumes,
        )?;
        if *resumes {
            note(&format!("resuming the stopped cluster {}", self.dir.name()));
        }
        Ok(Testbed::launch(&Home::new(&self.state_root), options, Progress::new(note)).await?)
    }

    /// Removes the directory of a cancelled launch, unless it is kept.
    async fn clean(&self) -> anyhow::Result<()> {
        if !self.dir.is_kept() {
            skein_testbed::end(&self.dir).await?;
        }
        Ok(())
    }

    async fn serve(&self, testbed: &Testbed, signals: &mut Signals) -> anyhow::Result<End> {
        let faults = traced_faults::TracedFaults::new(testbed, &testbed.other_collectors()?)?;
        let routes = faults.router().merge(snapshot::router(testbed.clone())).merge(chaos::run::api::router(
            testbed.clone(),
            self.environment.clone(),
            self.interpreter,
        ));
        let _api_proxy = ApiProxy::serve(testbed, routes)?;
        let ready = async {
            let deployed = self.deploy(testbed).await;
            testbed.begin_distances().await?;
            if self.is_detached {
                self.dir.keep(&testbed.describe()).context("mark the cluster as kept")?;
            }
            match deployed {
                Ok(app) => {
                    report::ready(&self.reporter, &testbed.describe(), app.as_ref()).await.map(|()| app)
                }
                Err(error) => {
                    std::fs::write(self.dir.unready_mark(), "").context("mark the cluster as unready")?;
                    let next_steps =
                        report::next_steps(self.dir.name(), &self.order.options, &self.order.command);
                    report::unready(&self.reporter, &error, &next_steps).map(|()| None)
                }
            }
        };
        let app = tokio::select! {
            ready = ready => ready?,
            end = signals.next() => return Ok(end),
            () = testbed.until_shutdown_requested() => return Ok(End::Requested),
            () = self.reporter.until_parent_gone() => return Ok(End::Requested),
        };
        let log = match app.filter(|_| self.reporter.shows_log()) {
            Some(app) => Some(LogReader::new(testbed_client(&testbed.describe())?, &app, None, None)),
            None => None,
        };
        let end = tokio::select! {
            end = signals.next() => end,
            () = testbed.until_shutdown_requested() => End::Requested,
            () = follow(log) => End::Requested,
        };
        Ok(if self.dir.unready_mark().exists() { End::Failed } else { end })
    }

    /// Returns the app whose addresses and log are shown.
    async fn deploy(&self, testbed: &Testbed) -> anyhow::Result<Option<AppName>> {
        let cluster = testbed.describe();
        let kept_app = if self.plan.resumes { demo::until_resumed(&cluster).await? } else { None };
        if self.plan.resumes && self.plan.apps.is_empty() {
            return Ok(kept_app);
        }
        self.plan.deploy(&cluster, &self.dir, &self.order.command).await
    }
}

/// Prints log lines until the future is dropped.
async fn follow(log: Option<LogReader>) {
    match log {
        Some(log) => log.follow().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
