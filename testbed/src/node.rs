//! The launcher's view of one node.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use serde::Serialize;
use skein_api_types::RunningNodeJson;
use skein_model::isolation::Isolation;

use crate::process::Process;
use crate::spec::NodeSpec;

/// The name of a node's log in its data directory.
pub const NODE_LOG: &str = "node.log";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessState {
    Running,
    /// The process is paused by a signal and can be resumed.
    Paused,
    /// The process has ended: `exited with status 1`, `was killed by SIGKILL`.
    Exited(String),
}

/// A snapshot of a node's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// The node's name and region.
    pub spec: NodeSpec,
    /// The addresses that the node reported at its last start, or `None` if it has not reported them yet.
    pub bound: Option<RunningNodeJson>,
    pub process_state: ProcessState,
    /// The number of times that the node was started.
    pub incarnation: u64,
    /// Whether the node runs, all other nodes have seen it since its start, and it is not about to end.
    pub ready: bool,
}

impl NodeView {
    pub fn has_exited(&self) -> bool {
        matches!(self.process_state, ProcessState::Exited(_))
    }

    /// Returns the address of the node's API if the node's process runs.
    pub fn api(&self) -> Option<&str> {
        if self.process_state != ProcessState::Running {
            return None;
        }
        Some(&self.bound.as_ref()?.api)
    }
}

/// The node's configuration file `node.toml`. The node refuses unknown keys.
#[derive(Debug, Serialize)]
pub(crate) struct NodeToml {
    pub(crate) name: String,
    pub(crate) region: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) hide_from_machines: Vec<PathBuf>,
    pub(crate) egress_addresses: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) threads: Option<u32>,
    pub(crate) bootstrap: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) join: Option<String>,
    pub(crate) base_domain: String,
    pub(crate) latency: &'static str,
    pub(crate) isolation: Isolation,
    pub(crate) exit_with_stdin: bool,
    pub(crate) hold_latency: bool,
    pub(crate) testbed: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_http_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_https_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) app_authority: Option<PathBuf>,
    pub(crate) otlp: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trace_sample: Option<f64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) access_log: bool,
    pub(crate) adopt_grace_ms: u64,
    pub(crate) drain_ms: u64,
    pub(crate) autostop_interval_ms: u64,
    pub(crate) replace_voter_after_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) log: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) acme: Option<AcmeOptions>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) registry_mirrors: BTreeMap<String, String>,
    pub(crate) edge: EdgeToml,
}

impl NodeToml {
    /// The keys that the first version reads. It refuses all others.
    const FIRST_RELEASE_KEYS: &[&str] = &[
        "name",
        "region",
        "data_dir",
        "bootstrap",
        "join",
        "base_domain",
        "latency",
        "isolation",
        "exit_with_stdin",
        "otlp",
        "trace_sample",
        "adopt_grace_ms",
        "drain_ms",
        "autostop_interval_ms",
        "log",
        "acme",
        "edge",
    ];

    /// Returns the configuration without the keys that the first version refuses. Every version reads it.
    pub(crate) fn for_first_release(&self) -> Result<toml::Table, toml::ser::Error> {
        let mut table = toml::Table::try_from(self)?;
        table.retain(|key, _| Self::FIRST_RELEASE_KEYS.contains(&key));
        Ok(table)
    }
}

/// The `acme` table of a node's configuration: the certificate authority for host names.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct AcmeOptions {
    /// The URL of the CA's directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// Key id of the external account, if the CA requires one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eab_kid: Option<String>,
    /// HMAC key of the external account, in base64url.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eab_hmac_key: Option<String>,
    /// A PEM file with the root certificate of the CA's own server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root: Option<PathBuf>,
    /// Name servers that can resolve the host names. If empty, the host's own name servers are used.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<SocketAddr>,
}

/// The `edge` table of a node's configuration.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct EdgeToml {
    pub(crate) tls_handshakes_per_client: u32,
    pub(crate) tls_handshakes_per_name: u32,
}

/// A node and its process, if it was started.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) spec: NodeSpec,
    pub(crate) dir: PathBuf,
    /// Held while the node restarts.
    pub(crate) restart_lock: tokio::sync::Mutex<()>,
    state: Mutex<NodeStatus>,
}

#[derive(Debug, Default)]
pub(crate) struct NodeStatus {
    pub(crate) process: Option<Process>,
    pub(crate) bound: Option<RunningNodeJson>,
    pub(crate) incarnation: u64,
    pub(crate) ready: bool,
}

impl Node {
    pub(crate) fn new(spec: NodeSpec, dir: PathBuf) -> Self {
        Self {
            spec,
            dir,
            restart_lock: tokio::sync::Mutex::new(()),
            state: Mutex::new(NodeStatus::default()),
        }
    }

    pub(crate) fn with<T>(&self, f: impl FnOnce(&mut NodeStatus) -> T) -> T {
        let mut guard = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        f(&mut guard)
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join(NODE_LOG)
    }

    pub(crate) fn view(&self) -> NodeView {
        self.with(|state| {
            let process_state = match &state.process {
                Some(process) => process.process_state().borrow().clone(),
                None => ProcessState::Exited("was not started".into()),
            };
            let ready = state.ready && process_state == ProcessState::Running;
            let bound = state.bound.clone();
            let incarnation = state.incarnation;
            NodeView { spec: self.spec.clone(), bound, process_state, incarnation, ready }
        })
    }
}
