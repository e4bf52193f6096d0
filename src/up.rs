//! `skein up`: starts a testbed, a cluster on this computer.
//!
//! In the foreground, this process is the testbed's daemon and stops the testbed on Ctrl-C. With `--detach`, it starts
//! a daemon in the background and waits until the testbed is ready.

mod daemon;
mod demo;
mod descriptors;
mod embedded;
mod report;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use skein_images::{DOCKER_HUB, Mirrors};
use skein_machine::OWN_PROGRAM;
use skein_machine::isolation::{ChosenIsolation, choose};
use skein_model::isolation::IsolationChoice;
use skein_model::region::{RegionCode, Regions};
use skein_model::{AppName, isolation};
use skein_node::config::EgressPool;
use skein_telemetry::collector_url;
use skein_testbed::{AcmeOptions, ClusterName, Front, Home, LaunchOptions, NodeSpec, Progress, Testbed};

pub(crate) use self::embedded::{EmbeddedCluster, EmbeddedOptions, prepare_process};
use self::report::Reporter;
use super::chaos::run::Interpreter;
use super::ctx::{Ctx, Environment, testbed_client};
use super::deploy::Deploy;
use super::logs::LogReader;
use super::signals::{End, Signals};
use super::{chaos, config, snapshot};

/// The arguments of `skein up`.
#[derive(Debug, Clone, PartialEq, Args)]
pub(crate) struct UpArgs {
    /// The cluster's name; --cluster means the same [default: default]
    #[arg(long)]
    name: Option<ClusterName>,
    /// Nodes by region, for example iad:2,lhr,nrt [default: the app's primary region and two far from it; iad,lhr,nrt]
    #[arg(long, value_name = "LIST", conflicts_with = "nodes")]
    regions: Option<String>,
    /// The number of nodes, distributed over the regions
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// How Machines are isolated from each other
    #[arg(long, value_enum, default_value_t = Isolation::Auto)]
    isolation: Isolation,
    /// Whether distances between regions are simulated
    #[arg(long, value_enum, default_value_t = Latency::Real)]
    latency: Latency,
    /// Share of requests that are traced, 0 to 1 [default: all up to 50 a second and node, 1 % of the rest]
    #[arg(long, value_name = "RATIO", value_parser = ratio)]
    trace_sample: Option<f64>,
    /// Also sends spans to this collector, such as http://127.0.0.1:4317 (OTLP over gRPC) or https://collector.example:4318 (over HTTP); may be repeated
    #[arg(long, value_name = "URL", value_parser = collector_url)]
    otlp: Vec<String>,
    /// The ACME directory of the authority from which `skein certs add` orders certificates, such as your own Pebble
    #[arg(long, value_name = "URL", value_parser = directory)]
    acme_directory: Option<String>,
    /// Key id of the external account, if the authority requires one
    #[arg(long, value_name = "ID", requires = "acme_directory", requires = "acme_eab_hmac_key")]
    acme_eab_kid: Option<String>,
    /// HMAC key of the external account, in base64url
    #[arg(long, value_name = "KEY", requires = "acme_eab_kid")]
    acme_eab_hmac_key: Option<String>,
    /// A PEM file with the root certificate of that directory's server
    #[arg(long, value_name = "FILE", requires = "acme_directory")]
    acme_root: Option<PathBuf>,
    /// The name server that looks up host names for certificates, such as 127.0.0.1:8053; may be repeated [default: this computer's name servers]
    #[arg(long, value_name = "ADDRESS")]
    acme_resolver: Vec<SocketAddr>,
    /// Addresses of this computer for static egress, as many IPv4 as IPv6 [default: loopback addresses that stand in for them]
    #[arg(long, value_name = "IP,…", value_delimiter = ',')]
    egress_addresses: Vec<IpAddr>,
    /// Pulls the images of a registry from this URL instead; may be repeated [default registry: docker.io]
    #[arg(long, value_name = "[REGISTRY=]URL", value_parser = mirror)]
    registry_mirror: Vec<(String, String)>,
    /// Starts the cluster without the sample app
    #[arg(long)]
    no_demo: bool,
    /// Deploys this app instead of the sample app, one Machine per node
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Gives the app a private address (Flycast) instead of public ones
    #[arg(long, requires = "config")]
    flycast: bool,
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

fn mirror(text: &str) -> Result<(String, String), String> {
    let (registry, url) =
        text.split_once('=').filter(|(name, _)| !name.contains('/')).unwrap_or((DOCKER_HUB, text));
    let mirror = (registry.to_owned(), url.to_owned());
    Mirrors::try_from(BTreeMap::from([mirror.clone()])).map(|_| mirror)
}

/// How Machines are isolated from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Isolation {
    /// Network namespaces where this computer can make them, plain processes elsewhere
    Auto,
    /// Network namespaces
    Netns,
    /// Plain processes
    Portable,
}

/// Whether distances between regions are simulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Latency {
    /// RTT = 4 ms + km/75
    Real,
    /// No delay is added
    None,
}

pub(crate) fn directory(text: &str) -> Result<String, String> {
    let https = text.starts_with("https://").then(|| text.to_owned());
    https.ok_or_else(|| "a URL that begins with https:// is needed".into())
}

fn ratio(text: &str) -> Result<f64, String> {
    let ratio = text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| "a share from 0 to 1 is needed".into())
}

/// The app that is deployed when the cluster is ready.
#[derive(Debug, Clone, PartialEq)]
enum App {
    /// No app.
    None,
    /// The sample app.
    Hello,
    /// The user's own app.
    Own { config: PathBuf, command: Vec<String>, primary: Option<RegionCode> },
}

impl App {
    /// A warning about a setting that is valid but probably not intended.
    fn warning(&self, nodes: &[NodeSpec]) -> Option<String> {
        let Self::Own { config, primary: Some(primary), .. } = self else { return None };
        if nodes.iter().any(|node| node.region == *primary) {
            return None;
        }
        let file = config.display();
        Some(format!("warning: {file}: primary_region is {primary}, where this cluster has no node"))
    }
}

impl UpArgs {
    /// Checks the arguments before anything is started.
    fn check(&self) -> anyhow::Result<(Vec<NodeSpec>, App)> {
        let regions = Regions::default();
        let app = match &self.config {
            Some(path) => {
                let file = config::load_valid(path)?;
                if file.app.is_none() {
                    bail!("{} names no app; write app = \"…\" at its top", path.display());
                }
                let (config, command) = (path.clone(), self.command.clone());
                let primary = file.primary_region.as_deref().map(str::parse).transpose()?;
                App::Own { config, command, primary }
            }
            None if self.no_demo => App::None,
            None => App::Hello,
        };
        let nodes = match (self.nodes, &self.regions, &app) {
            (Some(count), _, _) => skein_testbed::by_count(count, &regions)?,
            (None, Some(list), _) => skein_testbed::by_regions(list, &regions)?,
            (None, None, App::Own { primary, .. }) => skein_testbed::default_nodes(*primary, &regions)?,
            (None, None, App::None | App::Hello) => skein_testbed::default_nodes(None, &regions)?,
        };
        Ok((nodes, app))
    }
}

pub(crate) async fn run(mut args: UpArgs, ctx: &Ctx, interpreter: Interpreter) -> anyhow::Result<ExitCode> {
    let home = Home::new(ctx.state_root()?);
    let name = ctx.testbed_name(args.name.take())?;
    args.name = Some(name.clone());
    if args.daemon {
        daemon::Secrets::read()?.add_to(&mut args);
    }
    let (nodes, app) = args.check()?;
    if args.detach {
        return daemon::start(&args, &name, &home, ctx).await;
    }
    let reporter = if args.daemon { daemon::reporter()? } else { Reporter::terminal(ctx.json) };
    prepare_process()?;
    let up = Up { args, name, home, environment: ctx.environment.clone(), nodes, app, reporter, interpreter };
    let result = up.run().await;
    if let Err(error) = &result {
        up.reporter.failed(error);
    }
    match result {
        // The waiting parent has already received the error. In the foreground, the caller of this function prints it.
        Err(_) if up.args.daemon => Ok(ExitCode::FAILURE),
        other => other.map(ExitCode::from),
    }
}

struct Up {
    args: UpArgs,
    name: ClusterName,
    home: Home,
    environment: Environment,
    nodes: Vec<NodeSpec>,
    app: App,
    reporter: Reporter,
    interpreter: Interpreter,
}

impl Up {
    async fn run(&self) -> anyhow::Result<End> {
        let mut signals = Signals::new()?;
        let isolation = self.isolation().await?;
        if let Some(warning) = self.app.warning(&self.nodes) {
            self.reporter.line(&warning);
        }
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
        self.reporter.line("ending the cluster");
        tokio::select! {
            down = testbed.down() => down?,
            // A second signal stops the wait. Dropping the testbed kills the remaining processes.
            _ = signals.next() => {}
        }
        result
    }

    /// Chooses the isolation of Machines. All nodes are on this computer, so a single test is enough.
    async fn isolation(&self) -> anyhow::Result<isolation::Isolation> {
        let choice = match self.args.isolation {
            Isolation::Auto => IsolationChoice::Auto,
            Isolation::Netns => IsolationChoice::Netns,
            Isolation::Portable => IsolationChoice::Portable,
        };
        let ChosenIsolation { isolation, reason } = match choose(choice, OWN_PROGRAM.as_ref()).await {
            Ok(chosen) => chosen,
            Err(error) => {
                bail!("--isolation netns: {error}; {}, or use --isolation portable", error.remedy())
            }
        };
        self.reporter.line(&format!("isolation: {isolation} ({reason})"));
        self.reporter.line(match isolation {
            isolation::Isolation::Netns => {
                "each Machine has a network of its own: apps listen on 0.0.0.0 or [::], not on 127.0.0.1"
            }
            isolation::Isolation::Portable => {
                "portable Machines are plain processes: no boundary between tenants"
            }
        });
        Ok(isolation)
    }

    async fn launch(&self, isolation: isolation::Isolation) -> anyhow::Result<Testbed> {
        let root = self.args.acme_root.as_ref().map(std::path::absolute);
        EgressPool::try_from(self.args.egress_addresses.clone()).map_err(anyhow::Error::msg)?;
        let options = LaunchOptions {
            name: self.name.clone(),
            nodes: self.nodes.clone(),
            exe: std::env::current_exe().context("find this program")?,
            upgrade_from: None,
            prepare: skein_cluster::descriptors::restore_limits,
            latency: match self.args.latency {
                Latency::Real => skein_testbed::Latency::Real,
                Latency::None => skein_testbed::Latency::None,
            },
            isolation,
            trace_sample: self.args.trace_sample,
            otlp: self.args.otlp.clone(),
            acme: AcmeOptions {
                directory: self.args.acme_directory.clone(),
                eab_kid: self.args.acme_eab_kid.clone(),
                eab_hmac_key: self.args.acme_eab_hmac_key.clone(),
                root: root.transpose().context("find the authority's root")?,
                resolvers: self.args.acme_resolver.clone(),
            },
            registry_mirrors: self.args.registry_mirror.iter().cloned().collect(),
            egress_addresses: self.args.egress_addresses.clone(),
            log: None,
        };
        let reporter = self.reporter.clone();
        let progress = Progress::new(move |line| reporter.line(line));
        Ok(Testbed::launch(&self.home, options, progress).await?)
    }

    /// Removes the directory of a cancelled launch.
    async fn clean(&self) -> anyhow::Result<()> {
        skein_testbed::end(&self.home.cluster(&self.name)).await?;
        Ok(())
    }

    async fn serve(&self, testbed: &Testbed, signals: &mut Signals) -> anyhow::Result<End> {
        let faults = skein_chaos::Faults::new(testbed.clone());
        let routes = skein_chaos::router(faults)
            .merge(snapshot::router(testbed.clone()))
            .merge(chaos::run::api::router(testbed.clone(), self.environment.clone(), self.interpreter));
        let _front = Front::serve(testbed, routes)?;
        let ready = async {
            let app = match self.deploy(testbed).await {
                Ok(app) => app,
                Err(error) => {
                    return report::unready(&self.reporter, &testbed.describe(), &error).map(|()| None);
                }
            };
            report::ready(&self.reporter, &testbed.describe(), app.as_ref()).await?;
            Ok(Some(app))
        };
        let ready = tokio::select! {
            ready = ready => ready?,
            end = signals.next() => return Ok(end),
            () = testbed.until_shutdown_requested() => return Ok(End::Requested),
            () = self.reporter.until_parent_gone() => return Ok(End::Requested),
        };
        let log = match &ready {
            Some(Some(app)) if self.reporter.shows_log() => {
                Some(LogReader::new(testbed_client(&testbed.describe())?, app, None, None))
            }
            Some(_) | None => None,
        };
        let end = tokio::select! {
            end = signals.next() => end,
            () = testbed.until_shutdown_requested() => End::Requested,
            () = follow(log) => End::Requested,
        };
        Ok(if ready.is_some() { end } else { End::Failed })
    }

    async fn deploy(&self, testbed: &Testbed) -> anyhow::Result<Option<AppName>> {
        let client = testbed_client(&testbed.describe())?;
        let (config, command) = match &self.app {
            App::None => return Ok(None),
            App::Hello => (demo::write(testbed, &self.nodes)?, Vec::new()),
            App::Own { config, command, .. } => (config.clone(), command.clone()),
        };
        let deploy = Deploy { flycast: self.args.flycast, command, ..demo::on_each_node(config)? };
        demo::deploy(testbed, &client, deploy).await.map(Some)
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
