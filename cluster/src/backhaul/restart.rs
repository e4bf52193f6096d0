//! Tells peers that this process ends, so that they hold their requests for the next one.
//!
//! A planned restart is announced by a query before its drain, and by another after it.
//!
//! For a crash, the node leaves a notice for each connection with another
//! process, which sends it to the peer's [`MeshSocket`](crate::mesh::MeshSocket). The notice has a secret that only the
//! two ends of that connection know (RFC 5705), so it can be neither forged nor used again.

use std::sync::Arc;
use std::time::Duration;

use skein_model::NodeNumber;
use skein_model::suspicion::Proximity as _;
use skein_model::wire::Query;
use tokio::task::JoinSet;

use super::Backhaul;
use super::close_codes::REPLACED;
use super::conn::Conn;
use crate::identity::sha256;

/// No message of WireGuard begins with these bytes.
const NOTICE: &[u8] = b"skein-ended";
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// With two round trips, the time in which a request arrives whose first packet was lost.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(30);

fn notice(conn: &Conn, sender: NodeNumber) -> Option<Vec<u8>> {
    let sender = sender.0.to_be_bytes();
    let mut secret = [0; 32];
    conn.connection.export_keying_material(&mut secret, NOTICE, &sender).ok()?;
    Some([NOTICE, &sender, &secret].concat())
}

impl Backhaul {
    fn conns(&self) -> Vec<(NodeNumber, Arc<Conn>)> {
        let peers = self.0.peers.load();
        peers.values().flat_map(|peer| peer.conns().into_iter().map(|conn| (peer.number, conn))).collect()
    }

    /// Asks the peers to prefer other nodes until this one has restarted, for `time` at most. Returns when the requests
    /// that they have sent before have arrived.
    pub async fn announce_leaving(&self, time: Duration) {
        self.announce(Query::Leaving(time.as_millis().try_into().unwrap_or(u32::MAX))).await;
    }

    /// Returns when the last requests of the peers have arrived.
    pub async fn announce_restart(&self) {
        self.announce(Query::Restarting).await;
    }

    async fn announce(&self, query: Query) {
        let mut announcements = JoinSet::new();
        for peer in self.0.proximity.report().into_iter().filter(|peer| peer.connected && !peer.suspect) {
            let this = self.clone();
            let query = query.clone();
            announcements.spawn(async move {
                match this.ask(peer.node, query, ANNOUNCE_TIMEOUT).await {
                    Ok(_) => tokio::time::sleep(peer.rtt * 2 + RETRANSMISSION_DELAY).await,
                    Err(error) => tracing::warn!(%error, "a node may not know of this restart"),
                }
            });
        }
        announcements.join_all().await;
    }

    /// Makes [`Self::is_all_delivered`] count small responses too.
    pub fn track_deliveries(&self) {
        for (_, conn) in self.conns() {
            conn.streams.undelivered.close();
        }
    }

    /// Whether the live peers have acknowledged all finished requests and responses.
    pub fn is_all_delivered(&self) -> bool {
        self.conns()
            .iter()
            .all(|(node, conn)| conn.streams.undelivered.is_empty() || self.0.proximity.suspect(*node))
    }

    /// The datagrams that tell each peer of the end of this process.
    pub fn end_notices(&self) -> Vec<(NodeNumber, Vec<u8>)> {
        let own = self.0.identity.number();
        self.conns().iter().filter_map(|(node, conn)| Some((*node, notice(conn, own)?))).collect()
    }

    /// Returns whether the datagram looks like such a notice.
    pub fn take_end_notice(&self, datagram: &[u8]) -> bool {
        let Some(sender) = datagram.strip_prefix(NOTICE).and_then(<[u8]>::first_chunk) else { return false };
        let sender = NodeNumber(u32::from_be_bytes(*sender));
        let Some(peer) = self.0.peers.load().get(&sender).cloned() else { return true };
        let conns = peer.conns();
        // The time of a comparison of hashes tells nothing about the secret.
        if conns
            .iter()
            .filter_map(|conn| notice(conn, sender))
            .any(|expected| sha256(&expected) == sha256(datagram))
        {
            self.0.proximity.expect_restart(sender);
            // The notice can be older than the newest connection of that process.
            conns.iter().for_each(|conn| conn.connection.close(REPLACED, b"its process has ended"));
        }
        true
    }
}
