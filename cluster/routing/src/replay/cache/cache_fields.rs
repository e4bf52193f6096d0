//! Reads and validates the fields with which an instruction controls the replay cache.
//!
//! An instruction that must not be cached is still followed: "replay caching is an optimization, not a
//! guarantee". `skein explain` shows the reason.

use http::HeaderMap;
use skein_model::wire::SessionKey;

use super::pattern::{BadPattern, Pattern};
use super::{BYPASS_HEADER, HEADER, MIN_TTL_SECS, TTL_HEADER};
use crate::replay::Replay;

/// The maximum [`weight`] of a cached instruction, in bytes.
pub const MAX_WEIGHT: usize = 1_024;

/// The cache fields of an instruction in either form, not validated yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CacheFields {
    /// The path pattern, as given.
    pub pattern: Option<Vec<u8>>,
    /// The time to live in seconds, if the value is a number.
    pub ttl_secs: Option<u64>,
    /// Whether to remove the cached replays for this request.
    pub invalidate: bool,
    /// Whether clients may bypass the cached replay.
    pub allow_bypass: bool,
}

impl CacheFields {
    /// Reads the fields from response headers.
    pub fn of_headers(headers: &HeaderMap) -> Self {
        let value = |name| headers.get(name).map(|value| value.as_bytes().trim_ascii());
        let pattern = value(HEADER);
        let invalidate = pattern.is_some_and(|pattern| pattern.eq_ignore_ascii_case(b"invalidate"));
        let digits = value(TTL_HEADER).filter(|ttl| !ttl.is_empty() && ttl.iter().all(u8::is_ascii_digit));
        Self {
            pattern: pattern.filter(|_| !invalidate).map(<[u8]>::to_vec),
            // A value that is too large saturates.
            ttl_secs: digits.map(|ttl| {
                ttl.iter()
                    .fold(0_u64, |sum, digit| sum.saturating_mul(10).saturating_add((digit - b'0').into()))
            }),
            invalidate,
            allow_bypass: value(BYPASS_HEADER).is_some_and(|value| value.eq_ignore_ascii_case(b"yes")),
        }
    }

    /// Adds the fields of the instruction itself. Its `cache` field replaces the values of the headers.
    pub fn with(mut self, replay: &Replay) -> Self {
        if let Some(cache) = &replay.cache {
            self.pattern = cache.prefix.as_ref().map(|prefix| prefix.clone().into_bytes());
            self.ttl_secs = cache.ttl;
            self.invalidate = cache.invalidate;
        }
        self.allow_bypass |= replay.allow_bypass;
        self
    }
}

/// The key of a request in the cache: what the client sent, before any instruction changed the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheKey {
    /// The host in lower case, without port and final dot. Empty if the request names no host.
    pub host: Box<str>,
    /// The path as sent, without the query (see [`covered_part`](super::pattern::covered_part)).
    pub path: Box<[u8]>,
    /// The session, if a rule applies to the request.
    pub session: Option<RequestSession>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestSession {
    pub key: SessionKey,
    /// The path of the rule.
    pub prefix: Box<[u8]>,
    /// The cookie or header that the rule uses, as text for `skein explain`.
    pub by: Box<str>,
    /// The time to live of a cached replay, in seconds.
    pub ttl_secs: u64,
    /// Whether clients may bypass the cache.
    pub allow_bypass: bool,
}

/// How to store an instruction that may be cached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachePlan {
    pub scope: CacheScope,
    /// The time to live in seconds.
    pub ttl_secs: u64,
    /// Whether clients may bypass the entry. For a session, the current rule decides at each request instead.
    pub allow_bypass: bool,
}

impl CachePlan {
    /// The scope as text for `skein explain`: `/x/*`, or `/api/* by cookie sid`.
    pub fn scope_text(&self, key: &CacheKey) -> String {
        match (&self.scope, &key.session) {
            (CacheScope::Path(prefix), _) => format!("{}/*", String::from_utf8_lossy(prefix)),
            (CacheScope::Session, Some(RequestSession { prefix, by, .. })) => {
                format!("{}/* by {by}", String::from_utf8_lossy(prefix))
            }
            (CacheScope::Session, None) => String::new(),
        }
    }
}

/// The scope of a cached instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheScope {
    /// All requests for the host below this path.
    Path(Box<[u8]>),
    Session,
}

/// Why an instruction is followed but not cached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotCached {
    /// The instruction has a field that applies to one request only.
    #[error("an instruction with {0} is not cached")]
    Field(&'static str),
    #[error("the path is not a valid pattern: {0}")]
    Pattern(BadPattern),
    /// "The pattern must also match the current request."
    #[error("the pattern does not match the request")]
    PatternMismatch,
    /// The time to live is missing or not a number.
    #[error("a number of seconds is missing")]
    NoTtl,
    /// The time to live is below [`MIN_TTL_SECS`].
    #[error("{0} seconds are below the minimum of {MIN_TTL_SECS}")]
    ShortTtl(u64),
    /// The [`weight`] of the instruction exceeds [`MAX_WEIGHT`].
    #[error("an instruction of more than {MAX_WEIGHT} bytes is not cached")]
    Long,
}

/// Decides how to store an instruction. Returns `None` if the instruction has no path pattern and no session
/// rule applies. An instruction with a path pattern is stored for the paths and not for the session, since
/// the app has stated its scope.
///
/// # Errors
/// [`NotCached`] if the instruction must not be cached.
pub fn plan_entry(
    replay: &Replay,
    fields: &CacheFields,
    key: &CacheKey,
) -> Result<Option<CachePlan>, NotCached> {
    let plan = match (&fields.pattern, &key.session) {
        (Some(pattern), _) => {
            let pattern = Pattern::parse(pattern).map_err(NotCached::Pattern)?;
            if !pattern.matches(&key.host, &key.path) {
                return Err(NotCached::PatternMismatch);
            }
            let ttl_secs = fields.ttl_secs.ok_or(NotCached::NoTtl)?;
            let scope = CacheScope::Path(pattern.prefix.into());
            CachePlan { scope, ttl_secs, allow_bypass: fields.allow_bypass }
        }
        (None, Some(session)) => CachePlan {
            scope: CacheScope::Session,
            ttl_secs: session.ttl_secs,
            allow_bypass: session.allow_bypass,
        },
        (None, None) => return Ok(None),
    };
    if plan.ttl_secs < MIN_TTL_SECS {
        return Err(NotCached::ShortTtl(plan.ttl_secs));
    }
    // "The `state` field cannot be set in the `fly-replay` intended to be cached". The other fields also
    // apply to one request only.
    let forbidden = [
        ("state", replay.state.is_some()),
        ("transform", replay.transform.is_some()),
        ("timeout", replay.timeout.is_some()),
        ("fallback", replay.fallback.is_some()),
    ];
    if let Some((field, _)) = forbidden.into_iter().find(|(_, is_set)| *is_set) {
        return Err(NotCached::Field(field));
    }
    if weight(replay) > MAX_WEIGHT {
        return Err(NotCached::Long);
    }
    Ok(Some(plan))
}

/// The approximate memory of an instruction's strings, in bytes. Each `String` takes 24 bytes besides its text.
pub fn weight(replay: &Replay) -> usize {
    let texts = [&replay.instance, &replay.prefer_instance, &replay.app].into_iter().flatten();
    texts.chain(&replay.regions).map(|text| text.len() + 24).sum()
}

#[cfg(test)]
mod tests;
