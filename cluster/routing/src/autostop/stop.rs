//! Decides which idle Machines stop: the excess capacity of an app in a region.
//!
//! The node that decides for the app looks for such Machines once in each autostop interval (`autostop_interval_ms` in
//! `node.toml`).
//!
//! Each process group is judged separately, because Machines of another group serve other services. Machines that take
//! no requests now (cordoned, unhealthy, on probation, or on a node that is draining or dead) are neither counted nor
//! stopped.
//!
//! Under steady traffic no Machine is ever idle, because the balancer spreads the requests. So an excess Machine is
//! first *withdrawn*: gossip reports it as `stopping`, and it stops when its requests have ended ([`withdrawal_step`]).

use std::collections::BTreeMap;
use std::time::Duration;

use skein_model::cluster_view::{AppView, ClusterView, MachineView};
use skein_model::id::{MachineId, NodeNumber, ProcessGroup};
use skein_model::load::LoadClass;
use skein_model::record::Standing;
use skein_model::region::RegionCode;

use crate::autostop::{IdleAction, idle_action, min_running, node_can_act};

/// How long the requests of a withdrawn Machine may take. After that it returns to service.
pub const MAX_WITHDRAWAL: Duration = Duration::from_secs(120);

/// A Machine that runs and takes requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Running {
    pub id: MachineId,
    pub node: NodeNumber,
    /// How the Machine is stopped when it is idle; `None` when autostop never stops it.
    pub idle_action: Option<IdleAction>,
    /// The minimum number of Machines of this group that keep running.
    pub min_running: u32,
    /// Whether the Machine is at or above its soft limit.
    pub at_soft: bool,
    /// The number of requests in flight that the deciding node knows of; see [`running`].
    pub load: u32,
}

/// The Machines to stop.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stops {
    /// The maximum number of Machines to stop.
    pub count: usize,
    /// The candidates, in this order. If a Machine's node refuses to stop it, the next one is tried.
    pub candidates: Vec<(MachineId, NodeNumber, IdleAction)>,
}

/// Selects the Machines of one app, region and process group that are to stop now, at most `batch`.
///
/// As documented, "excess capacity = num of machines - (num machines over soft limit + 1)". A single Machine stops
/// only at a load of 0. The load is an estimate here; the Machine's own node knows the exact value and checks it in
/// [`check_stop`].
pub fn select_stops(running: &[Running], batch: usize) -> Stops {
    let at_soft_count = running.iter().filter(|machine| machine.at_soft).count();
    let excess = match running {
        [] => 0,
        [only] => usize::from(only.load == 0),
        several => several.len().saturating_sub(at_soft_count + 1),
    };
    let count = excess.min(batch).min(running.len().saturating_sub(minimum(running)));
    if count == 0 {
        return Stops::default();
    }
    let mut candidates: Vec<_> = running
        .iter()
        .filter(|machine| !machine.at_soft)
        .filter_map(|machine| Some((machine.load, machine.id, machine.node, machine.idle_action?)))
        .collect();
    candidates.sort_unstable();
    Stops {
        count,
        candidates: candidates
            .into_iter()
            .map(|(_, id, node, idle_action)| (id, node, idle_action))
            .collect(),
    }
}

fn minimum(running: &[Running]) -> usize {
    running.iter().map(|machine| machine.min_running).max().unwrap_or(0) as usize
}

/// The exact state of a Machine, as its own node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineActivity {
    pub in_flight: u32,
    /// The lowest soft limit of its services.
    pub soft_limit: u32,
    /// Whether it had datagrams within the last autostop interval. The node does not know when their clients have finished.
    pub has_datagrams: bool,
    /// Whether the Machine has been running for at least one autostop interval.
    pub settled: bool,
    /// Whether the Machine has been without requests for at least one autostop interval.
    pub quiet: bool,
}

/// Why a Machine's node refuses to stop it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum StopRefusal {
    #[error("it does not run, or takes no requests")]
    NotRunning,
    /// The Machine's configuration does not allow it to be stopped.
    #[error("not all of its services have auto_stop_machines")]
    NotAllowed,
    #[error("requests are in flight")]
    Busy,
    /// The Machine was started less than an autostop interval ago.
    #[error("it was started a short time ago")]
    StartedRecently,
    /// The Machine is the only one of its group that runs, and it had requests within the last autostop interval.
    #[error("it is the only one and was used a short time ago")]
    UsedRecently,
    #[error("min_machines_running would not be met")]
    BelowMinimum,
}

/// The final decision of the Machine's own node. `running` holds the running Machines of the same app, region and
/// process group, as this node knows them. A Machine with requests in flight has to be withdrawn first.
pub fn check_stop(
    id: MachineId,
    running: &[Running],
    own: MachineActivity,
) -> Result<IdleAction, StopRefusal> {
    let machine = running.iter().find(|machine| machine.id == id).ok_or(StopRefusal::NotRunning)?;
    let idle_action = machine.idle_action.ok_or(StopRefusal::NotAllowed)?;
    // The Machines have about the same load, and the others must be able to take this one's below their soft limits.
    let count = running.len() as u64;
    let others_have_room = u64::from(own.in_flight) * count < u64::from(own.soft_limit) * (count - 1);
    if own.has_datagrams || (own.in_flight > 0 && !others_have_room) {
        return Err(StopRefusal::Busy);
    }
    if !own.settled {
        return Err(StopRefusal::StartedRecently);
    }
    if running.len() == 1 && !own.quiet {
        return Err(StopRefusal::UsedRecently);
    }
    if running.len() <= minimum(running) {
        return Err(StopRefusal::BelowMinimum);
    }
    Ok(idle_action)
}

/// What the node of a withdrawn Machine does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WithdrawalStep {
    /// Requests are in flight.
    Wait,
    Stop,
    /// The Machine is needed again, or its requests take too long.
    Return,
}

/// Decides about a Machine that was withdrawn `elapsed` ago. `running` is as for [`check_stop`], and may still list it.
pub fn withdrawal_step(
    id: MachineId,
    running: &[Running],
    in_flight: u32,
    elapsed: Duration,
) -> WithdrawalStep {
    let mut others = running.iter().filter(|machine| machine.id != id);
    let is_needed = others.clone().count() < minimum(running) || others.all(|machine| machine.at_soft);
    if is_needed || elapsed >= MAX_WITHDRAWAL {
        WithdrawalStep::Return
    } else if in_flight == 0 {
        WithdrawalStep::Stop
    } else {
        WithdrawalStep::Wait
    }
}

/// The Machines of an app in a region that run and take requests, by process group. `load` returns the number
/// of requests in flight that the caller knows of. A Machine that gossip reports as at or above its soft
/// limit has a load of at least 1.
pub fn running(
    app: &AppView,
    region: RegionCode,
    cluster_view: &ClusterView,
    load: impl Fn(MachineId) -> u32,
) -> BTreeMap<ProcessGroup, Vec<Running>> {
    let mut groups: BTreeMap<ProcessGroup, Vec<Running>> = BTreeMap::new();
    for machine in app.machines.values().filter(|machine| machine.region == region) {
        if let Some(running) = running_machine(machine, cluster_view, &load) {
            groups.entry(machine.record.group.clone()).or_default().push(running);
        }
    }
    groups
}

fn running_machine(
    machine: &MachineView,
    cluster_view: &ClusterView,
    load: impl Fn(MachineId) -> u32,
) -> Option<Running> {
    let record = &machine.record;
    let accepts_requests = record.routable() && record.standing == Standing::Normal;
    let config =
        machine.config.as_ref().filter(|_| accepts_requests && node_can_act(machine, cluster_view))?;
    let at_soft = record.load > LoadClass::BelowSoft;
    Some(Running {
        id: record.id,
        node: machine.node,
        idle_action: idle_action(config),
        min_running: min_running(config, machine.region),
        at_soft,
        load: load(record.id).max(u32::from(at_soft)),
    })
}
