//! Starts Machines that traffic needs, and stops those that it does not need.
//!
//! [`run`] carries out what `skein_routing::autostop` decides for the apps of this node's region. Edges, which
//! are the proxies of nodes, send it their demands: how many requests wait for a start, and how many are in
//! flight. It looks for idle Machines in every interval. The node of a Machine makes the final decision:
//! [`LocalAutostop`] on this node, and [`RemoteMachines`] for other nodes. Tasks send the requests to nodes,
//! so `run` waits for none.

use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::{BoxFuture, ClusterViewReader};
use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::{MachineId, NodeNumber, RegionCode};
use skein_progress as progress;
use skein_routing::autostop::start::{Demand, RegionalPort, Starter};
use skein_routing::autostop::{IdleAction, decider, stop};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

pub use self::owner::{AutostartError, AutostopError, LocalAutostop};

mod owner;

/// The maximum number of demands that may wait. More are dropped, and repeated by their edges.
const MAX_DEMANDS: usize = 1_024;

/// The settings of autostop at a node.
#[derive(Debug, Clone, Copy)]
pub struct AutostopConfig {
    pub node: NodeNumber,
    /// The region of the node. The nodes of a region divide its apps among themselves.
    pub region: RegionCode,
    /// The time between two searches for idle Machines, and the time that a Machine runs at least before it
    /// is stopped as idle. Usually 120 s.
    pub interval: Duration,
    /// How many Machines of an app and process group may stop at once. Usually 1.
    pub batch: usize,
}

/// The maximum number of start requests to another node before another Machine is started instead.
const MAX_TRIES: u32 = 3;
/// The pause before the second try. It grows by the same time with each try.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a Machine of another node was not started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteStartError {
    /// The node refused it, with the reason.
    #[error("{0}")]
    Refused(String),
    /// The node could not be reached.
    #[error("{0}")]
    Unreached(String),
    /// The node did not answer in time. The Machine may have started.
    #[error("{0}")]
    Unanswered(String),
}

/// Sends requests to other nodes about their Machines.
pub trait RemoteMachines: Send + Sync + 'static {
    /// Starts a Machine of that node. A Machine that runs or already starts is not an error.
    fn start(&self, node: NodeNumber, machine: MachineId)
    -> BoxFuture<'static, Result<(), RemoteStartError>>;
    /// Stops or suspends a Machine of that node. The error is the reason why it keeps running.
    fn stop_or_suspend(
        &self,
        node: NodeNumber,
        machine: MachineId,
        action: IdleAction,
    ) -> BoxFuture<'static, Result<(), String>>;
}

/// An edge, the port that has waiting requests, and its demand.
type EdgeDemand = (NodeNumber, RegionalPort, Demand);

/// Accepts the demands of edges.
#[derive(Debug, Clone)]
pub struct Demands(mpsc::Sender<EdgeDemand>);

/// The receiving end of [`Demands`].
pub type DemandReceiver = Arc<tokio::sync::Mutex<mpsc::Receiver<EdgeDemand>>>;

/// Creates both ends of the queue from edges to [`run`].
pub fn demands() -> (Demands, DemandReceiver) {
    let (sender, receiver) = mpsc::channel(MAX_DEMANDS);
    (Demands(sender), Arc::new(tokio::sync::Mutex::new(receiver)))
}

impl Demands {
    /// Accepts the demand of an edge in this node's region, even if another node should decide for the app:
    /// the edge may have a newer view of the cluster than this node. Never waits.
    pub fn send(&self, edge: NodeNumber, port: RegionalPort, demand: Demand) {
        if self.0.try_send((edge, port, demand)).is_err() {
            tracing::debug!(%edge, "the demand for Machines was not accepted; the edge repeats it");
        }
    }
}

/// Starts and stops Machines of this node's region until cancelled.
pub async fn run(
    config: AutostopConfig,
    owner: LocalAutostop,
    others: Arc<dyn RemoteMachines>,
    reader: ClusterViewReader,
    arrivals: DemandReceiver,
    cancel: CancellationToken,
) {
    let mut arrivals = arrivals.lock().await;
    let decider = Arc::new(Decider { config, owner, others, reader });
    let mut starter = Starter::default();
    let mut starting = JoinSet::new();
    let mut stopping = JoinSet::new();
    let mut cluster_views = decider.reader.watch();
    let mut ticks = tokio::time::interval(config.interval);
    // After a pause of this process, missed ticks are skipped: they would act on an old view.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
                    () = cancel.cancelled() => return,
                    Some((edge, port, demand)) = arrivals.recv() => {
                        let now = clock::now();
                        starter.report_demand(now, edge, port, demand);
                        for machine in starter.take_due_starts(now, port, &decider.reader.load()) {
                            let decider = Arc::clone(&decider);
                            starting.spawn(async move {
                                (machine.id, decider.start(machine.node, machine.id).await)
                            });
                        }
                    }
                    Ok(()) = cluster_views.changed(), if starter.has_attempts() => {
                        starter.update(clock::now(), &decider.reader.load());
                    }
                    Some(ended) = starting.join_next() => match ended {
                        Ok((_, Ok(()))) => {}
                        Ok((machine, Err(error))) => {
                            tracing::warn!(%machine, %error, "a Machine that traffic needs was not started");
        progress::failed(format_args!("start Machine {machine}: {error}"));
                            starter.record_failure(clock::now(), machine);
                        }
                        Err(error) => tracing::error!(%error, "the task that starts a Machine failed"),
                    },
                    Some(ended) = stopping.join_next() => if let Err(error) = ended {
                        tracing::error!(%error, "the search for idle Machines failed");
                    },
                    _ = ticks.tick() => {
                        let now = clock::now();
                        starter.remove_expired(now);
        progress::pending((!starting.is_empty()).then(|| format!("start {} Machines", starting.len())));
        progress::succeeded();
                        if decider.owner.observe_requests(now) && stopping.is_empty() {
                            decider.stop_idle(&mut stopping);
                        }
                    }
                }
    }
}

struct Decider {
    config: AutostopConfig,
    owner: LocalAutostop,
    others: Arc<dyn RemoteMachines>,
    reader: ClusterViewReader,
}

impl Decider {
    /// Starts a Machine. If its node does not answer, the request is repeated, because the Machine may
    /// already be starting. The [`Starter`] does not count starts on nodes that gossip reports as dead.
    async fn start(&self, node: NodeNumber, machine: MachineId) -> Result<(), RemoteStartError> {
        if node == self.config.node {
            let started = self.owner.start(machine).await;
            return started.map_err(|error| RemoteStartError::Refused(error.to_string()));
        }
        let mut tries = 0;
        loop {
            let error = match self.others.start(node, machine).await {
                Err(error @ RemoteStartError::Unanswered(_)) => error,
                // An earlier request may have reached the node.
                Err(error @ RemoteStartError::Unreached(_)) if tries > 0 => error,
                started => return started,
            };
            tries += 1;
            if tries == MAX_TRIES {
                return Err(error);
            }
            tracing::debug!(%machine, %node, %error, "the request to start a Machine is repeated");
            tokio::time::sleep(RETRY_DELAY * tries).await;
        }
    }

    async fn stop_or_suspend(
        &self,
        node: NodeNumber,
        machine: MachineId,
        action: IdleAction,
    ) -> Result<(), String> {
        if node == self.config.node {
            return self.owner.stop_or_suspend(machine, action).await.map_err(|error| error.to_string());
        }
        self.others.stop_or_suspend(node, machine, action).await
    }

    /// Looks at every app that this node decides for, and stops Machines that are idle.
    fn stop_idle(self: &Arc<Self>, stopping: &mut JoinSet<()>) {
        let cluster_view = self.reader.load();
        for app in cluster_view.apps.values() {
            for stops in self.due_stops(app, &cluster_view) {
                let decider = Arc::clone(self);
                stopping.spawn(async move { decider.carry_out(stops).await });
            }
        }
    }

    /// The stops that are due in an app: one entry for each process group with idle Machines.
    fn due_stops(&self, app: &AppView, cluster_view: &ClusterView) -> Vec<stop::Stops> {
        let AutostopConfig { node, region, batch, .. } = self.config;
        let has_local_machine = app.machines.values().any(|machine| machine.node == node);
        if !has_local_machine || !decider::decides(node, app, region, cluster_view) {
            return Vec::new();
        }
        let groups = stop::running(app, region, cluster_view, |machine| self.owner.in_flight(machine));
        let stops = groups.values().map(|running| stop::select_stops(running, batch));
        stops.filter(|stops| stops.count > 0 && !stops.candidates.is_empty()).collect()
    }

    /// Sends requests to the nodes of the Machines, one after another, until enough Machines have stopped.
    async fn carry_out(&self, stops: stop::Stops) {
        let mut remaining = stops.count;
        for (machine, node, action) in stops.candidates {
            if remaining == 0 {
                return;
            }
            match self.stop_or_suspend(node, machine, action).await {
                Ok(()) => remaining -= 1,
                Err(error) => tracing::debug!(%machine, %node, error, "an idle Machine was not stopped"),
            }
        }
    }
}
