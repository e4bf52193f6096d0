//! A running cluster on this host, as controlled by its launcher.

mod cut_links;
mod membership;
mod shared_barrier;
mod visibility;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::sys::signal::Signal;
use skein_api_client::{Call, Client, ErrorChain};
use skein_api_types::{ApiJson, ClusterJson, CreateJoinToken, OtlpJson, RunningNodeJson};
use skein_model::NodeName;
use skein_model::facts::LARGE_CLUSTER;
use skein_model::isolation::Isolation;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::cut_links::CutLinks;
use crate::error::TestbedError;
use crate::home::{ClusterDir, Lock};
use crate::node::{Node, NodeView, ProcessState};
use crate::otlp::{Collector, Store};
use crate::starter::{POLL_INTERVAL, Starter};
use crate::task::blocking;

/// The timeout for a short call of a node's API.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between SIGTERM and SIGKILL.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(20);
/// The time between the copy of a cluster store and its restoration.
const COPY_AGE: Duration = Duration::from_secs(2);
/// The time that [`Testbed::restart`] can take: it drains and ends the node, starts it, and waits until the
/// others see it.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A running cluster. Clones share their state. When the last clone is dropped, all processes are killed and
/// waited for. [`Testbed::down`] lets them shut down first.
#[derive(Debug, Clone)]
pub struct Testbed(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    isolation: Isolation,
    dir: ClusterDir,
    lock: Mutex<Option<Lock>>,
    nodes: Mutex<Vec<Arc<Node>>>,
    /// Held while a node is added or removed.
    membership_lock: tokio::sync::Mutex<()>,
    shared_barrier: shared_barrier::SharedBarrier,
    cut_links: Mutex<CutLinks>,
    starter: Arc<Starter>,
    token: String,
    client: Client,
    collector: Collector,
    api_listener: Mutex<Option<TcpListener>>,
    api_url: String,
    changes: Arc<watch::Sender<u64>>,
    ending: watch::Sender<bool>,
    watchers: Mutex<JoinSet<()>>,
}

/// The parts from which a testbed is assembled.
pub(crate) struct Parts {
    pub(crate) isolation: Isolation,
    pub(crate) dir: ClusterDir,
    pub(crate) lock: Lock,
    pub(crate) nodes: Vec<Arc<Node>>,
    pub(crate) starter: Arc<Starter>,
    pub(crate) token: String,
    pub(crate) client: Client,
    pub(crate) collector: Collector,
    pub(crate) listener: TcpListener,
}

impl Testbed {
    pub(crate) fn assemble(parts: Parts) -> Result<Self, TestbedError> {
        let Parts { isolation, dir, lock, nodes, starter, token, client, collector, listener } = parts;
        let address = listener.local_addr().map_err(TestbedError::io("read the API's address"))?;
        let testbed = Self(Arc::new(Inner {
            isolation,
            dir,
            lock: Mutex::new(Some(lock)),
            nodes: Mutex::new(nodes),
            membership_lock: tokio::sync::Mutex::default(),
            shared_barrier: Default::default(),
            cut_links: Mutex::default(),
            starter,
            token,
            client,
            collector,
            api_listener: Mutex::new(Some(listener)),
            api_url: format!("http://{address}"),
            changes: Arc::new(watch::Sender::new(0)),
            ending: watch::Sender::new(false),
            watchers: Mutex::new(JoinSet::new()),
        }));
        for node in &testbed.members() {
            testbed.watch(node);
        }
        Ok(testbed)
    }

    /// Prints a message when a node's process exits, and counts its changes. Only [`Testbed::restart`] starts the
    /// node again.
    fn watch(&self, node: &Node) {
        let Some(mut process_state) =
            node.with(|state| state.process.as_ref().map(|process| process.process_state()))
        else {
            return;
        };
        let changes = self.0.changes.clone();
        let name = node.spec.name.clone();
        let progress = self.0.starter.progress.clone();
        let ending = self.0.ending.subscribe();
        let task = async move {
            while process_state.changed().await.is_ok() {
                changes.send_modify(|count| *count += 1);
                let how = match &*process_state.borrow_and_update() {
                    ProcessState::Exited(how) => how.clone(),
                    ProcessState::Running | ProcessState::Paused => continue,
                };
                if !*ending.borrow() {
                    progress.print_line(&format!("node {name} {how}"));
                }
                return;
            }
        };
        let mut watchers = self.0.watchers.lock().unwrap_or_else(PoisonError::into_inner);
        while watchers.try_join_next().is_some() {}
        watchers.spawn(task);
    }

    pub fn dir(&self) -> &ClusterDir {
        &self.0.dir
    }

    pub fn isolation(&self) -> Isolation {
        self.0.isolation
    }

    pub fn token(&self) -> &str {
        &self.0.token
    }

    /// Returns a client with the operator's token, for the address of a node's API or of the API proxy.
    pub fn client(&self, api: &str, timeout: Duration) -> Client {
        self.0.client.at(api).with_timeout(timeout)
    }

    /// Returns the address of the API proxy. It responds while [`crate::ApiProxy`] is running.
    pub fn api_url(&self) -> &str {
        &self.0.api_url
    }

    pub fn traces(&self) -> &Store {
        self.0.collector.store()
    }

    /// Returns the collectors besides the testbed's own. A resumed testbed has those of its last run.
    ///
    /// # Errors
    /// If the configuration of its first node can't be read.
    pub fn other_collectors(&self) -> Result<Vec<String>, TestbedError> {
        let Some(first) = self.nodes().into_iter().next() else { return Ok(Vec::new()) };
        let settings = self.0.dir.settings_of(&first.spec.name)?;
        let urls = settings.get("otlp").and_then(toml::Value::as_array).into_iter().flatten();
        Ok(urls.skip(1).filter_map(|url| url.as_str().map(str::to_owned)).collect())
    }

    pub(crate) fn progress(&self) -> &crate::starter::Progress {
        &self.0.starter.progress
    }

    pub(crate) fn take_listener(&self) -> Option<TcpListener> {
        self.0.api_listener.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Returns all nodes in the order of their launch.
    pub fn nodes(&self) -> Vec<NodeView> {
        self.members().iter().map(|node| node.view()).collect()
    }

    /// Returns a counter that changes whenever a node starts, is ready, ends, is paused, resumed or removed.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Returns the description of the testbed for `cluster.json`.
    pub fn describe(&self) -> ClusterJson {
        ClusterJson {
            name: self.0.dir.name().to_string(),
            api: ApiJson { url: self.0.api_url.clone(), token: self.0.token.clone() },
            dashboard: Some(format!("{}{}#token={}", self.0.api_url, skein_dashboard::PATH, self.0.token)),
            otlp: OtlpJson { grpc: self.0.collector.grpc_url(), http: self.0.collector.http_url() },
            ca: Some(self.0.dir.ca_pem()),
            isolation: self.0.isolation.to_string(),
            nodes: self.nodes().into_iter().filter_map(|node| node.bound).collect(),
            apps: Default::default(),
        }
    }

    pub(crate) fn write_description(&self) -> Result<(), TestbedError> {
        let lock = self.0.lock.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = self.describe();
        let held = lock.as_ref().ok_or(TestbedError::Ending)?;
        self.0.dir.write_description(&cluster, held).map_err(TestbedError::io("write cluster.json"))
    }

    /// Lets the simulated latency apply at all running nodes. One that starts again has it anyway.
    ///
    /// # Errors
    /// If the API of a node returns an error.
    pub async fn begin_distances(&self) -> Result<(), TestbedError> {
        for node in self.members().iter().filter(|node| node.view().api().is_some()) {
            self.call(node, CALL_TIMEOUT, |client, _| client.begin_distances()).await?;
        }
        Ok(())
    }

    /// Kills a node (SIGKILL). Returns when its process has ended.
    ///
    /// # Errors
    /// If there is no such node or it does not run.
    pub async fn kill(&self, name: &str) -> Result<(), TestbedError> {
        let node = &self.node(name)?;
        self.signal(node, Signal::SIGKILL)?;
        self.wait_for_state(node, TERMINATION_TIMEOUT, |process_state| {
            matches!(process_state, ProcessState::Exited(_))
        })
        .await
    }

    /// Pauses a node's process (SIGSTOP). Returns when the process is paused. Its Machines continue to run.
    ///
    /// # Errors
    /// If there is no such node or it does not run.
    pub async fn pause(&self, name: &str) -> Result<(), TestbedError> {
        let node = &self.node(name)?;
        self.signal(node, Signal::SIGSTOP)?;
        self.wait_for_state(node, CALL_TIMEOUT, |process_state| *process_state != ProcessState::Running).await
    }

    /// Resumes a paused node (SIGCONT).
    ///
    /// # Errors
    /// If there is no such node or it has ended.
    pub async fn resume(&self, name: &str) -> Result<(), TestbedError> {
        let node = &self.node(name)?;
        self.signal(node, Signal::SIGCONT)?;
        self.wait_for_state(node, CALL_TIMEOUT, |process_state| *process_state != ProcessState::Paused).await
    }

    /// Drains a node through its own API. The process continues to run.
    ///
    /// # Errors
    /// If there is no such node, it does not run, or its API returns an error.
    pub async fn drain(&self, name: &str) -> Result<(), TestbedError> {
        self.call(&*self.node(name)?, DRAIN_TIMEOUT, Client::drain).await
    }

    /// Ends the drain of a node.
    ///
    /// # Errors
    /// If there is no such node, it does not run, or its API returns an error.
    pub async fn undrain(&self, name: &str) -> Result<(), TestbedError> {
        self.call(&*self.node(name)?, DRAIN_TIMEOUT, Client::undrain).await
    }

    /// Restarts a node with the same configuration. A running node is first drained and terminated, and the
    /// drain is cleared after the start. Returns when every running node that can reach the restarted node sees it.
    ///
    /// # Errors
    /// If there is no such node, it ends during its start, or the others do not see it in time.
    pub async fn restart(&self, name: &str) -> Result<RunningNodeJson, TestbedError> {
        let node = &self.node(name)?;
        let _turn = node.restart_lock.lock().await;
        self.end_for_restart(node).await?;
        self.start_again(node).await
    }

    /// Copies the cluster store of a running node, lets the cluster confirm further changes, and restarts the node with
    /// the copy.
    ///
    /// # Errors
    /// As [`Self::restart`]; also if the node is the only one, since it would refuse to start, or if the cluster store
    /// takes no change.
    pub async fn restore_cluster_store(&self, name: &str) -> Result<(), TestbedError> {
        let node = &self.node(name)?;
        if self.members().len() == 1 {
            return Err(TestbedError::OnlyClusterStore { node: node.spec.name.clone() });
        }
        let _turn = node.restart_lock.lock().await;
        let path = node.dir.join("registry.redb");
        // The file of a paused process is as consistent as after a crash.
        self.pause(name).await?;
        let copy = std::fs::read(&path);
        self.resume(name).await?;
        let copy = copy.map_err(TestbedError::io(format!("read {}", path.display())))?;
        tokio::time::sleep(COPY_AGE).await;
        self.change_cluster_store(node).await?;
        self.end_for_restart(node).await?;
        tokio::fs::write(&path, copy).await.map_err(TestbedError::io(format!("write {}", path.display())))?;
        self.start_again(node).await.map(drop)
    }

    /// Makes a change without consequences through `node`: a join token that expires at once.
    async fn change_cluster_store(&self, node: &Node) -> Result<(), TestbedError> {
        let request = CreateJoinToken { uses: 1, ttl_seconds: 1 };
        self.call(node, DRAIN_TIMEOUT, |client, _| client.create_join_token(&request).ignore_body()).await
    }

    async fn end_for_restart(&self, node: &Node) -> Result<(), TestbedError> {
        let name = node.spec.name.as_str();
        if node.view().process_state == ProcessState::Paused {
            self.resume(name).await?;
        }
        if node.view().process_state == ProcessState::Running {
            node.with(|state| state.ready = false);
            // SIGTERM also drains the node, so a node that refuses the API call is terminated anyway.
            if let Err(error) = self.drain(name).await {
                tracing::warn!(node = name, error = %ErrorChain(&error), "drain before a restart failed");
            }
            self.terminate(node).await?;
        }
        Ok(())
    }

    async fn start_again(&self, node: &Node) -> Result<RunningNodeJson, TestbedError> {
        if *self.0.ending.borrow() {
            return Err(TestbedError::Ending);
        }
        let bound = self.0.starter.start(node).await?;
        self.put_in_service(node).await?;
        Ok(bound)
    }

    /// Waits until a node that has just started is seen by all running nodes that can reach it.
    async fn put_in_service(&self, node: &Node) -> Result<(), TestbedError> {
        self.watch(node);
        self.0.changes.send_modify(|count| *count += 1);
        blocking(|| self.write_description())?;
        let deadline = Instant::now() + self.ready_timeout();
        self.retry(node, deadline, "did not end its drain", || {
            self.call(node, CALL_TIMEOUT, Client::undrain)
        })
        .await?;
        let is_large = self.members().len() > LARGE_CLUSTER;
        let barrier = self.retry(node, deadline, "was not seen by all", || async {
            if is_large { self.barrier_on_first_ready_node(node).await } else { self.barrier_on(node).await }
        });
        let visible = self.wait_until_visible(deadline, Some(&node.spec.name));
        if is_large {
            // The barrier of another node covers this one only once that node sees it.
            visible.await?;
            self.0.shared_barrier.pass(barrier).await?;
        } else {
            barrier.await?;
            visible.await?;
        }
        node.with(|state| state.ready = true);
        self.0.changes.send_modify(|count| *count += 1);
        Ok(())
    }

    /// A barrier opens a link to every node. The first ready node usually leads the cluster store, and has those links
    /// already. If no node that `started` can reach is ready, the barrier runs on `started`.
    async fn barrier_on_first_ready_node(&self, started: &Node) -> Result<(), TestbedError> {
        let reachable = self.reachable_from(&started.spec.name);
        match self.members().iter().find(|node| node.view().ready && reachable.contains(&node.spec.name)) {
            Some(first) => self.barrier_on(first).await,
            None => self.barrier_on(started).await,
        }
    }

    async fn barrier_on(&self, node: &Node) -> Result<(), TestbedError> {
        self.call(node, DRAIN_TIMEOUT, |client, _| client.barrier()).await
    }

    /// Starts a second process from a copy of a running node's data directory. Returns when the copy has ended, because
    /// it has found the original.
    ///
    /// # Errors
    /// If there is no such node, it does not run, or the copy was not refused.
    pub async fn start_copy(&self, name: &str) -> Result<(), TestbedError> {
        let node = &self.node(name)?;
        let _turn = node.restart_lock.lock().await;
        node.view().api().ok_or_else(|| not_running(node))?;
        crate::copy::start_until_refused(&self.0.starter, node).await
    }

    /// Makes a call to the API of `node`. `call` gets the node's name.
    async fn call(
        &self,
        node: &Node,
        timeout: Duration,
        call: impl FnOnce(&Client, &NodeName) -> Call<()>,
    ) -> Result<(), TestbedError> {
        let client = self.client(node.view().api().ok_or_else(|| not_running(node))?, timeout);
        let name = &node.spec.name;
        call(&client, name).await.map_err(|source| TestbedError::Call { node: name.clone(), source })
    }

    /// Repeats `attempt` until it succeeds, the node ends, or the deadline passes.
    async fn retry<F: Future<Output = Result<(), TestbedError>>>(
        &self,
        node: &Node,
        deadline: Instant,
        what: &str,
        attempt: impl Fn() -> F,
    ) -> Result<(), TestbedError> {
        loop {
            let Err(error) = attempt().await else { return Ok(()) };
            if let ProcessState::Exited(how) = node.view().process_state {
                return Err(self.0.starter.startup_error(node, how));
            }
            if Instant::now() >= deadline {
                let what = format!("node {} {what}", node.spec.name);
                let status = ErrorChain(&error).to_string();
                return Err(TestbedError::Timeout { what, waited: self.ready_timeout(), status });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn members(&self) -> Vec<Arc<Node>> {
        self.0.nodes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn node(&self, name: &str) -> Result<Arc<Node>, TestbedError> {
        let nodes = self.members();
        nodes.iter().find(|node| node.spec.name.as_str() == name).cloned().ok_or_else(|| {
            let known: Vec<&str> = nodes.iter().map(|node| node.spec.name.as_str()).collect();
            let node = name.chars().take(80).collect();
            TestbedError::UnknownNode { node, known: known.join(", ") }
        })
    }

    fn signal(&self, node: &Node, signal: Signal) -> Result<(), TestbedError> {
        let sent = node.with(|state| state.process.as_ref().is_some_and(|process| process.signal(signal)));
        if sent { Ok(()) } else { Err(not_running(node)) }
    }

    async fn wait_for_state(
        &self,
        node: &Node,
        timeout: Duration,
        condition: impl Fn(&ProcessState) -> bool,
    ) -> Result<(), TestbedError> {
        let process_state = node.with(|state| state.process.as_ref().map(|process| process.process_state()));
        let Some(mut process_state) = process_state else { return Ok(()) };
        let reached =
            tokio::time::timeout(timeout, process_state.wait_for(|process_state| condition(process_state)))
                .await
                .is_ok();
        if reached {
            return Ok(());
        }
        let what = format!("node {} did not change its state after a signal", node.spec.name);
        let status = format!("its process is {:?}", node.view().process_state);
        Err(TestbedError::Timeout { what, waited: timeout, status })
    }

    /// Terminates a node with SIGTERM, and with SIGKILL if it does not end in time.
    async fn terminate(&self, node: &Node) -> Result<(), TestbedError> {
        let has_exited = |process_state: &ProcessState| matches!(process_state, ProcessState::Exited(_));
        // A paused process does not handle SIGTERM. Both signals fail if the process has already ended.
        let _resumed = self.signal(node, Signal::SIGCONT);
        if self.signal(node, Signal::SIGTERM).is_err()
            || self.wait_for_state(node, TERMINATION_TIMEOUT, has_exited).await.is_ok()
        {
            return Ok(());
        }
        tracing::warn!(node = %node.spec.name, "the node did not exit after SIGTERM and is killed");
        // This fails only if the process has exited in the meantime.
        let _sent = self.signal(node, Signal::SIGKILL);
        self.wait_for_state(node, TERMINATION_TIMEOUT, has_exited).await
    }

    /// Requests the end of the testbed. The process that runs the testbed reacts to this.
    pub fn request_shutdown(&self) {
        self.0.ending.send_replace(true);
    }

    /// Returns when the end of the testbed was requested.
    pub async fn until_shutdown_requested(&self) {
        // The sender lives as long as `self`.
        let mut ending = self.0.ending.subscribe();
        let _requested = ending.wait_for(|ending| *ending).await;
    }

    /// Ends all nodes at once (SIGTERM, then SIGKILL), waits for all processes, and removes the directory unless it is
    /// kept.
    ///
    /// # Errors
    /// If a process cannot be ended or the directory cannot be removed.
    pub async fn down(&self) -> Result<(), TestbedError> {
        self.end_processes().await?;
        self.release_directory()
    }

    /// The first half of [`Self::down`].
    ///
    /// # Errors
    /// If a process cannot be ended.
    pub async fn end_processes(&self) -> Result<(), TestbedError> {
        self.request_shutdown();
        let mut terminations = JoinSet::new();
        for node in self.members() {
            let testbed = self.clone();
            terminations.spawn(async move { testbed.terminate(&node).await });
        }
        for result in terminations.join_all().await {
            result?;
        }
        crate::process::wait_for_orphans(Instant::now() + Duration::from_secs(10)).await;
        self.0.starter.processes.close();
        self.0.collector.stop().await;
        Ok(())
    }

    /// The second half of [`Self::down`].
    ///
    /// # Errors
    /// If the directory cannot be removed.
    pub fn release_directory(&self) -> Result<(), TestbedError> {
        let lock = self.0.lock.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(lock) = lock else { return Ok(()) };
        let path = self.0.dir.path().display().to_string();
        let removed =
            if self.0.dir.is_kept() { self.0.dir.mark_stopped(&lock) } else { self.0.dir.remove(lock) };
        removed.map_err(TestbedError::io(format!("remove {path}")))
    }
}

fn not_running(node: &Node) -> TestbedError {
    TestbedError::NotRunning { node: node.spec.name.clone() }
}
