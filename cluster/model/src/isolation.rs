//! The isolation between Machines of one node.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The isolation of a node's Machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// Linux namespaces: each Machine has its own network with its own addresses, and sees only its own
    /// processes.
    Netns,
    /// Ordinary processes, which get their port in the environment variable `PORT`. There is no security
    /// boundary between tenants.
    Portable,
}

impl Isolation {
    /// The name in configurations and in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Netns => "netns",
            Self::Portable => "portable",
        }
    }
}

impl fmt::Display for Isolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The isolation that the configuration asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IsolationChoice {
    /// The strongest isolation in which apps work on this host.
    #[default]
    Auto,
    /// [`Isolation::Netns`], or an error if it is unavailable.
    Netns,
    /// [`Isolation::Portable`].
    Portable,
}
