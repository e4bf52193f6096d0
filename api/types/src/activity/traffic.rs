//! Adds up the reports of all nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use skein_model::id::{AppId, MachineId, NodeNumber, OrgId};
use skein_model::region::RegionCode;

use super::{LinkReport, NodeReport, RequestSummary, Sums, Tables};
use crate::events::{LinkRow, TrafficJson, TrafficRow};

/// The maximum number of requests that are kept of one round of reports.
const MAX_REQUESTS: usize = 60;
/// The maximum number of requests that a live view gets when it is opened.
const MAX_RECENT: usize = 200;
/// How much the packets of earlier reports count for the loss of a link. Reports come a few times a second, so the
/// loss is that of the last seconds.
const PACKET_MEMORY: f64 = 0.95;
/// With fewer packets, no loss is reported, because a single lost packet would look like a bad link.
const MIN_PACKETS: f64 = 20.0;

/// The traffic of the cluster in a period, and the state of its links.
#[derive(Debug, Default)]
pub struct Traffic {
    apps: BTreeMap<AppId, Sums>,
    nodes: BTreeMap<NodeNumber, Sums>,
    in_flight: BTreeMap<NodeNumber, Vec<(MachineId, u32)>>,
    /// Whether each node gets answers from its peers.
    peers: BTreeMap<NodeNumber, BTreeMap<NodeNumber, bool>>,
    links: BTreeMap<(NodeNumber, RegionCode), Link>,
    /// The requests of the latest reports.
    new: Vec<RequestSummary>,
    recent: VecDeque<RequestSummary>,
    /// The number of requests that were ever moved to `recent`.
    taken: u64,
}

/// The last requests, numbered in the order in which they were reported.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecentRequests {
    end: u64,
    requests: Arc<[RequestSummary]>,
}

impl RecentRequests {
    /// The number of the next request.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The requests from a number on, as far as they are still known.
    pub fn since(&self, number: u64) -> &[RequestSummary] {
        let new = usize::try_from(self.end.saturating_sub(number)).unwrap_or(usize::MAX);
        &self.requests[self.requests.len().saturating_sub(new)..]
    }
}

/// A node's last report on a link, and the packets of all its reports, of which earlier ones count less.
#[derive(Debug, Clone, Copy, Default)]
struct Link {
    report: LinkReport,
    sent: f64,
    lost: f64,
    /// The bytes of the current period.
    sent_bytes: u64,
    /// The Mbit/s of the last period.
    mbit: f64,
}

/// The sums of a period.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Period {
    length_ms: u64,
    apps: BTreeMap<AppId, Sums>,
    nodes: BTreeMap<NodeNumber, Sums>,
    in_flight: BTreeMap<MachineId, u32>,
}

impl Traffic {
    pub fn add(&mut self, node: NodeNumber, report: NodeReport) {
        let NodeReport { apps, other_apps, in_flight, links, peers, requests, events: _ } = report;
        let total = self.nodes.entry(node).or_default();
        total.add(&other_apps);
        for (app, sums) in apps {
            total.add(&sums);
            self.apps.entry(app).or_default().add(&sums);
        }
        self.in_flight.insert(node, in_flight);
        self.peers.insert(node, peers);
        self.links.retain(|(from, to), _| *from != node || links.contains_key(to));
        for (region, report) in links {
            let link = self.links.entry((node, region)).or_default();
            link.report = report;
            link.sent_bytes += report.sent_bytes;
            link.sent = link.sent * PACKET_MEMORY + report.sent as f64;
            link.lost = link.lost * PACKET_MEMORY + report.lost as f64;
        }
        self.new.extend(requests);
    }

    /// Removes the links, peers and requests in flight that nodes reported which no longer run. The responses of these
    /// nodes still count.
    pub fn retain(&mut self, is_alive: impl Fn(NodeNumber) -> bool) {
        self.in_flight.retain(|node, _| is_alive(*node));
        self.peers.retain(|node, _| is_alive(*node));
        self.links.retain(|(node, _), _| is_alive(*node));
    }

    /// Moves the requests of the latest reports to the recent ones, the oldest first. Of many requests, only some are
    /// kept, and those that failed, were retried or were replayed are preferred.
    pub fn update_recent(&mut self) {
        let mut requests = std::mem::take(&mut self.new);
        if requests.len() > MAX_REQUESTS {
            requests.sort_by_key(|request| (!request.is_notable(), std::cmp::Reverse(request.id)));
            requests.truncate(MAX_REQUESTS);
        }
        requests.sort_by_key(|request| request.id);
        self.taken += requests.len() as u64;
        self.recent.extend(requests);
        self.recent.drain(..self.recent.len().saturating_sub(MAX_RECENT));
    }

    pub fn recent(&self) -> RecentRequests {
        RecentRequests { end: self.taken, requests: self.recent.iter().cloned().collect() }
    }

    /// Ends a period of this length and returns its sums.
    pub fn take_period(&mut self, length_ms: u64) -> Period {
        for link in self.links.values_mut() {
            link.mbit = std::mem::take(&mut link.sent_bytes) as f64 * 8e-3 / length_ms.max(1) as f64;
        }
        let in_flight = self.in_flight.values().flatten().copied().collect();
        let apps = std::mem::take(&mut self.apps);
        let nodes = std::mem::take(&mut self.nodes);
        Period { length_ms, apps, nodes, in_flight }
    }

    /// Whether most of the nodes that contact this node get no answer. A single cut link does not make a node silent
    /// while other nodes get answers.
    pub fn is_silent(&self, node: NodeNumber) -> bool {
        let opinions = self.peers.values().filter_map(|peers| peers.get(&node));
        let (answered, unanswered): (Vec<&bool>, Vec<&bool>) = opinions.partition(|answers| **answers);
        unanswered.len() > answered.len()
    }

    /// The links between regions. `region` returns the region of a node.
    pub fn links(
        &self,
        region: impl Fn(NodeNumber) -> Option<RegionCode>,
    ) -> BTreeMap<(RegionCode, RegionCode), LinkRow> {
        let mut links: BTreeMap<(RegionCode, RegionCode), Vec<Link>> = BTreeMap::new();
        for ((node, to), link) in &self.links {
            let Some(from) = region(*node) else { continue };
            links.entry((from.min(*to), from.max(*to))).or_default().push(*link);
        }
        links.into_iter().map(|(ends, links)| (ends, link_row(&links))).collect()
    }
}

fn link_row(links: &[Link]) -> LinkRow {
    let answering = links.iter().filter(|link| link.report.silent < link.report.peers);
    let rtt_us = answering.map(|link| link.report.rtt_us).min();
    let rtt_us = rtt_us.or(links.iter().map(|link| link.report.rtt_us).min()).unwrap_or_default();
    let (sent, lost) =
        links.iter().fold((0.0, 0.0), |(sent, lost), link| (sent + link.sent, lost + link.lost));
    let loss = if sent < MIN_PACKETS { 0.0 } else { (lost / sent).min(1.0) };
    let rtt_ms = rtt_us as f64 / 1e3;
    LinkRow {
        // Rounded, so that a row does not change with every report.
        rtt_ms: if rtt_ms < 10.0 { (rtt_ms * 10.0).round() / 10.0 } else { rtt_ms.round() },
        links: links.iter().map(|link| link.report.peers).sum(),
        silent: links.iter().map(|link| link.report.silent).sum(),
        loss: (loss * 100.0).round() / 100.0,
        mbit: (links.iter().map(|link| link.mbit).sum::<f64>() * 10.0).floor() / 10.0,
    }
}

impl Period {
    /// The sums that the caller can see. Those of nodes include all apps, so only operators get them.
    pub fn json(
        &self,
        tables: &Tables,
        is_operator: bool,
        can_see: impl Fn(Option<OrgId>) -> bool,
    ) -> TrafficJson {
        let mut total = Sums::default();
        let mut apps = BTreeMap::new();
        for (app, sums) in &self.apps {
            let Some((name, org)) = tables.app(*app) else { continue };
            if can_see(org) {
                apps.insert(name.clone(), sums.into());
                total.add(sums);
            }
        }
        let mut nodes = BTreeMap::new();
        if is_operator {
            nodes.extend(self.nodes.iter().map(|(node, sums)| (*node, sums.into())));
            total = Sums::default();
            self.nodes.values().for_each(|sums| total.add(sums));
        }
        let in_flight = self.in_flight.iter().filter(|(id, _)| can_see(tables.machine_org(**id)));
        TrafficJson {
            period_ms: self.length_ms,
            apps,
            nodes,
            total: TrafficRow::from(&total),
            in_flight: in_flight.map(|(id, count)| (*id, *count)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use smallvec::SmallVec;
    use ulid::Ulid;

    use super::*;
    use crate::activity::request::tests::record;

    fn request(number: u128, status: u16) -> RequestSummary {
        RequestSummary::new(&record(number, status, SmallVec::new()), NodeNumber(1))
    }

    fn report(requests: Vec<RequestSummary>) -> NodeReport {
        NodeReport { requests, ..NodeReport::default() }
    }

    fn sums(errors: u64, requests: u64) -> Sums {
        let mut sums = Sums { errors, ..Sums::default() };
        sums.latencies[0] = requests;
        sums
    }

    #[test]
    fn sample_is_bounded_and_prefers_errors() {
        let mut traffic = Traffic::default();
        let status = |number| if number % 100 == 7 { 502 } else { 200 };
        for node in 1..=20 {
            let numbers = (0..100).map(|index| node * 100 + index);
            traffic.add(NodeNumber(1), report(numbers.map(|n| request(n, status(n))).collect()));
        }
        traffic.update_recent();
        let recent = traffic.recent();
        let sample = recent.since(0);
        assert_eq!(sample.len(), MAX_REQUESTS);
        assert_eq!(sample.iter().filter(|request| request.status == Some(502)).count(), 20);
        assert!(sample.is_sorted_by_key(|request| request.id));
        for number in 0..1_000 {
            traffic.add(NodeNumber(1), report(vec![request(number, 200)]));
            traffic.update_recent();
        }
        let recent = traffic.recent();
        assert_eq!(recent.since(0).len(), MAX_RECENT);
        let last: Vec<u128> =
            recent.since(recent.end() - 2).iter().map(|request| request.id.ulid.0).collect();
        assert_eq!(last, [998, 999]);
    }

    #[test]
    fn sums_of_nodes_include_all_apps_and_are_only_for_operators() {
        let mut traffic = Traffic::default();
        let apps = vec![(AppId(Ulid(1)), sums(1, 10))];
        for node in [1, 2] {
            let report = NodeReport { apps: apps.clone(), other_apps: sums(0, 5), ..NodeReport::default() };
            traffic.add(NodeNumber(node), report);
        }
        let period = traffic.take_period(1_000);
        let all = period.json(&Tables::default(), true, |_| true);
        assert_eq!((all.total.requests, all.total.errors, all.nodes.len()), (30, 2, 2));
        let own = period.json(&Tables::default(), false, |_| false);
        assert_eq!((own.total.requests, own.nodes.len(), own.apps.len()), (0, 0, 0));
        assert_eq!(traffic.take_period(0), Period::default());
    }

    #[test]
    fn node_is_silent_if_most_others_get_no_answer() {
        let mut traffic = Traffic::default();
        let mut report = |node, peers: &[(u32, bool)]| {
            let peers = peers.iter().map(|(peer, answers)| (NodeNumber(*peer), *answers)).collect();
            traffic.add(NodeNumber(node), NodeReport { peers, ..NodeReport::default() });
            (1..=3).filter(|node| traffic.is_silent(NodeNumber(*node))).collect::<Vec<_>>()
        };
        assert_eq!(report(1, &[(2, true), (3, false)]), [3], "no other node reports it");
        assert_eq!(report(2, &[(1, true), (3, true)]), [0; 0], "a cut link");
        assert_eq!(report(2, &[(1, true), (3, false)]), [3]);
    }

    #[test]
    fn link_has_the_loss_of_both_directions_and_counts_silent_ends() {
        let mut traffic = Traffic::default();
        let [iad, lhr]: [RegionCode; 2] = ["iad", "lhr"].map(|code| code.parse().unwrap());
        let region = |node: NodeNumber| Some(if node.0 == 1 { iad } else { lhr });
        let link = |silent, sent, lost| LinkReport {
            rtt_us: 79_400,
            peers: 1,
            silent,
            sent,
            lost,
            sent_bytes: sent * 1_250,
        };
        let mut report = |node, to, link| {
            traffic.add(NodeNumber(node), NodeReport { links: [(to, link)].into(), ..NodeReport::default() });
            traffic.links(region)
        };
        let few = report(1, lhr, link(0, 4, 1));
        assert_eq!(few[&(iad, lhr)], LinkRow { rtt_ms: 79.0, links: 1, silent: 0, loss: 0.0, mbit: 0.0 });
        let many = report(2, iad, link(1, 96, 9));
        assert_eq!(many[&(iad, lhr)], LinkRow { rtt_ms: 79.0, links: 2, silent: 1, loss: 0.1, mbit: 0.0 });
        traffic.take_period(500);
        assert_eq!(traffic.links(region)[&(iad, lhr)].mbit, 2.0);
        traffic.retain(|node| node.0 == 1);
        assert_eq!(traffic.links(region)[&(iad, lhr)].links, 1);
    }
}
