//! What the Machines of a node have called: the bodies of `/skein/v1/faults/dependencies`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{AppName, ProcessGroup};

/// Replaces a node's record of dependencies with an empty one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordDependencies {
    /// How long the node records, in milliseconds.
    pub for_ms: u64,
}

/// A Machine of the app `caller` has opened a connection or sent a datagram.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DependencyUse {
    pub caller: AppName,
    pub callee: Callee,
    /// The port that the caller has dialled. Behind the proxy, the app may listen at another one.
    pub port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Callee {
    App {
        name: AppName,
        /// `None` for a datagram to the proxy, whose choice of a Machine is not recorded.
        group: Option<ProcessGroup>,
    },
    /// A host outside the cluster.
    Host {
        /// The latest name that the node has resolved to this address.
        name: Option<String>,
        address: IpAddr,
    },
}
