//! The typed state of a Machine. Only this file reads and writes the metadata in which a Machine shows it.

use std::collections::BTreeMap;

use skein_api_types::machines::UNREACHABLE;
use skein_api_types::releases::{Assignment, Condition, Group, Process, Target};
use skein_model::MachineId;
use skein_model::machine::{
    DIRECTORY_KEY, EXTERNAL_KEY, MachineConfig, MachineJson, MachineMount, MachineState, PROCESS_GROUP_KEY,
    RELEASE_KEY, ROLE_KEY,
};

use crate::health;

/// Marks the Machines of deploys, as on the platform. Releases configure no others.
const DEPLOY_MARKER: (&str, &str) = ("fly_platform_version", "v2");
/// The process group of a release command.
pub const RELEASE_GROUP: &str = "fly_app_release_command";

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A deploy has made it, and it stays.
    Member,
    /// It serves while the only Machine of its group is updated.
    #[serde(rename = "deputy")]
    Surge,
    /// It is tested, and gets no requests.
    Canary,
    /// It runs a release command or a check.
    Command,
    /// It was made through the Machines API.
    Unmanaged,
}

impl Role {
    const TEMPORARY: [Self; 3] = [Self::Surge, Self::Canary, Self::Command];

    /// The word for such a Machine in messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Member | Self::Unmanaged => "Machine",
            Self::Surge => "surge Machine",
            Self::Canary => "canary",
            Self::Command => "command",
        }
    }

    /// The stored value of [`ROLE_KEY`], which only temporary Machines have.
    fn metadata_value(self) -> Option<&'static str> {
        match self {
            Self::Member | Self::Unmanaged => None,
            Self::Surge => Some("deputy"),
            Self::Canary => Some("canary"),
            Self::Command => Some("command"),
        }
    }

    pub fn is_temporary(self) -> bool {
        Self::TEMPORARY.contains(&self)
    }

    pub fn of(config: &MachineConfig) -> Self {
        let value = |key| config.metadata.get(key).map(String::as_str);
        if value(DEPLOY_MARKER.0) != Some(DEPLOY_MARKER.1) {
            return Self::Unmanaged;
        }
        let unnamed =
            if config.process_group().as_str() == RELEASE_GROUP { Self::Command } else { Self::Member };
        Self::TEMPORARY.into_iter().find(|role| role.metadata_value() == value(ROLE_KEY)).unwrap_or(unnamed)
    }
}

pub(crate) fn exists(machine: &MachineJson) -> bool {
    !machine.state.is_final() && machine.state != MachineState::Destroying
}

/// Whether a deploy has created the Machine, and it still exists.
pub fn is_deployed(machine: &MachineJson) -> bool {
    Role::of(&machine.config) != Role::Unmanaged && exists(machine)
}

/// Whether a configuration has what only the operator may choose.
pub(crate) fn is_privileged(config: &MachineConfig) -> bool {
    [DIRECTORY_KEY, EXTERNAL_KEY].iter().any(|key| config.metadata.contains_key(*key))
}

/// Whether a further Machine can serve in the place of one of the group. An external server is the same for all.
pub(crate) fn can_double(group: &Group) -> bool {
    group.mounts.is_empty()
        && !group.config.services.is_empty()
        && !group.config.metadata.contains_key(EXTERNAL_KEY)
}

/// The key of a standby's metadata that names the present successor of a watched Machine. The release that has made it is
/// not kept for ever.
pub(crate) fn successor_key(watched: MachineId) -> String {
    format!("skein_successor_of_{watched}")
}

/// The Machines that a standby knows in place of those in its configuration.
pub fn watched_machines(standby: &MachineConfig) -> Vec<MachineId> {
    let known = |watched| standby.metadata.get(&successor_key(watched)).and_then(|id| id.parse().ok());
    standby.standbys().into_iter().map(|watched| known(watched).unwrap_or(watched)).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedMachine {
    /// What it is now. A Machine does not tell the version of its secrets.
    pub actual: Assignment,
    pub role: Role,
    pub process: Process,
    pub is_started: bool,
    pub is_reachable: bool,
    pub has_autostart: bool,
    pub has_listened: bool,
    pub is_privileged: bool,
    /// A release creates Machines with a cordon, which makes no event.
    pub was_cordoned_by_call: bool,
    /// The Machines that it is a standby for.
    pub watched: Vec<MachineId>,
}

impl ObservedMachine {
    /// `None` for a Machine that is destroyed.
    pub fn of(machine: &MachineJson, now_ms: u64) -> Option<Self> {
        let config = &machine.config;
        let is_reachable = machine.host_status != UNREACHABLE;
        let volumes =
            config.mounts.iter().filter_map(|mount| Some((mount.volume.clone(), mount.volume.parse().ok()?)));
        exists(machine).then_some(Self {
            actual: Assignment {
                id: machine.id,
                group: config.process_group(),
                region: machine.region.to_string(),
                node: machine.node.clone()?,
                // An inventory knows their names.
                volumes: volumes.collect(),
                version: config.metadata.get(RELEASE_KEY).and_then(|text| text.parse().ok()).unwrap_or(0),
                secrets: 0,
                takes_requests: !machine.cordoned,
            },
            role: Role::of(config),
            process: Process { condition: health::condition(machine, now_ms), run: health::run_of(machine) },
            is_started: machine.state == MachineState::Started,
            is_reachable,
            has_autostart: config.services.iter().any(|service| service.autostart != Some(false)),
            has_listened: machine.start_ms > 0 || !is_reachable,
            is_privileged: is_privileged(config),
            was_cordoned_by_call: machine.events.iter().any(|event| event.kind == "cordon"),
            watched: watched_machines(config),
        })
    }

    pub(crate) fn serves(&self) -> bool {
        self.is_started && self.is_reachable && self.actual.takes_requests
    }

    /// Whether neither a user nor autostop has stopped it.
    pub(crate) fn should_run(&self) -> bool {
        matches!(self.process.condition, Condition::Running | Condition::Failing)
    }
}

/// Marks a configuration as that of a deploy. The version 0 stands for none.
pub(crate) fn stamped(config: &MachineConfig, version: u32, role: Role) -> MachineConfig {
    let mut config = config.clone();
    let version = (version > 0).then(|| version.to_string());
    let role = role.metadata_value().map(str::to_owned);
    for (key, value) in
        [(DEPLOY_MARKER.0, Some(DEPLOY_MARKER.1.to_owned())), (RELEASE_KEY, version), (ROLE_KEY, role)]
    {
        config.metadata.remove(key);
        config.metadata.extend(value.map(|value| (key.to_owned(), value)));
    }
    config
}

/// The configuration that a Machine should have, for one whose node is unreachable. One that `is_behind` has an unknown
/// version.
pub(crate) fn expected_config(
    target: &Target,
    group: &str,
    recorded: Option<&Assignment>,
    is_behind: bool,
) -> MachineConfig {
    let known = target.groups.get(group).cloned().unwrap_or_default();
    let version = if is_behind { 0 } else { recorded.map_or(target.version, |recorded| recorded.version) };
    let mut config = stamped(&known.config, version, Role::Member);
    config.metadata.insert(PROCESS_GROUP_KEY.to_owned(), group.to_owned());
    for (name, volume) in recorded.map_or(&BTreeMap::new(), |recorded| &recorded.volumes) {
        let mount = known.mounts.iter().find(|mount| mount.source == *name);
        let path = mount.map(|mount| mount.destination.clone()).unwrap_or_default();
        config.mounts.push(MachineMount {
            volume: volume.to_string(),
            path,
            name: name.clone(),
            ..MachineMount::default()
        });
    }
    config
}
