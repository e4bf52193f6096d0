//! An app in a cluster store, whose releases take effect at once.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skein_api_types::releases::{Change, Target};
use skein_model::facts::{
    Command, Facts, NEWEST_LEVEL, Proposal, Refusal, ReleaseProgress, ReleaseStatus, SecretsChange, Volume,
};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeNumber};
use skein_testing as testing;
use ulid::Ulid;

use crate::TargetError;
use crate::inventory::{Inventory, KnownVolume};
use crate::machine::expected_config;
use crate::placement::KnownNode;
use crate::record::{AppReport, Request, members, next_number};

pub(crate) const APP: AppId = AppId(Ulid(7));
pub(crate) const IAD: NodeNumber = NodeNumber(1);

pub(crate) fn add_event(
    machine: &mut MachineJson,
    kind: &str,
    source: &str,
    state: MachineState,
    request: Value,
) {
    let timestamp = machine.events.len() + 1;
    let event = json!({"id": "", "type": kind, "status": state, "source": source, "timestamp": timestamp, "request": request});
    machine.events.insert(0, serde_json::from_value(event).unwrap());
    machine.state = state;
}

/// A deploy of one group, which mounts `volume` unless that is empty. `more` has further fields of the request.
pub(crate) fn deploy(group: &str, volume: &str, more: Value) -> Value {
    let mounts =
        Vec::from_iter((!volume.is_empty()).then(|| json!({"source": volume, "destination": "/data"})));
    let config = json!({"services": [{"internal_port": 80}], "env": {"PRIMARY_REGION": "iad"}});
    let mut change = json!({
        "kind": "deploy", "groups": {group: {"config": config, "mounts": mounts}},
        "regions": ["lhr"], "is_default_region": true, "options": {},
    });
    change.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
    change
}

pub(crate) struct App {
    pub(crate) facts: Facts,
    pub(crate) machines: Vec<MachineJson>,
    requests: u64,
}

impl App {
    pub(crate) fn new() -> Self {
        Self::at_level(NEWEST_LEVEL)
    }

    pub(crate) fn at_level(level: u32) -> Self {
        let facts = testing::state([
            Command::RaiseLevel { level },
            Command::CreateJoinToken { token: testing::join_token([0; 32]) },
            testing::add_node([0; 32], "iad", [1; 32]),
            testing::add_node([0; 32], "lhr", [2; 32]),
            testing::create_app(APP, "shop"),
        ]);
        Self { facts, machines: Vec::new(), requests: 100 }
    }

    pub(crate) fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        self.requests += 1;
        self.facts.apply(&Proposal { request: Ulid(self.requests.into()), now_ms: 0, command }).0.map(drop)
    }

    pub(crate) fn begin(&mut self, change: Value, secrets: SecretsChange) -> Result<Target, TargetError> {
        let nodes = self.facts.nodes().map(|node| KnownNode::new(node.name.clone(), node.region.as_str()));
        let inventory = Inventory::new(
            &self.machines,
            KnownVolume::all(&self.facts, APP),
            nodes.collect(),
            self.requests,
        );
        let survey = AppReport { listed: self.machines.clone(), inventory, seed: self.requests };
        let change: Change = serde_json::from_value(change).unwrap();
        let request = Request { change, secrets, who: String::new(), by_operator: true, call_id: None };
        let (command, target) = survey.begin(&self.facts, APP, IAD, request)?;
        self.apply(command).unwrap();
        Ok(target)
    }

    pub(crate) fn advance(&mut self, status: ReleaseStatus, is_behind: bool) {
        let machines = Some(members(&self.facts, &self.machines, |_| is_behind));
        let progress = ReleaseProgress { status: Some(status), machines, ..ReleaseProgress::default() };
        let number = next_number(&self.facts, APP) - 1;
        self.apply(Command::AdvanceRelease { app: APP, number, driver: IAD, progress }).unwrap();
    }

    pub(crate) fn release(&mut self, change: Value) -> Result<Target, TargetError> {
        let target = self.begin(change, SecretsChange::default())?;
        self.machines.clear();
        for wanted in target.wanted() {
            let config = expected_config(&target, wanted.group.as_str(), Some(wanted), false);
            self.machines.push(MachineJson {
                state: MachineState::Started,
                ..testing::machine(wanted.id, &wanted.region, config)
            });
            for (name, id) in &wanted.volumes {
                let volume = Volume {
                    id: id.clone(),
                    app: APP,
                    node: self.facts.node_named(&wanted.node).unwrap().number,
                    name: name.parse().unwrap(),
                    size_gb: 1,
                    snapshot_retention: 1,
                    auto_backup: false,
                    created_ms: 0,
                    is_destroyed: false,
                };
                self.apply(Command::PutVolume { volume }).unwrap();
            }
        }
        self.advance(ReleaseStatus::Complete, false);
        Ok(target)
    }

    /// The id of each volume that is in use, with its Machine.
    pub(crate) fn mounts(&self) -> BTreeMap<String, MachineId> {
        self.machines
            .iter()
            .flat_map(|machine| machine.config.mounts.iter().map(|mount| (mount.volume.clone(), machine.id)))
            .collect()
    }
}
