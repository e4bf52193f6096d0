//! The invariants that only the simulator can check, because they need its knowledge of the true state. Those
//! that can also be observed from outside are in [`skein_model::invariants`].

use std::time::Duration;

pub use skein_model::invariants::{
    Verdict, View, Violation, delivered_to_its_app, executed_at_most_once, views_are_equal, within_hard_limit,
};
use skein_model::invariants::{difference, ensure};
use skein_model::region::Regions;
use skein_model::{AppId, MachineId, NodeNumber, RegionCode};
use skein_routing::queue::MAX_REFUSALS_BY_FULL_MACHINES;

use crate::reference::SlotState;

/// A node never replaces another node's facts with older facts.
pub fn facts_never_go_back(
    viewer: NodeNumber,
    subject: NodeNumber,
    before: (u64, u64),
    after: Option<(u64, u64)>,
) -> Verdict {
    ensure(after.is_some_and(|after| after >= before), "facts never go back", || {
        format!("node {viewer} had {before:?} of node {subject} and then {after:?}")
    })
}

/// A later confirmation of a node's facts never has an earlier time than the previous confirmation. The
/// facts about a node that runs and can be heard are never older than 5 s.
pub fn ages_are_consistent(
    viewer: NodeNumber,
    subject: NodeNumber,
    age: Duration,
    before: Option<Duration>,
    heard_all_along: bool,
) -> Verdict {
    const NAME: &str = "ages never go back";
    // The time of the last confirmation never goes back, so the age cannot grow at one point in time.
    ensure(before.is_none_or(|before| age <= before), NAME, || {
        format!("node {viewer} knew node {subject} confirmed {before:?} ago, and now {age:?} ago")
    })?;
    ensure(!heard_all_along || age <= Duration::from_secs(5), NAME, || {
        format!("node {viewer} hears node {subject} all along, but its facts are {age:?} old")
    })
}

/// The cluster view that is folded incrementally equals a cluster view that is folded from all facts at once.
pub fn folds_are_equal(viewer: NodeNumber, incremental: &View, from_scratch: &View) -> Verdict {
    ensure(incremental == from_scratch, "the incremental fold equals the fold from nothing", || {
        format!("at node {viewer}: {}", difference(incremental, from_scratch))
    })
}

/// An edge's knowledge of a Machine at the time of a routing decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMachine {
    pub machine: MachineId,
    pub region: RegionCode,
    /// Whether the Machine is started, healthy and not cordoned, has a service on the port, and runs on a
    /// node that is not draining.
    pub routable: bool,
    /// Whether the request must not go to this Machine: an earlier attempt was refused or failed there, or
    /// the app asked for another Machine.
    pub excluded: bool,
    pub alive: bool,
    pub suspect: bool,
    /// Whether the edge has ejected the Machine, because it accepts no connections or does not respond.
    pub ejected: bool,
    /// Whether responses from the Machine to this edge are overdue.
    pub silent: bool,
    /// Time since the Machine's node last confirmed its facts.
    pub age: Duration,
    /// The round-trip time to the Machine's node.
    pub rtt: Duration,
    /// The load that the edge estimates.
    pub load: u32,
    pub soft: u32,
    /// The hard limit. `None` means that there is no limit.
    pub hard: Option<u32>,
}

impl KnownMachine {
    fn has_room(&self) -> bool {
        self.hard.is_none_or(|hard| self.load < hard)
    }

    fn tier(&self) -> u8 {
        // From best to worst: current facts, old facts, ejected Machines, suspect nodes, dead nodes.
        let old = self.age > Duration::from_secs(5);
        u8::from(!self.alive) * 8 + u8::from(self.suspect) * 4 + u8::from(self.ejected) * 2 + u8::from(old)
    }

    /// Compares load divided by soft limit, without fractions.
    fn lighter_than(&self, other: &Self) -> bool {
        u64::from(self.load) * u64::from(other.soft.max(1))
            < u64::from(other.load) * u64::from(self.soft.max(1))
    }
}

/// Returns the reason why the edge must prefer `other` to `pick`, or `None` if `pick` is allowed. Load
/// balancing puts suspect and dead nodes last.
fn reason_to_prefer(
    pick: &KnownMachine,
    other: &KnownMachine,
    all: &[&KnownMachine],
) -> Option<&'static str> {
    if other.tier() < pick.tier() {
        return Some("its node answers, the pick's may not");
    }
    if other.tier() > pick.tier() {
        return None;
    }
    if other.has_room() != pick.has_room() {
        return other.has_room().then_some("it has room below its hard limit, the pick has none");
    }
    if !pick.has_room() {
        return other.lighter_than(pick).then_some("all seem full, and it is less loaded");
    }
    if other.region != pick.region {
        let nearest = |region: RegionCode| {
            let inside = all.iter().filter(|c| c.region == region && c.has_room() && c.tier() == pick.tier());
            inside.map(|c| c.rtt).min()
        };
        return (nearest(other.region) < nearest(pick.region)).then_some("its region is nearer and has room");
    }
    if other.silent != pick.silent {
        return (!other.silent).then_some("it owes no answers, the pick does");
    }
    let below = |known: &KnownMachine| known.load < known.soft;
    if below(other) != below(pick) {
        return below(other).then_some("it is below its soft limit, the pick is not");
    }
    if !below(pick) {
        return other.lighter_than(pick).then_some("both are above their soft limit, and it is less loaded");
    }
    // Within a region, round-trip times are compared in steps of 5 ms above the region's lowest.
    let pool = all.iter().filter(|c| {
        c.region == pick.region
            && c.has_room()
            && c.tier() == pick.tier()
            && c.silent == pick.silent
            && below(c)
    });
    let shortest = pool.map(|c| c.rtt).min().unwrap_or_default();
    let near = |known: &KnownMachine| known.rtt.saturating_sub(shortest) <= Duration::from_millis(5);
    match (near(pick), near(other)) {
        (false, true) => Some("it is nearer inside the region"),
        (true, true) => other.lighter_than(pick).then_some("it is as near and less loaded"),
        _ => None,
    }
}

/// The constraints and the result of one routing decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingDecision {
    pub request: u64,
    /// The only Machine that may serve the request, if it names one.
    pub machine: Option<MachineId>,
    /// The regions that the request asks for: codes or aliases in order of preference. Empty means any
    /// region.
    pub regions: Vec<String>,
    /// All Machines of the app that the edge knew.
    pub known: Vec<KnownMachine>,
    /// The chosen Machine.
    pub pick: Option<MachineId>,
    /// The number of full Machines that the request has tried since it last waited or was replayed, or since
    /// it arrived.
    pub full: u32,
    /// Whether the request goes to the chosen Machine now. Otherwise it waits in the queue.
    pub should_send: bool,
}

/// Requests at one edge that can use the same Machines are tried in the order of their arrival. A later
/// request may pass an earlier one only while the earlier one is itself being tried.
pub fn tried_in_arrival_order(edge: NodeNumber, request: u64, ahead: Option<u64>) -> Verdict {
    ensure(ahead.is_none(), "first come, first served at one edge", || {
        format!("request {request} at {edge} was let try before {ahead:?}, which waits for the same")
    })
}

/// A free slot that is reserved for one edge is not taken by another edge.
pub fn reserved_slots_are_kept(machine: MachineId, edge: NodeNumber, taken: SlotState) -> Verdict {
    let SlotState { free, others, .. } = taken;
    ensure(free.is_none_or(|free| free > others), "a free slot goes to the edge whose turn it is", || {
        format!("{edge} took one of {free:?} free slots of {machine}, of which {others} were kept for others")
    })
}

/// A Machine refuses an edge as full only if all free slots are reserved for other edges.
pub fn refused_only_when_full(machine: MachineId, edge: NodeNumber, (free, kept): (u32, u32)) -> Verdict {
    ensure(free <= kept, "a worker refuses nothing that it has room for", || {
        format!("{machine} refused {edge} with {free} slots free, {kept} kept for others")
    })
}

/// While an edge waits for a slot and keeps asking, each other edge is served a bounded number of times.
pub fn no_edge_starves(machine: MachineId, taken: SlotState, most: u32) -> Verdict {
    let (served, edge) = taken.starved.unwrap_or((0, NodeNumber(0)));
    ensure(served <= most, "no edge that waits is starved", || {
        format!("{served} others were served at {machine} while {edge} waited, of {} edges", taken.edges)
    })
}

/// Retries for an app at one edge are limited to a fifth of its requests, or to ten if that is more.
pub fn retried_within_budget(edge: NodeNumber, app: AppId, (retries, most): (u32, u32)) -> Verdict {
    ensure(retries <= most, "retries stay within their budget", || {
        format!("{edge} made {retries} retries for {app} where {most} are allowed")
    })
}

/// At any time, one node makes the autostop decisions for an app in a region.
pub fn single_decider(
    app: AppId,
    region: RegionCode,
    node: NodeNumber,
    other: Option<NodeNumber>,
) -> Verdict {
    ensure(other.is_none(), "one node decides for an app in a region", || {
        format!("{node} and {other:?} decide for {app} in {region}")
    })
}

/// Autostop leaves `min_machines_running` Machines running.
pub fn minimum_keeps_running(machine: MachineId, left: u32, least: u32) -> Verdict {
    ensure(left >= least, "min_machines_running stay up", || {
        format!("{machine} comes to rest, {left} are left of at least {least}")
    })
}

/// Autostop does not stop or suspend a Machine that has requests in flight.
pub fn only_idle_machines_stop(machine: MachineId, in_flight: u32) -> Verdict {
    ensure(in_flight == 0, "only idle Machines come to rest", || {
        format!("{machine} comes to rest with {in_flight} in flight")
    })
}

/// Autostop keeps a Machine out of service only while another one serves its region.
pub fn withdrawn_only_while_spare(machine: MachineId, may_be_spare: bool) -> Verdict {
    ensure(may_be_spare, "a withdrawn Machine returns when it is needed", || {
        format!("{machine} stays withdrawn, and no other Machine serves its region")
    })
}

/// A Machine is back in service a second after its app has recovered.
pub fn refused_only_while_unwell(machine: MachineId, may_be_unhealthy: bool) -> Verdict {
    ensure(may_be_unhealthy, "an app is refused for no longer than it is unwell", || {
        format!("{machine} counts as unhealthy, and has been well for more than a second")
    })
}

/// An edge avoids a Machine for its silence only after a request has tested it.
pub fn avoided_only_after_a_test(machine: MachineId, has_unanswered_test: bool) -> Verdict {
    ensure(has_unanswered_test, "long polls and uploads are no stall", || {
        format!("{machine} is avoided untested")
    })
}

/// Autostart starts a Machine only if the running Machines cannot take the load. `needed` is the capacity
/// of the running Machines and the load.
pub fn started_for_load(machine: MachineId, needed: Option<(u32, u32)>) -> Verdict {
    let holds = needed.is_none_or(|(room, load)| room < load);
    ensure(holds, "a start has a load that needs it", || {
        format!("{machine} is started with room, load {needed:?}")
    })
}

/// Each attempt of a request is relayed at most once.
pub fn relayed_once(request: u64, times: u32) -> Verdict {
    ensure(times <= 1, "a request is relayed at most once", || format!("request {request}: {times} times"))
}

/// A request is relayed through another node only while the edge's direct link to the worker is in trouble.
pub fn relayed_around_trouble(edge: NodeNumber, to: NodeNumber, troubled: bool) -> Verdict {
    ensure(troubled, "a request is not relayed while its link is whole", || {
        format!("{edge} went around its link to {to}, which was whole")
    })
}

/// The first request in a queue gets a free slot in time.
pub fn served_when_free(edge: NodeNumber, request: u64, left: Result<(), String>) -> Verdict {
    left.map_err(|why| Violation {
        invariant: "no slot stays free while a request waits for it",
        seen: format!("request {request} at {edge}: {why}"),
    })
}

/// A routing decision follows the rules of load balancing, given what the edge knew.
pub fn decision_follows_rules(decision: &RoutingDecision, regions: &Regions) -> Verdict {
    const NAME: &str = "a decision follows the rules of balancing";
    let can_serve = |known: &&KnownMachine| {
        known.routable && !known.excluded && decision.machine.is_none_or(|machine| machine == known.machine)
    };
    let mut candidates: Vec<&KnownMachine> = decision.known.iter().filter(can_serve).collect();
    if !decision.regions.is_empty() {
        let within = |name: &String| -> Vec<&KnownMachine> {
            candidates
                .iter()
                .filter(|known| regions.matches(name, known.region) == Some(true))
                .copied()
                .collect()
        };
        let listed = decision.regions.iter().map(within).filter(|inside| !inside.is_empty());
        candidates = listed
            .min_by_key(|inside| inside.iter().map(|known| (known.tier(), !known.has_room())).min())
            .unwrap_or_default();
    }
    let Some(machine) = decision.pick else {
        return ensure(candidates.is_empty(), NAME, || {
            format!("request {}: nothing was picked of {candidates:?}", decision.request)
        });
    };
    let Some(pick) = candidates.iter().find(|known| known.machine == machine) else {
        return ensure(false, NAME, || format!("request {}: {machine} could not take it", decision.request));
    };
    ensure(
        !decision.should_send || decision.full < MAX_REFUSALS_BY_FULL_MACHINES || pick.has_room(),
        "stale views cost at most two hops",
        || format!("request {} goes to {pick:?} after {} full ones", decision.request, decision.full),
    )?;
    for other in candidates.iter().filter(|other| other.machine != machine) {
        if let Some(why) = reason_to_prefer(pick, other, &candidates) {
            return ensure(false, NAME, || {
                format!("request {}: {pick:?} was picked instead of {other:?}: {why}", decision.request)
            });
        }
    }
    Ok(())
}

/// Each failure of a request or of an attempt has a cause that the reference model confirms.
///
/// # Errors
/// [`Violation`] when the reference model finds no cause.
pub fn failure_has_cause(request: u64, with: &str, confirmed: Result<&str, String>) -> Verdict {
    confirmed.map(drop).map_err(|why| Violation {
        invariant: "a request fails only with a code whose cause is there",
        seen: format!("request {request} ended with {with}: {why}"),
    })
}

#[cfg(test)]
mod tests;
