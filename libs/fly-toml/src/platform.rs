//! Values that a platform checks by its own rules.

use std::ops::RangeInclusive;

use crate::diagnostic::Severity;
use crate::model::TlsOptions;

/// A value whose validity or effect depends on the platform that runs the app.
/// [`load_with`](crate::load_with) asks about each one in the file.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub enum Setting<'a> {
    App(&'a str),
    /// `primary_region`.
    Region(&'a str),
    ProcessGroup(&'a str),
    /// `image` of `[build]`.
    Image(&'a str),
    /// The handlers of a port, all of them documented ones. Not every combination is possible.
    Handlers(&'a [String]),
    /// The public ports of a UDP service. Datagrams may reach the app only if it listens on the same port.
    UdpPorts {
        public: &'a RangeInclusive<u16>,
        /// The port that the app listens on.
        internal: u16,
    },
    /// `tls_options` of a port.
    TlsOptions(&'a TlsOptions),
    /// `path_prefix` of a replay cache: `[host]/path`.
    ReplayCachePath(&'a str),
    /// `ttl_seconds` of a replay cache.
    ReplayCacheSeconds(u64),
    /// A size in `[[vm]]`: `size`, `cpus`, `memory` or `memory_mb`.
    MachineSize,
    /// A key of `[deploy]` for the replacement of Machines: `strategy`, `max_unavailable` or `wait_timeout`.
    Replacement(&'static str),
    /// A key that is kept as JSON under this name, for example in
    /// [`AppConfig::kept`](crate::AppConfig::kept).
    Kept(&'static str),
    /// A key in a table of a section that is kept as JSON, for example in `[[mounts]]`.
    KeptIn {
        /// The section, under the name that [`Self::Kept`] has for it.
        section: &'static str,
        key: &'static str,
    },
    /// A key of an older version of `fly.toml` that is kept in this section.
    MovedTo(&'static str),
}

/// A problem that a platform reports for a [`Setting`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The severity. An error makes the file invalid.
    pub severity: Severity,
    /// What is wrong, and what the user can do.
    pub message: String,
}

impl Finding {
    /// A value that the platform refuses: the file is invalid.
    pub fn error(message: impl Into<String>) -> Self {
        Self { severity: Severity::Error, message: message.into() }
    }

    /// A value that the platform accepts, but that was probably not meant.
    pub fn warning(message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, message: message.into() }
    }

    /// A value that has no effect on the platform.
    pub fn note(message: impl Into<String>) -> Self {
        Self { severity: Severity::Note, message: message.into() }
    }
}
