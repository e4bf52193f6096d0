//! The errors of a run.

use std::path::PathBuf;
use std::{fmt, io};

use rustls::pki_types::InvalidDnsNameError;
use skein_api_client::CallError;
use skein_model::{AppName, NodeName, RegionCode};

/// The reasons why a scenario can't be run on a cluster.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("the cluster has no app {app}, to which the scenario sends requests")]
    NoApp { app: AppName },
    /// The app serves no HTTP on port 80.
    #[error(
        "app {app} has no Machine that serves HTTP on port 80, so the scenario can't send requests to it"
    )]
    NoService { app: AppName },
    #[error("app {app} has no Machine in {region}, which a load of the scenario calls")]
    NoCalledMachine { app: AppName, region: RegionCode },
    #[error("read {}: {cause}", path.display())]
    Log { path: PathBuf, cause: io::Error },
    /// A call of the API failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The memory and the open files of a node could not be read.
    #[error("read the resources of {node} below /proc: {cause}")]
    Resources { node: NodeName, cause: io::Error },
    /// The calibration of a workload has failed.
    #[error("can't judge the workload `{workload}`: {unfit}\n  the end of the log of {app}:\n    {}", log.join("\n    "))]
    CannotJudge { workload: String, unfit: Box<Unfit>, app: AppName, log: Vec<String> },
    #[error(
        "the apps are not ready: {probe} has not succeeded within {within}, which `within` sets. The last attempt: {last}"
    )]
    NotReady { probe: String, within: String, last: String },
    #[error("set up the clients of the load: {0}")]
    Client(String),
}

impl From<InvalidDnsNameError> for RunError {
    fn from(error: InvalidDnsNameError) -> Self {
        Self::Client(error.to_string())
    }
}

/// Why a workload can't judge its app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfit {
    pub(super) cause: String,
    pub(super) request: String,
    pub(super) response: String,
    /// Names the keys of the workload that would help.
    pub(super) remedy: String,
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cause, request, response, remedy } = self;
        write!(f, "{cause}\n  request:  {request}\n  response: {response}\n  to fix:   {remedy}")
    }
}
