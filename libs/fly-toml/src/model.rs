//! The typed configuration. It serializes to the normal form of the file, which loads to the same value.

mod port;
mod service;
mod skein;

use std::collections::BTreeMap;

pub use port::{
    Autostop, Concurrency, HttpOptions, HttpResponseOptions, Port, ProxyProtoOptions, ReplayCacheRule,
    TlsOptions, null_default,
};
use serde::Serialize;
use serde_json::Value;
pub use service::{HttpService, Probe, ServiceSection, ServiceSettings, TopLevelCheck};
pub use skein::{Addresses, Runtime, SkeinSection};

use crate::duration::GoDuration;

/// A whole `fly.toml`.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct AppConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The region of the first Machines, and by convention the one that takes writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary_region: Option<String>,
    /// The signal that asks a Machine to stop; SIGINT by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kill_signal: Option<String>,
    /// The time that a Machine has to stop after this signal; 5 s by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kill_timeout: Option<GoDuration>,
    #[serde(skip_serializing_if = "Build::is_empty")]
    pub build: Build,
    #[serde(skip_serializing_if = "Experimental::is_empty")]
    pub experimental: Experimental,
    #[serde(skip_serializing_if = "Deploy::is_empty")]
    pub deploy: Deploy,
    /// `[env]`: the environment of every Machine.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// `[processes]`: the command line of each process group. An empty one means the command of the image.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub processes: BTreeMap<String, String>,
    /// `[http_service]`: a service on the ports 80 and 443.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_service: Option<HttpService>,
    /// `[[services]]`: services on any ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceSection>,
    /// `[checks]`: health checks that belong to no service, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub checks: BTreeMap<String, TopLevelCheck>,
    /// `[[restart]]`. The last section of a process group counts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restart: Vec<RestartSection>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vm: Vec<VmSection>,
    /// `[skein]`: settings that flyctl does not have.
    #[serde(skip_serializing_if = "SkeinSection::is_empty")]
    pub skein: SkeinSection,
    /// All other keys as JSON, for example `mounts` and `statics`.
    #[serde(flatten)]
    pub kept: BTreeMap<String, Value>,
}

/// `[build]`.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Build {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// All other keys as JSON, for example `dockerfile`.
    #[serde(flatten)]
    pub kept: BTreeMap<String, Value>,
}

impl Build {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// `[experimental]`.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Experimental {
    /// The command of process groups that have none of their own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cmd: Vec<String>,
    /// Replaces the entry point of the image.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub entrypoint: Vec<String>,
    /// Replaces the entry point and the command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exec: Vec<String>,
    /// All other keys as JSON.
    #[serde(flatten)]
    pub kept: BTreeMap<String, Value>,
}

impl Experimental {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// `[deploy]`.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Deploy {
    /// `rolling` (default), `immediate`, `canary` or `bluegreen`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<String>,
    /// The Machines that a deploy may update at a time: a share below 1, or a number from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<f64>,
    /// The time that one Machine may take to become healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_timeout: Option<GoDuration>,
    /// A command line that runs once before Machines are updated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release_command: Option<String>,
    /// The time that the release command may take; 5 minutes by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release_command_timeout: Option<GoDuration>,
    /// All other keys as JSON.
    #[serde(flatten)]
    pub kept: BTreeMap<String, Value>,
}

impl Deploy {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// `[[restart]]`: whether a process that exited is started again.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct RestartSection {
    /// `always`, `on-failure` or `never`.
    pub policy: String,
    /// The maximum number of restarts before the Machine is left stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The process groups that the section applies to; the default group if the list is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<String>,
}

/// `[[vm]]`: the size of Machines.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct VmSection {
    /// The name of a preset, for example `shared-cpu-1x`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// `shared` or `performance`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// The memory in mebibytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mb: Option<u32>,
    /// The process groups that the section applies to; all if the list is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<String>,
    /// All other keys as JSON.
    #[serde(flatten)]
    pub kept: BTreeMap<String, Value>,
}
