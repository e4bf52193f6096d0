//! An instruction of an app, the same for the header and for JSON.

use std::fmt;
use std::time::Duration;

use http::header::{HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use serde::{Deserialize, Serialize};
use skein_model::machine::GoDuration;

use super::cache;

/// The response header that holds the instruction.
pub const HEADER: &str = "fly-replay";
/// The content type of a response whose body is an instruction.
pub const JSON_TYPE: &str = "application/vnd.fly.replay+json";
/// Response headers of an instruction. They are removed from responses to the client.
pub const RESPONSE_HEADERS: [&str; 4] = [HEADER, cache::HEADER, cache::TTL_HEADER, cache::BYPASS_HEADER];
/// The maximum number of replays of one request. The next instruction gets error PA02.
pub const MAX_REPLAYS: u32 = 10;
/// The maximum length of an instruction, whether it is a header or a body, in bytes.
pub const MAX_INSTRUCTION: usize = 64 << 10;

/// The form of an instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Form {
    /// The response header [`HEADER`].
    #[default]
    Header,
    /// A body of type [`JSON_TYPE`].
    Json,
}

impl Form {
    /// The name for traces.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Header => "header",
            Self::Json => "json",
        }
    }
}

/// A parsed instruction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Replay {
    /// Region codes or aliases, in order of preference.
    pub regions: Vec<String>,
    /// The id of the target Machine, as given. An id that does not exist is still a valid value.
    pub instance: Option<String>,
    /// The id of the preferred Machine, as given.
    pub prefer_instance: Option<String>,
    /// The name of another app.
    pub app: Option<String>,
    /// Text that is passed to the target in `fly-replay-src`: visible ASCII, spaces and tabs.
    pub state: Option<String>,
    /// Whether the Machine that sent the instruction is excluded.
    pub elsewhere: bool,
    /// How long to try the target. Never zero.
    pub timeout: Option<Duration>,
    /// Where the request goes if the target fails.
    pub fallback: Option<Fallback>,
    /// Changes to the request for the target. JSON form only.
    pub transform: Option<Box<Transform>>,
    /// Instructions for the replay cache. JSON form only: the header form uses separate headers.
    pub cache: Option<JsonCacheFields>,
    /// Whether clients may bypass the cached replay. JSON form only.
    pub allow_bypass: bool,
}

impl fmt::Display for Replay {
    /// Writes the header form, which omits the fields of the JSON form.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if !self.regions.is_empty() {
            parts.push(format!("region=\"{}\"", self.regions.join(",")));
        }
        if let Some(instance) = &self.instance {
            parts.push(format!("instance={instance}"));
        }
        if let Some(instance) = &self.prefer_instance {
            parts.push(format!("prefer_instance={instance}"));
        }
        if let Some(app) = &self.app {
            parts.push(format!("app={app}"));
        }
        if self.elsewhere {
            parts.push("elsewhere=true".to_owned());
        }
        if let Some(timeout) = self.timeout {
            parts.push(format!("timeout={}", GoDuration(timeout)));
        }
        if let Some(fallback) = self.fallback {
            parts.push(format!("fallback={}", fallback.as_str()));
        }
        if let Some(state) = &self.state {
            parts.push(format!("state=\"{state}\""));
        }
        f.write_str(&parts.join(";"))
    }
}

impl Replay {
    /// The most specific target of the instruction, for traces: `region`, `instance`, `prefer_instance`,
    /// `app` or `elsewhere`.
    pub fn kind(&self) -> &'static str {
        if self.instance.is_some() {
            "instance"
        } else if self.prefer_instance.is_some() {
            "prefer_instance"
        } else if !self.regions.is_empty() {
            "region"
        } else if self.app.is_some() {
            "app"
        } else {
            "elsewhere"
        }
    }
}

/// Where the request goes if the target of a replay fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// Only to the Machine that sent the instruction.
    ForceSelf,
    /// To the Machine that sent the instruction, or to another Machine of its app.
    PreferSelf,
}

impl Fallback {
    /// The value of the field `fallback`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ForceSelf => "force_self",
            Self::PreferSelf => "prefer_self",
        }
    }
}

/// Changes that a replay makes to the request for its target.
///
/// Headers are deleted before others are set. The changes never include headers that frame the message or
/// name its host, and never set headers that only the proxy may set.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Transform {
    pub path: Option<PathAndQuery>,
    pub delete_headers: Vec<HeaderName>,
    /// Headers to set. They replace headers of the same name.
    pub set_headers: Vec<(HeaderName, HeaderValue)>,
}

impl fmt::Debug for Transform {
    /// Omits header values, since they may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let set: Vec<&HeaderName> = self.set_headers.iter().map(|(name, _)| name).collect();
        f.debug_struct("Transform")
            .field("path", &self.path.as_ref().map(PathAndQuery::path))
            .field("delete_headers", &self.delete_headers)
            .field("set_headers", &set)
            .finish()
    }
}

/// The cache fields of a JSON instruction, not validated yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JsonCacheFields {
    /// The path pattern to cache the replay for, as given.
    pub prefix: Option<String>,
    /// The time to live in seconds, as given.
    pub ttl: Option<u64>,
    /// Whether to remove the cached replays for this request.
    pub invalidate: bool,
}

/// Why an instruction is invalid. The app caused the error (PA03).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// The instruction names no target.
    #[error("the instruction names no region, instance, prefer_instance, app or elsewhere")]
    Empty,
    /// The instruction is longer than [`MAX_INSTRUCTION`].
    #[error("the instruction is {0} bytes long; at most {MAX_INSTRUCTION} are read")]
    TooLong(usize),
    #[error("the instruction is not ASCII text")]
    NotText,
    /// The body is not a JSON object.
    #[error("the instruction is not a JSON object: {0}")]
    NotJson(String),
    /// The region is neither a code nor an alias, or the list of regions is empty.
    #[error("{0:?} is neither a region nor an alias (apac, eu, na, sa, us, usa, any)")]
    Region(String),
    /// The field does not accept this value.
    #[error("{value:?} is not a value of the field {field}: {takes}")]
    Value {
        field: &'static str,
        /// The value, truncated if it is long.
        value: String,
        /// The values that the field accepts.
        takes: &'static str,
    },
    /// A transform must not change this header.
    #[error("the header {name:?} is not for the field {field}: it belongs to the proxy")]
    Reserved {
        field: &'static str,
        /// The header.
        name: String,
    },
}
