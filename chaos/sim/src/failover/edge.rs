//! What the requests of the edge share, and the model of gossip that updates its cluster view.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skein_model::cluster_view::{Changes, ClusterView, fold};
use skein_model::machine::Service;
use skein_model::record::MachineRecord;
use skein_model::region::Regions;
use skein_model::{AppId, MachineId};
use skein_routing::autostop::wake::StartTarget;
use skein_routing::budget::RetryBudget;
use skein_routing::estimate::Estimates;
use skein_routing::queue::{MachineFilter, QueueFull, ServiceKey};
use skein_routing::replay::Replay;
use skein_routing::replay::cache::cache_fields::{CacheKey, CachePlan};
use skein_routing::replay::cache::table::{Entry, InsertResult, Table};
use skein_routing::routing::{EdgeResources, QueuePlace, RoutingInputs, Start};
use skein_testing as testing;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::case::Site;
use super::links::{Links, now};
use super::machines::{HARD_LIMIT, Machine};
use super::truth::Truth;
use crate::input::Auto;

const GOSSIP_INTERVAL: Duration = Duration::from_millis(250);
/// The silence after which gossip declares a node dead.
const DEAD_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Edge {
    pub(super) truth: Truth,
    pub(super) app: AppId,
    pub(super) links: Rc<Links>,
    pub(super) machines: BTreeMap<Site, Rc<Machine>>,
    pub(super) regions: Regions,
    pub(super) estimates: Estimates,
    pub(super) cluster_view: Rc<RefCell<ClusterView>>,
    budget: RetryBudget,
    cache: RefCell<Table>,
}

impl Edge {
    pub(super) fn start(truth: Truth) -> Self {
        let regions = Regions::default();
        let MachineRecord { app, config: hash, .. } = testing::record(1);
        let mut config = crate::node::config(HARD_LIMIT, HARD_LIMIT, Auto::Starts);
        config.services.push(Service { protocol: "udp".to_owned(), ..config.services[0].clone() });
        if truth.case.has_check {
            config.services[0].checks.push(Default::default());
        }

        let mut machines = BTreeMap::new();
        let mut estimates = Estimates::default();
        for site in Site::ALL {
            if site != Site::Edge || truth.case.choice.instruction().is_some() {
                machines.insert(site, Machine::create(truth, site));
                estimates.get_or_create(site.machine());
            }
        }

        let facts = |site: Site| {
            let node = testing::node(site.node().0, truth.case.region(site));
            testing::facts(node, 0, machines.get(&site).map(|machine| machine.record()))
        };
        let changes = Changes {
            now_ms: truth.now_ms(),
            cluster_store: Some((1, Arc::new(testing::state([testing::create_app(app, "shop")])))),
            nodes: Site::ALL.map(facts).into(),
            configs: vec![(hash, Arc::new(config))],
        };
        let cluster_view = Rc::new(RefCell::new(fold(&ClusterView::default(), changes)));
        spawn_local(gossip(truth, machines.clone(), Rc::clone(&cluster_view)));

        let links = Links::start(truth, &regions);
        let cache = RefCell::new(Table::new(Default::default()));
        Self {
            truth,
            app,
            links,
            machines,
            regions,
            estimates,
            cluster_view,
            budget: RetryBudget::default(),
            cache,
        }
    }

    /// Makes a decision with what the edge knows now.
    pub(super) fn decide<T>(&self, decision: impl FnOnce(&RoutingInputs<'_, Self>) -> T) -> T {
        decision(&RoutingInputs {
            cluster_view: &self.cluster_view.borrow(),
            proximity: &*self.links,
            regions: &self.regions,
            estimates: &self.estimates,
            shared: self,
            node: Site::Edge.node(),
            is_draining: false,
            now: now(),
            now_ms: self.truth.now_ms(),
        })
    }
}

/// Gossip finds a way around a cut link, so it reaches every node that runs.
async fn gossip(truth: Truth, machines: BTreeMap<Site, Rc<Machine>>, cluster_view: Rc<RefCell<ClusterView>>) {
    loop {
        let now_ms = truth.now_ms();
        for (site, machine) in &machines {
            let known = Arc::clone(&cluster_view.borrow().nodes[&site.node()]);
            let known_record = &*known.machines[&site.machine()].record;
            let record = if truth.node_runs(*site) {
                known.confirmed.confirm(now_ms);
                machine.record()
            } else {
                known_record.clone()
            };

            let alive = known.confirmed.age(now_ms) < DEAD_AFTER;
            if alive != known.alive || record != *known_record {
                let mut facts = testing::facts(known.record.clone(), known.version + 1, [record]);
                facts.alive = alive;
                facts.confirmed = Arc::clone(&known.confirmed);
                let changes =
                    Changes { now_ms, cluster_store: None, nodes: vec![facts], configs: Vec::new() };
                cluster_view.replace_with(|view| fold(view, changes));
            }
        }
        sleep(GOSSIP_INTERVAL).await;
    }
}

/// A waiting request decides again at intervals. The order of queues is the subject of the main simulation.
#[derive(Debug)]
pub(super) struct Polling;

impl QueuePlace for Polling {
    fn on_more_slots(&self) {}
    fn keep_waiting(&self, _: MachineFilter) {}
}

impl Start for Polling {
    /// Each decision asks for its start again.
    fn is_for(&self, _: AppId, _: StartTarget) -> bool {
        false
    }
}

impl EdgeResources for Edge {
    type Place = Polling;
    type Start = Polling;

    fn has_waiting(&self, _: ServiceKey, _: impl FnOnce() -> MachineFilter) -> bool {
        false
    }

    fn join(&self, _: ServiceKey, _: MachineFilter, _: Instant) -> Result<Polling, QueueFull> {
        Ok(Polling)
    }

    fn count_request(&self, _: AppId, now_ms: u64) {
        self.budget.record_request(now_ms);
    }

    fn take_retry(&self, _: AppId, now_ms: u64) -> bool {
        self.budget.try_retry(now_ms)
    }

    fn can_start(&self) -> bool {
        true
    }

    fn request_start(&self, _: AppId, _: u16, target: StartTarget) {
        for (site, machine) in &self.machines {
            let is_meant = match target {
                StartTarget::Region(region) => region.as_str() == self.truth.case.region(*site),
                StartTarget::Machine(id, _) => id == site.machine(),
            };
            if is_meant {
                machine.autostart();
            }
        }
    }

    fn await_start(&self, app: AppId, port: u16, target: StartTarget) -> Option<Polling> {
        self.request_start(app, port, target);
        Some(Polling)
    }

    fn find_cached_replay(&self, origin: AppId, key: &CacheKey, now_ms: u64) -> Option<Arc<Entry>> {
        self.cache.borrow().find(origin, key, now_ms).cloned()
    }

    fn cache_replay(
        &self,
        origin: AppId,
        key: &CacheKey,
        (plan, replay): (CachePlan, &Replay),
        source: MachineId,
        mark: u64,
        now_ms: u64,
    ) -> InsertResult {
        self.cache.borrow_mut().insert(origin, key, plan, replay.clone(), source, mark, now_ms)
    }

    fn forget_entry(&self, origin: AppId, entry: &Entry) {
        self.cache.borrow_mut().drop_entry(origin, entry);
    }
}
