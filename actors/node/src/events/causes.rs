//! Collects the events that may have been in the way of requests: from this node's journal, and from the nodes of their
//! Machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skein_clock as clock;
use skein_cluster::{Backhaul, ClusterViewReader};
use skein_events::{Entry, Event};
use skein_machine::Machines;
use skein_model::event::{KnownFault, Link, TraceKind};
use skein_model::facts::{EVENTS_LEVEL, Facts};
use skein_model::wire::Query;
use skein_model::{MachineId, NodeNumber};
use skein_routing::explain::{Evidence, Obstacles, RequestRecord};
use tokio::task::JoinSet;

use super::Events;

/// Longer than a round trip through a third node, and short enough for `skein explain`.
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
}

/// What is known about the obstacles of some requests.
pub(super) struct Findings {
    edge: NodeNumber,
    facts: Arc<Facts>,
    absences: Vec<Event>,
    of_machines: BTreeMap<MachineId, Vec<Arc<Entry>>>,
    faults: Vec<KnownFault>,
}

impl CauseFinder {
    /// Adds the causes to a record of this edge.
    pub(crate) async fn explain(&self, record: RequestRecord) -> RequestRecord {
        let obstacles = Obstacles::of(&record);
        let findings = self.collect([&obstacles]).await;
        // A record has the time of the node's clock, which an injected fault may have shifted.
        let ago_us = clock::unix_us().saturating_sub(record.begun_ms * 1_000);
        let end_us = skein_events::now_us().saturating_sub(ago_us) + record.ended.took_us;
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

    /// Asks each node once. The events of one that does not answer are missing.
    pub(super) async fn collect<'a>(&self, obstacles: impl IntoIterator<Item = &'a Obstacles>) -> Findings {
        let facts = self.events.facts();
        let mut by_node: BTreeMap<NodeNumber, BTreeSet<MachineId>> = BTreeMap::new();
        for (machine, node) in obstacles.into_iter().flat_map(Obstacles::machines) {
            by_node.entry(node).or_default().insert(machine);
        }
        let mut entries = self.own_events(&Vec::from_iter(by_node.remove(&self.number).unwrap_or_default()));
        let cluster_view = self.reader.load();
        by_node.retain(|node, _| {
            facts.level() >= EVENTS_LEVEL && cluster_view.nodes.get(node).is_some_and(|node| node.alive)
        });
        let mut queries = JoinSet::new();
        for (node, machines) in by_node {
            let backhaul = self.backhaul.clone();
            let query = Query::MachineEvents(machines.into_iter().take(MAX_MACHINES_PER_QUERY).collect());
            queries.spawn(async move {
                let answer = backhaul.ask(node, query, QUERY_TIMEOUT).await?;
                anyhow::Ok(serde_json::from_slice::<Vec<Arc<Entry>>>(&answer)?)
            });
        }
        for answer in queries.join_all().await {
            match answer {
                Ok(more) => entries.extend(more),
                Err(error) => tracing::debug!(%error, "a node did not return the events of its Machines"),
            }
        }
        let mut of_machines: BTreeMap<MachineId, Vec<Arc<Entry>>> = BTreeMap::new();
        for entry in entries {
            if let Some(machine) = entry.event.machine {
                of_machines.entry(machine).or_default().push(entry);
            }
        }
        let kept = self.events.kept();
        let absences = kept.journal.absences().iter().map(|entry| entry.event.clone()).collect();
        Findings { edge: self.number, facts, absences, of_machines, faults: kept.faults.clone() }
    }
}

impl Findings {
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
            edge: self.edge,
            name_of: &|node| Some(self.facts.node(node)?.name.clone()),
        })
    }
}
