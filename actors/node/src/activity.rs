//! Collects the activity of the cluster for live views. Nothing is collected unless a live view is open, and all
//! clients of this node's API share one collection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skein_api_types::activity::{
    Activity, MAX_REPORTED_EVENTS, NodeReport, PeerState, RecentEvents, Reporter, Tables, Traffic,
};
use skein_api_types::events::EventRow;
use skein_clock as clock;
use skein_cluster::ClusterViewReader;
use skein_cluster::backhaul::{Backhaul, PeerReport, Peers};
use skein_edge::Edge;
use skein_model::NodeNumber;
use skein_model::cluster_view::ClusterView;
use skein_model::region::Regions;
use skein_model::wire::Query;
use skein_progress as progress;
use skein_routing::explain::Cursor;
use skein_storage::cluster_store::ClusterStore;
use tokio::sync::{Notify, watch};
use tokio::task::{self, JoinSet};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::edge_state::EdgeState;
use crate::events::Events;

/// How long an event is in each report, in microseconds. Reports get lost just when a link fails.
const REPEAT_EVENTS_US: u64 = 15_000_000;
/// The shortest interval between two states.
const INTERVAL: Duration = Duration::from_millis(250);
/// The length of the periods whose traffic is summed up.
const PERIOD: Duration = Duration::from_secs(1);
/// The timeout for the report of another node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer that was heard within this time counts as one that answers.
const MAX_PEER_SILENCE: Duration = Duration::from_secs(2);
/// The maximum number of nodes that are asked at once. In larger clusters, each node is asked less often.
const NODES_PER_ROUND: usize = 50;

/// The parts of a node from which activity is read.
#[derive(Clone)]
pub(crate) struct ActivitySources {
    pub(crate) number: NodeNumber,
    pub(crate) edge: Edge,
    pub(crate) edges: EdgeState,
    pub(crate) reader: ClusterViewReader,
    pub(crate) backhaul: Backhaul,
    pub(crate) peers: Arc<Peers>,
    pub(crate) cluster_store: ClusterStore,
    pub(crate) regions: Arc<Regions>,
    pub(crate) events: Events,
}

/// The collected activity, and this node's reports to others. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct ActivityFeed(Arc<FeedChannels>);

#[derive(Debug, Default)]
struct FeedChannels {
    /// The current state; `None` until the first one is collected, and again when no client watches any more.
    activity: watch::Sender<Option<Arc<Activity>>>,
    /// Notified when a client begins to watch.
    watched: Notify,
    /// Cancelled when the node ends.
    ended: CancellationToken,
    // Locked only while a report is made.
    reporters: Mutex<BTreeMap<NodeNumber, NodeReporter>>,
}

/// Makes the reports for one asking node.
#[derive(Debug, Default)]
struct NodeReporter {
    reporter: Reporter,
    requests: Option<Cursor>,
    /// The number of the last event that is not reported again.
    last_event: u64,
}

/// A client that watches. Nothing is collected once all of them are dropped.
#[derive(Debug)]
pub struct Watcher {
    activity: watch::Receiver<Option<Arc<Activity>>>,
    ended: CancellationToken,
}

impl Watcher {
    /// Waits for the next state. A slow caller skips states. Returns `None` when the node ends.
    pub async fn next(&mut self) -> Option<Arc<Activity>> {
        loop {
            tokio::select! {
                () = self.ended.cancelled() => return None,
                changed = self.activity.changed() => changed.ok()?,
            }
            let activity = self.activity.borrow_and_update().clone();
            if activity.is_some() {
                return activity;
            }
        }
    }
}

impl ActivityFeed {
    /// Begins to watch the cluster.
    pub fn watch(&self) -> Watcher {
        let mut activity = self.0.activity.subscribe();
        // A client that joins others gets their current state at once.
        activity.mark_changed();
        self.0.watched.notify_one();
        Watcher { activity, ended: self.0.ended.clone() }
    }

    /// Returns what `node`, on which this is called, did since the last report to the node `to`.
    pub(crate) fn report(&self, node: &ActivitySources, to: NodeNumber) -> NodeReport {
        let now_ms = clock::monotonic_ms();
        let mut reporters = self.0.reporters.lock().unwrap_or_else(PoisonError::into_inner);
        reporters.retain(|_, known| !known.reporter.is_idle(now_ms));
        let NodeReporter { reporter, requests, last_event } = reporters.entry(to).or_default();
        let mut observed = node.edge.observe(requests);
        observed.peers = peers(node);
        let entries = node.events.read(|journal| journal.after(*last_event));
        let settled_us = skein_events::now_us().saturating_sub(REPEAT_EVENTS_US);
        let settled = entries.iter().take_while(|entry| entry.event.end_us < settled_us).last();
        *last_event = settled.map_or(*last_event, |entry| entry.number);
        let listed =
            entries.iter().rev().filter(|entry| entry.event.kind.is_listed()).take(MAX_REPORTED_EVENTS);
        let events = listed.map(|entry| EventRow::new(&entry.event, entry.app.as_ref())).collect();
        NodeReport { events, ..reporter.report(now_ms, observed) }
    }

    async fn run(&self, node: &ActivitySources) {
        loop {
            if self.0.activity.receiver_count() > 0 {
                Collection::new(node.clone(), self.clone()).run().await;
                self.0.activity.send_replace(None);
            }
            progress::succeeded();
            self.0.watched.notified().await;
        }
    }
}

/// Collects the activity while a live view is open, until cancelled.
pub(super) async fn run(feed: ActivityFeed, node: ActivitySources, cancel: CancellationToken) {
    tokio::select! {
        () = feed.run(&node) => {}
        () = cancel.cancelled() => feed.0.ended.cancel(),
    }
}

/// The live peers of a node.
fn peers(node: &ActivitySources) -> Vec<PeerState> {
    let cluster_view = node.reader.load();
    let peer = |peer: PeerReport| {
        let other = cluster_view.nodes.get(&peer.node).filter(|other| other.alive)?;
        let traffic = node.backhaul.traffic(peer.node).unwrap_or_default();
        Some(PeerState {
            node: peer.node,
            region: other.record.region,
            rtt: peer.rtt,
            is_silent: peer.suspect,
            was_heard: peer.heard_ago.is_some_and(|ago| ago < MAX_PEER_SILENCE),
            sent: traffic.sent_packets,
            lost: traffic.lost_packets,
            sent_bytes: traffic.sent_bytes,
        })
    };
    node.peers.report().into_iter().filter_map(peer).collect()
}

/// One collection, from the first client to the last.
struct Collection {
    node: ActivitySources,
    feed: ActivityFeed,
    traffic: Traffic,
    recent_events: RecentEvents,
    queries: Queries,
    /// The number of rounds so far.
    round: usize,
    tables: Tables,
    /// What [`Self::tables`] was made from.
    source: Option<Source>,
    /// The number of complete periods so far.
    periods: u64,
    /// The start of the current period, on the monotonic clock.
    period_start_ms: u64,
}

/// The queries in flight, at most one to each node.
#[derive(Default)]
struct Queries {
    tasks: JoinSet<Result<NodeReport, String>>,
    /// The node that each task asks.
    nodes: BTreeMap<task::Id, NodeNumber>,
}

impl Queries {
    /// Starts a query. Does nothing while another query to the same node is in flight.
    fn start(
        &mut self,
        node: NodeNumber,
        query: impl Future<Output = Result<NodeReport, String>> + Send + 'static,
    ) {
        if !self.nodes.values().any(|asked| *asked == node) {
            self.nodes.insert(self.tasks.spawn(query).id(), node);
        }
    }

    /// Waits for the end of a query. Returns `None` if none is in flight.
    async fn next(&mut self) -> Option<(NodeNumber, Result<NodeReport, String>)> {
        let (id, report) = match self.tasks.join_next_with_id().await? {
            Ok(finished) => finished,
            Err(error) => {
                tracing::error!(%error, "a query to a node failed");
                (error.id(), Err(error.to_string()))
            }
        };
        Some((self.nodes.remove(&id)?, report))
    }
}

/// What the tables are made from. They are made again only when one of these values changes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    edges: Arc<skein_model::edges::Edges>,
    cluster_view: u64,
    leader: Option<NodeNumber>,
    silent: BTreeSet<NodeNumber>,
}

impl Collection {
    fn new(node: ActivitySources, feed: ActivityFeed) -> Self {
        Self {
            node,
            feed,
            traffic: Traffic::default(),
            recent_events: RecentEvents::default(),
            queries: Queries::default(),
            round: 0,
            tables: Tables::default(),
            source: None,
            periods: 0,
            period_start_ms: clock::monotonic_ms(),
        }
    }

    async fn run(mut self) {
        let mut interval = tokio::time::interval(INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.feed.0.activity.receiver_count() > 0 {
            tokio::select! {
                            _ = interval.tick() => {
                                let cluster_view = self.node.reader.load();
                                self.ask_nodes(&cluster_view);
                                self.publish(&cluster_view);
            progress::succeeded();
                            }
                            Some((node, report)) = self.queries.next() => self.add(node, report),
                        }
        }
    }

    /// Asks one group of nodes. Each round asks the next group.
    fn ask_nodes(&mut self, cluster_view: &ClusterView) {
        let own = self.node.number;
        self.add_report(own, self.feed.report(&self.node, own));
        let others = cluster_view.nodes.iter().filter(|(number, node)| node.alive && **number != own);
        let groups = cluster_view.nodes.len().div_ceil(NODES_PER_ROUND).max(1);
        for (number, _) in others.skip(self.round % groups).step_by(groups) {
            let backhaul = self.node.backhaul.clone();
            let number = *number;
            self.queries.start(number, async move {
                let answer = backhaul.ask(number, Query::Activity, REPORT_TIMEOUT).await;
                let answer = answer.map_err(|error| error.to_string())?;
                serde_json::from_slice(&answer).map_err(|error| error.to_string())
            });
        }
        self.round += 1;
    }

    fn add(&mut self, node: NodeNumber, report: Result<NodeReport, String>) {
        progress::record(&report);
        match report {
            Ok(report) => self.add_report(node, report),
            Err(error) => tracing::debug!(%node, error, "a node did not report its activity"),
        }
    }

    fn add_report(&mut self, node: NodeNumber, mut report: NodeReport) {
        self.recent_events.add(std::mem::take(&mut report.events));
        self.traffic.add(node, report);
    }

    /// Makes the current state known to all clients.
    fn publish(&mut self, cluster_view: &ClusterView) {
        let node = &self.node;
        let silent =
            cluster_view.nodes.keys().filter(|number| self.traffic.is_silent(**number)).copied().collect();
        let leader = node.cluster_store.status().leader;
        let source =
            Source { cluster_view: cluster_view.version, leader, silent, edges: node.edges.current() };
        self.traffic.retain(|number| cluster_view.nodes.get(&number).is_some_and(|node| node.alive));
        let region = |number| Some(cluster_view.nodes.get(&number)?.record.region);
        let mut tables = self.tables.clone();
        if self.source.as_ref() != Some(&source) {
            tables = Tables::new(cluster_view, &node.regions, (leader, &source.edges), |number| {
                source.silent.contains(&number)
            });
            self.source = Some(source);
        }
        self.tables = tables.with_links(self.traffic.links(region)).sharing(&self.tables);
        self.traffic.update_recent();

        let now_ms = clock::monotonic_ms();
        let length_ms = now_ms.saturating_sub(self.period_start_ms);
        let last = self.feed.0.activity.borrow().clone();
        let mut period = last.map(|last| Arc::clone(&last.period)).unwrap_or_default();
        if length_ms >= PERIOD.as_millis() as u64 {
            self.periods += 1;
            self.period_start_ms = now_ms;
            period = Arc::new(self.traffic.take_period(length_ms));
        }
        self.feed.0.activity.send_replace(Some(Arc::new(Activity {
            at_ms: clock::unix_ms(),
            tables: self.tables.clone(),
            recent: self.traffic.recent(),
            events: self.recent_events.clone(),
            period,
            periods: self.periods,
        })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn panicking_query() -> Result<NodeReport, String> {
        panic!("this query fails")
    }

    #[tokio::test]
    async fn node_is_asked_again_after_its_query_has_panicked() {
        let mut queries = Queries::default();
        let node = NodeNumber(2);
        queries.start(node, panicking_query());
        queries.start(node, async { Err("a second query in flight".to_owned()) });
        let (asked, report) = queries.next().await.unwrap();
        assert!(asked == node && report.is_err_and(|error| error.contains("panicked")));

        queries.start(node, async { Err("no answer".to_owned()) });
        let (asked, report) = queries.next().await.unwrap();
        assert!(asked == node && report.is_err_and(|error| error == "no answer"));
        assert!(queries.next().await.is_none());
    }
}
