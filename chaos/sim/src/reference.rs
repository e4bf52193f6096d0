//! The reference model. The simulated world reports every event to it at once, and the model confirms for
//! each failure that its cause existed at that place and time.

mod auto;
mod budget;
mod history;
mod queue;
mod request;
mod reservations;
mod service;
mod slots;

use std::collections::BTreeMap;

use history::History;
pub use request::Cause;
pub use reservations::SlotState;
use skein_model::{AppId, MachineId, NodeNumber, RegionCode};
use skein_routing::queue::Bounds;

use crate::schedule::{MS, Micros, SECOND};

/// The longest time that a node's knowledge lags while there are no faults. It covers the spread of a change
/// by gossip (about 0.5 s at 25 nodes), a fold, and the replication of a cluster store entry.
pub const LAG: Micros = SECOND;
/// The longest time that a node may lack another node's facts after the link between them is repaired.
const FACTS_DELAY: Micros = 4 * SECOND;
/// The same bound for configurations. A failed fetch of a configuration is retried after 5 s at most.
const CONFIGS_DELAY: Micros = 9 * SECOND;
/// The longest silence before a peer is suspect: 750 ms, the longest round trip and a probe.
const SILENCE: Micros = 1_500 * MS;
/// After this time without faults, every node knows of all running nodes.
const FAULT_FREE: Micros = 10 * SECOND;

/// The true state of a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Status {
    pub exists: bool,
    /// Its process runs, and autostop has not withdrawn it.
    pub started: bool,
    /// Its health checks pass.
    pub healthy: bool,
    /// It is cordoned and gets no new requests.
    pub cordoned: bool,
}

/// The true state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeStatus {
    /// Its process exists.
    pub runs: bool,
    /// Its process runs and is not paused.
    pub answers: bool,
    pub draining: bool,
}

#[derive(Debug)]
struct TrackedMachine {
    app: AppId,
    node: NodeNumber,
    region: RegionCode,
    hard: Option<u32>,
    soft: u32,
    /// Whether autostart may start the Machine.
    starts: bool,
    status: History<Status>,
    full: History<bool>,
    in_flight: u32,
}

/// A time in which an edge has had no response from a Machine.
#[derive(Debug)]
struct Silence {
    since: Micros,
    /// When the edge last sent a request that was no upload.
    last_request: Micros,
}

/// The true state of the cluster, now and in the past.
///
/// An attempt may fail only because of the state of its own Machine, that Machine's node, or the links to
/// that node while the attempt ran ([`Reference::confirm_attempt_failure`]). A request may fail only if its
/// attempts failed and, by what its edge knew, no other Machine could take it
/// ([`Reference::confirm_request_failure`]). An edge decides by the cluster view from the time at which the
/// request arrived. That cluster view lags by up to [`LAG`], or for as long as the edge and the Machine's node
/// cannot hear each other.
#[derive(Debug, Default)]
pub struct Reference {
    machines: BTreeMap<MachineId, TrackedMachine>,
    nodes: BTreeMap<NodeNumber, History<NodeStatus>>,
    /// Whether the link from a sender to a receiver loses or delays packets.
    links: BTreeMap<(NodeNumber, NodeNumber), History<bool>>,
    /// Whether a node's worker reports wrongly that all its Machines are full.
    reports_full: BTreeMap<NodeNumber, History<bool>>,
    apps: BTreeMap<AppId, Micros>,
    /// Whether a Machine's app would pass its check.
    well: BTreeMap<MachineId, History<bool>>,
    /// The requests of each edge to each Machine since its last response.
    silences: BTreeMap<(NodeNumber, MachineId), Silence>,
    /// Whether there is any fault in the cluster.
    broken: History<bool>,
    executed: BTreeMap<(u64, u32), u32>,
    bounds: Bounds,
    /// The time of the last manual change of a Machine or node.
    last_manual_change: Micros,
    /// The recent numbers of requests that all edges held for an app. Requests with a replay instruction
    /// can count for any app and are under `None`.
    held: BTreeMap<Option<AppId>, Vec<(Micros, u32)>>,
    /// The Machines that autostart started recently.
    started: Vec<(MachineId, Micros)>,
    /// The number of times that each attempt was relayed, by request and attempt.
    relayed: BTreeMap<(u64, u32), u32>,
    pub queues: queue::Queues,
    reservations: BTreeMap<MachineId, reservations::Reservations>,
    /// The requests and retries of each edge, for the retry budgets.
    pub budgets: budget::Budgets,
}

impl Reference {
    /// Returns the model of an empty cluster. `bounds` limits the queue of each edge.
    pub fn new(bounds: Bounds) -> Self {
        Self { bounds, ..Self::default() }
    }

    pub fn set_node(&mut self, now: Micros, node: NodeNumber, status: NodeStatus) {
        self.nodes.entry(node).or_default().set(now, status);
    }

    /// Sets whether a link loses or delays packets.
    pub fn set_link(&mut self, now: Micros, from: NodeNumber, to: NodeNumber, faulty: bool) {
        self.links.entry((from, to)).or_default().set(now, faulty);
    }

    /// Sets whether a node's worker reports wrongly that all its Machines are full.
    pub fn set_reports_full(&mut self, now: Micros, node: NodeNumber, is_wrong: bool) {
        self.reports_full.entry(node).or_default().set(now, is_wrong);
    }

    pub fn add_machine(
        &mut self,
        machine: MachineId,
        app: AppId,
        node: NodeNumber,
        region: RegionCode,
        hard: Option<u32>,
    ) {
        let status = History::default();
        let full = History::default();
        self.machines.insert(
            machine,
            TrackedMachine { app, node, region, hard, soft: 1, starts: false, status, full, in_flight: 0 },
        );
    }

    /// Sets a Machine's soft limit and whether autostart may start it.
    pub fn set_limits(&mut self, machine: MachineId, soft: u32, starts: bool) {
        if let Some(tracked) = self.machines.get_mut(&machine) {
            tracked.soft = soft;
            tracked.starts = starts;
        }
    }

    pub fn set_machine(&mut self, now: Micros, machine: MachineId, status: Status) {
        if let Some(tracked) = self.machines.get_mut(&machine) {
            tracked.status.set(now, status);
        }
    }

    pub fn add_app(&mut self, now: Micros, app: AppId) {
        self.apps.entry(app).or_insert(now);
    }

    /// Sets whether there is any fault in the cluster.
    pub fn set_broken(&mut self, now: Micros, broken: bool) {
        self.broken.set(now, broken);
    }

    pub fn app_and_hard_limit(&self, machine: MachineId) -> Option<(AppId, Option<u32>)> {
        self.machines.get(&machine).map(|tracked| (tracked.app, tracked.hard))
    }

    /// Records that a Machine starts to serve a request. Returns its requests in flight.
    pub fn record_request_start(&mut self, now: Micros, machine: MachineId) -> u32 {
        let Some(tracked) = self.machines.get_mut(&machine) else { return 0 };
        tracked.in_flight += 1;
        if tracked.hard.is_some_and(|hard| tracked.in_flight >= hard) {
            tracked.full.set(now, true);
        }
        tracked.in_flight
    }

    pub fn record_request_end(&mut self, now: Micros, machine: MachineId) {
        if let Some(tracked) = self.machines.get_mut(&machine) {
            tracked.in_flight = tracked.in_flight.saturating_sub(1);
            if tracked.full.now() == Some(true) && tracked.hard.is_some_and(|hard| tracked.in_flight < hard) {
                tracked.full.set(now, false);
            }
            let free = tracked.hard.unwrap_or(u32::MAX).saturating_sub(tracked.in_flight + 1);
            self.record_in_flight_change(now, machine, free);
        }
    }

    /// Records that the app receives a request. Returns the number of times that it received the request
    /// after this number of replays.
    pub fn record_execution(&mut self, request: u64, replays: u32) -> u32 {
        let times = self.executed.entry((request, replays)).or_default();
        *times += 1;
        *times
    }

    /// Records that an attempt is relayed. Returns the number of times that it was.
    pub fn record_relay(&mut self, attempt: (u64, u32)) -> u32 {
        let times = self.relayed.entry(attempt).or_default();
        *times += 1;
        *times
    }

    /// Removes the queue and the counts of an edge whose process ended.
    pub fn forget_edge(&mut self, edge: NodeNumber) {
        self.queues.forget_edge(edge);
        self.budgets.forget_edge(edge);
    }

    /// Whether two nodes may have been unable to hear each other recently.
    pub fn may_be_disconnected(&self, a: NodeNumber, b: NodeNumber, now: Micros) -> bool {
        self.were_disconnected(a, b, now.saturating_sub(SILENCE), now)
    }

    /// Whether there have been no faults for so long that every node knows of all others.
    pub fn is_fault_free(&self, now: Micros) -> bool {
        now > FAULT_FREE && !self.broken.ever(now - FAULT_FREE, now, |broken| broken)
    }

    fn node_was(
        &self,
        node: NodeNumber,
        from: Micros,
        to: Micros,
        condition: impl Fn(NodeStatus) -> bool,
    ) -> bool {
        self.nodes.get(&node).is_some_and(|history| history.ever(from, to, condition))
    }

    /// Whether two nodes were unable to hear each other at some time between `from` and `to`, because one
    /// of them did not answer or a link between them was faulty.
    fn were_disconnected(&self, a: NodeNumber, b: NodeNumber, from: Micros, to: Micros) -> bool {
        let away = |node| self.node_was(node, from, to, |status| !status.answers);
        let faulty = |link| self.links.get(&link).is_some_and(|history| history.ever(from, to, |f| f));
        away(a) || away(b) || (a != b && (faulty((a, b)) || faulty((b, a))))
    }

    /// Returns the earliest time from which `viewer`'s knowledge of `subject` at time `at` can date, if the
    /// knowledge is complete `settle` after the two nodes can hear each other again.
    fn known_since(&self, viewer: NodeNumber, subject: NodeNumber, at: Micros, settle: Micros) -> Micros {
        let nodes = [viewer, subject].into_iter().filter_map(|node| self.nodes.get(&node));
        let away = nodes.flat_map(|history| history.spans(|status| !status.answers));
        let links = [(viewer, subject), (subject, viewer)].into_iter().filter(|_| viewer != subject);
        let faulty = links.filter_map(|link| self.links.get(&link)).flat_map(|h| h.spans(|faulty| faulty));
        since(away.chain(faulty).collect(), at, settle)
    }

    /// Returns the earliest time from which a node's cluster store state at time `at` can date.
    fn cluster_store_since(&self, at: Micros) -> Micros {
        since(self.broken.spans(|broken| broken).collect(), at, FACTS_DELAY)
    }
}

/// Returns the earliest time from which the knowledge at time `at` can date, if news was blocked during
/// `spans` and until `settle` after the end of each.
fn since(mut spans: Vec<(Micros, Micros)>, at: Micros, settle: Micros) -> Micros {
    spans.sort_unstable_by_key(|(_, end)| std::cmp::Reverse(*end));
    let mut from = at.saturating_sub(LAG);
    let mut settled = at;
    for (start, end) in spans {
        if start <= at && end.saturating_add(settle) >= settled {
            settled = settled.min(start);
            from = from.min(start.saturating_sub(LAG));
        }
    }
    from
}

#[cfg(test)]
mod tests;
