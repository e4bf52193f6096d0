//! The replay cache: an instruction that an app sent for one request is reused for later requests.
//!
//! [`pattern`] matches paths, [`session`] identifies a client's session, [`cache_fields`] reads and validates
//! the cache fields of an instruction, [`table`] stores the entries, and [`invalidation`] defines the
//! messages with which edges invalidate each other's entries. A cached instruction is resolved again for each
//! request, so the target's permissions are always checked ([`resolve`](super::resolve())).
//!
//! Source: `networking/dynamic-request-routing` of `superfly/docs`, section "Replay Caching";
//! `docs/concepts/replay-cache.md` describes the behaviour.

pub mod cache_fields;
pub mod invalidation;
pub mod pattern;
pub mod session;
pub mod table;

/// The response header with the path pattern to cache the instruction for, or `invalidate`.
pub const HEADER: &str = "fly-replay-cache";
/// The response header with the time to live in seconds.
pub const TTL_HEADER: &str = "fly-replay-cache-ttl-secs";
/// The response header that allows clients to bypass the cache.
pub const BYPASS_HEADER: &str = "fly-replay-cache-allow-bypass";
/// The request header with which a client bypasses the cache.
pub const CONTROL_HEADER: &str = "fly-replay-cache-control";
/// The minimum time to live in seconds: "The TTL needs to be a minimum of 10 seconds".
pub const MIN_TTL_SECS: u64 = 10;

/// The value of `fly-replay-cache-status`, which tells the target how the cache was used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// "The request did use the replay cache! It never reached the source app or machine".
    Hit,
    /// "It first hit another machine and got replayed here".
    Miss,
    /// "Even though the cache might have been set, it was explicitly skipped".
    Bypass,
}

impl Status {
    /// The value of the header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Miss => "miss",
            Self::Bypass => "bypass",
        }
    }
}

/// Whether the value of a client's [`CONTROL_HEADER`] asks to bypass the cache.
pub fn asks_for_bypass(control: &[u8]) -> bool {
    control.trim_ascii().eq_ignore_ascii_case(b"skip")
}
