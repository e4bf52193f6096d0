//! The output of `skein up`: progress, and then commands to try.

use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use skein_api_client::CallError;
use skein_api_types::{ClusterJson, EndpointJson};
use skein_model::AppName;
use skein_model::local_ports;
use skein_testbed::ClusterName;
use tokio::sync::Notify;

use super::args::ClusterArgs;
use crate::ctx::testbed_client;
use crate::open::{Web, certificate_hint};
use crate::out::{self, Table, note};

/// The shared address of every testbed.
const SHARED_ADDRESS: std::net::IpAddr = std::net::IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 1));

/// A message from the daemon to the waiting parent process, as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Message {
    Line(String),
    Ready(Box<ClusterJson>, Option<AppName>),
    /// The cluster could not be started, with the reason.
    Failed(String),
    /// The cluster runs, but its app did not start.
    Unready(String),
}

/// The receiver of progress messages.
#[derive(Debug, Clone)]
pub(super) enum Reporter {
    Terminal {
        json: bool,
    },
    /// The waiting parent process, through standard output.
    Parent {
        parent_state: Arc<ParentState>,
    },
}

/// Whether a parent process still waits for this daemon.
#[derive(Debug, Default)]
pub(super) struct ParentState {
    /// Set when the parent has received its last message. Later messages only go to the log.
    is_notified: AtomicBool,
    /// Notified when the parent can't be reached any more.
    unreachable: Notify,
}

impl Reporter {
    pub(super) fn terminal(json: bool) -> Self {
        Self::Terminal { json }
    }

    /// Whether the output of the app is shown at a terminal.
    pub(super) fn shows_log(&self) -> bool {
        matches!(self, Self::Terminal { json: false })
    }

    /// Reports the error of a failed start to the parent. At a terminal, the caller prints it.
    pub(super) fn failed(&self, error: &anyhow::Error) {
        if let Self::Parent { .. } = self {
            self.send(&Message::Failed(format!("{error:#}")));
        }
    }

    pub(super) fn send(&self, message: &Message) {
        let Self::Parent { parent_state } = self else { return };
        if parent_state.is_notified.load(Ordering::Relaxed) {
            return;
        }
        let written = serde_json::to_string(message)
            .map_err(std::io::Error::from)
            .and_then(|text| writeln!(std::io::stdout().lock(), "{text}"));
        if written.is_err() {
            parent_state.unreachable.notify_one();
        }
    }

    /// Returns when the parent process has stopped waiting before the daemon was ready.
    pub(super) async fn until_parent_gone(&self) {
        match self {
            Self::Terminal { .. } => std::future::pending().await,
            Self::Parent { parent_state } => parent_state.unreachable.notified().await,
        }
    }
}

/// What to do after an app has failed to start in a cluster that keeps running.
pub(super) fn next_steps(name: &ClusterName, options: &ClusterArgs, command: &[String]) -> String {
    let program = program();
    let mut words = vec!["up".to_owned(), "--name".to_owned(), name.to_string()];
    words.extend(options.scenario.iter().map(|file| file.display().to_string()));
    words.extend(options.config.iter().flat_map(|file| ["-c".to_owned(), file.display().to_string()]));
    words.extend(options.secrets.iter().flat_map(|file| ["--secrets".to_owned(), file.clone()]));
    words.extend(options.flycast.then(|| "--flycast".to_owned()));
    words.extend((!command.is_empty()).then(|| "--".to_owned()).into_iter().chain(command.to_vec()));
    let words: Vec<String> = words.iter().map(|word| fly_toml::quote_word(word)).collect();
    format!(
        "the cluster keeps running. Once the error is fixed, `{program} {}` completes it. \
         `{program} --cluster {name} logs -a APP` shows the output of an app, and `{program} down --name {name}` ends the cluster",
        words.join(" ")
    )
}

/// Reports that the app did not start.
pub(super) fn unready(reporter: &Reporter, error: &anyhow::Error, next_steps: &str) -> anyhow::Result<()> {
    match reporter {
        Reporter::Terminal { .. } => {
            out::error(error);
            note(next_steps);
            Ok(())
        }
        Reporter::Parent { parent_state } => {
            reporter.send(&Message::Unready(format!("{error:#}")));
            parent_state.is_notified.store(true, Ordering::Relaxed);
            detach()
        }
    }
}

/// Reports that the cluster is ready.
pub(super) async fn ready(
    reporter: &Reporter,
    cluster: &ClusterJson,
    app: Option<&AppName>,
) -> anyhow::Result<()> {
    match reporter {
        Reporter::Terminal { json } => {
            print(cluster, app, *json).await?;
            note("\nCtrl-C ends the cluster; after `skein stop`, its files are kept");
            Ok(())
        }
        Reporter::Parent { parent_state } => {
            reporter.send(&Message::Ready(Box::new(cluster.clone()), app.cloned()));
            parent_state.is_notified.store(true, Ordering::Relaxed);
            detach()
        }
    }
}

/// Prints the cluster as JSON, or as tables with commands that can be pasted.
pub(super) async fn print(cluster: &ClusterJson, app: Option<&AppName>, json: bool) -> anyhow::Result<()> {
    let cluster = &ClusterJson { apps: testbed_client(cluster)?.urls().await?, ..cluster.clone() };
    let web = match app {
        Some(app) => match Web::of(&testbed_client(cluster)?, app).await {
            Ok(web) => web,
            Err(error) => {
                // The cluster runs, so its description is printed without the app's URLs.
                if !is_private(&error) {
                    note(&format!("warning: the URLs of {app} are not known: {error:#}"));
                }
                None
            }
        },
        None => None,
    };
    web.iter().flat_map(|web| unusual_ports(cluster, web)).for_each(|line| note(&line));
    if json {
        out::json(cluster)?;
    } else {
        lines(cluster, web.as_ref(), &program()).iter().try_for_each(|line| out::data(line))?;
    }
    super::collectors::warn(cluster).await
}

/// Names the nodes that serve apps at another port than usual, because that was in use.
fn unusual_ports<'a>(cluster: &'a ClusterJson, web: &'a Web) -> impl Iterator<Item = String> + 'a {
    let shared = web.endpoints.iter().filter(|endpoint| endpoint.public == SHARED_ADDRESS);
    shared.filter_map(|EndpointJson { node, public, port, connect, .. }| {
        let mut ports =
            local_ports::of_edge(&cluster.name, node.as_str(), local_ports::SHARED, (*public, *port).into());
        let usual = ports.next()?;
        let actual = connect.port();
        // A port that the user has chosen is none of these.
        ports
            .any(|other| other == actual)
            .then(|| format!("{node} has port {actual}, since its usual {usual} was in use"))
    })
}

/// Whether the API refused to name endpoints because the app has no public address. Such an app has no URL.
pub(super) fn is_private(error: &anyhow::Error) -> bool {
    error.downcast_ref::<CallError>().and_then(CallError::status) == Some(422)
}

/// The command that starts this binary: its name if `PATH` contains it, else its path.
fn program() -> String {
    const NAME: &str = "skein";
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join(NAME).is_file()) {
        return NAME.to_owned();
    }
    let current_dir = std::env::current_dir().unwrap_or_default();
    let path = |exe: PathBuf| match exe.strip_prefix(&current_dir) {
        Ok(relative) => format!("./{}", relative.display()),
        Err(_) => exe.display().to_string(),
    };
    std::env::current_exe().map_or_else(|_| NAME.to_owned(), path)
}

pub(super) fn lines(cluster: &ClusterJson, web: Option<&Web>, program: &str) -> Vec<String> {
    let mut nodes = Table::new(&["NODE", "REGION", "PROCESS", "API", "APP"]);
    // Any public address of the app is sufficient. The IPv4 address comes first.
    let endpoint_of = |name: &str| web?.endpoints.iter().find(|endpoint| endpoint.node.as_str() == name);
    for node in &cluster.nodes {
        let connect = web.zip(endpoint_of(node.name.as_str())).map(|(web, endpoint)| web.url(endpoint));
        nodes.row([
            node.name.to_string(),
            node.region.to_string(),
            node.pid.to_string(),
            node.api.clone(),
            connect.unwrap_or_default(),
        ]);
    }
    let mut lines = vec![String::new(), format!("cluster {} is ready", cluster.name), String::new()];
    lines.extend(nodes.lines());
    if !cluster.apps.is_empty() {
        let mut apps = Table::new(&["APP", "URL", "WITHOUT A HOST NAME"]);
        for (name, urls) in &cluster.apps {
            apps.row([name.to_string(), urls.url.clone(), urls.direct.clone().unwrap_or_default()]);
        }
        lines.extend([String::new()].into_iter().chain(apps.lines()));
    }
    if let Some(dashboard) = &cluster.dashboard {
        lines.extend([String::new(), "Watch it in a browser:".to_owned(), format!("  {dashboard}")]);
    }
    let cluster_option =
        if cluster.name == "default" { String::new() } else { format!(" --cluster {}", cluster.name) };
    lines.extend([String::new(), "Try:".to_owned()]);
    let first = cluster.nodes.first().and_then(|node| endpoint_of(node.name.as_str()));
    let last = cluster.nodes.last().and_then(|node| endpoint_of(node.name.as_str()));
    if let (Some(web), Some(first), Some(last)) = (web, first, last) {
        lines.push(format!("  {}", web.curl(first, "", cluster.ca.as_ref())));
        // The sample app replays a write; another app may take none.
        if last.node != first.node && web.host.starts_with("hello.") {
            lines.push(format!("  {}", web.curl(last, "-X POST ", cluster.ca.as_ref())));
        }
    }
    lines.push(format!("  {program}{cluster_option} status"));
    if cluster.nodes.len() > 1
        && let Some(node) = cluster.nodes.last()
    {
        lines.push(format!("  {program}{cluster_option} chaos inject kill {}", node.name));
    }
    lines.push(format!("  {program} down --name {}", cluster.name));
    if let Some(ca) = cluster.ca.as_ref().filter(|_| cluster.apps.values().any(|urls| urls.is_secure())) {
        lines.extend([String::new(), certificate_hint(ca)]);
    }
    lines
}

/// Runs in the daemon once the cluster is ready. The parent process no longer reads the daemon's standard output, so
/// later output goes to the log.
fn detach() -> anyhow::Result<()> {
    nix::unistd::dup2_stdout(std::io::stderr()).context("close the pipe to the caller")
}
