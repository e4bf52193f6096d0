//! What the nodes of a cluster report about each other, their Machines and their links at one moment.

use std::collections::BTreeMap;
use std::time::Duration;

use skein_api_types::{NodeJson, SeenMachineJson};
use skein_model::invariants::{Verdict, View, Violation};
use skein_model::machine::MachineState;
use skein_model::{AppName, MachineId, NodeName, NodeNumber, RegionCode, invariants};

use crate::node_metrics::{MachineTraffic, NodeMetrics};

/// The reports of all nodes at one moment.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observation {
    /// The time since the run began.
    pub at: Duration,
    /// The report of each node; `None` if its API did not answer.
    pub nodes: BTreeMap<NodeName, Option<NodeReport>>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeReport {
    /// The id of the node's process, which changes with each restart.
    pub pid: u32,
    /// The nodes, as this node sees them.
    pub peers: Vec<NodeJson>,
    /// The Machines, as this node sees them.
    pub machines: Vec<SeenMachineJson>,
    pub metrics: NodeMetrics,
    /// When the metrics were read, since the run began.
    pub read_at: Duration,
}

impl NodeReport {
    fn peer(&self, node: &str) -> Option<&NodeJson> {
        self.peers.iter().find(|peer| peer.name.as_str() == node)
    }
}

impl Observation {
    /// When the last node answered. In a large cluster that can be seconds after the first.
    pub fn ended_at(&self) -> Duration {
        self.nodes.values().flatten().map(|report| report.read_at).fold(self.at, Duration::max)
    }

    /// The report of a node, if it answered.
    pub fn report(&self, node: &str) -> Option<&NodeReport> {
        self.nodes.iter().find(|(name, _)| name.as_str() == node)?.1.as_ref()
    }

    /// What the node `viewer` reports about `node`.
    pub fn peer(&self, viewer: &str, node: &str) -> Option<&NodeJson> {
        self.report(viewer)?.peer(node)
    }

    /// The other nodes whose report about `node` satisfies `condition`.
    pub fn viewers(&self, node: &str, condition: impl Fn(&NodeJson) -> bool) -> Vec<&str> {
        let others = self.nodes.iter().filter(|(viewer, _)| viewer.as_str() != node);
        let viewers = others.filter(|(_, report)| {
            report.as_ref().and_then(|report| report.peer(node)).is_some_and(&condition)
        });
        viewers.map(|(viewer, _)| viewer.as_str()).collect()
    }

    /// The number of packets from `sender` to `receiver` with this `result` of a link rule, such as
    /// `dropped`.
    pub fn packets(&self, sender: &str, receiver: &str, result: &str) -> u64 {
        let counts = self.report(sender).map(|report| &report.metrics.packets);
        let key = (receiver.to_owned(), result.to_owned());
        counts.and_then(|counts| counts.get(&key)).copied().unwrap_or_default()
    }

    /// The traffic of a Machine, as its own node reports it.
    pub fn traffic(&self, id: MachineId) -> Option<&MachineTraffic> {
        self.nodes.values().flatten().find_map(|report| report.metrics.machines.get(&id))
    }

    /// The state of each Machine, as its own node reports it.
    pub fn machines(&self) -> BTreeMap<MachineId, &SeenMachineJson> {
        let own = self.nodes.iter().filter_map(|(name, report)| {
            let report = report.as_ref()?;
            let number = report.peers.iter().find(|peer| peer.name == *name)?.number;
            Some(report.machines.iter().filter(move |machine| machine.node == number))
        });
        own.flatten().map(|machine| (machine.id, machine)).collect()
    }

    /// The state of a Machine as its own node reports it, or as another does if that has not answered in time.
    pub(crate) fn machine(&self, id: MachineId) -> Option<&SeenMachineJson> {
        let mut all = self.nodes.values().flatten().flat_map(|report| &report.machines);
        self.machines().remove(&id).or_else(|| all.find(|machine| machine.id == id))
    }

    /// Checks that all nodes answer, and that each of them sees every node as that node sees itself.
    ///
    /// # Errors
    /// [`Violation`] with the first difference.
    pub fn check_agreement(&self) -> Verdict {
        let mut views = BTreeMap::new();
        for (name, report) in &self.nodes {
            let own_view = report.as_ref().and_then(|report| {
                let own = report.peers.iter().find(|peer| peer.name == *name)?;
                Some((own.number, view(report)))
            });
            let (number, view) = own_view.ok_or_else(|| Violation {
                invariant: "views equal after healing",
                seen: format!("{name} does not answer"),
            })?;
            views.insert(number, view);
        }
        let mut truth = View::default();
        for (number, view) in &views {
            if let Some((_, draining, machines)) = view.nodes.get(number) {
                truth.nodes.insert(*number, (true, *draining, machines.clone()));
            }
            for (app, machines) in &view.apps {
                let own = machines.iter().filter(|(_, node)| node == number);
                truth.apps.entry(app.clone()).or_insert_with(Vec::new).extend(own.copied());
            }
        }
        truth.apps.values_mut().for_each(|machines| machines.sort_unstable());
        invariants::views_are_equal(&views, &truth)
    }
}

fn view(report: &NodeReport) -> View<AppName> {
    let mut view = View::default();
    for node in &report.peers {
        // A suspect node counts as dead: requests avoid it.
        view.nodes.insert(node.number, (node.alive && !node.suspect, node.draining, BTreeMap::new()));
    }
    for machine in &report.machines {
        let SeenMachineJson { state, healthy, cordoned, changed_ms, .. } = machine;
        let claim = format!("{state} healthy {healthy} cordoned {cordoned} since {changed_ms}");
        if let Some((_, _, machines)) = view.nodes.get_mut(&machine.node) {
            machines.insert(machine.id, claim);
        }
        if let Some(app) = &machine.app {
            let machines: &mut Vec<(MachineId, NodeNumber)> = view.apps.entry(app.clone()).or_default();
            machines.push((machine.id, machine.node));
        }
    }
    view.apps.values_mut().for_each(|machines| machines.sort_unstable());
    view
}

/// What changed between two observations, in words: nodes that others lost or found again, nodes that drain,
/// and the state and health of Machines.
pub fn changes(before: &Observation, now: &Observation) -> Vec<String> {
    let mut changes = Vec::new();
    let (mut lost, mut found): (BTreeMap<String, Vec<&str>>, Vec<&str>) = Default::default();
    for node in now.nodes.keys().map(NodeName::as_str) {
        let viewers = |observation: &Observation| {
            observation.viewers(node, |peer| !peer.alive || peer.suspect).join(", ")
        };
        let was = viewers(before);
        let is = viewers(now);
        match (was.is_empty(), is.is_empty()) {
            (true, false) => lost.entry(is).or_default().push(node),
            (false, true) if now.report(node).is_some() => found.push(node),
            (true | false, true | false) => {}
        }
        let drains = |observation: &Observation| !observation.viewers(node, |peer| peer.draining).is_empty();
        match (drains(before), drains(now)) {
            (false, true) => changes.push(format!("{node} drains")),
            (true, false) => changes.push(format!("{node} is back in service")),
            (true, true) | (false, false) => {}
        }
    }
    changes.extend(
        lost.iter().map(|(viewers, nodes)| format!("{viewers}: no answer from {}", nodes.join(", "))),
    );
    if !found.is_empty() {
        changes.push(format!("the others get answers again from {}", found.join(", ")));
    }
    let old = before.machines();
    for (id, machine) in now.machines() {
        let SeenMachineJson { region, state, healthy, .. } = machine;
        match old.get(&id) {
            Some(old) if old.state != *state => changes.push(format!("Machine {id} ({region}) is {state}")),
            Some(old) if old.healthy != *healthy && *state == MachineState::Started => {
                let health = if *healthy { "is healthy again" } else { "fails its checks" };
                changes.push(format!("Machine {id} ({region}) {health}"));
            }
            Some(_) | None => {}
        }
    }
    changes
}

/// The Machines that were started between two observations. Those that are missing in the first one are left
/// out.
pub fn started_machines(before: &Observation, now: &Observation) -> Vec<(MachineId, RegionCode)> {
    let old = before.machines();
    let started = now.machines().into_iter().filter(|(id, machine)| {
        // A process can end and start again between two observations.
        let is_new_run = |was: &&SeenMachineJson| {
            was.state != MachineState::Started || was.changed_ms != machine.changed_ms
        };
        machine.state == MachineState::Started && old.get(id).is_some_and(is_new_run)
    });
    started.map(|(id, machine)| (id, machine.region)).collect()
}
