//! What the cluster store knows of Machines whose nodes are unreachable or removed.

use std::sync::Arc;

use skein_api_types::machines::UNREACHABLE;
use skein_api_types::releases::{Assignment, LostVolumeJson, MissingJson, Target, find};
use skein_clock as clock;
use skein_model::facts::{Facts, Node, PLACEMENT_LEVEL, Release, ReleasedMachine, Volume};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppId, MachineId, NodeNumber};

use crate::history::{Entry, History, UnreadableRelease};
use crate::machine::expected_config;

/// The Machines that the app's latest release remembers, for nodes of which gossip has nothing. Each is shown as started,
/// with the configuration that it should have.
pub fn remembered_machines(facts: &Facts, app: AppId) -> Vec<(NodeNumber, MachineJson)> {
    let Some(latest) = facts.latest_release(app) else { return Vec::new() };
    let current = facts.current_release(app).unwrap_or(latest);
    let read = |release| {
        Entry::with_mounts(facts, release).unwrap_or_else(|error| {
            tracing::warn!(%app, %error, "Machines are listed without their configuration");
            Entry { release: Arc::clone(release), target: Target::default(), mounts: Arc::default() }
        })
    };
    let target = read(current).target;
    let recorded = read(latest);
    let machine = |(id, released): (&MachineId, &ReleasedMachine)| {
        let node = facts.node(released.node)?;
        let time = clock::rfc3339(released.version.0.timestamp_ms());
        let config = expected_config(
            &target,
            &released.group,
            assignment(&recorded, target.version, *id, released, node).as_ref(),
            released.is_behind,
        );
        let machine = MachineJson {
            egress_error: None,
            id: *id,
            name: released.name.clone(),
            state: MachineState::Started,
            region: node.region,
            instance_id: released.version,
            private_ip: released.private_ip.clone(),
            image_ref: config.image_ref(),
            config,
            created_at: time.clone(),
            updated_at: time,
            events: Vec::new(),
            checks: Vec::new(),
            host_status: UNREACHABLE.to_owned(),
            cordoned: false,
            node: Some(node.name.clone()),
            start_ms: 0,
            resume_ms: 0,
            user: None,
            error: None,
            pull: None,
        };
        Some((released.node, machine))
    };
    latest.machines.iter().filter_map(machine).collect()
}

/// What a Machine of the latest release should be. A clone is in none of the release's lists, and has the current `version`.
fn assignment(
    latest: &Entry,
    version: u32,
    id: MachineId,
    released: &ReleasedMachine,
    node: &Node,
) -> Option<Assignment> {
    let lists = [latest.outcome(), &latest.target.missing, latest.target.wanted()];
    let recorded = lists.into_iter().find_map(|machines| find(machines, id));
    let volumes = latest.mounts.get(&id).or(recorded.map(|recorded| &recorded.volumes));
    Some(Assignment {
        id,
        group: recorded.map(|recorded| recorded.group.clone()).or_else(|| released.group.parse().ok())?,
        region: node.region.to_string(),
        node: node.name.clone(),
        volumes: volumes.cloned().unwrap_or_default(),
        version: recorded.map_or(version, |recorded| recorded.version),
        secrets: 0,
        takes_requests: true,
    })
}

/// The entries of a release for Machines whose nodes were removed. A node that is only dead may return.
pub(crate) fn of_removed_nodes<'a>(
    facts: &'a Facts,
    release: &'a Release,
) -> impl Iterator<Item = (MachineId, &'a ReleasedMachine, &'a Node)> {
    release
        .machines
        .iter()
        .filter_map(|(id, machine)| Some((*id, machine, &**facts.removed_node(machine.node)?)))
}

/// What an app has lost with removed nodes. Empty below format level 5.
pub fn missing(facts: &Facts, app: AppId) -> Result<MissingJson, UnreadableRelease> {
    let mut missing = MissingJson::default();
    if facts.level() < PLACEMENT_LEVEL {
        return Ok(missing);
    }
    if let Some(latest) = facts.latest_release(app)
        && of_removed_nodes(facts, latest).next().is_some()
    {
        let history = History::of(facts, app)?;
        let entry = Entry::with_mounts(facts, latest)?;
        let version = history.current().map_or(0, |current| current.target.version);
        missing.machines = of_removed_nodes(facts, latest)
            .filter(|(id, ..)| !history.has_dropped(*id))
            .filter_map(|(id, released, node)| assignment(&entry, version, id, released, node))
            .collect();
    }
    for volume in facts.lost_volumes().filter(|volume| volume.app == app) {
        let node = facts.removed_node(volume.node);
        missing.volumes.push(LostVolumeJson {
            id: volume.id.clone(),
            name: volume.name.to_string(),
            node: node.map(|node| node.name.clone()),
            region: node.map(|node| node.region.to_string()),
            is_kept: true,
            has_no_backup: is_newer_than_backups(facts, volume),
        });
    }
    for Assignment { volumes, node, region, .. } in &missing.machines {
        for (name, id) in volumes.iter().filter(|(_, id)| facts.lost_volume(id).is_none()) {
            missing.volumes.push(LostVolumeJson {
                id: id.clone(),
                name: name.clone(),
                node: Some(node.clone()),
                region: Some(region.clone()),
                is_kept: false,
                has_no_backup: false,
            });
        }
    }
    Ok(missing)
}

/// A backup that has failed may have the volume, and so may an earlier store.
fn is_newer_than_backups(facts: &Facts, volume: &Volume) -> bool {
    let was_moved = facts.ids_of_volume(&volume.id).nth(1).is_some();
    !was_moved
        && facts.backup_plan().is_some_and(|plan| {
            let times =
                [Some(plan.since_ms), plan.complete_ms, plan.failure.as_ref().map(|(at_ms, _)| *at_ms)];
            times.into_iter().flatten().all(|at_ms| at_ms < volume.created_ms)
        })
}
