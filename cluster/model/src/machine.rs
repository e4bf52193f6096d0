//! Types of a Machine in the JSON shape of the Machines API: configuration, state, checks and events.
//!
//! Source: the OpenAPI document of the Machines API (`fly.MachineConfig` and the types that it refers to) and
//! `machines/machine-states` of `superfly/docs`.

mod contents;
mod state;

use std::collections::BTreeMap;

pub use contents::{GuestFile, Static};
use fly_toml::null_default;
pub use fly_toml::{
    Autostop, Concurrency, GoDuration, HttpOptions, HttpResponseOptions, InvalidDuration, Port,
    ProxyProtoOptions, ReplayCacheRule, TlsOptions,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
pub use state::{MachineState, UnknownState};

use crate::id::{MachineId, VersionId};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// `fly.MachineConfig`. Fields that Skein does not interpret are kept in `rest` and returned unchanged.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineConfig {
    /// Image reference. Skein itself provides `skein/hello`, `skein/command` and `skein/external`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// Environment variables of the process.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// The command to run.
    pub init: Init,
    /// CPU and memory sizes. The process gets the memory size in `FLY_VM_MEMORY_MB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guest: Option<Guest>,
    /// Free key-value pairs. The key `fly_process_group` names the process group.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// Services that the proxy exposes.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub services: Vec<Service>,
    /// Top-level checks. Only checks of kind [`READINESS`] affect routing; the others are informational.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "null_default")]
    pub checks: BTreeMap<String, Check>,
    /// Restart policy for a process that exits.
    pub restart: Restart,
    /// Whether the Machine is destroyed as soon as it is stopped, including after its process has exited.
    #[serde(skip_serializing_if = "is_default")]
    pub auto_destroy: bool,
    /// Signal and timeout for a stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_config: Option<StopConfig>,
    /// Volumes and their mount paths.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub mounts: Vec<MachineMount>,
    /// At most one process. Its command is used if `init` has none.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub processes: Vec<Process>,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.MachineMount`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineMount {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub volume: String,
    /// The mount path inside the Machine.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.MachineInit`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Init {
    /// The whole command line. It takes precedence over `entrypoint` and `cmd`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub exec: Vec<String>,
    /// Replaces the image's entry point.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub entrypoint: Vec<String>,
    /// Replaces the image's command.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub cmd: Vec<String>,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.MachineProcess`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    /// The whole command line.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub exec: Vec<String>,
    /// Replaces the image's entry point.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub entrypoint: Vec<String>,
    /// Replaces the image's command.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub cmd: Vec<String>,
    /// Environment variables added for this process.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "null_default")]
    pub env: BTreeMap<String, String>,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.MachineGuest`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Guest {
    /// `shared` or `performance`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// Memory in MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mb: Option<u32>,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.MachineRestart`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Restart {
    /// When to restart the process. Default: `on-failure`, or `no` with `auto_destroy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<RestartPolicy>,
    /// Maximum number of restarts within five minutes; after that the Machine stays stopped. Default: 10.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_retries: Option<u32>,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// When to restart a process that exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    #[serde(alias = "never")]
    No,
    /// After every exit, regardless of the exit code.
    Always,
    /// After an exit with a non-zero code.
    #[default]
    #[serde(alias = "on-fail")]
    OnFailure,
}

/// `fly.StopConfig`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StopConfig {
    /// Signal name. Default: SIGINT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signal: Option<String>,
    /// Time for requests in flight before the signal, and again the time between the signal and SIGTERM. Absent or
    /// 0: 5 s; maximum: 300 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
}

/// `fly.MachineService`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// `tcp` or `udp`. An empty string means `tcp`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub protocol: String,
    /// The port on which the process listens.
    pub internal_port: u16,
    /// Public ports and their handlers.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub ports: Vec<Port>,
    /// The action on an idle Machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autostop: Option<Autostop>,
    /// Whether traffic starts a stopped Machine. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autostart: Option<bool>,
    /// Number of Machines in the primary region that autostop keeps running. If the app has no primary region, the
    /// number applies to every region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_machines_running: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<Concurrency>,
    /// Service checks. They affect routing.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub checks: Vec<Check>,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// `fly.MachineServiceCheck` and `fly.MachineCheck`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Check {
    /// `http` or `tcp`.
    #[serde(rename = "type", skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The kind of a top-level check: `informational` (default) or [`READINESS`].
    #[serde(rename = "kind", skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// The port to probe. Default: the service's internal port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Time between probes. Default: 15 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<GoDuration>,
    /// Timeout of one probe. Default: 2 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// Time after a start during which failures are ignored. Default: 1 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period: Option<GoDuration>,
    /// HTTP method. Default: GET.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// HTTP path. Default: `/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// `http` or `https`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_default")]
    pub headers: Vec<CheckHeader>,
    /// The expected name in the certificate of an HTTPS server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_server_name: Option<String>,
    /// Whether to accept any certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_skip_verify: Option<bool>,
    /// Fields that Skein does not interpret.
    #[serde(flatten)]
    pub rest: BTreeMap<String, Value>,
}

/// The kind of a top-level check that must pass before the Machine receives requests.
pub const READINESS: &str = "readiness";

/// `fly.MachineHTTPHeader`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckHeader {
    pub name: String,
    pub values: Vec<String>,
}

/// The metadata key for a Machine's process group. flyctl uses the same key.
pub const PROCESS_GROUP_KEY: &str = "fly_process_group";
/// The metadata key for the address (`host:port`) of a server that runs already. The Machine then has no process of
/// its own. Only the cluster's operator can set this key and the two below.
pub const EXTERNAL_KEY: &str = "skein_external";
/// The metadata key for the working directory of a Machine's process.
pub const DIRECTORY_KEY: &str = "skein_folder";
/// The metadata key for the `PATH` of the process. Default: the node's own `PATH`.
pub const PATH_KEY: &str = "skein_path";
/// The metadata key for the id of the deploy that has created or updated a Machine.
pub const DEPLOYMENT_KEY: &str = "skein_deployment";
/// The metadata key for the number of the release that has brought a Machine's configuration.
pub const RELEASE_KEY: &str = "skein_release";
/// The metadata key for the purpose of a Machine that a release destroys again.
pub const ROLE_KEY: &str = "skein_role";
/// The image of a Machine that runs a command of its node's host.
pub const COMMAND_IMAGE: &str = "skein/command";

impl MachineConfig {
    /// Reads a configuration as nodes store and send it.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    /// The process group that the metadata names, or `app` without a valid name.
    pub fn process_group(&self) -> crate::ProcessGroup {
        self.metadata
            .get(PROCESS_GROUP_KEY)
            .and_then(|group| group.parse().ok())
            .unwrap_or_else(crate::ProcessGroup::default_group)
    }
}

/// The status of one check, in the shape of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckStatus {
    /// Check name, for example `servicecheck-00-http-8080`.
    pub name: String,
    /// `passing`, `warning` or `critical`.
    pub status: String,
    /// Output of the last probe.
    pub output: String,
    /// Time of the last update (RFC 3339).
    pub updated_at: String,
}

/// One lifecycle event of a Machine, in the shape of the API.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MachineEvent {
    /// A ULID.
    pub id: String,
    /// The kind of event: `launch`, `start`, `stop`, `exit`, `update`, `destroy`, …
    #[serde(rename = "type")]
    pub kind: String,
    /// The state of the Machine after the event.
    pub status: String,
    /// The origin of the event: `flyd` for the platform, `user` for an API call.
    pub source: String,
    /// Milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// Details of the cause, for example the exit code.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub request: Option<Value>,
}

/// A Machine, in the shape of the API (`Machine` in the API reference).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MachineJson {
    pub id: MachineId,
    /// Machine name. The default is two generated words.
    pub name: String,
    pub state: MachineState,
    pub region: crate::RegionCode,
    /// Version of the configuration.
    pub instance_id: VersionId,
    /// 6PN address.
    pub private_ip: String,
    pub config: MachineConfig,
    /// The image reference, parsed.
    pub image_ref: ImageRef,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Time of the last update (RFC 3339).
    pub updated_at: String,
    /// Events, newest first.
    pub events: Vec<MachineEvent>,
    pub checks: Vec<CheckStatus>,
    /// `ok`, or `unreachable` when the Machine's node does not respond.
    pub host_status: String,
    /// Whether the Machine is excluded from new requests.
    #[serde(default)]
    pub cordoned: bool,
    /// The node that runs the Machine. Skein extension.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<crate::NodeName>,
    /// Duration of the last start until the Machine was started and healthy, in milliseconds; 0 if it never
    /// was. Skein extension.
    #[serde(default)]
    pub start_ms: u32,
    /// Duration of the last resume from suspension, in milliseconds, measured like `start_ms`. Skein
    /// extension.
    #[serde(default)]
    pub resume_ms: u32,
    /// The system user that the operator assigned to the Machine's processes. Skein extension.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Why the Machine does not run or serve as configured. Skein extension.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Why the Machine can connect from none of its static egress addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_error: Option<String>,
    /// An image of the Machine's app that its node is getting now. Skein extension.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull: Option<crate::image::PullProgress>,
}

/// `ImageRef` in the API reference.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ImageRef {
    pub registry: String,
    pub repository: String,
    pub tag: String,
    /// Digest, or an empty string if unknown.
    pub digest: String,
}

impl ImageRef {
    /// Whether Skein itself provides the image.
    pub fn is_builtin(&self) -> bool {
        self.repository.starts_with("skein/") || self.repository == "flyio/hellofly"
    }

    /// Parses `[registry/]repository[:tag][@digest]`.
    pub fn parse(image: &str) -> Self {
        let (image, digest) = image.split_once('@').unwrap_or((image, ""));
        let (registry, rest) = match image.split_once('/') {
            Some((host, rest)) if host.contains('.') || host.contains(':') || host == "localhost" => {
                (host, rest)
            }
            _ => ("docker-hub-mirror.fly.io", image),
        };
        let (repository, tag) = rest.split_once(':').unwrap_or((rest, "latest"));
        Self {
            registry: registry.to_owned(),
            repository: repository.to_owned(),
            tag: tag.to_owned(),
            digest: digest.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn autostop_serializes_as_bool_or_suspend() {
        let read = |text: &str| serde_json::from_str::<Autostop>(text);
        assert_eq!(read("\"off\"").unwrap(), Autostop::Off);
        assert_eq!(read("true").unwrap(), Autostop::Stop);
        assert_eq!(serde_json::to_string(&Autostop::Stop).unwrap(), "true");
        assert_eq!(serde_json::to_string(&Autostop::Suspend).unwrap(), "\"suspend\"");
        assert!(read("\"donuts\"").is_err());
    }

    #[test]
    fn unknown_fields_are_preserved() {
        let json = r#"{"image":"a","init":{"tty":true},"mounts":[{"path":"/data"}],"services":null}"#;
        let config: MachineConfig = serde_json::from_str(json).unwrap();
        let back = serde_json::to_value(&config).unwrap();
        assert_eq!(back["mounts"][0]["path"], "/data");
        assert_eq!(back["init"]["tty"], true);
    }

    #[test]
    fn replay_cache_rules_serialize_unchanged() {
        for json in [
            r#"{"replay_cache":[{"allow_bypass":false,"name":"sid","path_prefix":"/u","ttl_seconds":60,"type":"cookie"}]}"#,
            r#"{"replay_cache":[{"type":"query","x":1}],"zzz":[]}"#,
            r#"{"replay_cache":[]}"#,
        ] {
            let options: HttpOptions = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&options).unwrap(), json);
        }
    }
}
