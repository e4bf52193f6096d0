//! The errors for which a load balancer's connection is closed before it is served.

use skein_model::code::ErrorCode;
use skein_model::proxy_header::InvalidHeader;

/// The reason why a load balancer's connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProxyHeaderError {
    #[error(transparent)]
    Invalid(#[from] InvalidHeader),
    #[error("the PROXY header did not arrive in time")]
    TimedOut,
    #[error("the balancer disconnected before the end of the PROXY header")]
    Disconnected,
}

impl ProxyHeaderError {
    /// All errors, in the order of their counters.
    pub(crate) const ALL: [Self; 5] = [
        Self::Invalid(InvalidHeader::Missing),
        Self::Invalid(InvalidHeader::Malformed),
        Self::Invalid(InvalidHeader::TooLong),
        Self::TimedOut,
        Self::Disconnected,
    ];

    /// The error code. PROXY headers have no codes of their own, so these are the codes of a TLS handshake that takes
    /// too long (PT08) or cannot be read (PT07).
    pub(crate) fn code(self) -> ErrorCode {
        match self {
            Self::TimedOut => ErrorCode::PT08,
            Self::Invalid(_) | Self::Disconnected => ErrorCode::PT07,
        }
    }

    /// The value of the metric's label `reason`.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Invalid(InvalidHeader::Missing) => "absent",
            Self::Invalid(InvalidHeader::Malformed) => "broken",
            Self::Invalid(InvalidHeader::TooLong) => "long",
            Self::TimedOut => "late",
            Self::Disconnected => "ended",
        }
    }
}
