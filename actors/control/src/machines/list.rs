//! Lists the Machines of an app. Every live node that has some of them is asked. The Machines of nodes that do not
//! answer are taken from this node's cluster view, or from the latest release.

use std::collections::{BTreeMap, BTreeSet};

use skein_model::facts::App;
use skein_model::machine::{MachineConfig, MachineJson};
use skein_model::{AppId, NodeLabel, NodeNumber};
use skein_releases::remembered_machines;

use super::last_known::from_cluster_view;
use crate::caller::Call;
use crate::control::Control;
use crate::forward::path_in;
use crate::silence::OtherNodes;

pub struct MachineList {
    pub machines: Vec<MachineJson>,
    /// The nodes that have not answered and are not in the cluster view. They may have further Machines.
    pub unknown_nodes: Vec<NodeLabel>,
}

impl Control {
    /// The nodes that have Machines of an app, by gossip or by its latest release.
    pub(crate) fn nodes_of(&self, app: AppId) -> BTreeSet<NodeNumber> {
        let mut nodes = BTreeSet::new();
        if let Some(view) = self.node().reader.load().apps.get(&app) {
            nodes.extend(view.machines.values().map(|machine| machine.node));
        }
        if let Some(latest) = self.facts().latest_release(app) {
            nodes.extend(latest.machines.values().map(|machine| machine.node));
        }
        nodes
    }

    /// Other nodes get `target`, the path and the query of the client's request.
    pub async fn list_machines(&self, call: &Call, app: &App, target: &str) -> MachineList {
        let mut list =
            MachineList { machines: self.node().machines.list(Some(app.id)), unknown_nodes: Vec::new() };
        if !call.is_forwarded() {
            let remote = remote_machines(self, app, call, target).await;
            list.machines.extend(remote.current.into_iter().chain(remote.last_known));
            list.unknown_nodes = self.labels(&remote.unknown_nodes);
        }
        let facts = self.facts();
        list.machines.retain(|machine| !facts.is_destroyed(machine.id));
        list
    }

    /// All Machines of an app that are known.
    pub(crate) async fn all_machines(&self, call: &Call, app: &App) -> Vec<MachineJson> {
        let remote = remote_machines(self, app, call, &path_in(app, "machines")).await;
        let mut machines =
            [self.node().machines.list(Some(app.id)), remote.current, remote.last_known].concat();
        let facts = self.facts();
        // A node may have gone away before gossip told of its Machines, or of their configurations.
        for (_, released) in remembered_machines(&facts, app.id)
            .into_iter()
            .filter(|(node, _)| !remote.answered.contains(node))
        {
            if !machines
                .iter()
                .any(|machine| machine.id == released.id && machine.config != MachineConfig::default())
            {
                machines.retain(|machine| machine.id != released.id);
                machines.push(released);
            }
        }
        // The cluster view has the Machines of a removed node a moment longer than the facts have the node.
        let has_node =
            |machine: &MachineJson| machine.node.as_ref().is_none_or(|node| facts.node_named(node).is_some());
        machines.retain(|machine| !facts.is_destroyed(machine.id) && has_node(machine));
        machines
    }
}

/// What is known of an app's Machines on other nodes.
pub(super) struct RemoteMachines {
    /// The Machines of the nodes that have answered.
    pub(super) current: Vec<MachineJson>,
    /// The Machines of the other nodes, from the cluster view or from the latest release.
    pub(super) last_known: Vec<MachineJson>,
    /// With this node.
    answered: BTreeSet<NodeNumber>,
    /// The nodes that have not answered and are not in the cluster view. They may have further Machines.
    pub(super) unknown_nodes: Vec<NodeNumber>,
}

/// Asks the other nodes that have Machines of the app, or may have some because gossip has nothing of them.
pub(super) async fn remote_machines(
    control: &Control,
    app: &App,
    call: &Call,
    target: &str,
) -> RemoteMachines {
    let OtherNodes { mut alive, mut unheard, .. } = OtherNodes::of(control);
    let cluster_view = control.node().reader.load();
    let known = || cluster_view.apps.get(&app.id).into_iter().flat_map(|view| view.machines.values());
    let with_machines = control.nodes_of(app.id);
    alive.retain(|node| with_machines.contains(node));
    let answers: BTreeMap<NodeNumber, Vec<MachineJson>> =
        control.ask_all(alive.into_iter().chain(unheard.clone()), call, target).await;
    let is_silent = |node: &NodeNumber| *node != control.node().number && !answers.contains_key(node);
    unheard.retain(is_silent);
    let last_known = known()
        .filter(|machine| is_silent(&machine.node))
        .filter_map(|machine| Some(from_cluster_view(app, machine, cluster_view.nodes.get(&machine.node)?)))
        .chain(
            (!unheard.is_empty())
                .then(|| remembered_machines(&control.facts(), app.id))
                .into_iter()
                .flatten()
                .filter(|(node, _)| unheard.contains(node))
                .map(|(_, machine)| machine),
        )
        .collect();
    let answered = answers.keys().copied().chain([control.node().number]).collect();
    RemoteMachines {
        answered,
        current: answers.into_values().flatten().collect(),
        last_known,
        unknown_nodes: unheard,
    }
}
