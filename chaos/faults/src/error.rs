//! The reasons why a fault cannot be injected or healed.

use skein_api_client::CallError;
use skein_model::NodeName;
use skein_testbed::TestbedError;

use crate::place::UnknownPlace;
use crate::place_word::InvalidPlace;

/// The reason why a fault cannot be injected or healed.
#[derive(Debug, thiserror::Error)]
pub enum ChaosError {
    /// A value is out of range.
    #[error("{0}")]
    Invalid(&'static str),
    /// The cluster has no such node or region.
    #[error(transparent)]
    Place(#[from] UnknownPlace),
    #[error(transparent)]
    InvalidPlace(#[from] InvalidPlace),
    #[error(
        "{name} can't be a place: {reason}; write the name that the app uses, its IP address, or `outside` for all hosts"
    )]
    UnusableHost { name: String, reason: String },
    /// The cluster has no Machine, app or host name to which the fault applies.
    #[error("{0}")]
    NoTarget(String),
    #[error(
        "faults between apps need the isolation `netns`: the connections of `portable` Machines do not pass through \
         Skein; `skein doctor` says what this host lacks"
    )]
    Portable,
    #[error("both sides are external Machines or hosts outside, whose connections do not pass through Skein")]
    BothOutside,
    /// The nodes do not agree on a leader of the cluster store.
    #[error("the cluster store has no leader now; try again in a few seconds, or name a node")]
    NoLeader,
    #[error("no node runs; start one with `skein node restart NODE`")]
    NoNode,
    /// The testbed could not find, change or ask a node.
    #[error(transparent)]
    Node(#[from] TestbedError),
    /// A node refused its faults or did not answer.
    #[error("set the faults of {node}")]
    Apply {
        node: NodeName,
        #[source]
        source: CallError,
    },
    /// There is no active fault with this id.
    #[error("there is no active fault {0:?}; `skein chaos list` shows them")]
    Unknown(String),
}

impl ChaosError {
    /// Describes what is missing, and lists some of what exists.
    pub(crate) fn no_target<'a>(
        missing: std::fmt::Arguments<'_>,
        existing: impl IntoIterator<Item = &'a str>,
        what: &str,
    ) -> Self {
        const LISTED: usize = 10;
        let existing: Vec<&str> = existing.into_iter().take(LISTED).collect();
        Self::NoTarget(match existing.as_slice() {
            [] => format!("{missing}"),
            _ => format!("{missing}; {what}: {}", existing.join(", ")),
        })
    }

    /// Returns the HTTP status for the API's response.
    pub fn status(&self) -> u16 {
        match self {
            Self::Invalid(_)
            | Self::Place(_)
            | Self::InvalidPlace(_)
            | Self::UnusableHost { .. }
            | Self::NoTarget(_)
            | Self::Portable
            | Self::BothOutside => 422,
            Self::NoLeader | Self::NoNode => 409,
            Self::Node(error) => error.status(),
            Self::Apply { .. } => 502,
            Self::Unknown(_) => 404,
        }
    }
}
