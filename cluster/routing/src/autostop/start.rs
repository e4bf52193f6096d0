//! Decides which stopped Machines are started: as many as the demand of all edges needs.
//!
//! [`Starter`] is the state of the node that decides for an app in a region. It stores the demand that each
//! edge reported, which is valid for [`DEMAND_TTL`], and the starts under way, which count as capacity. The
//! number of starts therefore depends on the number of waiting requests, not on how often or by how many
//! edges the demand is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::id::{AppId, MachineId, NodeNumber};
use skein_model::load::LoadClass;
use skein_model::machine::MachineState;
use skein_model::region::RegionCode;

use crate::autostop::{node_can_act, starts_on};

/// How long the demand that an edge reported is valid. The edge repeats the report while requests wait.
pub const DEMAND_TTL: Duration = Duration::from_secs(2);
/// How long a start can be under way and count as capacity.
pub const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a Machine is not started again after its start failed.
pub const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The assumed duration of a start that was never measured, in milliseconds.
pub const UNKNOWN_START_MS: u32 = 1_000;
/// The maximum number of stored reports: one for each edge and port. When the limit is reached, further ones are
/// dropped until old ones expire.
const MAX_REPORTS: usize = 100_000;

/// The demand for an app in a region, on one public port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Demand {
    /// Requests that wait for a start. An edge reports at least 1 if it has no requests in flight.
    pub waiting: u32,
    /// Requests in flight at the app's Machines in the region, on all ports.
    pub in_flight: u32,
}

/// A running Machine that takes requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningMachine {
    pub soft: u32,
    /// Whether the Machine's node reports that the Machine is at or above its soft limit.
    pub at_soft: bool,
}

/// A stopped or suspended Machine that can be started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoppedMachine {
    pub id: MachineId,
    pub node: NodeNumber,
    pub soft: u32,
    /// Whether the Machine is suspended. Resuming it is faster than a start.
    pub suspended: bool,
    /// How long the Machine's last start took, in milliseconds; 0 is unknown.
    pub start_ms: u32,
}

/// Selects the Machines of `stopped` that are to be started now. `starting` holds the soft limits of the
/// Machines that are already being started.
///
/// The number of starts is what the load needs beyond the capacity of the running and starting Machines, where the
/// capacity of a Machine is its soft limit. The load is the sum that edges report. The load that Machines report is not
/// added, because requests that waited at an edge and were then sent to a Machine would count twice. One exception:
/// when all running Machines report that they are at their soft limit and no start is under way, at least one Machine
/// is started.
pub fn select_starts(
    demand: Demand,
    running: &[RunningMachine],
    starting: &[u32],
    stopped: &[StoppedMachine],
) -> Vec<StoppedMachine> {
    if demand == Demand::default() {
        return Vec::new();
    }
    let load = u64::from(demand.waiting) + u64::from(demand.in_flight);
    let soft_limits = running.iter().map(|machine| machine.soft).chain(starting.iter().copied());
    let mut capacity_sum: u64 = soft_limits.map(capacity).sum();
    let all_at_soft = starting.is_empty() && running.iter().all(|machine| machine.at_soft);
    let mut order: Vec<StoppedMachine> = stopped.to_vec();
    order.sort_by_key(|machine| (!machine.suspended, start_duration_ms(machine.start_ms), machine.id));
    let mut selected = Vec::new();
    for machine in order {
        if capacity_sum >= load && !(all_at_soft && selected.is_empty()) {
            break;
        }
        capacity_sum += capacity(machine.soft);
        selected.push(machine);
    }
    selected
}

/// A soft limit of 0 counts as 1. Otherwise no number of Machines would be enough.
fn capacity(soft: u32) -> u64 {
    u64::from(soft.max(1))
}

/// The measured duration of a start, or [`UNKNOWN_START_MS`] if it was never measured, in milliseconds.
pub fn start_duration_ms(start_ms: u32) -> u32 {
    if start_ms == 0 { UNKNOWN_START_MS } else { start_ms }
}

/// An app's public port in a region.
pub type RegionalPort = (AppId, u16, RegionCode);

/// A start that is under way or that failed.
#[derive(Debug, Clone, Copy)]
struct StartAttempt {
    app: AppId,
    /// When the start was requested.
    at: Instant,
    /// When the Machine entered the state in which the start began. If the Machine is stopped later and this time has
    /// changed, the start has failed.
    changed_ms: u64,
    /// Set when the start failed: the Machine is not started again before this time.
    retry_at: Option<Instant>,
}

/// The state of a node that decides on starts.
#[derive(Debug, Default)]
pub struct Starter {
    reports: BTreeMap<RegionalPort, BTreeMap<NodeNumber, (Demand, Instant)>>,
    report_count: usize,
    attempts: BTreeMap<MachineId, StartAttempt>,
}

impl Starter {
    /// Stores the demand that an edge reports. It replaces the edge's previous report.
    pub fn report_demand(
        &mut self,
        now: Instant,
        edge: NodeNumber,
        regional_port: RegionalPort,
        demand: Demand,
    ) {
        if self.report_count >= MAX_REPORTS {
            self.remove_expired(now);
        }
        let is_update = self.reports.get(&regional_port).is_some_and(|edges| edges.contains_key(&edge));
        if !is_update && self.report_count >= MAX_REPORTS {
            return;
        }
        self.report_count += usize::from(!is_update);
        self.reports.entry(regional_port).or_default().insert(edge, (demand, now));
    }

    /// The sum of all valid reports for a port.
    pub fn demand(&self, now: Instant, regional_port: RegionalPort) -> Demand {
        let reports = self.reports.get(&regional_port).into_iter().flat_map(BTreeMap::values);
        let valid = reports.filter(|(_, at)| now.saturating_duration_since(*at) <= DEMAND_TTL);
        valid.fold(Demand::default(), |sum, (demand, _)| Demand {
            waiting: sum.waiting.saturating_add(demand.waiting),
            in_flight: sum.in_flight.saturating_add(demand.in_flight),
        })
    }

    /// Selects the Machines that are to be started for a port now, and records their starts as under way.
    pub fn take_due_starts(
        &mut self,
        now: Instant,
        regional_port: RegionalPort,
        cluster_view: &ClusterView,
    ) -> Vec<StoppedMachine> {
        let (app, port, region) = regional_port;
        let demand = self.demand(now, regional_port);
        let Some(app) = cluster_view.apps.get(&app) else { return Vec::new() };
        self.update_attempts(now, app.machines.values());
        let mut running = Vec::new();
        let mut starting = Vec::new();
        let mut stopped = Vec::new();
        for machine in app.machines.values().filter(|machine| machine.region == region) {
            match self.status(machine, port, cluster_view) {
                Some(MachineStatus::Running(machine)) => running.push(machine),
                Some(MachineStatus::Starting(soft)) => starting.push(soft),
                Some(MachineStatus::Available(machine)) => stopped.push(machine),
                None => {}
            }
        }
        let selected = select_starts(demand, &running, &starting, &stopped);
        for machine in &selected {
            let view = app.machines.get(&(machine.id, machine.node));
            let changed_ms = view.map_or(0, |view| view.record.changed_ms);
            self.attempts.insert(
                machine.id,
                StartAttempt { app: regional_port.0, at: now, changed_ms, retry_at: None },
            );
        }
        selected
    }

    /// Records that a start was refused or that the Machine's node did not answer. The next call of
    /// [`Self::take_due_starts`] selects another Machine instead.
    pub fn record_failure(&mut self, now: Instant, machine: MachineId) {
        if let Some(attempt) = self.attempts.get_mut(&machine) {
            attempt.retry_at = Some(now + RETRY_DELAY);
        }
    }

    /// How the Machine counts for that port: running, starting or available. `None` when the Machine does not
    /// count.
    fn status(&self, machine: &MachineView, port: u16, cluster_view: &ClusterView) -> Option<MachineStatus> {
        let record = &machine.record;
        let config =
            machine.config.as_ref().filter(|_| !record.cordoned && node_can_act(machine, cluster_view))?;
        let (_, service, _) = config.tcp_service(port)?;
        let soft = service.limits().soft;
        let attempt = self.attempts.get(&record.id);
        #[expect(clippy::wildcard_enum_match_arm, reason = "a Machine in any other state cannot serve soon")]
        match record.state {
            MachineState::Started if record.healthy => {
                let at_soft = record.load > LoadClass::BelowSoft;
                Some(MachineStatus::Running(RunningMachine { soft, at_soft }))
            }
            MachineState::Started if attempt.is_some() => Some(MachineStatus::Starting(soft)),
            MachineState::Starting => Some(MachineStatus::Starting(soft)),
            MachineState::Stopped | MachineState::Suspended => match attempt {
                Some(StartAttempt { retry_at: Some(_), .. }) => None,
                Some(_) => Some(MachineStatus::Starting(soft)),
                None if starts_on(config, port) => Some(MachineStatus::Available(StoppedMachine {
                    id: record.id,
                    node: machine.node,
                    soft,
                    suspended: record.state == MachineState::Suspended,
                    start_ms: record.start_ms,
                })),
                None => None,
            },
            _ => None,
        }
    }

    /// Whether any start is recorded, under way or failed, so that [`Self::update`] has to be called.
    pub fn has_attempts(&self) -> bool {
        !self.attempts.is_empty()
    }

    /// Updates the recorded starts from the Machines' states. Call this whenever Machines may have changed.
    /// Otherwise a Machine that became ready and stopped later would count as one whose start failed.
    pub fn update(&mut self, now: Instant, cluster_view: &ClusterView) {
        let apps: BTreeSet<AppId> = self.attempts.values().map(|attempt| attempt.app).collect();
        let apps = apps.iter().filter_map(|app| cluster_view.apps.get(app));
        self.update_attempts(now, apps.flat_map(|app| app.machines.values()));
    }

    fn update_attempts<'s>(&mut self, now: Instant, machines: impl Iterator<Item = &'s Arc<MachineView>>) {
        for machine in machines {
            let record = &machine.record;
            let Some(attempt) = self.attempts.get_mut(&record.id) else { continue };
            let is_stopped = matches!(record.state, MachineState::Stopped | MachineState::Suspended);
            if attempt.retry_at.is_none() && is_stopped && record.changed_ms != attempt.changed_ms {
                // The Machine stopped again, and this node never saw it ready.
                attempt.retry_at = Some(now + RETRY_DELAY);
            }
            let has_ended = match attempt.retry_at {
                Some(retry_at) => now >= retry_at,
                None => now.saturating_duration_since(attempt.at) >= START_TIMEOUT,
            };
            if has_ended || record.routable() {
                self.attempts.remove(&record.id);
            }
        }
    }

    /// Drops expired reports and starts. Call this periodically.
    pub fn remove_expired(&mut self, now: Instant) {
        self.reports.retain(|_, edges| {
            edges.retain(|_, (_, at)| now.saturating_duration_since(*at) <= DEMAND_TTL);
            !edges.is_empty()
        });
        self.report_count = self.reports.values().map(BTreeMap::len).sum();
        self.attempts
            .retain(|_, attempt| now.saturating_duration_since(attempt.at) < START_TIMEOUT + RETRY_DELAY);
    }
}

enum MachineStatus {
    Running(RunningMachine),
    /// Holds the Machine's soft limit.
    Starting(u32),
    Available(StoppedMachine),
}
