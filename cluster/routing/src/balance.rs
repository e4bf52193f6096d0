//! Load balancing: chooses the Machine that gets the next request.
//!
//! First, the request itself can name a Machine or regions. Among the Machines that remain, [`pick`] prefers,
//! in this order:
//!
//! 1. live nodes to dead ones, then responsive nodes to suspect ones, then Machines that are not ejected to
//!    ejected ones ([`outlier`](crate::outlier)), then those that are not on probation ([`health`](crate::health)), then
//!    nodes that are not about to restart, then fresh data to data older than [`MAX_FRESH_AGE`];
//! 2. the nearest region that has a Machine below its hard limit;
//! 3. inside that region, Machines without overdue responses, then Machines below their soft limit;
//! 4. among Machines below their soft limit, the shortest round trip, where differences of up to [`EQUAL_RTT`] do not count;
//! 5. the lowest ratio of requests in flight to the soft limit. Ties are broken at random.
//!
//! Soft limits shift load inside a region only. Traffic leaves a region when each of its Machines is at its hard limit,
//! cannot take requests, or is worse by the first rule than a Machine elsewhere.
//!
//! The edge only estimates the load. When every Machine seems to be at its hard limit, [`pick`] still returns
//! the least loaded one: the worker knows the exact load and can refuse the request, which costs one round
//! trip.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::age::MAX_FRESH_AGE;
use skein_model::cluster_view::{AppView, ClusterView, MachineView};
use skein_model::id::{MachineId, NodeNumber};
use skein_model::load::{Limits, LoadClass};
use skein_model::machine::MachineState;
use skein_model::random::Random;
use skein_model::record::Standing;
use skein_model::region::{RegionCode, Regions};
use skein_model::service::PublicPort;
use skein_model::suspicion::Proximity;
use smallvec::SmallVec;

use crate::estimate::Estimates;
use crate::retry::Repetition;

/// A link with a round trip of this length is slow. Those between continents are shorter.
pub const SLOW_ROUND_TRIP: Duration = Duration::from_millis(400);

/// Round trips that differ by at most this much count as equal inside a region.
pub const EQUAL_RTT: Duration = Duration::from_millis(5);

/// A Machine that can take the request.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    pub machine: &'a Arc<MachineView>,
    /// The index of the service in the Machine's configuration.
    pub service: usize,
    pub limits: Limits,
    /// The estimated number of requests in flight at the Machine.
    pub load: u32,
    /// The measured round trip to the Machine's node.
    pub rtt: Duration,
    /// Whether the Machine's node is suspect: it does not respond, but gossip has not declared it dead.
    pub suspect: bool,
    /// Whether gossip counts the Machine's node as alive.
    pub alive: bool,
    /// Whether the Machine's node is about to restart.
    pub is_leaving: bool,
    /// Whether this edge has ejected the Machine, because connections to it fail or it does not respond.
    pub is_ejected: bool,
    /// Whether responses of the Machine are overdue. Too few of its responses were measured to eject it for
    /// that.
    pub silent: bool,
    /// The time since the Machine's node last confirmed its data.
    pub age: Duration,
}

impl Candidate<'_> {
    /// Whether a request would probably fail here, so that it is worth the start of another Machine.
    pub(crate) fn is_avoided(&self) -> bool {
        Tier { is_old: false, ..tier(self) } != Tier::BEST
    }
}

/// Why a Machine cannot take the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PassedOver {
    NotStarted(MachineState),
    /// The Machine's health checks fail.
    Unhealthy,
    Cordoned,
    Draining,
    /// This node has not received the Machine's configuration yet.
    Unconfigured,
    /// The Machine has no service on that port.
    NoService,
    /// The request asks for another Machine.
    NotAsked,
    /// The Machine refused or failed this request before, or asked to replay it elsewhere.
    Tried,
}

impl PassedOver {
    /// The reason as text, for `explain` and traces.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotStarted(state) => state.as_str(),
            Self::Unhealthy => "unhealthy",
            Self::Cordoned => "cordoned",
            Self::Draining => "draining",
            Self::Unconfigured => "unconfigured",
            Self::NoService => "no service on the port",
            Self::NotAsked => "another Machine was requested",
            Self::Tried => "tried",
        }
    }
}

/// What the request asks for, and what it excludes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Constraint {
    /// Only this Machine.
    pub machine: Option<MachineId>,
    /// Only the regions that these names (codes or aliases) cover, in order of preference. A later one is used if its
    /// Machines are more reliable, or if only they have room. Empty: any region.
    pub regions: Vec<String>,
    /// Preferred regions (codes or aliases), in this order. The request goes to the first one with a responsive Machine
    /// that has room. If there is none, the nearest region with room is used.
    pub prefer: Vec<String>,
    /// Machines that must not get the request.
    pub exclude: Vec<MachineId>,
    /// Decides how soon the request may test a Machine that seems to hang.
    pub repetition: Repetition,
}

/// A Machine, and whether it can take the request.
pub type Verdict<'a> = (&'a Arc<MachineView>, Result<Candidate<'a>, PassedOver>);

/// The verdicts on all Machines of an app. Up to three are stored inline, without a heap allocation: most
/// apps have few Machines.
pub type Verdicts<'a> = SmallVec<Verdict<'a>, 3>;

/// The candidates that remain while [`pick`] narrows the choice.
type Remaining<'c, 'a> = SmallVec<&'c Candidate<'a>, 8>;

/// Evaluates every Machine of an app for a request on `port`.
pub fn verdicts<'a>(
    app: &'a AppView,
    cluster_view: &ClusterView,
    port: impl Into<PublicPort>,
    constraint: &Constraint,
    proximity: &dyn Proximity,
    estimates: &Estimates,
    now_ms: u64,
) -> Verdicts<'a> {
    let port = port.into();
    let evaluate = |machine: &'a Arc<MachineView>| -> Result<Candidate<'a>, PassedOver> {
        if constraint.machine.is_some_and(|id| id != machine.record.id) {
            return Err(PassedOver::NotAsked);
        }
        if constraint.exclude.contains(&machine.record.id) {
            return Err(PassedOver::Tried);
        }
        if machine.record.state != MachineState::Started {
            return Err(PassedOver::NotStarted(machine.record.state));
        }
        if machine.record.cordoned {
            return Err(PassedOver::Cordoned);
        }
        if !machine.record.healthy {
            return Err(PassedOver::Unhealthy);
        }
        let node = cluster_view.nodes.get(&machine.node);
        if node.is_some_and(|node| node.record.draining) {
            return Err(PassedOver::Draining);
        }
        let config = machine.config.as_ref().ok_or(PassedOver::Unconfigured)?;
        let (service, settings, _) = config.service(port).ok_or(PassedOver::NoService)?;
        let limits = settings.limits();
        let record = &machine.record;
        let estimate = estimates.get(record.id);
        let recent = estimate.filter(|estimate| estimate.has_recent_worker_count(now_ms));
        let load = match (recent, estimate) {
            (Some(estimate), _) => estimate.load(now_ms),
            // Without a recent count from the worker, the load class from gossip is all that is known of the
            // requests of other edges.
            (None, Some(estimate)) => estimate.own_requests().max(min_load(record.load, limits)),
            (None, None) => min_load(record.load, limits),
        };
        Ok(Candidate {
            machine,
            service,
            limits,
            load,
            rtt: proximity.rtt(machine.node),
            suspect: proximity.suspect(machine.node),
            alive: node.is_some_and(|node| node.alive),
            is_leaving: proximity.is_leaving(machine.node),
            is_ejected: estimate.is_some_and(|estimate| {
                estimate.is_ejected(machine.health_ms, now_ms, constraint.repetition)
            }),
            silent: estimate
                .is_some_and(|estimate| estimate.is_silent(machine.health_ms, now_ms, constraint.repetition)),
            age: node.map_or(Duration::MAX, |node| node.confirmed.age(now_ms)),
        })
    };
    app.machines.values().map(|machine| (machine, evaluate(machine))).collect()
}

/// The lowest load that a Machine in that class can have.
fn min_load(class: LoadClass, limits: Limits) -> u32 {
    match class {
        LoadClass::BelowSoft => 0,
        LoadClass::SoftToHard => limits.soft,
        LoadClass::AtHard => limits.hard.unwrap_or(limits.soft),
    }
}

/// Why a Machine was picked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PickReason {
    /// The Machine is the only candidate, or the request asked for it.
    Only,
    PreferredRegion,
    /// The Machine is the least loaded one in the nearest region with room.
    Nearest,
    /// All Machines of the chosen region are at or above their soft limit.
    AboveSoft,
    /// Every Machine seems to be at its hard limit. The worker decides whether it takes the request.
    SeemsFull,
    /// No better Machine can take the request: this one is ejected or on probation, its node is suspect, dead or about to
    /// restart, or its data is old.
    LastResort,
}

impl PickReason {
    /// The reason as text, for `explain` and traces.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Only => "only",
            Self::PreferredRegion => "preferred region",
            Self::Nearest => "nearest",
            Self::AboveSoft => "above soft",
            Self::SeemsFull => "seems full",
            Self::LastResort => "last resort",
        }
    }
}

/// The result of [`pick`].
#[derive(Debug, Clone, Copy)]
pub struct Pick<'a> {
    /// The Machine that gets the request.
    pub candidate: Candidate<'a>,
    /// Why this Machine was picked.
    pub reason: PickReason,
}

impl Pick<'_> {
    /// Whether the Machine is at its hard limit, as far as the edge knows.
    pub fn seems_full(&self) -> bool {
        is_full(&self.candidate)
    }
}

/// Picks one of `candidates`. Returns `None` when none of them is in a region that the request allows.
pub fn pick<'a>(
    candidates: &[Candidate<'a>],
    constraint: &Constraint,
    regions: &Regions,
    rng: &mut impl Random,
) -> Option<Pick<'a>> {
    let in_region = |name: &String| -> Remaining<'_, 'a> {
        candidates.iter().filter(|c| regions.covers(name, c.machine.region)).collect()
    };
    if constraint.machine.is_some() || candidates.len() == 1 {
        let allowed = |c: &&Candidate<'a>| {
            constraint.regions.is_empty()
                || constraint.regions.iter().any(|name| regions.covers(name, c.machine.region))
        };
        let candidate = *candidates.iter().find(allowed)?;
        return Some(Pick { candidate, reason: PickReason::Only });
    }
    if !constraint.regions.is_empty() {
        // Among equally good regions, `min_by_key` returns the first.
        let listed = constraint.regions.iter().map(in_region).filter(|found| !found.is_empty());
        let best = listed.min_by_key(|found| found.iter().map(|c| (tier(c), is_full(c))).min())?;
        return pick_among(best, rng);
    }
    let has_room = |name: &&String| {
        let is_usable = |c: &Candidate<'_>| tier(c) == Tier::BEST && !is_full(c);
        candidates.iter().any(|c| regions.covers(name, c.machine.region) && is_usable(c))
    };
    if let Some(preferred) = constraint.prefer.iter().find(has_room)
        && let Some(pick) = pick_among(in_region(preferred), rng)
    {
        return Some(Pick { reason: PickReason::PreferredRegion, ..pick });
    }
    pick_among(candidates.iter().collect(), rng)
}

/// How unreliable a Machine and its data are. The smallest value is the best, and an earlier field outweighs all later
/// ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tier {
    pub(crate) is_dead: bool,
    pub(crate) is_suspect: bool,
    pub(crate) is_ejected: bool,
    pub(crate) is_on_probation: bool,
    pub(crate) is_leaving: bool,
    pub(crate) is_old: bool,
}

impl Tier {
    const BEST: Self = Self {
        is_dead: false,
        is_suspect: false,
        is_ejected: false,
        is_on_probation: false,
        is_leaving: false,
        is_old: false,
    };
}

pub(crate) fn tier(candidate: &Candidate<'_>) -> Tier {
    Tier {
        is_dead: !candidate.alive,
        is_suspect: candidate.suspect,
        is_ejected: candidate.is_ejected,
        is_on_probation: candidate.machine.record.standing == Standing::OnProbation,
        is_leaving: candidate.is_leaving,
        is_old: candidate.age > MAX_FRESH_AGE,
    }
}

/// Whether the Machine seems to be at its hard limit.
pub(crate) fn is_full(candidate: &Candidate<'_>) -> bool {
    candidate.limits.hard.is_some_and(|hard| candidate.load >= hard)
}

/// Compares the load of two Machines relative to their soft limits.
pub(crate) fn by_load(a: &Candidate<'_>, b: &Candidate<'_>) -> Ordering {
    // Compares load ÷ soft limit without fractions: a/b < c/d if and only if a·d < c·b. A soft limit of 0
    // counts as 1.
    let weight = |c: &Candidate<'_>| (u64::from(c.load), u64::from(c.limits.soft.max(1)));
    let (la, sa) = weight(a);
    let (lb, sb) = weight(b);
    (la * sb).cmp(&(lb * sa))
}

/// Picks one of the candidates. The region that the request asks for has already been taken into account.
fn pick_among<'a>(mut remaining: Remaining<'_, 'a>, rng: &mut impl Random) -> Option<Pick<'a>> {
    if let [only] = remaining.as_slice() {
        // A shortcut with the same result as the code below: the region that a replay names often has one
        // Machine.
        let reason = if tier(only) != Tier::BEST {
            PickReason::LastResort
        } else if is_full(only) {
            PickReason::SeemsFull
        } else if only.load < only.limits.soft {
            PickReason::Nearest
        } else {
            PickReason::AboveSoft
        };
        return Some(Pick { candidate: **only, reason });
    }
    let best = remaining.iter().map(|c| tier(c)).min()?;
    remaining.retain(|c| tier(c) == best);
    let (candidate, reason) = nearest(remaining, rng)?;
    let reason = if best == Tier::BEST { reason } else { PickReason::LastResort };
    Some(Pick { candidate: *candidate, reason })
}

/// Picks one of equally reliable candidates: the least loaded one in the nearest region with room.
fn nearest<'c, 'a>(
    mut remaining: Remaining<'c, 'a>,
    rng: &mut impl Random,
) -> Option<(&'c Candidate<'a>, PickReason)> {
    if remaining.iter().all(|c| is_full(c)) {
        return least_loaded(remaining, rng).map(|c| (c, PickReason::SeemsFull));
    }
    remaining.retain(|c| !is_full(c));
    // Keep the region of the nearest Machine that has room.
    let region = remaining.iter().min_by_key(|c| (c.rtt, c.machine.region))?.machine.region;
    remaining.retain(|c| c.machine.region == region);
    if remaining.iter().any(|c| !c.silent) {
        remaining.retain(|c| !c.silent);
    }
    let is_below = |c: &Candidate<'_>| c.load < c.limits.soft;
    let below = remaining.iter().any(|c| is_below(c));
    // Above the soft limits only the load counts. Otherwise the nearest Machine would get all further requests, and
    // the round trips of a busy node easily differ by more than `EQUAL_RTT`.
    if below {
        remaining.retain(|c| is_below(c));
        let shortest = remaining.iter().map(|c| c.rtt).min()?;
        remaining.retain(|c| c.rtt.saturating_sub(shortest) <= EQUAL_RTT);
    }
    let reason = if below { PickReason::Nearest } else { PickReason::AboveSoft };
    least_loaded(remaining, rng).map(|c| (c, reason))
}

fn least_loaded<'c, 'a>(
    mut remaining: Remaining<'c, 'a>,
    rng: &mut impl Random,
) -> Option<&'c Candidate<'a>> {
    let least = *remaining.iter().min_by(|a, b| by_load(a, b))?;
    remaining.retain(|c| by_load(c, least).is_eq());
    remaining.get(rng.below(remaining.len())).copied()
}

/// A [`Proximity`] in which every node is equally near and no node is suspect. For clusters of one node, and
/// for tests.
#[derive(Debug, Clone, Copy, Default)]
pub struct AllNear;

impl Proximity for AllNear {
    fn rtt(&self, _: NodeNumber) -> Duration {
        Duration::ZERO
    }
    fn suspect(&self, _: NodeNumber) -> bool {
        false
    }
}

/// The regions that a comma-separated header value (`fly-prefer-region`) names, in order. Names that are not
/// in the region table are left out.
pub fn named_regions(value: &str, regions: &Regions) -> Vec<String> {
    let any_region: Option<RegionCode> = regions.iter().next().map(|region| region.code);
    let known = |name: &&str| any_region.is_some_and(|region| regions.matches(name, region).is_some());
    value.split(',').map(str::trim).filter(known).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
