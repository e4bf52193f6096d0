//! Brings this node's Machines to what the registry says, after the node has missed a release or a change of secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skein_machine::MachineError;
use skein_model::facts::{App, Command, DueRestart, RELEASES_LEVEL, Release, ReleaseStatus};
use skein_model::machine::{EXTERNAL_KEY, FOLDER_KEY, MachineConfig, MachineJson, MachineState};
use skein_model::{AppId, MachineId};
use skein_releases::plan::Step;
use skein_releases::{Role, is_deployed, version_of};
use skein_storage::registry::Registry as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::record::{self, OwnApi, read_target};
use crate::error::ApiError;
use crate::{ApiState, machines};

const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_TIME: Duration = Duration::from_secs(10);

pub(super) async fn run(api: OwnApi, cancel: CancellationToken) {
    let (node, mut tasks) = (api.state.node(), JoinSet::new());
    let (mut records, mut states) = (node.machines.records(), node.registry.watch());
    // An app whose Machines are slow must not delay the others.
    let (mut due, mut busy) = (BTreeSet::new(), BTreeMap::new());
    let (mut versions, mut retry_at) = (BTreeMap::new(), BTreeMap::<AppId, Instant>::new());
    while cancel.run_until_cancelled(skein_cluster::clock::next_tick(INTERVAL)).await.is_some() {
        let (_, facts) = states.borrow_and_update().clone();
        let mut now: BTreeMap<AppId, (Option<_>, Vec<_>)> = BTreeMap::new();
        for record in records.borrow_and_update().values().filter(|record| !record.state.is_final()) {
            now.entry(record.app).or_default().1.push((record.id, record.version));
        }
        for latest in facts.latest_releases() {
            now.entry(latest.app).or_default().0 = Some((latest.number, latest.status));
        }
        due.extend(
            now.iter().filter(|(app, version)| versions.get(*app) != Some(*version)).map(|(app, _)| *app),
        );
        due.extend(
            facts.due_restarts().filter(|restart| restart.node == node.number).map(|restart| restart.app),
        );
        versions = now;
        while let Some(ended) = tasks.try_join_next_with_id() {
            let (id, has_succeeded) =
                ended.unwrap_or_else(|error: tokio::task::JoinError| (error.id(), false));
            if let Some(app) = busy.remove(&id).filter(|_| !has_succeeded) {
                due.insert(app);
                retry_at.insert(app, Instant::now() + RETRY_TIME);
            }
        }
        retry_at.retain(|_, time| *time > Instant::now());
        if node.registry.outdated().is_some() || facts.level() < RELEASES_LEVEL {
            continue;
        }
        let ready: Vec<_> = due
            .extract_if(.., |app| !retry_at.contains_key(app) && !busy.values().any(|other| other == app))
            .collect();
        for app in ready {
            let api = api.clone();
            let task = tasks.spawn(async move {
                let result = catch_up(&api, app).await;
                result.inspect_err(|error| tracing::warn!(%app, error = error.message, "Machines are behind their release")).is_ok()
            });
            busy.insert(task.id(), app);
        }
    }
}

async fn catch_up(api: &OwnApi, app: AppId) -> Result<(), ApiError> {
    let (state, node, facts) = (&api.state, api.state.node(), api.state.facts());
    let Some(app) = facts.app(app) else { return Ok(()) };
    if let Some(restart) =
        facts.due_restarts().find(|restart| (restart.app, restart.node) == (app.id, node.number))
    {
        restart_machines(state, *restart).await?;
    }
    let own = || {
        node.machines
            .list(Some(app.id))
            .into_iter()
            .filter(|machine| is_deployed(machine) && !facts.is_destroyed(machine.id))
            .collect::<Vec<_>>()
    };
    let machines = own();
    let Some(latest) = facts.latest_release(app.id) else {
        return if machines.is_empty() { Ok(()) } else { adopt(api, app).await };
    };
    let remembered: BTreeMap<MachineId, _> = latest
        .machines
        .iter()
        .filter(|(_, machine)| machine.node == node.number)
        .map(|(id, machine)| (*id, machine.is_behind))
        .collect();
    if !latest.status.has_ended() || (machines.is_empty() && remembered.is_empty()) {
        return Ok(());
    }
    let current = facts.current_release(app.id).unwrap_or(latest);
    let steps = steps(latest, current, &machines)?;
    if !steps.is_empty() {
        let name = app.name.clone();
        let run = api.run(latest, current, Arc::new(move |line| tracing::info!(app = %name, "{line}")))?;
        run.restore(vec![steps], &machines)
            .await
            .map_err(|error| ApiError::unavailable(format!("{error:#}")))?;
    }
    let machines = record::members(&facts, &own(), |_| false);
    if !remembered.keys().eq(machines.keys()) || remembered.values().any(|is_behind| *is_behind) {
        state
            .propose(Command::ReportMachines {
                app: app.id,
                number: latest.number,
                node: node.number,
                machines,
            })
            .await?;
    }
    Ok(())
}

/// A Machine without a version is changed only if a release has skipped it: another client may have deployed it since.
fn steps(latest: &Release, current: &Release, machines: &[MachineJson]) -> Result<Vec<Step>, ApiError> {
    let target = read_target(current)?;
    let step = |machine: &MachineJson| {
        let (id, group, region) = (machine.id, machine.config.process_group(), machine.region.to_string());
        let version = version_of(&machine.config);
        let is_evidence = latest.status == ReleaseStatus::Failed && version == latest.number;
        let is_behind = latest.machines.get(&id).is_some_and(|machine| machine.is_behind);
        // An organization can write any version into a Machine of its own, but none of these keys.
        let is_privileged = |config: &MachineConfig| {
            [FOLDER_KEY, EXTERNAL_KEY].iter().any(|key| config.metadata.contains_key(*key))
        };
        let gains_rights = target.groups.get(&group).is_some_and(|group| is_privileged(&group.config))
            && !is_privileged(&machine.config);
        let is_released = is_behind || (version > 0 && !gains_rights);
        if is_evidence || !is_released || version > latest.number {
            None
        } else if Role::of(&machine.config) != Role::Member {
            Some(Step::Remove { id, region })
        } else if version == target.version || current.status != ReleaseStatus::Complete {
            None
        } else {
            Some(if target.groups.contains_key(&group) {
                Step::Update { id, group, region }
            } else {
                Step::Remove { id, region }
            })
        }
    };
    Ok(machines.iter().filter_map(step).collect())
}

/// Gives the app its first release. If several nodes try that, the registry takes one.
async fn adopt(api: &OwnApi, app: &App) -> Result<(), ApiError> {
    let headers = api.reading_headers(app.id);
    let machines = machines::all_of(&api.state, app, &headers).await;
    match record::adopt(&api.state, app, &machines).await {
        Err(_) if api.state.facts().latest_release(app.id).is_some() => Ok(()),
        result => result.map(drop),
    }
}

async fn restart_machines(state: &ApiState, restart: DueRestart) -> Result<(), ApiError> {
    let machines = &state.node().machines;
    for MachineJson { id, state, .. } in machines.list(Some(restart.app)) {
        let result = if matches!(state, MachineState::Starting | MachineState::Started) {
            machines.restart(id, None, None).await.map(drop)
        } else if matches!(state, MachineState::Suspending | MachineState::Suspended) {
            // Its process would continue with the old secrets.
            machines.stop(id, None, None).await.map(drop)
        } else {
            Ok(())
        };
        result
            .or_else(|error| if matches!(error, MachineError::NotFound(_)) { Ok(()) } else { Err(error) })?;
    }
    state.propose(Command::SetDueRestart { restart, is_due: false }).await.map(drop)
}
