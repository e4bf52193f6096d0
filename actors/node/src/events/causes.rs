//! Collects the events that may have been in the way of requests: from this node's journal, and from the nodes of their
//! Machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use skein_clock as clock;
use skein_cluster::{Backhaul, ClusterViewReader};
use skein_events::{Entry, Event};
use skein_machine::Machines;
use skein_model::event::{DependencyFault, KnownFault, Link, Period, TraceKind};
use skein_model::facts::{EVENTS_LEVEL, Facts, TELEMETRY_LEVEL};
use skein_model::suspicion::Proximity as _;
use skein_model::wire::Query;
use skein_model::{MachineId, NodeNumber};
use skein_routing::explain::{Evidence, Obstacles, RequestRecord};
use skein_wireguard::PacketRouter;
use tokio::task::JoinSet;

use super::Events;

/// Longer than a round trip through a third node, and short enough for `skein explain`. A slow link gets up to
/// twice as long.
const QUERY_TIMEOUT: Duration = Duration::from_millis(800);
const MAX_MACHINES_PER_QUERY: usize = 256;
/// The latest events of each Machine that a node returns.
const MAX_EVENTS_PER_MACHINE: usize = 24;

#[derive(Clone)]
pub(crate) struct CauseFinder {
    pub(crate) events: Events,
    pub(crate) number: NodeNumber,
    pub(crate) reader: ClusterViewReader,
    pub(crate) backhaul: Backhaul,
    pub(crate) machines: Machines,
    pub(crate) router: PacketRouter,
}

/// What is known about the obstacles of some requests.
pub(super) struct Findings {
    edge: NodeNumber,
    facts: Arc<Facts>,
    absences: Vec<Event>,
    of_machines: BTreeMap<MachineId, Vec<Arc<Entry>>>,
    faults: Vec<KnownFault>,
    dependency_faults: Vec<DependencyFault>,
}

impl CauseFinder {
    /// Adds the causes to a record of this edge.
    pub(crate) async fn explain(&self, record: RequestRecord) -> RequestRecord {
        let obstacles = Obstacles::of(&record);
        // A record has the time of the node's clock, which an injected fault may have shifted.
        let ago_us = clock::unix_us().saturating_sub(record.begun_ms * 1_000);
        let end_us = skein_events::now_us().saturating_sub(ago_us) + record.ended.took_us;
        let time = Period { from_us: end_us - record.ended.took_us, until_us: end_us };
        let findings = self.collect(std::slice::from_ref(&obstacles), time).await;
        RequestRecord { causes: findings.causes(&record, &obstacles, end_us), ..record }
    }

    /// Answers [`Query::MachineEvents`].
    pub(crate) fn own_events(&self, machines: &[MachineId]) -> Vec<Arc<Entry>> {
        let of_machine = |machine: &MachineId| {
            let (app, _) = self.machines.app_of(*machine)?;
            let entries = self.events.read(|journal| journal.of_app(app, 0)).into_iter().rev();
            let machine = *machine;
            let own = entries.filter(move |entry| {
                entry.event.machine == Some(machine) && entry.event.kind.trace_kind() == TraceKind::Machine
            });
            Some(own.take(MAX_EVENTS_PER_MACHINE))
        };
        machines.iter().take(MAX_MACHINES_PER_QUERY).filter_map(of_machine).flatten().collect()
    }

    /// Answers [`Query::DependencyFaults`]. Only the node of a Machine sees its packets, and knows the faults of its links.
    pub(crate) fn own_dependency_faults(&self, machines: &[MachineId], time: Period) -> Vec<DependencyFault> {
        let facts = self.events.facts();
        let faults = self.events.kept().faults.clone();
        let name_of = |node| Some(facts.node(node)?.name.clone());
        let mut found = Vec::new();
        for &machine in machines.iter().take(MAX_MACHINES_PER_QUERY) {
            let Some(app) = self.machines.app_of(machine).and_then(|(app, _)| facts.app(app)) else {
                continue;
            };
            for (dependency, periods) in self.router.calls_of(machine) {
                for fault in faults.iter().filter(|fault| fault.affects(&dependency, name_of)) {
                    let Some(time) = fault.reach().intersection(time) else { continue };
                    found.push(DependencyFault {
                        machine,
                        org: app.org,
                        dependency: dependency.app.clone(),
                        fault: fault.link.clone(),
                        is_momentary: fault.is_momentary,
                        periods: periods.iter().filter_map(|used| used.intersection(time)).collect(),
                    });
                }
            }
        }
        found
    }

    /// Asks the node of each Machine once, if the cluster has the format `level`. The part of a node that does not answer
    /// is missing.
    async fn ask_nodes<T: DeserializeOwned + Send + 'static>(
        &self,
        machines: BTreeSet<(MachineId, NodeNumber)>,
        level: u32,
        query: impl Fn(Vec<MachineId>) -> Query,
        own_answer: impl Fn(&[MachineId]) -> Vec<T>,
    ) -> Vec<T> {
        let mut by_node: BTreeMap<NodeNumber, Vec<MachineId>> = BTreeMap::new();
        for (machine, node) in machines {
            by_node.entry(node).or_default().push(machine);
        }
        let mut found = own_answer(&by_node.remove(&self.number).unwrap_or_default());
        let cluster_view = self.reader.load();
        by_node.retain(|node, _| {
            cluster_view.cluster_store.level() >= level
                && cluster_view.nodes.get(node).is_some_and(|node| node.alive)
        });
        let mut queries = JoinSet::new();
        for (node, mut machines) in by_node {
            machines.truncate(MAX_MACHINES_PER_QUERY);
            let query = query(machines);
            let backhaul = self.backhaul.clone();
            let timeout = (backhaul.proximity().rtt(node) * 2).clamp(QUERY_TIMEOUT, QUERY_TIMEOUT * 2);
            queries.spawn(async move {
                anyhow::Ok(serde_json::from_slice::<Vec<T>>(&backhaul.ask(node, query, timeout).await?)?)
            });
        }
        for answer in queries.join_all().await {
            match answer {
                Ok(more) => found.extend(more),
                Err(error) => {
                    tracing::debug!(%error, "a node did not tell what has happened to its Machines")
                }
            }
        }
        found
    }

    /// `time` covers all of the requests.
    pub(super) async fn collect(&self, obstacles: &[Obstacles], time: Period) -> Findings {
        let facts = self.events.facts();
        let had_fault =
            self.events.kept().faults.iter().any(|fault| fault.reach().intersection(time).is_some());
        let callers = if had_fault {
            obstacles.iter().flat_map(Obstacles::tried_machines).collect()
        } else {
            BTreeSet::new()
        };
        let obstructed = obstacles.iter().flat_map(Obstacles::machines).collect();
        let entries =
            self.ask_nodes(obstructed, EVENTS_LEVEL, Query::MachineEvents, |own| self.own_events(own));
        let dependency_faults = self.ask_nodes(
            callers,
            TELEMETRY_LEVEL,
            |machines| Query::DependencyFaults(machines, time),
            |own| self.own_dependency_faults(own, time),
        );
        let (entries, dependency_faults) = tokio::join!(entries, dependency_faults);
        let mut of_machines: BTreeMap<MachineId, Vec<Arc<Entry>>> = BTreeMap::new();
        for entry in entries {
            if let Some(machine) = entry.event.machine {
                of_machines.entry(machine).or_default().push(entry);
            }
        }
        let kept = self.events.kept();
        let absences = kept.journal.absences().iter().map(|entry| entry.event.clone()).collect();
        Findings {
            edge: self.number,
            facts,
            absences,
            of_machines,
            faults: kept.faults.clone(),
            dependency_faults,
        }
    }
}

impl Findings {
    /// Those that the organization of the request may see.
    pub(super) fn dependency_faults(&self, record: &RequestRecord) -> impl Iterator<Item = &DependencyFault> {
        self.dependency_faults.iter().filter(|fault| Some(fault.org) == record.org_id)
    }

    pub(super) fn causes(&self, record: &RequestRecord, obstacles: &Obstacles, end_us: u64) -> Vec<Link> {
        let entries =
            obstacles.machines().filter_map(|(machine, _)| self.of_machines.get(&machine)).flatten();
        // A replay may have led to a Machine of another organization.
        let visible =
            entries.filter(|entry| entry.app.as_ref().is_some_and(|app| Some(app.org_id) == record.org_id));
        let events: Vec<&Event> = visible.map(|entry| &entry.event).chain(&self.absences).collect();
        obstacles.causes(&Evidence {
            start_us: end_us.saturating_sub(record.ended.took_us),
            end_us,
            events: &events,
            faults: &self.faults,
            dependency_faults: &Vec::from_iter(self.dependency_faults(record)),
            edge: self.edge,
            name_of: &|node| Some(self.facts.node(node)?.name.clone()),
        })
    }
}
