//! An app's Machines and volumes, and the nodes, at one moment.

use std::collections::BTreeMap;

use skein_api_types::releases::MissingJson;
use skein_clock as clock;
use skein_model::facts::Facts;
use skein_model::machine::MachineJson;
use skein_model::{AppId, MachineId, NodeName, VolumeId};

use crate::machine::{ObservedMachine, Role};
use crate::placement::KnownNode;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownVolume {
    pub id: VolumeId,
    pub name: String,
    pub node: NodeName,
    /// Those from before its moves, which earlier releases have recorded.
    pub earlier_ids: Vec<VolumeId>,
    /// The volume that it was restored from, or stands in for.
    pub original: Option<VolumeId>,
}

impl KnownVolume {
    /// The oldest first.
    pub fn all(facts: &Facts, app: AppId) -> Vec<Self> {
        let known = facts.volumes_of(app).filter_map(|volume| {
            Some(Self {
                id: volume.id.clone(),
                name: volume.name.to_string(),
                earlier_ids: facts.ids_of_volume(&volume.id).skip(1).cloned().collect(),
                original: facts
                    .replacement(&volume.id)
                    .map(|known| facts.present_id(&known.original).clone()),
                node: facts.node(volume.node)?.name.clone(),
            })
        });
        known.collect()
    }
}

#[derive(Debug, Clone, Default)]
pub struct Inventory {
    /// The oldest first.
    pub machines: Vec<ObservedMachine>,
    pub volumes: Vec<KnownVolume>,
    pub nodes: Vec<KnownNode>,
    /// Only for the choice of a target.
    pub missing: MissingJson,
    pub now_ms: u64,
}

impl Inventory {
    pub fn new(
        listed: &[MachineJson],
        volumes: Vec<KnownVolume>,
        nodes: Vec<KnownNode>,
        now_ms: u64,
    ) -> Self {
        let mut listed: Vec<_> = listed.iter().collect();
        listed.sort_by_key(|machine| (clock::sort_key(&machine.created_at), machine.id));
        let mut machines: Vec<_> =
            listed.into_iter().filter_map(|machine| ObservedMachine::of(machine, now_ms)).collect();
        let names: BTreeMap<_, _> = volumes.iter().map(|volume| (&volume.id, &volume.name)).collect();
        for ObservedMachine { actual, .. } in &mut machines {
            for (text, id) in std::mem::take(&mut actual.volumes) {
                let name = names.get(&id).filter(|name| !actual.volumes.contains_key(name.as_str()));
                actual.volumes.insert(name.map_or(text, ToString::to_string), id);
            }
        }
        Self { machines, volumes, nodes, missing: MissingJson::default(), now_ms }
    }

    pub fn members(&self) -> impl Iterator<Item = &ObservedMachine> {
        self.machines.iter().filter(|machine| machine.role == Role::Member)
    }

    pub(crate) fn machine(&self, id: MachineId) -> Option<&ObservedMachine> {
        self.machines.iter().find(|machine| machine.actual.id == id)
    }

    pub(crate) fn volume(&self, id: &VolumeId) -> Option<&KnownVolume> {
        self.volumes.iter().find(|volume| volume.id == *id)
    }

    /// The id that a volume has after its moves.
    pub(crate) fn present_id(&self, id: &VolumeId) -> VolumeId {
        self.volumes
            .iter()
            .find(|volume| volume.earlier_ids.contains(id))
            .map_or(id, |volume| &volume.id)
            .clone()
    }

    /// The node of each standby for this Machine.
    pub(crate) fn standby_nodes(&self, id: MachineId) -> Vec<NodeName> {
        let standbys = self.machines.iter().filter(|seen| seen.watched.contains(&id));
        standbys.map(|seen| seen.actual.node.clone()).collect()
    }

    pub(crate) fn node(&self, name: &NodeName) -> Option<&KnownNode> {
        self.nodes.iter().find(|node| node.name == *name)
    }
}
