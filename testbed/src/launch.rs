//! Launches a cluster and waits until it is ready.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use skein_api_client::Client;
use skein_api_types::{AuthorityJson, CreateJoinToken};
use skein_model::NodeName;
use skein_model::isolation::Isolation;
use tokio::time::Instant;

use crate::error::TestbedError;
use crate::home::{ClusterDir, ClusterName, Home};
use crate::node::{AcmeOptions, EdgeToml, Node, NodeToml};
use crate::otlp::{Collector, StoreLimits};
use crate::ports::LocalPort;
use crate::priority::{LowPriority, likely_voters};
use crate::process::Processes;
use crate::spec::{NodeSpec, SpecError};
use crate::starter::{Progress, StartedProcess, Starter, config_path, write_toml};
use crate::testbed::{Parts, Testbed};
use crate::{egress, kept};

/// The number of nodes that start at the same time on a host with few cores.
const MIN_CONCURRENT_STARTS: usize = 32;
/// The domain below which every app is available. Browsers and curl resolve all names below it to this host.
pub(crate) const BASE_DOMAIN: &str = "localhost";
/// The lifetime of join tokens. Nodes use them directly after their start.
const JOIN_TTL_SECONDS: u64 = 600;
/// The limit of TLS handshakes per second for each client address and for each host name. It is high because all
/// clients of a testbed have the same address.
const MAX_HANDSHAKES: u32 = 10_000;
/// In testbeds with more nodes than this, each node runs on one thread. The nodes share a few cores, and
/// more threads would only cause more context switches.
pub const MANY_NODES: usize = 10;
/// The timeout for API calls to the first node during the launch.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that a node waits for requests in flight after SIGTERM.
const DRAIN_MS: u64 = 10_000;
/// The time between two checks for idle Machines. It is short, so that users of a testbed can watch
/// autostop.
const AUTOSTOP_INTERVAL_MS: u64 = 10_000;
/// The time after which another node replaces an unreachable voter of the cluster store.
const REPLACE_VOTER_AFTER_MS: u64 = 30_000;

/// The simulated latency between regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Latency {
    /// Latency according to the coordinates of the regions.
    Real,
    /// No added latency.
    None,
}

#[derive(Debug, Clone)]
pub struct LaunchOptions {
    pub name: ClusterName,
    /// The nodes, at least one. The first node creates the cluster.
    pub nodes: Vec<NodeSpec>,
    /// The binary, which must support `node run --config FILE`.
    pub exe: PathBuf,
    /// The binary of an earlier version that each node runs until its first restart, to try an upgrade.
    pub upgrade_from: Option<PathBuf>,
    /// A function that can modify the command of each node before it runs.
    pub prepare: fn(&mut Command),
    /// The simulated latency between regions.
    pub latency: Latency,
    /// Whether it applies only from [`Testbed::begin_distances`] on. A first deploy takes about 20 round trips.
    pub holds_latency: bool,
    /// How Machines are isolated.
    pub isolation: Isolation,
    /// The fraction of requests that are traced. `None` traces up to 50 requests per second and node, and
    /// 1 % of the others.
    pub trace_sample: Option<f64>,
    /// Additional trace collectors, besides the testbed's own.
    pub otlp: Vec<String>,
    /// Whether the log of each node has a line for each request.
    pub access_log: bool,
    /// The certificate authority for host names.
    pub acme: AcmeOptions,
    /// The URLs that are asked instead of registries, by the names of the registries.
    pub registry_mirrors: BTreeMap<String, String>,
    /// Addresses of this host from which Machines can connect to others, as many IPv4 as IPv6 addresses.
    /// If empty, loopback addresses stand in for them.
    pub egress_addresses: Vec<IpAddr>,
    /// The log filter of the nodes, as in `RUST_LOG`. `None` uses the nodes' default.
    pub log: Option<String>,
    /// The local ports for ports 80 and 443 of the shared address at the first node. By default they follow from `name`.
    pub web_ports: [Option<u16>; 2],
    /// The directory of the CA for the names of apps. Without it, the cluster has one of its own.
    pub authority: Option<PathBuf>,
    /// To resume a kept testbed: the keys of `node.toml` that these options replace. `nodes` are its nodes.
    pub resume: Option<Vec<&'static str>>,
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
        let mut nodes: Vec<Arc<Node>> = nodes.collect();
        if nodes.is_empty() {
            return Err(SpecError::Count(0).into());
        }
        let lock = dir.lock()?;
        crate::leftover::wait(&dir).await;
        match (dir.is_kept(), &options.resume) {
            (true, None) => return Err(TestbedError::Kept(options.name)),
            (true, Some(_)) => dir.mark_stopped(&lock),
            (false, _) => dir.clear(&lock),
        }
        .map_err(TestbedError::io(format!("clear {}", dir.path().display())))?;

        let collector = Collector::start(StoreLimits::default())?;
        let listener = LocalPort::usual(&[options.name.as_str()], "the API", &progress).await;
        let listener = listener.map_err(TestbedError::io("listen on loopback for the API"))?.ipv4;
        let processes = Processes::new().map_err(TestbedError::io("watch child processes"))?;

        let otlp = collector.grpc_url();
        let starter = Arc::new(Starter {
            processes,
            exe: options.exe.clone(),
            upgrade_from: options.upgrade_from.clone(),
            prepare: options.prepare,
            low_priority: LowPriority::among(&options.nodes),
            progress: progress.clone(),
        });
        let (token, client) = match options.resume.as_ref().filter(|_| dir.is_kept()) {
            Some(given) => resume(&options, given, &dir, (&starter, &otlp), &mut nodes).await?,
            None => create(&options, &dir, (&starter, &otlp), &nodes).await?,
        };
        let authority = client.authority().await;
        let AuthorityJson { pem } =
            authority.map_err(|source| TestbedError::Call { node: nodes[0].spec.name.clone(), source })?;
        std::fs::write(dir.ca_pem(), pem).map_err(TestbedError::io("write ca.pem"))?;
        let count = nodes.len();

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
        progress.print_line(&format!(
            "{count} of {count} nodes see all nodes after {} ms",
            started.elapsed().as_millis()
        ));
        Ok(testbed)
    }
}

/// Starts the first node, and lets the others join it. Returns the operator's token, and a client with it.
async fn create(
    options: &LaunchOptions,
    dir: &ClusterDir,
    (starter, otlp): (&Starter, &str),
    nodes: &[Arc<Node>],
) -> Result<(String, Client), TestbedError> {
    let first = &nodes[0];
    check_ports(options.web_ports).await?;
    starter.write_config(first, &node_toml(options, dir, first, None, otlp))?;
    let bound = starter.start(first).await?;
    let token = operator_token(dir, first).await?;
    let client = Client::internal(&bound.api, &token).with_timeout(CALL_TIMEOUT);
    if nodes.len() > 1 {
        let request = CreateJoinToken { uses: nodes.len() as u32 - 1, ttl_seconds: JOIN_TTL_SECONDS };
        let join = client.create_join_token(&request).await;
        let join = join.map_err(|source| TestbedError::Call { node: first.spec.name.clone(), source })?.token;
        for node in &nodes[1..] {
            starter.write_config(node, &node_toml(options, dir, node, Some(join.clone()), otlp))?;
        }
        start_all(starter, &nodes[1..], &likely_voters(&options.nodes)).await?;
    }
    Ok((token, client))
}

/// As [`create`], for a kept testbed. It takes the nodes that have been removed from the cluster out of `nodes`.
async fn resume(
    options: &LaunchOptions,
    given: &[&str],
    dir: &ClusterDir,
    (starter, otlp): (&Starter, &str),
    nodes: &mut Vec<Arc<Node>>,
) -> Result<(String, Client), TestbedError> {
    for node in nodes.iter() {
        let old = dir.settings_of(&node.spec.name)?;
        let new = toml::Table::try_from(node_toml(options, dir, node, None, otlp));
        let merged = new.map(|new| kept::merge(old, new, given));
        let port = |key| u16::try_from(merged.as_ref().ok()?.get(key)?.as_integer()?).ok();
        check_ports(["local_http_port", "local_https_port"].map(port)).await?;
        write_toml(&config_path(node), merged)?;
    }
    let token = operator_token(dir, &nodes[0]).await?;
    // The cluster store needs most of its voters, so no node waits for another.
    let started: Vec<StartedProcess> =
        nodes.iter().map(|node| starter.begin(node)).collect::<Result<_, _>>()?;
    let mut results = BTreeMap::new();
    for (node, started) in nodes.iter().zip(started) {
        results.insert(node.spec.name.clone(), starter.wait_for_addresses(node, started).await);
    }
    let client = |api: &str| Client::internal(api, &token).with_timeout(CALL_TIMEOUT);
    for bound in results.values().flatten() {
        // A node that does not answer fails the wait for all nodes, unless it was removed.
        let Ok(listed) = client(&bound.api).nodes().await else { continue };
        nodes.retain(|node| listed.iter().any(|known| known.name == node.spec.name));
    }
    let bound: Vec<_> =
        nodes.iter().filter_map(|node| results.remove(&node.spec.name)).collect::<Result<_, _>>()?;
    let client = client(&bound.first().ok_or(SpecError::Count(0))?.api);
    Ok((token, client))
}

async fn check_ports(ports: [Option<u16>; 2]) -> Result<(), TestbedError> {
    // Both stay open until the end, so that the same port twice is refused too.
    let mut open = Vec::new();
    for (port, option) in ports.into_iter().zip(["--http-port", "--https-port"]) {
        let Some(port) = port else { continue };
        open.push(LocalPort::bind(port).await.map_err(|source| TestbedError::Port {
            port,
            option,
            source,
        })?);
    }
    Ok(())
}

/// Starts nodes concurrently. This uses no tasks, so that dropping the future stops all starts at once.
async fn start_all(
    starter: &Starter,
    nodes: &[Arc<Node>],
    voters: &BTreeSet<&NodeName>,
) -> Result<(), TestbedError> {
    let (voters, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| voters.contains(&node.spec.name));
    // Nodes that join together share the cluster store's writes and gossip's rounds. With many more at once, their
    // dials time out.
    let window = (std::thread::available_parallelism().map_or(1, usize::from) * 2).max(MIN_CONCURRENT_STARTS);
    for nodes in [voters, others] {
        let mut starting = VecDeque::new();
        for node in nodes {
            if starting.len() >= window
                && let Some((oldest, started)) = starting.pop_front()
            {
                starter.wait_for_addresses(oldest, started).await?;
            }
            starting.push_back((&**node, starter.begin(node)?));
        }
        for (node, started) in starting {
            starter.wait_for_addresses(node, started).await?;
        }
    }
    Ok(())
}

/// The node that has created the cluster has the token. Its directory stays if it is removed.
async fn operator_token(dir: &ClusterDir, first: &Node) -> Result<String, TestbedError> {
    const FILE: &str = "operator.token";
    let mut directories = std::iter::once(first.dir.clone()).chain(dir.node_dirs());
    let path =
        directories.find(|directory| directory.join(FILE).exists()).unwrap_or(first.dir.clone()).join(FILE);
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
        // The directories of all nodes, the operator's token, and the key of the CA.
        hide_from_machines: [dir.path().to_owned()].into_iter().chain(options.authority.clone()).collect(),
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
        hold_latency: options.holds_latency,
        testbed: options.name.to_string(),
        local_http_port: options.web_ports[0].filter(|_| index == 0),
        local_https_port: options.web_ports[1].filter(|_| index == 0),
        app_authority: options.authority.clone().filter(|_| index == 0),
        otlp: std::iter::once(otlp.to_owned()).chain(options.otlp.iter().cloned()).collect(),
        trace_sample: options.trace_sample,
        access_log: options.access_log,
        adopt_grace_ms: 0,
        drain_ms: DRAIN_MS,
        autostop_interval_ms: AUTOSTOP_INTERVAL_MS,
        replace_voter_after_ms: REPLACE_VOTER_AFTER_MS,
        log: options.log.clone(),
        acme: Some(options.acme.clone()).filter(|acme| *acme != AcmeOptions::default()),
        registry_mirrors: options.registry_mirrors.clone(),
        edge: EdgeToml { tls_handshakes_per_client: MAX_HANDSHAKES, tls_handshakes_per_name: MAX_HANDSHAKES },
    }
}
