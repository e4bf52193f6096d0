//! Judges the edges of a cluster from gossip, and holds back those that keep failing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;

use crate::cluster_view::NodeFacts;
use crate::edges::{Edge, EdgeReport, Edges, KnownEdge, NameServer, Unready};
use crate::facts::{Facts, OPERATIONS_LEVEL, is_placeholder};
use crate::id::NodeNumber;

/// A node whose heartbeat is older than this is silent. Gossip has one every 500 ms, and allows for the
/// longer gaps of a large cluster in the age.
const SILENCE: Duration = Duration::from_millis(3_500);
/// A silent node is dead only if another one was heard this much later.
const WITNESS_MARGIN: Duration = Duration::from_secs(2);
/// How long an edge has to stay ready after its second failure. Each further failure doubles it.
const FIRST_HOLD_MS: u64 = 5_000;
/// The longest such time. An edge that has been ready for this long has no failures any more.
const MAX_HOLD_MS: u64 = 60_000;

#[derive(Debug, Default)]
struct History {
    failures: u32,
    ready_since_ms: Option<u64>,
}

impl History {
    /// Records the state of an edge, and returns how it is treated.
    fn damp(&mut self, unready: Option<Unready>, now_ms: u64) -> Option<Unready> {
        match unready {
            Some(Unready::Unheard) => unready,
            Some(_) => {
                self.failures += u32::from(self.ready_since_ms.take().is_some());
                unready
            }
            None => {
                let ready_ms = now_ms.saturating_sub(*self.ready_since_ms.get_or_insert(now_ms));
                if ready_ms >= MAX_HOLD_MS {
                    self.failures = 0;
                }
                let hold_ms = self.failures.checked_sub(2).map_or(0, |more| FIRST_HOLD_MS << more.min(4));
                (ready_ms < hold_ms).then_some(Unready::Flapping)
            }
        }
    }
}

/// Whether a node that was last heard `age` ago is dead. `freshest` is the least age of the other nodes.
fn silence(age: Duration, freshest: Duration) -> Option<Unready> {
    let has_witness = freshest.saturating_add(WITNESS_MARGIN) < age;
    (age > SILENCE).then_some(if has_witness { Unready::Dead } else { Unready::Unheard })
}

/// What one node remembers of all edges.
#[derive(Debug, Default)]
pub struct EdgeTracker {
    histories: BTreeMap<NodeNumber, History>,
    steady_for: Duration,
}

impl EdgeTracker {
    /// How long the last result holds at least, unless gossip, the cluster store or the own report changes.
    pub fn steady_for(&self) -> Duration {
        self.steady_for
    }

    /// Judges the edges as of now. It reads gossip and the cluster store themselves, so a stale cluster view does not
    /// affect it.
    pub fn observe(
        &mut self,
        (own, own_report): (NodeNumber, EdgeReport),
        facts: &Facts,
        members: &OrdMap<NodeNumber, Arc<NodeFacts>>,
        now_ms: u64,
    ) -> Edges {
        self.steady_for = Duration::MAX;
        self.histories.retain(|number, _| facts.node(*number).is_some());
        let age = |number| members.get(&number).map_or(Duration::MAX, |member| member.confirmed.age(now_ms));
        let others = facts.nodes().map(|node| node.number).filter(|number| *number != own);
        let freshest = others.map(age).min().unwrap_or(Duration::MAX);
        let settings = facts.settings();
        let has_anycast = settings.is_some_and(|settings| !is_placeholder(settings.shared_v4.into()));
        let unheard = facts.nodes().filter(|node| node.number != own && age(node.number) > SILENCE).count();
        let mut edges = Edges { is_cut_off: unheard * 2 >= facts.nodes().count(), ..Edges::default() };
        for node in facts.nodes() {
            let number = node.number;
            let member = members.get(&node.number);
            let report = if number == own { Some(own_report) } else { member.and_then(|member| member.edge) };
            let reported = match (member, report) {
                (Some(member), _) if member.record.draining => Some(Unready::Draining),
                (_, Some(report)) => report.unready,
                (Some(_), None) if facts.level() >= OPERATIONS_LEVEL => Some(Unready::Starting),
                (_, None) => None,
            };
            let unready = match silence(age(number), freshest).filter(|_| number != own) {
                Some(Unready::Dead) => Some(Unready::Dead),
                unheard => reported.or(unheard),
            };
            let unready = self.histories.entry(number).or_default().damp(unready, now_ms);
            let steady_for = match unready {
                None if number != own => SILENCE.saturating_sub(age(number)),
                Some(Unready::Dead) if member.is_none_or(|member| !member.alive) => Duration::MAX,
                None | Some(Unready::Draining) => Duration::MAX,
                Some(_) => Duration::ZERO,
            };
            self.steady_for = self.steady_for.min(steady_for);
            let entrance = facts.entrance(number);
            let addresses = entrance.filter(|_| !has_anycast).map(|entrance| entrance.addresses.clone());
            edges.all.push(KnownEdge {
                edge: Edge {
                    node: number,
                    region: member.map_or(node.region, |member| member.record.region),
                    unready,
                },
                name: node.name.clone(),
                addresses: addresses.unwrap_or_default(),
                route: report.and_then(|report| report.route),
            });
            let server = entrance.filter(|entrance| !entrance.name_server.is_empty()).zip(settings);
            edges.name_servers.extend(server.map(|(entrance, settings)| NameServer {
                name: format!("{}.ns.{}", node.name, settings.base_domain),
                addresses: entrance.name_server.clone(),
            }));
        }
        edges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_node_is_dead_only_if_another_was_heard_later() {
        let judge =
            |age_ms, freshest_ms| silence(Duration::from_millis(age_ms), Duration::from_millis(freshest_ms));
        assert_eq!(judge(3_000, 0), None);
        assert_eq!(judge(3_600, 400), Some(Unready::Dead));
        assert_eq!(judge(60_000, 59_300), Some(Unready::Unheard), "all fell silent together");
        assert_eq!(judge(90_000, 59_300), Some(Unready::Dead), "it had died before that");
        assert_eq!(silence(Duration::MAX, Duration::MAX), Some(Unready::Unheard));
    }

    #[test]
    fn edge_that_flaps_every_second_changes_three_times_and_returns_once_it_is_steady() {
        let mut history = History::default();
        let mut at = |second: u64| {
            let is_down = second < 100 && second % 2 == 1;
            history.damp(is_down.then_some(Unready::Dead), second * 1_000).is_none()
        };
        let served: Vec<u64> = (0..=160).filter(|second| at(*second)).collect();
        assert_eq!(served, [0, 2, 160]);
        assert_eq!(history.damp(Some(Unready::Draining), 161_000), Some(Unready::Draining));
        assert_eq!(history.damp(None, 162_000), None, "a single failure costs nothing");
    }
}
