//! Follows the largest packet that each tunnel to another node carries, and tests tunnels for `skein node check`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skein_clock as clock;
use skein_model::{NodeNumber, sixpn};
use tokio::time::{Instant, sleep};

use crate::delivery::Delivery;
use crate::endpoints::TunnelRemote;
use crate::packets::path_mtu::{PathMtu, SizeMessage};

/// Long enough to notice that a path has become narrower.
const TEST_TIMEOUT: Duration = Duration::from_secs(5);
const TEST_INTERVAL: Duration = Duration::from_millis(250);

/// The result of a test of the tunnel to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelTest {
    /// Packets of the full size arrive. Those above `mtu` bytes travel in halves.
    Passed {
        mtu: u16,
    },
    /// The nodes have a session, but the other one answers no test, as one of version 0.4.0 does not.
    Unanswered,
    NoHandshake,
    LargePacketsLost,
}

#[derive(Default)]
struct Path {
    mtu: PathMtu,
    answered_tests: u64,
}

pub(crate) struct SizeProbes {
    delivery: Arc<Delivery>,
    paths: Mutex<BTreeMap<NodeNumber, Path>>,
}

impl SizeProbes {
    pub(crate) fn new(delivery: Arc<Delivery>) -> Self {
        Self { delivery, paths: Mutex::default() }
    }

    /// Gives `work` the path to a node, and applies a change of its size.
    fn with_path<T>(&self, node: NodeNumber, work: impl FnOnce(&mut Path) -> T) -> T {
        let mut paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        let path = paths.entry(node).or_default();
        let before = path.mtu.size();
        let result = work(path);
        if let Some(size) = path.mtu.size().filter(|size| Some(*size) != before) {
            self.delivery.set_tunnel_mtu(node, size);
        }
        result
    }

    fn has_session(&self, node: NodeNumber) -> bool {
        self.delivery.mesh.last_handshake(TunnelRemote::Node(node)).is_some()
    }

    fn send(&self, node: NodeNumber, message: SizeMessage) {
        if let Some(packet) = message.write(self.delivery.here, node) {
            self.delivery.mesh.send_background(TunnelRemote::Node(node), &packet);
        }
    }

    /// Sends the probes that are due. Without a session they would displace the packets that wait for one.
    pub(crate) fn probe(&self, node: NodeNumber) {
        if self.has_session(node) {
            for size in self.with_path(node, |path| path.mtu.due_probes(clock::monotonic_ms())) {
                self.send(node, SizeMessage::Probe(*size));
            }
        }
    }

    pub(crate) fn receive(&self, node: NodeNumber, message: SizeMessage) {
        match message {
            SizeMessage::Probe(size) => self.send(node, SizeMessage::ProbeAnswer(size)),
            SizeMessage::ProbeAnswer(size) => self.with_path(node, |path| path.mtu.record_answer(size)),
            SizeMessage::Test => self.send(node, SizeMessage::TestAnswer),
            SizeMessage::TestAnswer => self.with_path(node, |path| path.answered_tests += 1),
        }
    }

    pub(crate) async fn test(&self, node: NodeNumber) -> TunnelTest {
        let size = || self.with_path(node, |path| path.mtu.size());
        let answers = || self.with_path(node, |path| path.answered_tests);
        let earlier_answers = answers();
        let deadline = Instant::now() + TEST_TIMEOUT;
        while Instant::now() < deadline {
            self.probe(node);
            if let Some(test) = SizeMessage::Test.write(self.delivery.here, node) {
                self.delivery.send_direct_background(node, &test);
            }
            sleep(TEST_INTERVAL).await;
            if answers() > earlier_answers
                && let Some(size) = size()
            {
                return TunnelTest::Passed { mtu: size.min(sixpn::MTU as u16) };
            }
        }
        match size() {
            _ if !self.has_session(node) => TunnelTest::NoHandshake,
            Some(_) => TunnelTest::LargePacketsLost,
            None => TunnelTest::Unanswered,
        }
    }
}
