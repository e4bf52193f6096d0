//! The reasons for which a configuration is refused.

use crate::error::MachineError;
use skein_model::service::InvalidHandlers;

/// Why a configuration is invalid. The author of the configuration caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConfig {
    /// The command to run, the user or the image is missing or invalid.
    #[error(transparent)]
    Run(#[from] MachineError),
    /// The handlers of a port do not form a valid chain.
    #[error("{at}: {cause}")]
    Handlers {
        /// The path of the field in the configuration.
        at: String,
        cause: InvalidHandlers,
    },
    /// The configuration needs a feature that this version does not support.
    #[error("{at}: {feature} not supported by this version of Skein")]
    Unsupported {
        /// The path of the field in the configuration.
        at: String,
        /// The feature with its verb, such as "secrets are".
        feature: &'static str,
    },
    /// Any other problem.
    #[error("{at}: {problem}")]
    Problem {
        /// The path of the field in the configuration.
        at: String,
        /// The problem and how to solve it.
        problem: String,
    },
}

pub(super) fn invalid(at: impl Into<String>, problem: impl Into<String>) -> InvalidConfig {
    InvalidConfig::Problem { at: at.into(), problem: problem.into() }
}
