//! The links between regions, as the nodes at both ends see them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skein_model::id::NodeNumber;
use skein_model::region::RegionCode;

/// A live peer of the reporting node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerState {
    pub node: NodeNumber,
    pub region: RegionCode,
    /// The round trip to the peer.
    pub rtt: Duration,
    /// Whether the peer does not answer.
    pub is_silent: bool,
    /// Whether a message of the peer has arrived in the last seconds.
    pub was_heard: bool,
    /// The packets that were sent to the peer on the current connection.
    pub sent: u64,
    /// The packets among them that were lost.
    pub lost: u64,
    pub sent_bytes: u64,
}

/// The links of a node to the nodes in one region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinkReport {
    /// The shortest round trip to a peer that answers, or to any peer if none answers, in microseconds.
    pub rtt_us: u64,
    pub peers: u32,
    /// The number of peers that do not answer.
    pub silent: u32,
    /// The number of packets since the last report.
    pub sent: u64,
    /// The number of lost packets among them.
    pub lost: u64,
    #[serde(default)]
    pub sent_bytes: u64,
}

/// Sums up the links of a node by region. Here, `sent` and `lost` count since the start of the current connections.
pub(super) fn by_region(peers: &[PeerState]) -> BTreeMap<RegionCode, LinkReport> {
    let mut links: BTreeMap<RegionCode, LinkReport> = BTreeMap::new();
    for peer in peers {
        let link = links.entry(peer.region).or_default();
        let rtt_us = u64::try_from(peer.rtt.as_micros()).unwrap_or(u64::MAX);
        // The round trip to a silent peer is old, so it counts only if all peers are silent.
        let all_were_silent = link.silent == link.peers;
        link.rtt_us = match (peer.is_silent, all_were_silent) {
            _ if link.peers == 0 => rtt_us,
            (false, true) => rtt_us,
            (true, false) => link.rtt_us,
            (false, false) | (true, true) => link.rtt_us.min(rtt_us),
        };
        link.peers += 1;
        link.silent += u32::from(peer.is_silent);
        link.sent += peer.sent;
        link.lost += peer.lost;
        link.sent_bytes += peer.sent_bytes;
    }
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_of_a_region_is_that_of_its_nearest_answering_node() {
        let region: RegionCode = "lhr".parse().unwrap();
        let peer = |ms, is_silent: bool| PeerState {
            node: NodeNumber(2),
            was_heard: !is_silent,
            region,
            rtt: Duration::from_millis(ms),
            is_silent,
            sent: 10,
            lost: 1,
            sent_bytes: 100,
        };
        let link = |peers: &[PeerState]| by_region(peers)[&region];
        let mixed = link(&[peer(5, true), peer(80, false), peer(79, false), peer(1, true)]);
        assert_eq!(
            mixed,
            LinkReport { rtt_us: 79_000, peers: 4, silent: 2, sent: 40, lost: 4, sent_bytes: 400 }
        );
        assert_eq!(link(&[peer(80, true), peer(79, true)]).rtt_us, 79_000);
    }
}
