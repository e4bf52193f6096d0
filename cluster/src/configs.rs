//! Fetches the configurations of Machines for the cluster view. Gossip carries only the hash of a
//! configuration; the JSON comes from an owner: a node, possibly this one, that has a Machine with this
//! configuration. In a large cluster, other nodes may pass it on.
//!
//! Every configuration that is missing in the cluster view is requested until the cluster view has it: one
//! request per hash and at most [`MAX_IN_FLIGHT`] requests at a time, with exponential backoff unless a
//! live owner has not been tried yet. An answer is used only if its hash matches.

mod sources;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use skein_model::cluster_view::ClusterView;
use skein_model::machine::MachineConfig;
use skein_model::{ConfigHash, NodeNumber, Random};
use skein_progress as progress;
use tokio::sync::mpsc;
use tokio::task::{self, AbortHandle, JoinSet};
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;

use self::sources::Sources;
use crate::BoxFuture;
use crate::published_view::ClusterViewReader;
use skein_entropy::Entropy;

/// Configurations with their hashes.
pub type Configs = Vec<(ConfigHash, Arc<MachineConfig>)>;

pub const MAX_IN_FLIGHT: usize = 16;
/// The maximum length of a configuration, in bytes of JSON.
pub const MAX_CONFIG: usize = 1 << 20;

/// The timeout of the first request for a configuration.
const FIRST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest timeout. It is enough for [`MAX_CONFIG`] bytes at 64 kbit/s.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(128);
/// The pause after the first failure. It doubles with each further failure.
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause. It is also the time that a received configuration may take to reach the
/// cluster view.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Fetches configurations from their owners. A node asks the other nodes over its backhaul, with
/// `Query::Config`.
pub trait ConfigSource: Send + Sync + 'static {
    /// Fetches the JSON with this hash from a node. `None` if the node does not have it or does not
    /// answer within `timeout`.
    fn fetch(
        &self,
        node: NodeNumber,
        hash: ConfigHash,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<Bytes>>;

    /// Whether a request to this node can use a connection that is open already.
    fn is_connected(&self, node: NodeNumber) -> bool;
}

/// Returns the hash of a configuration: the first 16 bytes of the SHA-256 of its canonical JSON.
pub fn hash_of(json: &[u8]) -> ConfigHash {
    let mut hash = [0; 16];
    hash.copy_from_slice(&digest(&SHA256, json).as_ref()[..16]);
    ConfigHash(hash)
}

/// Returns the canonical JSON of a configuration, and its hash.
///
/// # Errors
/// If the configuration can't be written as JSON.
pub fn canonical(config: &MachineConfig) -> serde_json::Result<(Bytes, ConfigHash)> {
    let json = serde_json::to_vec(config)?;
    let hash = hash_of(&json);
    Ok((json.into(), hash))
}

/// Answers a request for a configuration that this node does not own. In a large cluster, it waits up to the first timeout
/// of a request for its own copy to arrive. In a small cluster it returns `None` at once, since all nodes ask the owners.
pub async fn pass_on(reader: &ClusterViewReader, hash: ConfigHash) -> Option<Bytes> {
    if !reader.load().cluster_store.is_large_cluster() {
        return None;
    }
    let deadline = Instant::now() + FIRST_TIMEOUT;
    let config = reader.until(deadline, |cluster_view| cluster_view.configs.get(&hash).cloned()).await?;
    let (json, own_hash) = canonical(&config).ok()?;
    // Another version of Skein may have written it differently. The other node then asks an owner.
    (own_hash == hash).then_some(json)
}

/// Why an answer is not the requested configuration. The node that answered caused it.
#[derive(Debug, thiserror::Error)]
pub enum BadConfig {
    /// The JSON is longer than [`MAX_CONFIG`].
    #[error("a configuration of {0} bytes is more than {MAX_CONFIG}")]
    TooLong(usize),
    /// The answer is another configuration, with this hash.
    #[error("its hash is {0}")]
    Hash(ConfigHash),
    /// The answer is not the configuration of a Machine. The text of serde_json is left out because
    /// it can quote values of the configuration.
    #[error("it is not a Machine's configuration: line {line}, column {column} can't be read")]
    Json {
        /// The line, from 1.
        line: usize,
        /// The column in bytes.
        column: usize,
    },
}

/// Checks the hash of `json` and decodes the configuration.
///
/// # Errors
/// [`BadConfig`]. No input causes a panic.
pub fn verify(hash: ConfigHash, json: &[u8]) -> Result<MachineConfig, BadConfig> {
    if json.len() > MAX_CONFIG {
        return Err(BadConfig::TooLong(json.len()));
    }
    let found = hash_of(json);
    if found != hash {
        return Err(BadConfig::Hash(found));
    }
    MachineConfig::from_json(json)
        .map_err(|error| BadConfig::Json { line: error.line(), column: error.column() })
}

/// Counters since the start of the node.
#[derive(Debug, Default)]
pub struct ConfigCounters {
    arrived: AtomicU64,
    unanswered: AtomicU64,
    refused: AtomicU64,
}

impl ConfigCounters {
    /// Configurations that were received and accepted.
    pub fn arrived(&self) -> u64 {
        self.arrived.load(Ordering::Relaxed)
    }

    /// Requests without an answer, or to a node that did not have the configuration.
    pub fn unanswered(&self) -> u64 {
        self.unanswered.load(Ordering::Relaxed)
    }

    /// Answers that were not the requested configuration.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// Chooses the node to ask for one configuration, and decides whether a pause must end first.
#[derive(Debug, Clone, Default)]
pub struct ConfigRetry {
    failures: u32,
    /// Live owners that failed.
    failed_owners: BTreeSet<NodeNumber>,
}

impl ConfigRetry {
    /// Returns the owner to ask now. `owners` lists the owners and whether each is alive; `paused`
    /// is true during the pause after the last request. After a failure, a live owner that has not
    /// failed is asked at once, because the failure of another node says nothing about it.
    /// Otherwise the owners take turns, live owners first.
    pub fn next(&mut self, owners: &[(NodeNumber, bool)], paused: bool) -> Option<NodeNumber> {
        self.failed_owners.retain(|node| owners.contains(&(*node, true)));
        let untried = owners.iter().find(|(node, alive)| *alive && !self.failed_owners.contains(node));
        if let Some((node, _)) = untried.filter(|_| self.failures > 0) {
            return Some(*node);
        }
        let alive_first =
            || owners.iter().filter(|(_, alive)| *alive).chain(owners.iter().filter(|(_, alive)| !*alive));
        let turn = self.failures as usize % owners.len().max(1);
        alive_first().nth(turn).filter(|_| !paused).map(|(node, _)| *node)
    }

    /// Whether to give up the request to `asked`: it is no live owner any more, and one that is has not been tried.
    fn has_better_owner(&self, asked: NodeNumber, owners: &[(NodeNumber, bool)]) -> bool {
        !owners.contains(&(asked, true))
            && owners.iter().any(|(node, alive)| *alive && !self.failed_owners.contains(node))
    }

    /// Records that an owner did not have the configuration or did not answer. Returns the number
    /// of consecutive failures.
    pub fn record_failure(&mut self, node: NodeNumber) -> u32 {
        self.failed_owners.insert(node);
        self.failures = self.failures.saturating_add(1);
        self.failures
    }

    /// Records that the configuration was received.
    pub fn record_arrival(&mut self) {
        *self = Self::default();
    }
}

/// The state of one missing configuration.
#[derive(Debug)]
struct MissingConfig {
    retry: ConfigRetry,
    /// The node that is being asked, and the request.
    in_flight: Option<(NodeNumber, AbortHandle)>,
    not_before: Instant,
    asked_at: Instant,
    /// Doubles whenever a request takes this long: the size of the configuration is not known in advance.
    timeout: Duration,
}

/// The receivers of fetched configurations.
#[derive(Debug, Clone)]
pub struct Outputs {
    /// The task that makes the next cluster view.
    pub cluster_view: mpsc::Sender<(ConfigHash, Arc<MachineConfig>)>,
    /// The cache on disk, which stores the JSON. If the queue is full, the configuration is not
    /// stored and is fetched again after a restart.
    pub cache: mpsc::Sender<(ConfigHash, Bytes)>,
}

/// Requests the configurations that the node `own` lacks, until cancelled.
pub async fn run(
    own: NodeNumber,
    reader: ClusterViewReader,
    source: Arc<dyn ConfigSource>,
    outputs: Outputs,
    counters: Arc<ConfigCounters>,
    cancel: CancellationToken,
) {
    let mut rng = Entropy::default();
    let mut versions = reader.watch();
    let mut states: BTreeMap<ConfigHash, MissingConfig> = BTreeMap::new();
    let mut in_flight: JoinSet<(NodeNumber, Option<Bytes>)> = JoinSet::new();
    let mut requests: HashMap<task::Id, (ConfigHash, NodeNumber)> = HashMap::new();
    loop {
        let now = Instant::now();
        let missing = missing_with_sources(&reader.load(), own, source.as_ref());
        progress::pending((!missing.is_empty()).then(|| format!("fetch {} configurations", missing.len())));
        if missing.is_empty() {
            progress::succeeded();
        }
        states.retain(|hash, state| state.in_flight.is_some() || missing.contains_key(hash));
        for (hash, owners) in &missing {
            let new = || MissingConfig {
                retry: ConfigRetry::default(),
                in_flight: None,
                not_before: now,
                asked_at: now,
                timeout: FIRST_TIMEOUT,
            };
            let state = states.entry(*hash).or_insert_with(new);
            if let Some((asked, request)) = &state.in_flight {
                if state.retry.has_better_owner(*asked, owners) {
                    request.abort();
                }
                continue;
            }
            if in_flight.len() >= MAX_IN_FLIGHT {
                continue;
            }
            let Some(node) = state.retry.next(owners, state.not_before > now) else { continue };
            let hash = *hash;
            let source = Arc::clone(&source);
            let is_alive = owners.contains(&(node, true));
            let timeout = if is_alive { state.timeout } else { FIRST_TIMEOUT };
            state.asked_at = now;
            let request = async move {
                (node, time::timeout(timeout, source.fetch(node, hash, timeout)).await.ok().flatten())
            };
            let request = in_flight.spawn(request);
            requests.insert(request.id(), (hash, node));
            state.in_flight = Some((node, request));
        }
        let next_retry = states.values().filter(|state| state.in_flight.is_none() && state.not_before > now);
        let next_retry = next_retry.map(|state| state.not_before).min();
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = versions.changed() => if changed.is_err() { return },
            () = time::sleep_until(next_retry.unwrap_or(now)), if next_retry.is_some() => {}
            Some(finished) = in_flight.join_next_with_id() => {
                let (id, answer) = match finished {
                    Ok((id, answer)) => (id, Some(answer)),
                    // The request was given up, or the source panicked. This counts as no answer.
                    Err(error) => (error.id(), None),
                };
                let Some((hash, node)) = requests.remove(&id) else { continue };
                let config = check_answer(hash, answer, &counters);
                if let Some(state) = states.get_mut(&hash) {
                    state.in_flight = None;
                    if state.asked_at.elapsed() >= state.timeout {
                        state.timeout = (state.timeout * 2).min(LONGEST_TIMEOUT);
                    }
                    let failures = if config.is_some() {
                        state.retry.record_arrival();
                        0
                    } else {
                        let owner = reader.load().cluster_store.node_label(node);
                        progress::failed(format_args!("{owner} has not sent a configuration"));
                        state.retry.record_failure(node)
                    };
                    state.not_before = Instant::now() + pause(failures, &mut rng);
                }
                if let Some((config, json)) = config {
                    tokio::select! {
                        () = cancel.cancelled() => return,
                        sent = outputs.cluster_view.send((hash, Arc::new(config))) => if sent.is_err() { return },
                    }
                    // Configurations must not wait for a slow disk.
                    let _ = outputs.cache.try_send((hash, json));
                }
            }
        }
    }
}

/// Returns the missing configurations with their owners and whether each owner is alive.
pub fn missing_by_hash(cluster_view: &ClusterView) -> BTreeMap<ConfigHash, Vec<(NodeNumber, bool)>> {
    let mut missing: BTreeMap<ConfigHash, Vec<(NodeNumber, bool)>> = BTreeMap::new();
    for (hash, node) in cluster_view.missing_configs() {
        let alive = cluster_view.nodes.get(&node).is_some_and(|view| view.alive);
        missing.entry(hash).or_default().push((node, alive));
    }
    missing
}

/// Returns the missing configurations, each with the nodes to ask in their order.
fn missing_with_sources(
    cluster_view: &ClusterView,
    own: NodeNumber,
    source: &dyn ConfigSource,
) -> BTreeMap<ConfigHash, Vec<(NodeNumber, bool)>> {
    let mut missing = missing_by_hash(cluster_view);
    if !missing.is_empty() {
        let sources = Sources::new(cluster_view, own, |node| source.is_connected(node));
        for nodes in missing.values_mut() {
            *nodes = sources.in_order(nodes);
        }
    }
    missing
}

fn check_answer(
    hash: ConfigHash,
    answer: Option<(NodeNumber, Option<Bytes>)>,
    counters: &ConfigCounters,
) -> Option<(MachineConfig, Bytes)> {
    let Some((node, Some(json))) =
        answer.filter(|(_, json)| json.as_ref().is_some_and(|json| !json.is_empty()))
    else {
        counters.unanswered.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(%hash, "a configuration could not be fetched");
        return None;
    };
    match verify(hash, &json) {
        Ok(config) => {
            counters.arrived.fetch_add(1, Ordering::Relaxed);
            Some((config, json))
        }
        Err(error) => {
            counters.refused.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%hash, node = node.0, %error, "a configuration was refused");
            None
        }
    }
}

/// Returns the pause after this number of consecutive failures, with up to a tenth taken off at
/// random. After a success the pause is the longest, so that the cluster view can include the
/// configuration.
fn pause(failures: u32, rng: &mut impl Random) -> Duration {
    let doubled = match failures {
        0 => MAX_PAUSE,
        failures => MIN_PAUSE.saturating_mul(1 << (failures - 1).min(16)).min(MAX_PAUSE),
    };
    doubled.mul_f64(0.9 + 0.1 * rng.fraction())
}

#[cfg(test)]
mod tests;
