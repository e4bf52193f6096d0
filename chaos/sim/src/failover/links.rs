//! A model of the backhaul: packets, acknowledgements and probes, which feed the production's failure detector.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use skein_model::NodeNumber;
use skein_model::region::Regions;
use skein_model::suspicion::{Proximity, SuspicionDetector};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::case::{Fault, Site};
use super::truth::{RESTART_GAP, Truth};

const BUSY_PROBES: Duration = Duration::from_millis(250);
const IDLE_PROBES: Duration = Duration::from_secs(1);
const IN_USE: Duration = Duration::from_secs(2);
const RETRANSMISSION: Duration = Duration::from_millis(200);
/// After this silence, requests without a response head fail.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// The time that a restarting node gives its last requests, while other edges hold theirs.
const LAST_REQUESTS: Duration = Duration::from_secs(2);

pub(super) fn now() -> std::time::Instant {
    Instant::now().into_std()
}

#[derive(Debug)]
pub(super) struct Links {
    truth: Truth,
    /// The time that a packet takes from one site to another.
    latencies: BTreeMap<(Site, Site), Duration>,
    /// What the edge knows of each node.
    detectors: BTreeMap<Site, SuspicionDetector>,
}

impl Links {
    pub(super) fn start(truth: Truth, regions: &Regions) -> Rc<Self> {
        let region = |site| truth.case.region(site).parse().expect("the regions of cases exist");
        let rtt = |a, b| if a == b { Duration::ZERO } else { regions.simulated_rtt(region(a), region(b)) };
        let pairs = Site::ALL.into_iter().flat_map(|a| Site::ALL.map(|b| (a, b)));
        let links = Rc::new(Self {
            truth,
            latencies: pairs.map(|(a, b)| ((a, b), rtt(a, b) / 2)).collect(),
            detectors: Site::ALL
                .map(|site| (site, SuspicionDetector::new(now(), rtt(Site::Edge, site))))
                .into(),
        });
        spawn_local(Rc::clone(&links).probe(Site::Near));
        spawn_local(Rc::clone(&links).probe(Site::Far));
        links
    }

    pub(super) fn detector(&self, site: Site) -> &SuspicionDetector {
        &self.detectors[&site]
    }

    async fn probe(self: Rc<Self>, peer: Site) {
        let detector = self.detector(peer);
        loop {
            self.expect_acknowledgement(peer);
            let is_busy =
                detector.is_suspect(now()) || detector.used_ago(now()).is_some_and(|ago| ago < IN_USE);
            sleep(if is_busy { BUSY_PROBES } else { IDLE_PROBES }).await;
        }
    }

    /// Records that the edge has sent a packet, and later its acknowledgement, if that arrives.
    pub(super) fn expect_acknowledgement(self: &Rc<Self>, peer: Site) {
        self.detector(peer).message_sent(now());
        let links = Rc::clone(self);
        spawn_local(async move {
            if links.send(Site::Edge, peer).await && links.send(peer, Site::Edge).await {
                links.detector(peer).record_message(now());
            }
        });
    }

    /// Sends a packet once, and returns whether it has arrived.
    pub(super) async fn send(&self, from: Site, to: Site) -> bool {
        sleep(self.latencies[&(from, to)]).await;
        self.truth.passes(from, to)
    }

    /// Sends a packet until it has arrived.
    pub(super) async fn deliver(&self, from: Site, to: Site) {
        while !self.send(from, to).await {
            sleep(RETRANSMISSION).await;
        }
    }

    pub(super) async fn until_suspect(&self, peer: Site) {
        while let Some(wait) = self.detector(peer).suspect_in(now()) {
            sleep(wait).await;
        }
    }

    pub(super) async fn until_answered(&self, peer: Site) {
        while self.detector(peer).is_suspect(now()) {
            sleep(RETRANSMISSION).await;
        }
    }

    pub(super) fn is_stalled(&self, peer: Site) -> bool {
        self.detector(peer).silent_for(now()) >= ANSWER_TIMEOUT
    }

    pub(super) async fn until_stalled(&self, peer: Site) {
        while !self.is_stalled(peer) {
            sleep(ANSWER_TIMEOUT - self.detector(peer).silent_for(now())).await;
        }
    }
}

impl Proximity for Links {
    fn rtt(&self, node: NodeNumber) -> Duration {
        self.detector(Site::of(node)).rtt()
    }

    fn suspect(&self, node: NodeNumber) -> bool {
        self.is_restarting(node) || self.detector(Site::of(node)).is_suspect(now())
    }

    fn is_restarting(&self, node: NodeNumber) -> bool {
        self.is_leaving(node) && Instant::now() >= self.truth.until - RESTART_GAP - LAST_REQUESTS
    }

    fn is_leaving(&self, node: NodeNumber) -> bool {
        self.truth.fault(Site::of(node)) == Some(Fault::RestartingNode)
    }

    fn overdue_for(&self, node: NodeNumber) -> Option<Duration> {
        self.detector(Site::of(node)).overdue_for(now())
    }

    fn has_relay(&self, node: NodeNumber) -> bool {
        self.detector(Site::of(node)).has_relay(now())
    }
}
