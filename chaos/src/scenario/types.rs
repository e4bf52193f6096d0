//! A scenario and its parts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_faults::Fault;
use skein_model::{AppName, NetworkName, RegionCode};
use skein_testbed::NodeSpec;

use super::expect::Expect;
use super::order::Order;
use super::surroundings::AppFile;
use crate::client::RequestTemplate;
use crate::workloads::Workload;

/// The app that a scenario uses when it describes none: Skein's sample app.
pub const SAMPLE_APP: &str = "hello";

/// A scenario whose values are valid and do not contradict each other.
#[derive(Debug, Clone, PartialEq)]
pub struct Scenario {
    /// What happens, in one sentence.
    pub title: String,
    /// A longer description.
    pub text: Option<String>,
    pub cluster: ClusterSpec,
    /// The nodes of the cluster, and those that steps add.
    pub all_nodes: Vec<NodeSpec>,
    /// The apps to deploy. Empty means the sample app, with a Machine for each node.
    pub apps: Vec<AppSpec>,
    /// What has to succeed before the run begins, one after the other.
    pub ready: Vec<Ready>,
    /// The requests. Empty if there are only workloads or commands.
    pub loads: Vec<Load>,
    pub workloads: Vec<Workload>,
    /// The faults, in order of time.
    pub faults: Vec<TimedFault>,
    /// The commands, in order of time.
    pub steps: Vec<Step>,
    /// The commands that run after the load, one after the other.
    pub checks: Vec<Step>,
    /// How long the load lasts, unless something has to wait for another.
    pub duration: Duration,
    /// What must hold.
    pub expect: Expect,
    /// Whether `agree_within` is also a limit for a run with the user's own apps.
    pub limits_agreement: bool,
}

impl Scenario {
    /// The regions of the scenario's nodes, each once, in their order.
    pub fn regions(&self) -> Vec<RegionCode> {
        let mut regions: Vec<RegionCode> = Vec::new();
        for node in &self.cluster.nodes {
            if !regions.contains(&node.region) {
                regions.push(node.region);
            }
        }
        regions
    }

    /// The apps that get the requests of loads and workloads, each with the regions of its clients.
    pub fn clients(&self) -> impl Iterator<Item = (&AppName, &[RegionCode])> {
        let of_workloads = self.workloads.iter().map(|workload| (&workload.app, &workload.from[..]));
        self.loads.iter().map(|load| (&load.app, &load.from[..])).chain(of_workloads)
    }

    /// The first fault that acts between the Machines of apps.
    pub fn fault_between_apps(&self) -> Option<&Fault> {
        self.faults.iter().map(|timed| &timed.fault).find(|fault| fault.is_between_apps(&self.all_nodes))
    }

    /// Whether anything has `after` or `under_load`, so that the run can last longer than [`Self::duration`].
    pub fn has_waits(&self) -> bool {
        self.orders().any(|order| !order.after.is_empty()) || self.steps.iter().any(|step| step.under_load)
    }

    /// Those of the faults, then of the steps, then of the loads.
    pub(crate) fn orders(&self) -> impl Iterator<Item = &Order> {
        let of_faults = self.faults.iter().map(|fault| &fault.order);
        let of_steps = self.steps.iter().map(|step| &step.order);
        of_faults.chain(of_steps).chain(self.loads.iter().map(|load| &load.order))
    }

    /// All commands: probes, steps, loads and final checks.
    pub fn commands(&self) -> impl Iterator<Item = &Command> {
        let probes = self.ready.iter().filter_map(|ready| match &ready.probe {
            Probe::Command(command) => Some(command),
            Probe::Request(_) => None,
        });
        probes.chain(self.steps.iter().chain(&self.checks).map(|step| &step.command))
    }
}

/// The cluster that a scenario needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSpec {
    pub nodes: Vec<NodeSpec>,
    /// Whether the real latency between the regions is simulated.
    pub real_latency: bool,
    /// How Machines are isolated: `auto`, `netns` or `portable`.
    pub isolation: String,
}

/// An app that is deployed before the load begins.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppSpec {
    pub name: AppName,
    /// The regions with Machines. Empty means one Machine for each node.
    pub regions: Vec<RegionCode>,
    /// The number of Machines in each of the regions.
    pub machines: u32,
    /// Its private network; `None` means the default one.
    pub network: Option<NetworkName>,
    /// The text of its `fly.toml`. The sample app's text must end with the table `[env]`, because
    /// [`Self::with_writes`] appends a key.
    pub config: String,
    /// Whether it is the sample app, which can keep the ids of the writes that it executes.
    pub is_sample: bool,
    /// The file that takes the place of `config`.
    pub file: Option<AppFile>,
    pub options: DeployOptions,
    pub stands_for: Option<StandIn>,
}

/// What `skein deploy` and `skein secrets` get for an app.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeployOptions {
    /// Files with lines `NAME=VALUE`.
    pub secrets: Vec<PathBuf>,
    pub command: Vec<String>,
    pub env: BTreeMap<String, String>,
    pub external: Option<String>,
    pub flycast: bool,
    /// The app's directory, if it is not that of its file.
    pub directory: Option<PathBuf>,
}

/// What takes the place of a described app if the user brings a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandIn {
    App,
    Dependency,
}

impl AppSpec {
    /// Whether a load can go to it, as far as the scenario tells.
    pub fn takes_requests(&self) -> bool {
        self.stands_for != Some(StandIn::Dependency)
            && !self.options.flycast
            && self.file.as_ref().is_none_or(|file| file.serves_http)
    }

    /// The directory from which it is deployed; `None` for the current one.
    pub fn directory(&self) -> Option<&Path> {
        self.options.directory.as_deref().or_else(|| self.file.as_ref()?.path.parent())
    }

    /// The same app on another cluster: in those of its regions that the cluster has, or else in the first one.
    #[must_use]
    pub fn within(mut self, regions: &[RegionCode]) -> Self {
        if self.regions.is_empty() {
            return self;
        }
        self.regions.retain(|region| regions.contains(region));
        if self.regions.is_empty() {
            self.regions.extend(regions.first());
        }
        self
    }

    /// The same app, which keeps the ids of writes.
    #[must_use]
    pub fn with_writes(mut self, place: &WritesPlace) -> Self {
        let (directory, mount) = match place {
            WritesPlace::Volume => ("/data", "[[mounts]]\nsource = \"data\"\ndestination = \"/data\"\n"),
            WritesPlace::Directory(directory) => (directory.as_str(), ""),
        };
        self.config.push_str(&format!("WRITES_FOLDER = {directory:?}\n{mount}"));
        self
    }
}

/// Where the sample app keeps the ids of writes, so that they survive its process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WritesPlace {
    Volume,
    /// In a directory of this host, which all Machines can use.
    Directory(String),
}

/// A probe that is repeated until it succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ready {
    pub probe: Probe,
    /// A string that the body or the output has to contain. Empty if any is accepted.
    pub answer_contains: String,
    /// The time limit of one attempt.
    pub timeout: Duration,
    /// The time after which no further attempt begins.
    pub within: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    Request(Box<ReadyRequest>),
    /// A command of the user.
    Command(Command),
}

/// A request that has to succeed from each of its regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadyRequest {
    pub app: AppName,
    pub from: Vec<RegionCode>,
    pub(crate) template: RequestTemplate,
    /// The statuses that count as a success. Empty means all below 400.
    pub statuses: Vec<u16>,
}

/// Requests at a steady rate.
#[derive(Debug, Clone, PartialEq)]
pub struct Load {
    /// The report calls it by the name in here.
    pub order: Order,
    /// What must hold for its requests alone.
    pub expect: Expect,
    pub app: AppName,
    /// Requests per second, of all regions together.
    pub rate: f64,
    /// The regions of the clients.
    pub from: Vec<RegionCode>,
    pub method: String,
    /// The path, with its query.
    pub path: String,
    pub headers: BTreeMap<String, String>,
    pub body: String,
    /// A string that the body of a successful answer has to contain. Empty if any body is accepted.
    pub answer_contains: String,
    /// The statuses that count as a success. Empty means all below 400.
    pub statuses: Vec<u16>,
    /// The Machine to which the sample app passes each request on, over its private network.
    pub calls: Option<CalledMachine>,
    /// The maximum number of connections that the clients of a region have open.
    pub connections: u32,
    /// How long a client waits for the end of an answer.
    pub timeout: Duration,
    /// When the load begins at the earliest.
    pub start: Duration,
    /// When the load ends; `None` means at the end of the scenario.
    pub end: Option<Duration>,
}

impl Load {
    /// Whether the method only reads.
    pub fn is_safe(&self) -> bool {
        self.method.parse::<http::Method>().is_ok_and(|method| method.is_safe())
    }

    /// Whether the method allows clients and the proxy to repeat a request.
    pub fn is_idempotent(&self) -> bool {
        self.method.parse::<http::Method>().is_ok_and(|method| method.is_idempotent())
    }

    /// Whether the method writes, and allows to repeat a request: PUT and DELETE.
    pub(crate) fn is_repeatable_write(&self) -> bool {
        self.is_idempotent() && !self.is_safe()
    }
}

/// A Machine that is called at the private address that it has when the load begins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CalledMachine {
    pub app: AppName,
    pub region: RegionCode,
}

/// A fault on the time line.
#[derive(Debug, Clone, PartialEq)]
pub struct TimedFault {
    /// When it is injected at the earliest.
    pub at: Duration,
    pub order: Order,
    /// After which time it is healed; `None` for faults that are over at once, such as a restart.
    pub lasts: Option<Duration>,
    pub fault: Fault,
}

/// What a command is to its scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepRole {
    /// It changes something, as a fault does.
    #[default]
    Step,
    /// It uses the app.
    Load,
    /// It runs after everything else.
    Check,
}

/// A command on the time line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// When it is run at the earliest.
    pub at: Duration,
    pub order: Order,
    pub role: StepRole,
    pub command: Command,
    /// How often it is run, all at the same time.
    pub times: u32,
    /// Words in the error with which the command must fail; `None` if it must succeed.
    pub fails_with: Option<String>,
    /// The time after which the command is ended, as by Ctrl-C.
    pub killed_after: Option<Duration>,
    /// The maximum duration of the command.
    pub within: Option<Duration>,
    /// Whether the load goes on until the command has ended.
    pub under_load: bool,
}

impl Step {
    /// A command that runs once, and has to succeed.
    pub(crate) fn new(role: StepRole, command: Command) -> Self {
        Self {
            at: Duration::ZERO,
            order: Order::default(),
            role,
            command,
            times: 1,
            fails_with: None,
            killed_after: None,
            within: None,
            under_load: false,
        }
    }
}

/// A command of `skein`, or one of the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// `machines VERB APP [REGION]`: changes all Machines of an app, or those in a region.
    Machines {
        /// `start`, `stop`, `suspend`, `restart`, `cordon`, `uncordon` or `destroy`.
        verb: String,
        app: AppName,
        /// The region; `None` means all.
        region: Option<RegionCode>,
    },
    /// `deploy APP`: deploys an app again as the scenario describes it.
    Deploy { app: AppName },
    /// Any other command, with its arguments as the command line expects them. `{n}` in an argument stands for the
    /// number of the run, from 1, of a command that is run several times.
    Other(Vec<String>),
    /// A line for `sh` on this host.
    Shell(String),
    /// A command in each started Machine of a place such as `db@lhr`. `line` has the `words` as they were written.
    Exec { machines: String, line: String, words: Vec<String> },
}
