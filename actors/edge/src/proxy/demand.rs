//! Reports to the responsible nodes which Machines this edge's requests need started. Each demand (an app, a
//! port, and a region or Machine) has one task, which reports it at most once per [`REPORT_INTERVAL`],
//! however many requests wait. Requests only update counters and take no lock.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use skein_cluster::ClusterViewReader;
use skein_cluster::backhaul::Peers;
use skein_model::AppId;
use skein_model::cluster_view::ClusterView;
use skein_model::region::RegionCode;
use skein_model::suspicion::Proximity as _;
use skein_routing::autostop::decider::deciders;
use skein_routing::autostop::start::Demand;
use skein_routing::autostop::wake::StartTarget;
use skein_routing::estimate::Estimates;
use tokio_util::task::TaskTracker;

use crate::shared::estimates::SharedEstimates;
use crate::shared::starts::MachineStarter;

/// The interval between two reports of one demand.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The number of demands above which those without a task are removed.
const MAX_DEMANDS: usize = 1_024;

type Key = (AppId, u16, StartTarget);

#[derive(Debug, Default)]
struct DemandState {
    waiting: AtomicU32,
    /// Whether a request has needed the start since the last report.
    is_requested: AtomicBool,
    is_reporting: AtomicBool,
}

/// Counts a request as waiting for a start until this value is dropped.
#[derive(Debug)]
pub(crate) struct StartGuard {
    state: Arc<DemandState>,
    app: AppId,
    target: StartTarget,
}

impl StartGuard {
    pub(crate) fn is_for(&self, app: AppId, target: StartTarget) -> bool {
        (self.app, self.target) == (app, target)
    }
}

impl Drop for StartGuard {
    fn drop(&mut self) {
        self.state.waiting.fetch_sub(1, Ordering::AcqRel);
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Demands(Arc<DemandTable>);

#[derive(Debug)]
struct DemandTable {
    starts: Arc<dyn MachineStarter>,
    reader: ClusterViewReader,
    peers: Arc<Peers>,
    estimates: Arc<SharedEstimates>,
    tasks: TaskTracker,
    demands: ArcSwap<BTreeMap<Key, Arc<DemandState>>>,
}

impl Demands {
    pub(crate) fn new(
        starts: Arc<dyn MachineStarter>,
        reader: ClusterViewReader,
        peers: Arc<Peers>,
        estimates: Arc<SharedEstimates>,
        tasks: TaskTracker,
    ) -> Self {
        Self(Arc::new(DemandTable { starts, reader, peers, estimates, tasks, demands: ArcSwap::default() }))
    }

    /// Asks for a start on behalf of a request that does not wait for it.
    pub(crate) fn request_start(&self, app: AppId, port: u16, target: StartTarget) {
        let state = self.state((app, port, target));
        self.report((app, port, target), state);
    }

    /// Asks for a start on behalf of a request that waits for it until the returned value is dropped.
    pub(crate) fn wait(&self, app: AppId, port: u16, target: StartTarget) -> StartGuard {
        let state = self.state((app, port, target));
        state.waiting.fetch_add(1, Ordering::AcqRel);
        let waiting = StartGuard { state: Arc::clone(&state), app, target };
        self.report((app, port, target), state);
        waiting
    }

    fn state(&self, key: Key) -> Arc<DemandState> {
        if let Some(state) = self.0.demands.load().get(&key) {
            return Arc::clone(state);
        }
        let new_state = Arc::new(DemandState::default());
        self.0.demands.rcu(|demands| {
            let mut demands = BTreeMap::clone(demands);
            if demands.len() >= MAX_DEMANDS {
                demands.retain(|_, state| state.is_reporting.load(Ordering::Acquire));
            }
            demands.entry(key).or_insert_with(|| Arc::clone(&new_state));
            demands
        });
        self.0.demands.load().get(&key).map_or(new_state, Arc::clone)
    }

    fn report(&self, key: Key, state: Arc<DemandState>) {
        state.is_requested.store(true, Ordering::Release);
        if !state.is_reporting.swap(true, Ordering::AcqRel) {
            let shared = Arc::clone(&self.0);
            self.0.tasks.spawn(async move { shared.report_repeatedly(key, &state).await });
        }
    }
}

impl DemandTable {
    async fn report_repeatedly(&self, key: Key, state: &DemandState) {
        loop {
            state.is_requested.store(false, Ordering::Release);
            let next = tokio::time::Instant::now() + REPORT_INTERVAL;
            self.send_report(key, state).await;
            tokio::time::sleep_until(next).await;
            let is_over =
                || !state.is_requested.load(Ordering::Acquire) && state.waiting.load(Ordering::Acquire) == 0;
            if is_over() {
                state.is_reporting.store(false, Ordering::Release);
                // A request that arrived before `is_reporting` was cleared has started no task. Check again.
                if is_over() || state.is_reporting.swap(true, Ordering::AcqRel) {
                    return;
                }
            }
        }
    }

    async fn send_report(&self, (app, port, target): Key, state: &DemandState) {
        let region = match target {
            StartTarget::Region(region) => region,
            StartTarget::Machine(machine, owner) => {
                if let Err(error) = self.starts.start(owner, machine).await {
                    tracing::info!(%machine, error, "a Machine that a request selects was not started");
                }
                return;
            }
        };
        let cluster_view = self.reader.load();
        let Some(view) = cluster_view.apps.get(&app) else { return };
        let in_flight = in_flight(&cluster_view, &self.estimates.load(), app, region);
        let waiting = state.waiting.load(Ordering::Acquire);
        // A request that was sent to another region, because no Machine runs here, counts there. Report at least one
        // request, so that a Machine is started here.
        let waiting = if in_flight == 0 { waiting.max(1) } else { waiting };
        let mut order = deciders(view, region, &cluster_view);
        order.sort_by_key(|node| self.peers.suspect(*node));
        for decider in order {
            match self.starts.demand(decider, (app, port, region), Demand { waiting, in_flight }).await {
                Ok(()) => return,
                Err(error) => tracing::debug!(%decider, error, "the demand for Machines was not delivered"),
            }
        }
    }
}

fn in_flight(cluster_view: &ClusterView, estimates: &Estimates, app: AppId, region: RegionCode) -> u32 {
    let machines = cluster_view.apps.get(&app).into_iter().flat_map(|app| app.machines.values());
    let in_region = machines.filter(|machine| machine.region == region);
    in_region.filter_map(|machine| Some(estimates.get(machine.record.id)?.own_requests())).sum()
}
