//! The settings of all Machines of a node.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skein_cluster::BoxFuture;
use skein_cluster::interface::{DropRouter, Router};
use skein_images::Images;
use skein_model::isolation::Isolation;
use skein_model::{AppId, MachineId, NodeName, NodeNumber, RegionCode, VolumeId};
use skein_storage::store::{Store, StoreError};

use super::influence::Secrets;
use super::limits::SizeSettings;
use super::telemetry::TelemetryReceiver;
use crate::error::MachineError;
use crate::processes::cgroups::Cgroups;

/// The running binary, even if its file was replaced or removed.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// The default of [`MachinesConfig::listens_within`]: half of the time that a request may wait for a Machine.
const LISTENS_WITHIN: Duration = Duration::from_secs(30);

/// The settings of a node's Machines.
#[derive(Debug)]
pub struct MachinesConfig {
    /// The number of the node, which is part of the Machines' addresses in the private network.
    pub node: NodeNumber,
    pub node_name: NodeName,
    pub region: RegionCode,
    /// The binary that is `skein machine-init` and the sample app.
    pub exe: InitProgram,
    pub store: Store,
    /// The directory of the node. Volumes are in it, and the sockets by which a restarted node takes its
    /// Machines over.
    pub data_dir: PathBuf,
    /// How long processes keep running without their node, so that it can take them over after a restart.
    /// Zero kills them with the node.
    pub adopt_grace: Duration,
    /// Whether stored Machines get a new process only after [`Machines::lift_hold`](crate::Machines::lift_hold).
    pub holds_stored: bool,
    /// Whether Machines have namespaces of their own; [`crate::isolation::choose`] finds out whether they
    /// can.
    pub isolation: Isolation,
    /// Gets the packets that Machines with a network of their own send.
    pub router: Arc<dyn Router>,
    /// The secrets of apps, which are environment variables of their Machines.
    pub secrets: AppSecrets,
    /// Decides which volumes a Machine can get; `None` if there is no cluster store, and it can get any.
    pub volume_apps: Option<VolumeApps>,
    /// `None` if there is no cluster store, and nothing moves.
    pub moves: Option<Arc<dyn Moves>>,
    /// The addresses from which Machines connect to other hosts; `None` if the node has none for them.
    pub egress: Option<Arc<dyn EgressAddresses>>,
    /// Creates the sockets by which Machines with a network of their own reach the API, at `/.fly/api`.
    /// `None` if there are no such sockets.
    pub api: Option<ApiSockets>,
    /// The value of `SKEIN_PROXY` for Machines without a network of their own; `None` if it is not set.
    pub proxy: Option<ProxyUrls>,
    /// `None` if the node has no collector.
    pub telemetry: Option<TelemetryReceiver>,
    /// After this time a process gets requests even if it does not accept connections yet, so that clients
    /// learn what is wrong. The default is 30 s.
    pub listens_within: Duration,
    /// `PATH`, `LANG` and `TZ` of the node, as far as they are set. Processes inherit nothing else of its
    /// environment.
    pub inherited: BTreeMap<String, String>,
    /// The working directory of processes; `/` if their user may not enter it.
    pub working_dir: PathBuf,
    /// `None` if the node stores no images.
    pub images: Option<Images>,
    /// Whether organizations can run commands on this host's own programs.
    pub host_processes: bool,
    pub trusted_apps: TrustedApps,
    pub sizes: SizeSettings,
    /// `None` if no limits are enforced.
    pub cgroups: Option<Cgroups>,
}

impl MachinesConfig {
    /// The settings of a node that runs this binary. Environment and working directory are read here, once.
    /// Machines are processes without namespaces, and end with the node.
    pub fn new(
        node: NodeNumber,
        node_name: NodeName,
        region: RegionCode,
        data_dir: PathBuf,
        store: Store,
    ) -> Self {
        let inherited = ["PATH", "LANG", "TZ"].into_iter().filter_map(|key| {
            // A value that is not UTF-8 can't be passed on.
            Some((key.to_owned(), std::env::var_os(key)?.into_string().ok()?))
        });
        Self {
            node,
            node_name,
            region,
            exe: InitProgram::new(OWN_PROGRAM, &data_dir),
            store,
            data_dir,
            adopt_grace: Duration::ZERO,
            holds_stored: false,
            isolation: Isolation::Portable,
            router: Arc::new(DropRouter),
            secrets: AppSecrets(Arc::new(|_| Secrets::default())),
            volume_apps: None,
            moves: None,
            egress: None,
            api: None,
            proxy: None,
            telemetry: None,
            listens_within: LISTENS_WITHIN,
            inherited: inherited.collect(),
            working_dir: std::env::current_dir().unwrap_or_else(|_| "/".into()),
            images: None,
            host_processes: true,
            trusted_apps: TrustedApps(Arc::new(|_| false)),
            sizes: SizeSettings::default(),
            cgroups: None,
        }
    }

    /// # Errors
    /// When this node can't run images.
    pub(crate) fn runnable_images(&self) -> Result<&Images, MachineError> {
        self.images.as_ref().filter(|_| self.isolation == Isolation::Netns).ok_or_else(|| {
            MachineError::Invalid(format!(
                "{} runs no images and no packed directories, because its isolation is `portable`: an image needs a file \
                 system of its own, and `skein doctor` says what `netns` needs. Without an image, give the command to run \
                 after -- (init.exec in the API)",
                self.node_name
            ))
        })
    }
}

/// How to start `skein machine-init`.
#[derive(Debug, Clone)]
pub struct InitProgram {
    /// The binary, which is opened once: [`OWN_PROGRAM`] except in tests.
    pub path: PathBuf,
    /// Directories and files of this host that Machines with namespaces do not see.
    pub hidden: Vec<PathBuf>,
}

impl InitProgram {
    /// Hides the directory of the node from Machines.
    pub fn new(path: impl Into<PathBuf>, data_dir: &Path) -> Self {
        Self { path: path.into(), hidden: vec![data_dir.to_owned()] }
    }
}

/// A directory with a socket to the API, whose name is `api`, and other files for the Machine.
#[derive(Clone)]
pub struct ApiSocketDirectory {
    pub directory: PathBuf,
    /// Environment variables that name files in the directory. The Machine's configuration can replace them.
    pub variables: BTreeMap<String, String>,
    /// Keeps the socket open until it is dropped.
    pub keeps_open: Arc<dyn std::any::Any + Send + Sync>,
}

/// The URL by which a Machine without a network of its own reaches its private network.
#[derive(Clone)]
pub struct ProxyUrls(pub Arc<dyn Fn(MachineId) -> String + Send + Sync>);

impl std::fmt::Debug for ProxyUrls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ProxyUrls")
    }
}

/// Returns the secrets of an app.
#[derive(Clone)]
pub struct AppSecrets(pub Arc<dyn Fn(AppId) -> Secrets + Send + Sync>);

impl std::fmt::Debug for AppSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AppSecrets")
    }
}

/// Whether the operator trusts the organization of an app with more of the kernel.
#[derive(Clone)]
pub struct TrustedApps(pub Arc<dyn Fn(AppId) -> bool + Send + Sync>);

impl std::fmt::Debug for TrustedApps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TrustedApps")
    }
}

/// The app of a volume; `None` unless the volume exists and is on this node.
#[derive(Clone)]
pub struct VolumeApps(pub Arc<dyn Fn(VolumeId) -> Option<AppId> + Send + Sync>);

impl std::fmt::Debug for VolumeApps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("VolumeApps")
    }
}

/// What the cluster store knows of Machines and volumes that move between nodes.
pub trait Moves: std::fmt::Debug + Send + Sync {
    /// The id that is the host name of a Machine.
    fn host_name(&self, machine: MachineId) -> MachineId;

    /// # Errors
    /// If a move has reserved the volume for other Machines.
    fn check_mount(&self, app: AppId, volume: &str, machine: MachineId) -> Result<(), MachineError>;
}

/// The addresses from which Machines connect to other hosts.
pub trait EgressAddresses: std::fmt::Debug + Send + Sync {
    /// Gives a new Machine addresses if its app has any in this region. From then on, its connections leave
    /// from them.
    ///
    /// # Errors
    /// The reason why the Machine can't be created, for the caller of the API.
    fn assign(&self, machine: MachineId, app: AppId) -> BoxFuture<'static, Result<(), String>>;

    /// The IPv6 address from which a Machine connects to other hosts; `None` if it can't.
    fn public_ip(&self, machine: MachineId) -> Option<Ipv6Addr>;
}

/// Creates the socket of a Machine of an app.
#[derive(Clone)]
pub struct ApiSockets(pub Arc<dyn Fn(MachineId, AppId) -> std::io::Result<ApiSocketDirectory> + Send + Sync>);

impl std::fmt::Debug for ApiSockets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ApiSockets")
    }
}

/// Why the Machines of a node could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The binary could not be opened, or a thread not be started.
    #[error("the binary for machine-init could not be prepared")]
    Program(#[from] std::io::Error),
    #[error("the store of Machines could not be read")]
    Store(#[from] StoreError),
    /// The supervisor could not be started, because the runtime is shutting down.
    #[error("the supervisor of Machines did not start: {0}")]
    Supervisor(String),
}
