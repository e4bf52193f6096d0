//! The report of a node to the node that collects the cluster's activity.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skein_model::id::{AppId, MachineId, NodeNumber};
use skein_model::region::RegionCode;

use super::links::{LinkReport, PeerState, by_region};
use super::{RequestSummary, Sums};
use crate::events::EventRow;

/// The maximum number of apps in a node's report. The requests of further apps are summed up.
pub const MAX_REPORTED_APPS: usize = 300;
/// The maximum number of Machines whose load a node reports; the busiest ones.
pub const MAX_REPORTED_MACHINES: usize = 300;

/// After a longer pause between two reports, the next report has no sums, because they would cover too long a time.
const LONGEST_PAUSE_MS: u64 = 5_000;

/// What a node did since its last report.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// The responses of the node's edge by app; at most [`MAX_REPORTED_APPS`], the busiest ones.
    pub apps: Vec<(AppId, Sums)>,
    /// The responses for all other apps.
    pub other_apps: Sums,
    /// The number of requests in flight at the node's Machines, each in its busiest service. Without idle Machines, and
    /// at most [`MAX_REPORTED_MACHINES`], the busiest ones.
    pub in_flight: Vec<(MachineId, u32)>,
    pub links: BTreeMap<RegionCode, LinkReport>,
    /// Whether each peer answers. Peers to which the node has not talked in the last seconds are left out.
    pub peers: BTreeMap<NodeNumber, bool>,
    /// A sample of the requests that ended at the node's edge.
    pub requests: Vec<RequestSummary>,
    pub events: Vec<EventRow>,
}

/// The state of a node at the time of a report.
#[derive(Debug, Clone, Default)]
pub struct ObservedActivity {
    /// The responses of the node's edge by app, since the start of the node.
    pub apps: Vec<(AppId, Sums)>,
    /// The number of requests in flight at each Machine of the node, in its busiest service.
    pub in_flight: Vec<(MachineId, u32)>,
    /// The live peers of the node.
    pub peers: Vec<PeerState>,
    /// A sample of the requests since the last report.
    pub requests: Vec<RequestSummary>,
}

/// Makes the reports for one collecting node: it keeps the totals of the last report and returns the differences.
#[derive(Debug, Default)]
pub struct Reporter {
    /// The time of the last report, in milliseconds on the node's monotonic clock.
    last_ms: Option<u64>,
    apps: BTreeMap<AppId, Sums>,
    links: BTreeMap<RegionCode, LinkReport>,
}

impl Reporter {
    /// Whether the collecting node has asked for no report in the last five seconds.
    pub fn is_idle(&self, now_ms: u64) -> bool {
        self.last_ms.is_none_or(|last| now_ms.saturating_sub(last) > LONGEST_PAUSE_MS)
    }

    /// Returns the activity since the last report. The first report, and one after a long pause, has no sums.
    pub fn report(&mut self, now_ms: u64, observed: ObservedActivity) -> NodeReport {
        let was_idle = self.is_idle(now_ms);
        self.last_ms = Some(now_ms);
        let totals: BTreeMap<AppId, Sums> = observed.apps.into_iter().collect();
        let mut apps: Vec<(AppId, Sums)> = Vec::new();
        if !was_idle {
            let new = totals.iter().map(|(app, now)| match self.apps.get(app) {
                Some(then) => (*app, now.since(then)),
                None => (*app, now.clone()),
            });
            apps.extend(new.filter(|(_, sums)| sums.requests() > 0));
        }
        self.apps = totals;
        let other_apps = sum_up_rest(&mut apps);

        let mut in_flight = observed.in_flight;
        in_flight.retain(|(_, count)| *count > 0);
        in_flight.sort_unstable_by_key(|(machine, count)| (std::cmp::Reverse(*count), *machine));
        in_flight.truncate(MAX_REPORTED_MACHINES);

        let links = by_region(&observed.peers);
        let earlier = std::mem::replace(&mut self.links, links.clone());
        let since_last = |(region, link): (RegionCode, LinkReport)| {
            let earlier = earlier.get(&region).filter(|_| !was_idle).copied();
            (region, link.since(earlier.unwrap_or(link)))
        };
        let links = links.into_iter().map(since_last).collect();
        let contacted = observed.peers.iter().filter(|peer| peer.is_silent || peer.was_heard);
        let peers = contacted.map(|peer| (peer.node, !peer.is_silent)).collect();
        NodeReport {
            apps,
            other_apps,
            in_flight,
            links,
            peers,
            requests: observed.requests,
            events: Vec::new(),
        }
    }
}

/// If there are more than [`MAX_REPORTED_APPS`] apps, keeps the busiest ones and returns the sum of the others.
fn sum_up_rest(apps: &mut Vec<(AppId, Sums)>) -> Sums {
    let mut rest = Sums::default();
    if apps.len() > MAX_REPORTED_APPS {
        apps.sort_by_cached_key(|(app, sums)| (std::cmp::Reverse(sums.requests()), *app));
        apps.drain(MAX_REPORTED_APPS..).for_each(|(_, sums)| rest.add(&sums));
    }
    rest
}

impl LinkReport {
    /// The same link with only the packets since `earlier`. If a total has decreased, a connection was replaced, and
    /// all packets count as new.
    fn since(self, earlier: Self) -> Self {
        if self.sent < earlier.sent || self.lost < earlier.lost {
            return self;
        }
        Self {
            sent: self.sent - earlier.sent,
            lost: self.lost - earlier.lost,
            sent_bytes: self.sent_bytes.saturating_sub(earlier.sent_bytes),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ulid::Ulid;

    use super::*;

    fn app(number: u128, requests: u64) -> (AppId, Sums) {
        let mut sums = Sums::default();
        sums.latencies[2] = requests;
        (AppId(Ulid(number)), sums)
    }

    fn apps(apps: Vec<(AppId, Sums)>) -> ObservedActivity {
        ObservedActivity { apps, ..ObservedActivity::default() }
    }

    #[test]
    fn report_has_only_the_responses_since_the_last_one() {
        let mut reporter = Reporter::default();
        assert_eq!(reporter.report(0, apps(vec![app(1, 100), app(2, 5)])).apps, []);
        let second = reporter.report(250, apps(vec![app(1, 103), app(2, 5), app(3, 1)]));
        assert_eq!(second.apps, [app(1, 3), app(3, 1)]);
    }

    #[test]
    fn report_after_a_pause_has_no_sums() {
        let mut reporter = Reporter::default();
        reporter.report(0, apps(vec![app(1, 100)]));
        assert!(!reporter.is_idle(1_000) && reporter.is_idle(60_000));
        assert_eq!(reporter.report(60_000, apps(vec![app(1, 9_000)])).apps, []);
        assert_eq!(reporter.report(60_250, apps(vec![app(1, 9_001)])).apps, [app(1, 1)]);
    }

    #[test]
    fn report_is_bounded_and_still_counts_every_response() {
        let mut reporter = Reporter::default();
        reporter.report(0, ObservedActivity::default());
        let many = (1..=1_000).map(|number| app(number, number as u64)).collect();
        let in_flight = (0..5_000).map(|id| (MachineId::from_bits(id), id as u32)).collect();
        let report = reporter.report(250, ObservedActivity { in_flight, ..apps(many) });
        assert_eq!((report.apps.len(), report.in_flight.len()), (MAX_REPORTED_APPS, MAX_REPORTED_MACHINES));
        assert_eq!(report.apps[0], app(1_000, 1_000), "the busiest app comes first");
        assert_eq!(report.in_flight[0].1, 4_999);
        let all: u64 = report.apps.iter().map(|(_, sums)| sums.requests()).sum();
        assert_eq!(all + report.other_apps.requests(), 500_500);
    }

    #[test]
    fn packets_are_counted_since_the_last_report() {
        let peer = |sent, lost| {
            let region = "lhr".parse().unwrap();
            let peer = PeerState {
                node: NodeNumber(2),
                region,
                rtt: Duration::from_millis(79),
                is_silent: false,
                was_heard: true,
                sent,
                lost,
                sent_bytes: 0,
            };
            ObservedActivity { peers: vec![peer], ..ObservedActivity::default() }
        };
        let mut reporter = Reporter::default();
        let mut packets = |now_ms, observed| {
            let link = *reporter.report(now_ms, observed).links.values().next().unwrap();
            (link.sent, link.lost)
        };
        assert_eq!(packets(0, peer(1_000, 10)), (0, 0));
        assert_eq!(packets(250, peer(1_100, 15)), (100, 5));
        assert_eq!(packets(500, peer(20, 1)), (20, 1), "a new connection");
    }
}
