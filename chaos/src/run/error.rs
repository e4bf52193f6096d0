//! The errors of a run.

use std::io;
use std::path::PathBuf;

use skein_api_client::CallError;
use skein_model::{AppName, NodeName, RegionCode};

use super::workload::Unfit;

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
