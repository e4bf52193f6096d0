//! What a run gets from its caller, and what it reports while it lasts.

use skein_api_client::Client;
use skein_api_types::ClusterJson;
use skein_model::AppName;

use super::clock::RunClock;
use super::own_command::Shell;
use super::step::{Commands, Runner};
use super::target::Targets;
use crate::record::{Second, TimelineEntry};
use crate::scenario::Scenario;

/// How a scenario is run.
#[derive(Clone)]
pub struct RunOptions {
    pub scenario: String,
    pub seed: u64,
    pub repeat: String,
    /// Runs the commands of the scenario.
    pub runner: Runner,
    /// `None` if the scenario has no command on this host.
    pub shell: Option<Shell>,
    /// Formats milliseconds since 1970 as a time (RFC 3339).
    pub time_text: fn(u64) -> String,
    /// When the run begins, in milliseconds since 1970.
    pub began_ms: u64,
    /// The name of an app that the run makes, to write to the cluster store. The caller destroys it.
    pub scratch_app: AppName,
    /// Whether other runs need the processor too. The nodes are then observed less often while nothing is expected of them.
    pub shares_host: bool,
}

/// What happens during a run, for a live display.
#[derive(Debug, Clone, PartialEq)]
pub enum RunProgress {
    /// An entry of the time line.
    TimelineEntry(TimelineEntry),
    /// The requests that finished in the last second.
    Second {
        /// The second, from 1.
        at: u64,
        /// Its requests.
        traffic: Second,
    },
}

/// What all parts of a run use.
pub(super) struct Context<'a> {
    /// A client for the testbed's API proxy.
    pub(super) client: Client,
    pub(super) cluster: &'a ClusterJson,
    pub(super) scenario: &'a Scenario,
    pub(super) options: RunOptions,
    pub(super) targets: Targets,
    pub(super) clock: RunClock,
}

impl RunOptions {
    pub(super) fn commands(&self, client: &Client) -> Commands {
        Commands {
            runner: self.runner.clone(),
            shell: self.shell.clone(),
            client: client.clone(),
            seed: self.seed,
        }
    }
}

impl Context<'_> {
    pub(super) fn commands(&self) -> Commands {
        self.options.commands(&self.client)
    }
}
