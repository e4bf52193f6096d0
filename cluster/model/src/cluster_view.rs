//! The cluster view: the cluster state that a node knows, as one immutable value, and the function that folds
//! changes into the next cluster view.
//!
//! A request keeps one cluster view for each attempt, and loads the newest before the next decision. [`fold`]
//! copies only changed parts: the maps are persistent, and only apps with a changed Machine or fact are
//! rebuilt. Folding changes one after another gives the same result as folding all at once.
//!
//! A dead node and its Machines stay in the cluster view. Only removal from the cluster store removes them, even if
//! gossip still reports the node. A node that the cluster store does not list yet is included, since gossip may be
//! ahead of the cluster store.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;

use crate::age::Confirmed;
use crate::disk::DiskReport;
use crate::edges::EdgeReport;
use crate::facts::{App, Facts};
use crate::id::{AppId, ConfigHash, MachineId, NodeNumber};
use crate::key::NodeRecord;
use crate::machine::{MachineConfig, MachineState};
use crate::record::MachineRecord;
use crate::region::RegionCode;
use crate::room::Room;
use crate::service::{PublicPort, ServicePorts};
use crate::tls::Coverage;

/// The gossip state of a node at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    /// The node's description of itself.
    pub record: NodeRecord,
    /// Gossip generation. It grows with each start of the node.
    pub generation: u64,
    /// Gossip version. It grows with each change.
    pub version: u64,
    /// Whether gossip considers the node alive.
    pub alive: bool,
    /// When the node was last heard, on this node's clock. All versions of these facts share the value.
    pub confirmed: Arc<Confirmed>,
    pub machines: OrdMap<MachineId, Arc<MachineRecord>>,
    /// The node's own report of why it cannot follow the cluster store or update its cluster view; normally `None`.
    pub trouble: Option<String>,
    pub disk: Option<DiskReport>,
    pub room: Option<Room>,
    /// The state of its edge; `None` until it has reported one.
    pub edge: Option<EdgeReport>,
}

/// Changes since the last fold.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// Time of the fold, in milliseconds on this node's monotonic clock.
    pub now_ms: u64,
    /// The cluster store, with the index of its last applied entry.
    pub cluster_store: Option<(u64, Arc<Facts>)>,
    /// Complete nodes. A node with an older (generation, version) than the known state is ignored.
    pub nodes: Vec<NodeFacts>,
    /// Configurations received from the workers.
    pub configs: Vec<(ConfigHash, Arc<MachineConfig>)>,
}

/// A node, as this node sees it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The node's description of itself.
    pub record: NodeRecord,
    pub generation: u64,
    pub version: u64,
    /// Whether gossip considers the node alive.
    pub alive: bool,
    /// When the node was last heard, on this node's clock.
    pub confirmed: Arc<Confirmed>,
    pub machines: OrdMap<MachineId, Arc<MachineView>>,
    /// Start of the drain, in milliseconds on this node's monotonic clock. A planned restart begins with a
    /// drain.
    pub draining_ms: Option<u64>,
    /// The node's own report of why it cannot follow the cluster store or update its cluster view; normally `None`.
    pub trouble: Option<String>,
    pub disk: Option<DiskReport>,
    pub room: Option<Room>,
}

/// A Machine, as this node sees it.
#[derive(Debug, Clone)]
pub struct MachineView {
    pub record: Arc<MachineRecord>,
    pub node: NodeNumber,
    pub region: RegionCode,
    /// The configuration, or `None` until the worker has sent it.
    pub config: Option<Arc<MachineConfig>>,
    /// The previous configuration, until the configuration of a new version arrives.
    pub config_before: Option<Arc<MachineConfig>>,
    /// When this node received the current record, in milliseconds on its monotonic clock.
    pub seen_ms: u64,
    /// When this node learned of the Machine's current state, on the same clock. After a restart the state is new, even
    /// if it has the same name.
    pub state_ms: u64,
    /// The same for the Machine's current state and health. What an edge has observed before this time no longer counts.
    pub health_ms: u64,
    /// Number of restarts since the Machine was last reported healthy: 0 if it was healthy since its last
    /// start or is suspended, and 255 if it was never reported healthy. It is at least 1 while the Machine is
    /// started and has not been healthy since its start.
    pub unhealthy_restarts: u8,
}

impl MachineView {
    /// The newest known configuration: the previous configuration until the current configuration arrives.
    pub fn last_config(&self) -> Option<&Arc<MachineConfig>> {
        self.config.as_ref().or(self.config_before.as_ref())
    }

    /// Whether the Machine will probably become ready soon, which its state alone does not show: it is started but has
    /// not been healthy since the start, or it is being restarted and is not in a crash loop.
    pub fn is_becoming_ready(&self) -> bool {
        let state = self.record.state;
        (state == MachineState::Started && self.unhealthy_restarts > 0)
            || (state.is_restarting() && self.unhealthy_restarts <= MAX_UNHEALTHY_RESTARTS)
    }
}

/// An app with all its Machines. If two nodes claim the same Machine id, both claims are listed, and each
/// worker decides for itself.
#[derive(Debug, Clone)]
pub struct AppView {
    /// The app's facts from the cluster store.
    pub app: Arc<App>,
    pub machines: OrdMap<(MachineId, NodeNumber), Arc<MachineView>>,
}

impl AppView {
    /// The public ports of all Machines of the app.
    pub fn ports(&self) -> BTreeSet<ServicePorts> {
        ServicePorts::of(self.machines.values().filter_map(|machine| machine.last_config()).map(Arc::as_ref))
    }

    /// Whether a port of the app can't use the wildcard certificate of the base domain.
    pub fn needs_own_certificate(&self) -> bool {
        self.ports().iter().any(|ports| ports.coverage == Coverage::OwnNames)
    }

    /// Whether any Machine of the app has a service at this public port.
    pub fn has_service(&self, port: PublicPort) -> bool {
        let mut configs = self.machines.values().filter_map(|machine| machine.last_config());
        configs.any(|config| config.service(port).is_some())
    }
}

/// The cluster state that a node knows.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// Number of folds so far.
    pub version: u64,
    pub cluster_store: Arc<Facts>,
    /// Index of the last cluster store entry that the facts include.
    pub applied: u64,
    /// All nodes in gossip, except nodes that were removed from the cluster store.
    pub nodes: OrdMap<NodeNumber, Arc<NodeView>>,
    pub apps: OrdMap<AppId, Arc<AppView>>,
    /// Configurations by hash.
    pub configs: OrdMap<ConfigHash, Arc<MachineConfig>>,
}

impl ClusterView {
    /// The apps for which [`AppView::needs_own_certificate`] holds.
    pub fn apps_that_need_own_certificates(&self) -> BTreeSet<AppId> {
        self.apps.values().filter(|view| view.needs_own_certificate()).map(|view| view.app.id).collect()
    }

    pub fn app_by_name(&self, name: &str) -> Option<&Arc<AppView>> {
        self.apps.get(&self.cluster_store.app_by_name(name)?.id)
    }

    /// Returns the Machine with this id, from the lowest-numbered node that claims it.
    pub fn machine(&self, id: MachineId) -> Option<&Arc<MachineView>> {
        self.nodes.values().find_map(|node| node.machines.get(&id))
    }

    /// Configurations that records refer to but that are not known yet, with the nodes to ask.
    pub fn missing_configs(&self) -> Vec<(ConfigHash, NodeNumber)> {
        let mut missing = BTreeSet::new();
        for (number, node) in &self.nodes {
            let unconfigured = node.machines.values().filter(|machine| machine.config.is_none());
            missing.extend(unconfigured.map(|machine| (machine.record.config, *number)));
        }
        missing.into_iter().collect()
    }
}

/// Returns the cluster view after `changes`.
pub fn fold(prev: &ClusterView, changes: Changes) -> ClusterView {
    let mut next = prev.clone();
    next.version += 1;
    // Machines whose view changed, as (app, machine, node).
    let mut touched: BTreeSet<(AppId, MachineId, NodeNumber)> = BTreeSet::new();
    let new_configs: BTreeSet<ConfigHash> = changes.configs.iter().map(|(hash, _)| *hash).collect();
    next.configs.extend(changes.configs);

    for facts in changes.nodes {
        fold_node(&mut next, facts, changes.now_ms, &mut touched);
    }
    if !new_configs.is_empty() {
        add_configs(&mut next, &new_configs, &mut touched);
    }
    if let Some((applied, cluster_store)) = changes.cluster_store {
        fold_cluster_store(&mut next, applied, cluster_store, &mut touched);
    }
    for (app, machine, node) in touched {
        let Some(view) = next.apps.get_mut(&app) else { continue };
        let view = Arc::make_mut(view);
        let current = next.nodes.get(&node).and_then(|node| node.machines.get(&machine));
        match current.filter(|current| current.record.app == app) {
            Some(current) => drop(view.machines.insert((machine, node), Arc::clone(current))),
            None => drop(view.machines.remove(&(machine, node))),
        }
    }
    next
}

fn fold_node(
    next: &mut ClusterView,
    facts: NodeFacts,
    now_ms: u64,
    touched: &mut BTreeSet<(AppId, MachineId, NodeNumber)>,
) {
    let number = facts.record.number;
    if next.cluster_store.was_removed(number) {
        return;
    }
    let prev = next.nodes.get(&number).cloned();
    if prev.as_ref().is_some_and(|prev| (facts.generation, facts.version) < (prev.generation, prev.version)) {
        return;
    }
    let has_new_region = prev.as_ref().is_some_and(|prev| prev.record.region != facts.record.region);
    let mut machines = prev.as_ref().map(|prev| prev.machines.clone()).unwrap_or_default();
    let gone: Vec<_> = machines.keys().filter(|id| !facts.machines.contains_key(*id)).copied().collect();
    for id in gone {
        if let Some(view) = machines.remove(&id) {
            touched.insert((view.record.app, id, number));
        }
    }
    for (id, record) in &facts.machines {
        let known = machines.get(id);
        if let Some(known) = known
            && !has_new_region
            && (Arc::ptr_eq(&known.record, record) || known.record == *record)
        {
            continue;
        }
        if let Some(known) = known {
            touched.insert((known.record.app, *id, number));
        }
        touched.insert((record.app, *id, number));
        let config = next.configs.get(&record.config).cloned();
        let before = || known.and_then(|known| known.last_config().cloned());
        let view = MachineView {
            record: Arc::clone(record),
            node: number,
            region: facts.record.region,
            config_before: if config.is_none() { before() } else { None },
            config,
            seen_ms: now_ms,
            state_ms: known
                .filter(|known| !has_state_changed(&known.record, record))
                .map_or(now_ms, |known| known.state_ms),
            health_ms: known
                .filter(|known| {
                    !has_state_changed(&known.record, record) && known.record.healthy == record.healthy
                })
                .map_or(now_ms, |known| known.health_ms),
            unhealthy_restarts: unhealthy_restarts(known.map(|known| &**known), record),
        };
        machines.insert(*id, Arc::new(view));
    }
    let NodeFacts {
        record,
        generation,
        version,
        alive,
        confirmed,
        machines: _,
        trouble,
        disk,
        room,
        edge: _,
    } = facts;
    let since = prev.and_then(|prev| prev.draining_ms).unwrap_or(now_ms);
    let draining_ms = record.draining.then_some(since);
    let view = NodeView {
        record,
        generation,
        version,
        alive,
        confirmed,
        machines,
        draining_ms,
        trouble,
        disk,
        room,
    };
    next.nodes.insert(number, Arc::new(view));
}

/// A Machine with more restarts than this without a healthy report is in a crash loop.
const MAX_UNHEALTHY_RESTARTS: u8 = 3;

/// Computes [`MachineView::unhealthy_restarts`] for a new record.
fn unhealthy_restarts(known: Option<&MachineView>, record: &MachineRecord) -> u8 {
    use MachineState as S;
    let started = record.state == S::Started;
    if matches!(record.state, S::Suspending | S::Suspended) || (started && record.healthy) {
        return 0;
    }
    let Some(known) = known else { return u8::MAX };
    if !has_state_changed(&known.record, record) {
        return known.unhealthy_restarts;
    }
    // A restart counts once, when it begins. Any other start only makes the number at least 1.
    if started {
        known.unhealthy_restarts.max(1)
    } else {
        known.unhealthy_restarts.saturating_add(record.state.is_restarting().into())
    }
}

/// Whether the Machine's state changed between the two records. `changed_ms` shows a restart whose
/// intermediate states were not seen. A cordon changes `changed_ms`, too, but not the state.
fn has_state_changed(before: &MachineRecord, after: &MachineRecord) -> bool {
    let was_restarted = before.changed_ms != after.changed_ms && before.cordoned == after.cordoned;
    before.state != after.state || was_restarted
}

fn add_configs(
    next: &mut ClusterView,
    new: &BTreeSet<ConfigHash>,
    touched: &mut BTreeSet<(AppId, MachineId, NodeNumber)>,
) {
    let numbers: Vec<NodeNumber> = next.nodes.keys().copied().collect();
    for number in numbers {
        let Some(node) = next.nodes.get(&number).cloned() else { continue };
        let waiting = node
            .machines
            .values()
            .filter(|machine| machine.config.is_none() && new.contains(&machine.record.config));
        let mut machines = node.machines.clone();
        for machine in waiting {
            let config = next.configs.get(&machine.record.config).cloned();
            touched.insert((machine.record.app, machine.record.id, number));
            let view = MachineView { config, config_before: None, ..MachineView::clone(machine) };
            machines.insert(machine.record.id, Arc::new(view));
        }
        next.nodes.insert(number, Arc::new(NodeView { machines, ..NodeView::clone(&node) }));
    }
}

fn fold_cluster_store(
    next: &mut ClusterView,
    applied: u64,
    cluster_store: Arc<Facts>,
    touched: &mut BTreeSet<(AppId, MachineId, NodeNumber)>,
) {
    if applied < next.applied {
        return;
    }
    let removed: Vec<_> =
        next.nodes.keys().filter(|number| cluster_store.was_removed(**number)).copied().collect();
    for number in removed {
        if let Some(node) = next.nodes.remove(&number) {
            touched.extend(node.machines.values().map(|m| (m.record.app, m.record.id, number)));
        }
    }
    let mut added = BTreeSet::new();
    for id in cluster_store.changed_apps(&next.cluster_store) {
        let Some(app) = cluster_store.app(id) else {
            next.apps.remove(&id);
            continue;
        };
        match next.apps.get_mut(&app.id) {
            Some(view) => Arc::make_mut(view).app = Arc::clone(app),
            None => {
                next.apps.insert(app.id, Arc::new(AppView { app: Arc::clone(app), machines: OrdMap::new() }));
                added.insert(app.id);
            }
        }
    }
    if !added.is_empty() {
        for (number, node) in &next.nodes {
            let of_added_apps = node.machines.values().filter(|machine| added.contains(&machine.record.app));
            touched.extend(of_added_apps.map(|machine| (machine.record.app, machine.record.id, *number)));
        }
    }
    next.applied = applied;
    next.cluster_store = cluster_store;
}

#[cfg(test)]
mod tests;
