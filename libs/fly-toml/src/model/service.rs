//! Services and health checks.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use super::port::{Autostop, Concurrency, HttpOptions, Port, TlsOptions};
use crate::duration::GoDuration;

/// The settings that both forms of a service have.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct ServiceSettings {
    /// The port that the process listens on; 8080 by default.
    pub internal_port: u16,
    /// The action on a Machine without traffic.
    #[serde(rename = "auto_stop_machines", skip_serializing_if = "Option::is_none")]
    pub autostop: Option<Autostop>,
    /// Whether traffic starts a stopped Machine; true by default.
    #[serde(rename = "auto_start_machines", skip_serializing_if = "Option::is_none")]
    pub autostart: Option<bool>,
    /// The number of Machines in the primary region that autostop leaves running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_machines_running: Option<u32>,
    /// The process groups that the section applies to; the default group if the list is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<String>,
    /// Limits of the load of one Machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<Concurrency>,
}

/// `[http_service]`.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct HttpService {
    #[serde(flatten)]
    pub settings: ServiceSettings,
    /// Whether plain HTTP is redirected to HTTPS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force_https: bool,
    /// HTTP settings of both ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_options: Option<HttpOptions>,
    /// TLS settings of port 443.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_options: Option<TlsOptions>,
    /// HTTP checks. A Machine that fails one gets no traffic.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<Probe>,
    /// All other keys as JSON.
    #[serde(flatten)]
    pub kept: BTreeMap<String, Value>,
}

/// `[[services]]`.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct ServiceSection {
    /// `tcp`, `udp` or empty, which means `tcp`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub protocol: String,
    #[serde(flatten)]
    pub settings: ServiceSettings,
    /// The public ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// TCP checks. A Machine that fails one gets no traffic.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tcp_checks: Vec<Probe>,
    /// HTTP checks. A Machine that fails one gets no traffic.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub http_checks: Vec<Probe>,
    /// All other keys as JSON.
    #[serde(flatten)]
    pub kept: BTreeMap<String, Value>,
}

/// The request and the timing of a health check.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Probe {
    /// The time between two probes; 15 s by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<GoDuration>,
    /// The time that a probe may take; 2 s by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// The time after a start in which failures do not count; 1 s by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period: Option<GoDuration>,
    /// The HTTP method; GET by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// The HTTP path; `/` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// `http` or `https`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// Whether any certificate is accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_skip_verify: Option<bool>,
    /// The name that the certificate must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_server_name: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
}

/// `[checks.<name>]`: a health check that belongs to no service.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct TopLevelCheck {
    /// `http` or `tcp`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The port to probe; the internal port of `http_service` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The request and the timing.
    #[serde(flatten)]
    pub probe: Probe,
    /// The process groups that the section applies to; the default group if the list is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<String>,
}
