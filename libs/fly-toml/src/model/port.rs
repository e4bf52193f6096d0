//! The settings of a service that are the same in a file and in the JSON of the Machines API. Their comments give the
//! API's names for them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Reads `null` as the default value. The clients that are written in Go send it for empty lists.
///
/// # Errors
/// If the value is neither `null` nor a `T`.
pub fn null_default<'de, D: serde::Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// The action of the proxy on an idle Machine. In JSON: `false` for none, `true` for stop, or `"suspend"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Autostop {
    /// Idle Machines keep running.
    #[default]
    Off,
    /// Idle Machines are stopped.
    Stop,
    Suspend,
}

impl Serialize for Autostop {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Off => serializer.serialize_bool(false),
            Self::Stop => serializer.serialize_bool(true),
            Self::Suspend => serializer.serialize_str("suspend"),
        }
    }
}

impl<'de> Deserialize<'de> for Autostop {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Either {
            Flag(bool),
            Name(String),
        }
        match Either::deserialize(deserializer)? {
            Either::Flag(false) => Ok(Self::Off),
            Either::Flag(true) => Ok(Self::Stop),
            Either::Name(name) => match name.as_str() {
                "off" => Ok(Self::Off),
                "stop" => Ok(Self::Stop),
                "suspend" => Ok(Self::Suspend),
                other => Err(serde::de::Error::custom(format!(
                    "{other:?} is not an autostop setting; one of \"off\", \"stop\", \"suspend\", false, true is needed"
                ))),
            },
        }
    }
}

/// `fly.MachineServiceConcurrency`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Concurrency {
    /// `connections` (default) or `requests`.
    #[serde(rename = "type", skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// Maximum number of connections or requests in flight. Absent or 0: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hard_limit: Option<u32>,
    /// From this number in flight on, other Machines are preferred. Default: the smaller of 20 and
    /// `hard_limit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub soft_limit: Option<u32>,
}

/// `fly.MachinePort`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Port {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The first port of a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_port: Option<u16>,
    /// The last port of a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_port: Option<u16>,
    /// Handlers: `http`, `tls`, `pg_tls`, `proxy_proto`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub handlers: Vec<String>,
    /// Whether plain HTTP requests are redirected to HTTPS with status 301.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force_https: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_options: Option<HttpOptions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_options: Option<Box<TlsOptions>>,
    /// Options of the PROXY header. Boxed: few ports have these options, and a file may list many ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_proto_options: Option<Box<ProxyProtoOptions>>,
    /// Other fields of the JSON. Reading a file leaves this empty.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

impl Port {
    /// The range of public ports. A missing `start_port` is 0, a missing `end_port` is 65,535.
    #[expect(clippy::reversed_empty_ranges, reason = "a port without any number claims none")]
    #[inline]
    pub fn range(&self) -> std::ops::RangeInclusive<u16> {
        match (self.port, self.start_port, self.end_port) {
            (Some(port), _, _) => port..=port,
            (None, None, None) => 1..=0,
            (None, start, end) => start.unwrap_or(0)..=end.unwrap_or(u16::MAX),
        }
    }
}

/// `fly.TLSOptions`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsOptions {
    /// ALPN protocols in order of preference. Default: `h2` and `http/1.1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alpn: Option<Vec<String>>,
    /// `TLSv1.2` and `TLSv1.3`. Default: both.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub versions: Option<Vec<String>>,
    /// Whether a host name without a certificate gets a self-signed certificate. Default: false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_self_signed: Option<bool>,
    /// Other fields of the JSON. Reading a file leaves this empty.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.ProxyProtoOptions`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyProtoOptions {
    /// `v1` (default) or `v2`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Other fields of the JSON. Reading a file leaves this empty.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.HTTPOptions`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpOptions {
    /// Whether the proxy compresses responses that the app sent uncompressed. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compress: Option<bool>,
    /// Whether the proxy uses HTTP/2 with prior knowledge (h2c) to the process, instead of HTTP/1.1.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "null_default")]
    pub h2_backend: bool,
    /// Idle timeout in seconds. It applies to a client connection without a request, to an upgraded
    /// connection without traffic, and to a request while the Machine neither reads the body nor sends anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<u64>,
    /// Timeout in seconds for reading a request head over HTTP/1. On a shared address, the timeout applies
    /// only after a connection's first request, since the app is unknown before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers_read_timeout: Option<u64>,
    /// Changes to response headers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response: Option<HttpResponseOptions>,
    /// Rules for sessions whose replays are cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_cache: Option<Vec<ReplayCacheRule>>,
    /// Other fields of the JSON. Reading a file leaves this empty.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

impl HttpOptions {
    /// The idle timeout, if there is one. The value 0 disables it.
    pub fn effective_idle_timeout(&self) -> Option<std::time::Duration> {
        self.idle_timeout.filter(|seconds| *seconds > 0).map(std::time::Duration::from_secs)
    }
}

/// `fly.HTTPOptions.ReplayCache` as the client sent it, including values that have no effect.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayCacheRule {
    /// Whether clients may bypass the cache. Default: false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_bypass: Option<bool>,
    /// Name of the cookie or header that identifies the session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Requests to which the rule applies: `[host]/path`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<String>,
    /// Time in seconds for which a replay is cached. Minimum: 10.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<u64>,
    /// `cookie` or `header`.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Other fields of the JSON. Reading a file leaves this empty.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.HTTPResponseOptions`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpResponseOptions {
    /// Changes by header name: a string or a list adds values, `false` removes the header.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Value>,
    /// Whether the proxy leaves out its own response headers (`server`, `via`, `fly-request-id`).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pristine: bool,
}
