//! Launches a cluster and waits until it is ready.

use std::fs::OpenOptions;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use skein_api_types::{AuthorityJson, CreateJoinToken, JoinTokenJson, RunningNodeJson};
use skein_model::isolation::Isolation;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::NodeClient;
use crate::egress;
use crate::error::TestbedError;
use crate::home::{ClusterDir, ClusterName, Home};
use crate::node::{AcmeOptions, EdgeToml, Node, NodeToml, ProcessState};
use crate::otlp::{Collector, StoreLimits};
use crate::process::Processes;
use crate::spec::{NodeSpec, SpecError};
use crate::testbed::{Parts, Testbed};

/// The time that a node has from its start until its API listens.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of nodes that become voters of the registry. They start before the other nodes.
const VOTERS: usize = 3;
/// The domain below which every app is available. Browsers and curl resolve all names below it to this computer.
pub(crate) const BASE_DOMAIN: &str = "localhost";
/// The interval for polling a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The lifetime of join tokens. Nodes use them directly after their start.
const JOIN_TTL_SECONDS: u64 = 600;
/// The limit of TLS handshakes per second for each client address and for each host name. It is high because all
/// clients of a testbed have the same address.
const MAX_HANDSHAKES: u32 = 10_000;
/// In testbeds with more nodes than this, each node runs on one thread. The nodes share a few cores, and
/// more threads would only cause more context switches.
const MANY_NODES: usize = 10;
/// The timeout for API calls to the first node during the launch.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that a node waits for requests in flight after SIGTERM.
const DRAIN_MS: u64 = 10_000;
/// The time between two checks for idle Machines. It is short, so that users of a testbed can watch
/// autostop.
const AUTOSTOP_INTERVAL_MS: u64 = 10_000;
/// The time after which another node replaces an unreachable voter of the registry.
const REPLACE_VOTER_AFTER_MS: u64 = 30_000;

/// The simulated latency between regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Latency {
    /// Latency according to the coordinates of the regions.
    Real,
    /// No added latency.
    None,
}

/// The options of a launch.
#[derive(Debug, Clone)]
pub struct LaunchOptions {
    pub name: ClusterName,
    /// The nodes, at least one. The first node creates the cluster.
    pub nodes: Vec<NodeSpec>,
    /// The program, which must support `node run --config FILE`.
    pub exe: PathBuf,
    /// The program of an earlier release that each node runs until its first restart, to try an upgrade.
    pub upgrade_from: Option<PathBuf>,
    /// A function that can modify the command of each node before it runs.
    pub prepare: fn(&mut Command),
    /// The simulated latency between regions.
    pub latency: Latency,
    /// How Machines are isolated.
    pub isolation: Isolation,
    /// The fraction of requests that are traced. `None` traces up to 50 requests per second and node, and
    /// 1 % of the others.
    pub trace_sample: Option<f64>,
    /// Additional trace collectors, besides the testbed's own.
    pub otlp: Vec<String>,
    /// The certificate authority for host names.
    pub acme: AcmeOptions,
    /// Addresses of this computer from which Machines can connect to others, as many IPv4 as IPv6 addresses.
    /// If empty, loopback addresses stand in for them.
    pub egress_addresses: Vec<IpAddr>,
    /// The log filter of the nodes, as in `RUST_LOG`. `None` uses the nodes' default.
    pub log: Option<String>,
}

/// Receives one line for each step of the launch.
#[derive(Clone)]
pub struct Progress(Arc<dyn Fn(&str) + Send + Sync>);

impl Progress {
    /// Passes each line to `f`.
    pub fn new(f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(f))
    }

    /// Reports a step.
    pub fn print_line(&self, line: &str) {
        (self.0)(line);
    }
}

impl std::fmt::Debug for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Progress")
    }
}

impl Testbed {
    /// Launches a cluster. Returns when every node sees all nodes.
    ///
    /// # Errors
    /// [`TestbedError`] if the name is in use, a node ended during its start, or the cluster was not ready
    /// in time. In that case no process is left, and the directory with the logs is kept.
    pub async fn launch(
        home: &Home,
        options: LaunchOptions,
        progress: Progress,
    ) -> Result<Self, TestbedError> {
        let started = Instant::now();
        let dir = home.cluster(&options.name);
        let nodes = options.nodes.iter().map(|spec| Arc::new(Node::new(spec.clone(), dir.node(&spec.name))));
        let nodes: Vec<Arc<Node>> = nodes.collect();
        let Some(first) = nodes.first() else {
            return Err(SpecError::Count(0).into());
        };
        let lock = dir.lock()?;
        crate::leftover::wait(&dir).await;
        dir.clear(&lock).map_err(TestbedError::io(format!("clear {}", dir.path().display())))?;

        let collector = Collector::start(StoreLimits::default()).await?;
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await;
        let listener = listener.map_err(TestbedError::io("listen on loopback for the API"))?;
        let processes = Processes::new().map_err(TestbedError::io("watch child processes"))?;

        let otlp = collector.grpc_url();
        let starter = Arc::new(Starter {
            processes,
            exe: options.exe.clone(),
            upgrade_from: options.upgrade_from.clone(),
            prepare: options.prepare,
            progress: progress.clone(),
        });
        starter.write_config(first, &node_toml(&options, &dir, first, None, &otlp))?;
        let bound = starter.start(first).await?;
        let token = operator_token(&dir, first).await?;
        let client = NodeClient::new(token.clone())
            .map_err(|source| TestbedError::Call { node: first.spec.name.clone(), source })?;

        if nodes.len() > 1 {
            let uses = nodes.len() as u32 - 1;
            let join = create_join_token(&client, &bound, uses)
                .await
                .map_err(|source| TestbedError::Call { node: first.spec.name.clone(), source })?;
            for node in &nodes[1..] {
                starter.write_config(node, &node_toml(&options, &dir, node, Some(join.clone()), &otlp))?;
            }
            start_all(&starter, &nodes[1..]).await?;
        }

        let authority = client.get(&format!("{}/skein/v1/authority", bound.api), CALL_TIMEOUT).await;
        let AuthorityJson { pem } =
            authority.map_err(|source| TestbedError::Call { node: first.spec.name.clone(), source })?;
        std::fs::write(dir.ca_pem(), pem).map_err(TestbedError::io("write ca.pem"))?;

        let parts = Parts {
            isolation: options.isolation,
            dir,
            lock,
            nodes,
            starter,
            token,
            client,
            collector,
            listener,
        };
        let testbed = Self::assemble(parts)?;
        testbed.wait_until_ready().await?;
        testbed.write_description()?;
        let count = options.nodes.len();
        progress.print_line(&format!(
            "{count} of {count} nodes see all nodes after {} ms",
            started.elapsed().as_millis()
        ));
        Ok(testbed)
    }
}

/// Starts nodes concurrently. This uses no tasks, so that dropping the future stops all starts at once.
async fn start_all(starter: &Starter, nodes: &[Arc<Node>]) -> Result<(), TestbedError> {
    // More concurrent starts would only compete for the processor and delay the registry's leader.
    let batch_size = std::thread::available_parallelism().map_or(1, usize::from) * 2;
    let (voters, others) = nodes.split_at(nodes.len().min(VOTERS - 1));
    for nodes in std::iter::once(voters).chain(others.chunks(batch_size)) {
        let started: Vec<StartedProcess> =
            nodes.iter().map(|node| starter.begin(node)).collect::<Result<_, _>>()?;
        for (node, started) in nodes.iter().zip(started) {
            starter.wait_for_addresses(node, started).await?;
        }
    }
    Ok(())
}

async fn create_join_token(
    client: &NodeClient,
    bound: &RunningNodeJson,
    uses: u32,
) -> Result<String, crate::client::CallError> {
    let request = CreateJoinToken { uses, ttl_seconds: JOIN_TTL_SECONDS };
    let url = format!("{}/skein/v1/join_tokens", bound.api);
    let JoinTokenJson { token, .. } = client.post(&url, &request, CALL_TIMEOUT).await?;
    Ok(token)
}

async fn operator_token(dir: &ClusterDir, first: &Node) -> Result<String, TestbedError> {
    let path = dir.node(&first.spec.name).join("operator.token");
    let text = tokio::fs::read_to_string(&path).await;
    Ok(text.map_err(TestbedError::io(format!("read {}", path.display())))?.trim().to_owned())
}

fn node_toml(
    options: &LaunchOptions,
    dir: &ClusterDir,
    node: &Node,
    join: Option<String>,
    otlp: &str,
) -> NodeToml {
    let index = options.nodes.iter().position(|spec| spec.name == node.spec.name).unwrap_or_default();
    NodeToml {
        name: node.spec.name.to_string(),
        region: node.spec.region.to_string(),
        data_dir: node.dir.clone(),
        // The directories of all nodes and the operator's token.
        hide_from_machines: vec![dir.path().to_owned()],
        egress_addresses: egress::addresses(&options.egress_addresses, index, options.nodes.len()),
        threads: (options.nodes.len() > MANY_NODES).then_some(1),
        bootstrap: join.is_none(),
        join,
        base_domain: BASE_DOMAIN.into(),
        latency: match options.latency {
            Latency::Real => "real",
            Latency::None => "none",
        },
        isolation: options.isolation,
        exit_with_stdin: true,
        otlp: std::iter::once(otlp.to_owned()).chain(options.otlp.iter().cloned()).collect(),
        trace_sample: options.trace_sample,
        adopt_grace_ms: 0,
        drain_ms: DRAIN_MS,
        autostop_interval_ms: AUTOSTOP_INTERVAL_MS,
        replace_voter_after_ms: REPLACE_VOTER_AFTER_MS,
        log: options.log.clone(),
        acme: Some(options.acme.clone()).filter(|acme| *acme != AcmeOptions::default()),
        edge: EdgeToml { tls_handshakes_per_client: MAX_HANDSHAKES, tls_handshakes_per_name: MAX_HANDSHAKES },
    }
}

fn write_toml(path: &Path, config: Result<toml::Table, toml::ser::Error>) -> Result<(), TestbedError> {
    let config = config.map_err(std::io::Error::other);
    config
        .and_then(|config| crate::home::replace(path, config.to_string().as_bytes()))
        .map_err(TestbedError::io(format!("write {}", path.display())))
}

pub(crate) fn config_path(node: &Node) -> PathBuf {
    node.dir.join("node.toml")
}

fn config_path_before_upgrade(node: &Node) -> PathBuf {
    node.dir.join("node-before-upgrade.toml")
}

fn bound_path(node: &Node) -> PathBuf {
    node.dir.join("bound.json")
}

/// A node that was started and has not reported its addresses yet.
struct StartedProcess {
    started_at: Instant,
    process_state: watch::Receiver<ProcessState>,
}

/// Starts nodes.
#[derive(Debug)]
pub(crate) struct Starter {
    processes: Processes,
    exe: PathBuf,
    upgrade_from: Option<PathBuf>,
    prepare: fn(&mut Command),
    pub(crate) progress: Progress,
}

impl Starter {
    /// Writes the node's configuration into its directory, which is created if it does not exist.
    fn write_config(&self, node: &Node, config: &NodeToml) -> Result<(), TestbedError> {
        std::fs::create_dir_all(&node.dir)
            .map_err(TestbedError::io(format!("make {}", node.dir.display())))?;
        if self.upgrade_from.is_some() {
            write_toml(&config_path_before_upgrade(node), config.for_first_release())?;
        }
        write_toml(&config_path(node), toml::Table::try_from(config))
    }

    /// The program and the configuration for the next start of `node`.
    fn program_and_config(&self, node: &Node) -> (&Path, PathBuf) {
        match &self.upgrade_from {
            Some(earlier) if node.view().incarnation == 0 => (earlier, config_path_before_upgrade(node)),
            Some(_) | None => (&self.exe, config_path(node)),
        }
    }

    /// Starts `node`. Returns its addresses once its API listens.
    pub(crate) async fn start(&self, node: &Node) -> Result<RunningNodeJson, TestbedError> {
        let started = self.begin(node)?;
        self.wait_for_addresses(node, started).await
    }

    /// As [`Self::start`], but never with the program of an earlier release.
    pub(crate) async fn start_current_program(&self, node: &Node) -> Result<RunningNodeJson, TestbedError> {
        let started = self.spawn(node, &self.exe, config_path(node))?;
        self.wait_for_addresses(node, started).await
    }

    fn begin(&self, node: &Node) -> Result<StartedProcess, TestbedError> {
        let (program, config) = self.program_and_config(node);
        self.spawn(node, program, config)
    }

    fn spawn(&self, node: &Node, program: &Path, config: PathBuf) -> Result<StartedProcess, TestbedError> {
        let started_at = Instant::now();
        let bound_path = bound_path(node);
        // Remove the addresses of an earlier start.
        match std::fs::remove_file(&bound_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(TestbedError::io(format!("remove {}", bound_path.display()))(error));
            }
            _ => {}
        }
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(node.log());
        let log = log.map_err(TestbedError::io(format!("open {}", node.log().display())))?;
        let errors = log.try_clone().map_err(TestbedError::io("share a log"))?;
        let mut command = Command::new(program);
        command.args(["node", "run", "--config"]).arg(config).stdout(log).stderr(errors);
        (self.prepare)(&mut command);
        let process = self.processes.spawn(&mut command);
        let process = process.map_err(TestbedError::io(format!("run {}", program.display())))?;
        let process_state = process.process_state();
        node.with(|state| {
            state.process = Some(process);
            state.bound = None;
            state.ready = false;
            state.incarnation += 1;
        });
        Ok(StartedProcess { started_at, process_state })
    }

    async fn wait_for_addresses(
        &self,
        node: &Node,
        started: StartedProcess,
    ) -> Result<RunningNodeJson, TestbedError> {
        let StartedProcess { started_at, mut process_state } = started;
        let bound_path = bound_path(node);
        let bound = loop {
            if let Some(bound) = read_bound(&bound_path).await? {
                break bound;
            }
            if let ProcessState::Exited(how) = &*process_state.borrow() {
                return Err(self.startup_error(node, how.clone()));
            }
            if started_at.elapsed() > START_TIMEOUT {
                let what = format!("node {} does not answer", node.spec.name);
                let status = format!("no {}; its log: {}", bound_path.display(), node.log().display());
                return Err(TestbedError::Timeout { what, waited: START_TIMEOUT, status });
            }
            // Wakes when the process ends, or when it is time to check for the file again.
            let _changed_or_late = tokio::time::timeout(POLL_INTERVAL, process_state.changed()).await;
        };
        node.with(|state| state.bound = Some(bound.clone()));
        let NodeSpec { name, region } = &node.spec;
        let elapsed_ms = started_at.elapsed().as_millis();
        self.progress.print_line(&format!(
            "node {name} in {region} started in {elapsed_ms} ms, process {}",
            bound.pid
        ));
        Ok(bound)
    }

    pub(crate) fn startup_error(&self, node: &Node, how: String) -> TestbedError {
        TestbedError::Died { node: node.spec.name.clone(), how, log: node.log(), tail: tail(&node.log()) }
    }
}

async fn read_bound(path: &PathBuf) -> Result<Option<RunningNodeJson>, TestbedError> {
    let read = || TestbedError::io(format!("read {}", path.display()));
    match tokio::fs::read(path).await {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| read()(error.into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(read()(error)),
    }
}

/// Returns the last lines of a log.
fn tail(path: &PathBuf) -> String {
    const LINES: usize = 15;
    let text = match std::fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => return format!("  (it can't be read: {error})"),
    };
    let lines: Vec<&str> = text.lines().collect();
    if lines.is_empty() {
        return "  (it is empty)".into();
    }
    let last_lines = lines[lines.len().saturating_sub(LINES)..].iter();
    last_lines.map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}
