//! The commands that write releases into the cluster store.

use std::collections::{BTreeMap, BTreeSet};

use skein_api_types::releases::{Change, CommandMachine, Target};
use skein_model::facts::{
    Command, Facts, MAX_RELEASE_BYTES, PLACEMENT_LEVEL, ROLLOUTS_LEVEL, Release, ReleaseStatus,
    ReleasedMachine, SecretsChange,
};
use skein_model::machine::MachineJson;
use skein_model::{AppId, MachineId, NodeNumber};

use crate::error::TargetError;
use crate::fleet::{Fleet, FleetError};
use crate::history::History;
use crate::inventory::Inventory;
use crate::machine::{Role, exists};
use crate::placement::place_command;
use crate::remembered::missing;
use crate::{edits, succession, target};

/// What a caller asks for.
pub struct Request {
    pub change: Change,
    /// The secrets of [`Change::Restart`], encrypted.
    pub secrets: SecretsChange,
    pub who: String,
    pub by_operator: bool,
    pub call_id: Option<u64>,
}

impl Request {
    /// A change that the cluster makes by itself. It has the rights of the release whose configurations it uses.
    pub fn of_cluster(change: Change) -> Self {
        Self {
            change,
            secrets: SecretsChange::default(),
            who: "skein".to_owned(),
            by_operator: true,
            call_id: None,
        }
    }
}

/// An app as the nodes have just described it.
pub struct AppReport {
    pub listed: Vec<MachineJson>,
    pub inventory: Inventory,
    pub(crate) seed: u64,
}

impl AppReport {
    pub async fn of(fleet: &impl Fleet) -> Result<Self, FleetError> {
        let listed = fleet.machines().await?;
        let inventory = Inventory::new(&listed, fleet.volumes().await?, fleet.nodes().await?, fleet.now_ms());
        Ok(Self { listed, inventory, seed: fleet.random() })
    }

    /// The command that begins the app's next release, and its target.
    pub fn begin(
        &self,
        facts: &Facts,
        app: AppId,
        driver: NodeNumber,
        request: Request,
    ) -> Result<(Command, Target), TargetError> {
        let Request { change, secrets, who, by_operator, call_id } = request;
        let history = History::of(facts, app)?;
        let base = target::base(&change, &history)?;
        let description = match &change {
            Change::Deploy(_) => "deploy".to_owned(),
            Change::Count { .. } => "scale count".to_owned(),
            Change::Size { .. } => "scale size".to_owned(),
            Change::Rollback { .. } => format!("rollback to v{}", base.map_or(0, |base| base.release.number)),
            Change::Restart { .. } if secrets.is_empty() => "restart".to_owned(),
            Change::Restart { .. } => "secrets".to_owned(),
            Change::Attach { .. } | Change::Exchange { .. } => "attach volumes".to_owned(),
            Change::Replace { leaving: Some(node) } => format!("leave {node}"),
            Change::Replace { leaving: None } => "replace missing Machines".to_owned(),
            Change::Move { to, .. } => format!("move to {to}"),
        };
        let inventory = self.inventory_with_missing(facts, app)?;
        let mut target = Target {
            call_id,
            ..target::target(change, next_number(facts, app), &history, &inventory, self.seed)?
        };
        let is_tenant = facts.app(app).is_none_or(|app| facts.is_tenant(app.org));
        edits::record(&mut target, &history, &inventory, &self.listed, is_tenant);
        succession::record(&mut target, facts, app);
        if !target.edits.is_empty() && encode(&target).len() > MAX_RELEASE_BYTES {
            target.edits.clear();
            target.notes.push("warning: the changes that were made by hand are too large to be recorded, so they end with this release even if it fails".to_owned());
        }
        if let Some(command) = &target.options.release_command
            && facts.level() >= PLACEMENT_LEVEL
        {
            let node = place_command(
                &self.inventory.nodes,
                &command.config,
                command.region.as_deref().unwrap_or_default(),
            );
            target.command = Some(CommandMachine {
                id: MachineId::from_bits(self.seed),
                node: node.map_err(TargetError::Placement)?,
            });
        }
        let release = Release {
            status: if target.options.release_command.is_some() {
                ReleaseStatus::Preparing
            } else {
                ReleaseStatus::Running
            },
            who,
            by_operator: by_operator && base.is_none_or(|base| history.is_of_operator(&base.target)),
            description,
            ..self.release(facts, app, driver, target.clone())?
        };
        if facts.level() < ROLLOUTS_LEVEL {
            return Ok((Command::BeginRelease { release }, target));
        }
        Ok((Command::BeginRollout { release, kept: history.needed(&target), secrets }, target))
    }

    /// The command that records Machines which no release describes, such as those of an earlier binary.
    pub fn adopt(
        &self,
        facts: &Facts,
        app: AppId,
        driver: NodeNumber,
    ) -> Result<Option<Command>, TargetError> {
        let target = target::adopt(&self.listed, &self.inventory_with_missing(facts, app)?);
        if target.groups.is_empty() || self.inventory.members().any(|seen| seen.actual.version > 0) {
            return Ok(None);
        }
        let history = History::of(facts, app)?;
        let is_described = history
            .current()
            .is_some_and(|current| current.target.version == 0 && current.target.groups == target.groups);
        // Machines that have missed a release show no version while their node is unreachable.
        if is_described
            || history
                .0
                .last()
                .is_some_and(|latest| self.inventory.members().any(|seen| latest.is_behind(seen.actual.id)))
        {
            return Ok(None);
        }
        Ok(Some(Command::BeginRelease { release: self.release(facts, app, driver, target)? }))
    }

    fn inventory_with_missing(&self, facts: &Facts, app: AppId) -> Result<Inventory, TargetError> {
        // The Machines of a node that was removed in between would be neither listed nor missing.
        if facts.nodes().any(|node| self.inventory.node(&node.name).is_none()) {
            return Err(TargetError::NodesChanged);
        }
        Ok(Inventory { missing: missing(facts, app)?, ..self.inventory.clone() })
    }

    fn release(
        &self,
        facts: &Facts,
        app: AppId,
        driver: NodeNumber,
        mut target: Target,
    ) -> Result<Release, TargetError> {
        // Nodes of earlier versions go by the numbers, and would make other Machines than the recorded ones.
        if facts.level() < ROLLOUTS_LEVEL {
            target.machines = None;
        }
        let bytes = encode(&target);
        if bytes.len() > MAX_RELEASE_BYTES {
            return Err(TargetError::TooLarge(MAX_RELEASE_BYTES >> 20));
        }
        let digests = target.groups.values().filter_map(|group| group.config.image_ref().digest.parse().ok());
        let latest = facts.latest_release(app);
        let is_behind =
            |id| latest.and_then(|latest| latest.machines.get(&id)).is_some_and(|machine| machine.is_behind);
        let mut machines = members(facts, &self.listed, is_behind);
        machines.extend(
            target.missing.iter().filter_map(|old| Some((old.id, latest?.machines.get(&old.id)?.clone()))),
        );
        Ok(Release {
            app,
            number: next_number(facts, app),
            status: ReleaseStatus::Complete,
            driver,
            created_ms: self.inventory.now_ms,
            who: String::new(),
            // An organization's token may have changed the configurations.
            by_operator: facts.app(app).is_some_and(|app| !facts.is_tenant(app.org)),
            description: "existing Machines".to_owned(),
            target: bytes,
            images: digests.collect::<BTreeSet<_>>().into_iter().collect(),
            machines,
            log: Vec::new(),
            error: None,
        })
    }
}

fn encode(target: &Target) -> Vec<u8> {
    serde_json::to_vec(target).expect("invariant: the maps of a target have strings as keys")
}

pub fn next_number(facts: &Facts, app: AppId) -> u32 {
    facts.latest_release(app).map_or(0, |latest| latest.number) + 1
}

/// The deployed Machines that stay, as a release remembers them.
pub(crate) fn members(
    facts: &Facts,
    machines: &[MachineJson],
    is_behind: impl Fn(MachineId) -> bool,
) -> BTreeMap<MachineId, ReleasedMachine> {
    let member = |machine: &MachineJson| {
        let released = ReleasedMachine {
            node: facts.node_named(machine.node.as_ref()?)?.number,
            group: machine.config.process_group().to_string(),
            name: machine.name.clone(),
            private_ip: machine.private_ip.clone(),
            version: machine.instance_id,
            is_behind: is_behind(machine.id),
        };
        Some((machine.id, released))
    };
    machines
        .iter()
        .filter(|machine| exists(machine) && Role::of(&machine.config) == Role::Member)
        .filter_map(member)
        .collect()
}
