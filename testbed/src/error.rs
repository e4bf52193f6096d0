//! The errors of a testbed.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use skein_api_client::CallError;
use skein_model::NodeName;

use crate::home::LockError;
use crate::otlp::CollectorError;
use crate::spec::SpecError;

/// The reasons why a testbed does not start, or why the state of a node cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum TestbedError {
    /// The nodes to launch are not valid.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The state directory cannot be used.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The trace collector cannot be started.
    #[error(transparent)]
    Collector(#[from] CollectorError),
    /// An operation on a file, pipe or process failed.
    #[error("{what}")]
    Io {
        /// The operation.
        what: String,
        #[source]
        source: io::Error,
    },
    /// A node ended during its start.
    #[error("node {node} {how} while it was starting; the end of {}:\n{tail}", log.display())]
    Died {
        node: NodeName,
        /// How the process ended: `exited with status 1` or `was killed by SIGKILL`.
        how: String,
        log: PathBuf,
        /// The log's last lines.
        tail: String,
    },
    /// A node or the cluster was not ready in time.
    #[error("{what} after {} s: {status}", waited.as_secs())]
    Timeout {
        /// The condition that was not reached, such as `node iad-1 does not see all nodes`.
        what: String,
        waited: Duration,
        /// The last observed state.
        status: String,
    },
    /// A node's API returned an error or did not answer.
    #[error("node {node}")]
    Call {
        node: NodeName,
        #[source]
        source: CallError,
    },
    /// There is no node with this name.
    #[error("there is no node {node:?}; the nodes are {known}")]
    UnknownNode {
        /// The name.
        node: String,
        /// The names of all nodes.
        known: String,
    },
    /// An older copy of the cluster store was to be restored in a cluster of one node.
    #[error(
        "{node} is the only node and would refuse to start with an older cluster store; use a cluster of two or more"
    )]
    OnlyClusterStore { node: NodeName },
    /// The operation needs a running node.
    #[error("node {node} is not running; start it with `skein node restart {node}`")]
    NotRunning { node: NodeName },
    /// A copy of a running node started, although it should have been refused.
    #[error("a copy of node {node} started beside the original, and was killed")]
    CopyRuns { node: NodeName },
    /// A port that the user has chosen can't be opened.
    #[error("port {port} can't be used; end the program that has it, or choose another with {option}")]
    Port {
        port: u16,
        option: &'static str,
        #[source]
        source: io::Error,
    },
    /// A new testbed would replace a stopped one.
    #[error(
        "cluster {0} is stopped; `skein up --name {0}` resumes it, and `skein down --name {0}` deletes it"
    )]
    Kept(crate::home::ClusterName),
    /// The testbed is shutting down.
    #[error("the testbed is ending")]
    Ending,
    /// The testbed has or had an API proxy.
    #[error("the API of a testbed can be served only once")]
    AlreadyServed,
}

impl TestbedError {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// Returns the HTTP status for the API's response.
    pub fn status(&self) -> u16 {
        match self {
            Self::Spec(_) => 400,
            Self::UnknownNode { .. } => 404,
            Self::NotRunning { .. }
            | Self::OnlyClusterStore { .. }
            | Self::Lock(_)
            | Self::AlreadyServed
            | Self::Port { .. }
            | Self::Kept(_) => 409,
            Self::Ending => 503,
            Self::Timeout { .. } => 504,
            Self::Collector(_)
            | Self::Io { .. }
            | Self::Died { .. }
            | Self::Call { .. }
            | Self::CopyRuns { .. } => 500,
        }
    }
}
