//! Decides whether a request causes a Machine to be started, and whether the request waits for the start.
//!
//! Regions are judged one after another, the nearest first. "If all the running Machines are above their
//! `soft_limit` setting, then the proxy starts a stopped or suspended Machine in the nearest region"
//! (`reference/fly-proxy-autostop-autostart` of `superfly/docs`).

use std::collections::BTreeMap;
use std::time::Duration;

use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::id::{MachineId, NodeNumber};
use skein_model::machine::MachineState;
use skein_model::record::Standing;
use skein_model::region::{RegionCode, Regions};
use skein_model::service::PublicPort;
use skein_model::suspicion::Proximity;
use skein_model::wire::RefuseReason;

use crate::autostop::start::start_duration_ms;
use crate::autostop::{node_can_act, starts_on};
use crate::balance::{Candidate, Constraint, PassedOver, Pick, PickReason, Verdict, is_full};

/// The Machines that are to be started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartTarget {
    /// As many Machines of the app in that region as the load needs. The node that decides for the region
    /// selects them.
    Region(RegionCode),
    /// Exactly this Machine, on this node, because the request can use no other.
    Machine(MachineId, NodeNumber),
}

impl std::fmt::Display for StartTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Region(region) => write!(f, "region {region}"),
            Self::Machine(machine, _) => write!(f, "machine {machine}"),
        }
    }
}

/// What a request does about Machines that do not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartDecision {
    /// The request is sent to the picked Machine, or fails if there is none.
    Nothing,
    /// A start is requested, and the request is sent to the picked Machine meanwhile.
    StartAndProceed(StartTarget),
    Wait(StartTarget),
    /// A Machine will be ready soon: it was started or restarted a moment ago, or its node is probably restarting. The
    /// request waits for it.
    WaitUntilReady(StartTarget),
}

/// How long, and for what, a request has waited for a Machine so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WaitHistory {
    /// Whether the request has waited for a start. If so, it also waits for Machines that are still becoming
    /// ready.
    pub waited_for_start: bool,
    /// When the request began to wait, on the clock of [`WakeContext::now_ms`].
    since_ms: Option<u64>,
}

impl WaitHistory {
    pub fn record(&mut self, wake: StartDecision, now_ms: u64) {
        self.waited_for_start |= matches!(wake, StartDecision::Wait(_));
        if matches!(wake, StartDecision::Wait(_) | StartDecision::WaitUntilReady(_)) {
            self.since_ms.get_or_insert(now_ms);
        }
    }

    /// How long the request has waited.
    fn waited(self, now_ms: u64) -> Duration {
        Duration::from_millis(self.since_ms.map_or(0, |since| now_ms.saturating_sub(since)))
    }
}

/// Why a Machine that may be able to serve soon refused a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TemporaryRefusal {
    /// The Machine is not started.
    Stopped,
    /// The Machine is not ready yet, or unhealthy.
    Unready,
    /// The Machine's node is draining, perhaps before a restart.
    Leaving,
}

impl TemporaryRefusal {
    /// Maps the reason of a refusal. Returns `None` when the Machine will not be able to serve soon.
    pub fn of(reason: RefuseReason) -> Option<Self> {
        match reason {
            RefuseReason::Stopped => Some(Self::Stopped),
            RefuseReason::Unhealthy => Some(Self::Unready),
            RefuseReason::Draining => Some(Self::Leaving),
            RefuseReason::Full
            | RefuseReason::Unknown
            | RefuseReason::Cordoned
            | RefuseReason::NoService
            | RefuseReason::Connect(_)
            | RefuseReason::Hops
            | RefuseReason::LinkFull
            | RefuseReason::Unreachable => None,
        }
    }
}

/// A request, and the refusals that it has met so far.
#[derive(Debug, Clone, Copy)]
pub struct WakeRequest<'a> {
    pub port: PublicPort,
    /// What the request asks for, and what it excludes.
    pub constraint: &'a Constraint,
    /// Machines that refused the request and may be able to serve soon. Gossip may not have reported their
    /// state yet.
    pub refusers_available_soon: &'a [(MachineId, TemporaryRefusal)],
    /// Machines that refused the request for any reason. No part of the request reached them.
    pub all_refusers: &'a [MachineId],
    /// How the request has waited so far.
    pub wait_history: WaitHistory,
    /// Whether the Machine in the constraint is only preferred, not required.
    pub has_preferred_machine: bool,
}

/// The data that a decision is based on.
#[derive(Clone, Copy)]
pub struct WakeContext<'a> {
    /// The edge's cluster view.
    pub cluster_view: &'a ClusterView,
    /// The edge's own node.
    pub node: NodeNumber,
    /// The round trips to the nodes.
    pub proximity: &'a dyn Proximity,
    pub regions: &'a Regions,
    /// Milliseconds on this node's monotonic clock, comparable with [`MachineView::seen_ms`].
    pub now_ms: u64,
}

/// How long a running Machine that was ready and no longer is counts as starting up, in milliseconds, after this node
/// received its last record. For slow Machines, this is twice the duration of their last start.
pub const READY_GRACE_MS: u64 = 2_000;
/// How long a Machine that restarts, or that has not been ready since it started, counts as starting up, in
/// milliseconds. This is slightly longer than a node waits for a new process to accept connections.
pub const STARTUP_GRACE_MS: u64 = 35_000;

/// How long a draining node counts as restarting, in milliseconds.
pub const NODE_RESTART_MS: u64 = 35_000;

/// While another Machine can serve a request, the request waits at most this many times the usual duration of
/// a start.
pub const MAX_WAIT_FACTOR: u32 = 2;

/// Whether any of these Machines may be able to serve soon. A cheap check before [`decide_start`].
pub fn any_startable(verdicts: &[Verdict<'_>]) -> bool {
    verdicts.iter().any(|(_, verdict)| match verdict {
        Err(PassedOver::NotStarted(state)) => is_stopped_or_changing(*state) || state.is_restarting(),
        Err(PassedOver::Unhealthy | PassedOver::Unconfigured | PassedOver::Draining) => true,
        Ok(_) | Err(_) => false,
    })
}

/// Whether a Machine in that state is stopped, suspended, or between one of these states and `started`.
fn is_stopped_or_changing(state: MachineState) -> bool {
    use MachineState as S;
    matches!(state, S::Stopped | S::Suspended | S::Stopping | S::Suspending | S::Starting)
}

/// Whether a Machine that was passed over can serve after a start: one that this request causes, or one that is under
/// way.
fn can_serve_after_start(machine: MachineId, passed_over: PassedOver, request: WakeRequest<'_>) -> bool {
    match passed_over {
        PassedOver::NotStarted(state) => {
            is_stopped_or_changing(state) || (state.is_restarting() && request.wait_history.waited_for_start)
        }
        PassedOver::Unhealthy | PassedOver::Unconfigured => request.wait_history.waited_for_start,
        // The process may not listen yet if it was started a moment ago.
        PassedOver::Tried => {
            request.refusers_available_soon.contains(&(machine, TemporaryRefusal::Stopped))
                || (request.wait_history.waited_for_start && request.all_refusers.contains(&machine))
        }
        PassedOver::Cordoned | PassedOver::Draining | PassedOver::NoService | PassedOver::NotAsked => false,
    }
}

/// The Machines of a region, from the point of view of one request.
#[derive(Default)]
struct RegionState<'a> {
    /// The position of the region in the request's order of preference.
    rank: usize,
    /// The shortest round trip to a Machine of the region.
    rtt: Option<Duration>,
    running: Vec<&'a Candidate<'a>>,
    /// Machines that can serve after a start.
    stopped: Vec<&'a MachineView>,
    /// Machines that will be ready soon without a start by this request; see [`will_be_ready`].
    starting_up: Vec<&'a MachineView>,
    /// Machines whose node is probably restarting; see [`will_return`].
    returning: Vec<&'a MachineView>,
    /// Whether the request avoids a running Machine of this region, or has tried one.
    has_unusable: bool,
}

/// Decides whether a request causes a start or waits for one. Without a start, the request would be sent to `pick`.
/// Regions are judged in the order in which the request prefers them, then by distance.
pub fn decide_start(
    verdicts: &[Verdict<'_>],
    pick: Option<&Pick<'_>>,
    request: WakeRequest<'_>,
    context: WakeContext<'_>,
) -> StartDecision {
    let is_usable = |pick: &&Pick<'_>| {
        pick.reason != PickReason::LastResort && !pick.candidate.is_avoided() && !is_full(&pick.candidate)
    };
    let alternative = pick.filter(is_usable);
    let mut region_states: BTreeMap<RegionCode, RegionState<'_>> = BTreeMap::new();
    for (machine, verdict) in verdicts {
        let Some(rank) = rank(machine.region, request.constraint, context.regions) else { continue };
        let state = region_states.entry(machine.region).or_default();
        let rtt = context.proximity.rtt(machine.node);
        state.rank = rank;
        state.rtt = Some(state.rtt.map_or(rtt, |known| known.min(rtt)));
        match verdict {
            Ok(candidate) if candidate.is_avoided() => state.has_unusable = true,
            Ok(candidate) => state.running.push(candidate),
            // A Machine on such a node would be no better than the one that was picked.
            Err(_)
                if pick.is_some()
                    && (context.proximity.suspect(machine.node)
                        || context.proximity.is_leaving(machine.node)) => {}
            Err(why) if alternative.is_none() && will_return(machine, *why, request, context) => {
                state.returning.push(machine);
            }
            Err(why) if can_serve_after_start(machine.record.id, *why, request) => {
                state.stopped.extend(may_start(machine, request, context).then_some(&***machine));
            }
            Err(why) if will_be_ready(machine, *why, request, alternative.is_some(), context.now_ms) => {
                state.starting_up.extend(may_start(machine, request, context).then_some(&***machine));
            }
            Err(PassedOver::Tried) => state.has_unusable = true,
            Err(_) => {}
        }
    }
    // A drained node may never return, so the request waits for it only if it can wait for no other Machine.
    if region_states.values().all(|state| state.stopped.is_empty() && state.starting_up.is_empty()) {
        region_states.values_mut().for_each(|state| state.starting_up.append(&mut state.returning));
    }
    let mut order: Vec<(RegionCode, RegionState<'_>)> = region_states.into_iter().collect();
    order.sort_by_key(|(region, state)| (state.rank, state.rtt, *region));
    for (region, state) in &order {
        let target = || start_target(*region, state, request);
        if state.running.is_empty() {
            let shortest_start = |machines: &[&MachineView]| {
                machines.iter().map(|machine| start_duration_ms(machine.record.start_ms)).min()
            };
            // A start that takes much longer than usual may never succeed, so a running Machine elsewhere is
            // used instead.
            let use_alternative = |start_ms: u32| {
                let start = Duration::from_millis(start_ms.into());
                alternative.is_some_and(|pick| pick.candidate.rtt < start)
                    || (alternative.is_some()
                        && request.wait_history.waited(context.now_ms) > start * MAX_WAIT_FACTOR)
            };
            if let Some(start_ms) = shortest_start(&state.starting_up) {
                // A Machine that is about to be ready comes before any stopped Machine.
                return if use_alternative(start_ms) {
                    StartDecision::Nothing
                } else {
                    StartDecision::WaitUntilReady(target())
                };
            }
            if let Some(start_ms) = shortest_start(&state.stopped) {
                return if use_alternative(start_ms) {
                    StartDecision::StartAndProceed(target())
                } else {
                    StartDecision::Wait(target())
                };
            }
            continue;
        }
        if state.running.iter().any(|candidate| candidate.load < candidate.limits.soft) {
            return StartDecision::Nothing;
        }
        if !state.stopped.is_empty() {
            return StartDecision::StartAndProceed(target());
        }
        if !state.running.iter().all(|candidate| is_full(candidate)) {
            // Soft limits never send a request to another region.
            return StartDecision::Nothing;
        }
    }
    StartDecision::Nothing
}

/// Returns what to start in a region. The node that decides for the region starts no Machine while a running one has
/// room. If the request cannot use the running Machines, the target is therefore a certain Machine. So it is for
/// datagrams, whose load that node does not know, and for a Machine that only has to return from its withdrawal.
fn start_target(region: RegionCode, state: &RegionState<'_>, request: WakeRequest<'_>) -> StartTarget {
    let names_machine = request.constraint.machine.is_some()
        || matches!(request.port, PublicPort::Udp(_))
        || (state.has_unusable && state.running.is_empty());
    let quickest = state.stopped.iter().chain(&state.starting_up).min_by_key(|machine| {
        let suspended = machine.record.state == MachineState::Suspended;
        (!is_withdrawn(machine), !suspended, start_duration_ms(machine.record.start_ms), machine.record.id)
    });
    match quickest {
        Some(machine) if names_machine || is_withdrawn(machine) => {
            StartTarget::Machine(machine.record.id, machine.node)
        }
        Some(_) | None => StartTarget::Region(region),
    }
}

/// The position of the region in the request's order of preference; `None` when the request does not allow
/// the region.
fn rank(region: RegionCode, constraint: &Constraint, regions: &Regions) -> Option<usize> {
    let position = |names: &[String]| names.iter().position(|name| regions.covers(name, region));
    if !constraint.regions.is_empty() {
        return position(&constraint.regions);
    }
    Some(position(&constraint.prefer).unwrap_or(constraint.prefer.len()))
}

/// Whether the Machine will be ready soon without a start by this request. During a restart, the time that
/// the old process takes to end is unknown, so a request waits for that only if no other Machine can serve
/// it.
fn will_be_ready(
    machine: &MachineView,
    passed_over: PassedOver,
    request: WakeRequest<'_>,
    has_alternative: bool,
    now_ms: u64,
) -> bool {
    match passed_over {
        // A new version comes with a new configuration, which this node first has to fetch.
        PassedOver::Unhealthy | PassedOver::Unconfigured => started_recently(machine, now_ms),
        PassedOver::NotStarted(_) => {
            let alone = !has_alternative && !request.has_preferred_machine;
            machine.is_becoming_ready() && alone && started_recently(machine, now_ms)
        }
        // The refusal is newer than gossip, which reported the Machine as healthy a moment ago.
        PassedOver::Tried => {
            request.refusers_available_soon.contains(&(machine.record.id, TemporaryRefusal::Unready))
                && !request.has_preferred_machine
        }
        PassedOver::Cordoned | PassedOver::Draining | PassedOver::NoService | PassedOver::NotAsked => false,
    }
}

/// Whether the Machine's node is probably restarting, so that the Machine will be back soon. A request waits
/// for that only if no other Machine can serve it.
fn will_return(
    machine: &MachineView,
    passed_over: PassedOver,
    request: WakeRequest<'_>,
    context: WakeContext<'_>,
) -> bool {
    // The request can't outlast a restart of its own edge, and the drain before that restart would wait for it.
    if machine.node == context.node {
        return false;
    }
    let node = context.cluster_view.nodes.get(&machine.node);
    let draining_since = node.and_then(|node| node.draining_ms);
    let is_leaving = match passed_over {
        PassedOver::Draining | PassedOver::Unhealthy | PassedOver::Unconfigured => draining_since.is_some(),
        PassedOver::NotStarted(state) => {
            draining_since.is_some() && (is_stopped_or_changing(state) || state.is_restarting())
        }
        // A refusal reports the drain earlier than gossip does.
        PassedOver::Tried => {
            request.refusers_available_soon.contains(&(machine.record.id, TemporaryRefusal::Leaving))
        }
        PassedOver::Cordoned | PassedOver::NoService | PassedOver::NotAsked => false,
    };
    let is_recent =
        draining_since.is_none_or(|since| context.now_ms.saturating_sub(since) <= NODE_RESTART_MS);
    let is_startable = || machine.last_config().is_some_and(|config| starts_on(config, request.port));
    is_leaving && is_recent && !request.has_preferred_machine && !machine.record.cordoned && is_startable()
}

/// Whether the Machine started or restarted so recently that it may still be starting up, rather than be
/// unhealthy.
fn started_recently(machine: &MachineView, now_ms: u64) -> bool {
    // The time at which a Machine became unhealthy after it was healthy is not known. Its last record is the best
    // estimate.
    let (since_ms, grace_ms) = match machine.is_becoming_ready() {
        true => (machine.state_ms, STARTUP_GRACE_MS),
        false => (machine.seen_ms, READY_GRACE_MS),
    };
    let limit_ms = grace_ms.max(u64::from(machine.record.start_ms) * 2);
    now_ms.saturating_sub(since_ms) <= limit_ms
}

/// Whether traffic may start the Machine, and its node can do so now.
fn may_start(machine: &MachineView, request: WakeRequest<'_>, context: WakeContext<'_>) -> bool {
    !machine.record.cordoned
        && node_can_act(machine, context.cluster_view)
        && match machine.last_config() {
            Some(config) if is_withdrawn(machine) => config.service(request.port).is_some(),
            Some(config) => starts_on(config, request.port),
            // The configuration has not arrived yet. Assume that traffic may start the Machine.
            None => machine.record.state == MachineState::Started || machine.record.state.is_restarting(),
        }
}

fn is_withdrawn(machine: &MachineView) -> bool {
    machine.record.standing == Standing::Withdrawn
}
