//! Connects chitchat's transport traits to a [`GossipTransport`].
//!
//! chitchat identifies peers only by socket address, so each node gets a synthetic address made
//! from its number. The real source address does not matter, because backhaul has authenticated the
//! peer.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use skein_model::NodeNumber;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::GossipTransport;
use super::counters::count;
use super::node::GossipNode;

/// The port of all synthetic addresses. No socket listens on it.
const PORT: u16 = 1;
/// A node of a large cluster joins no further exchange while so many later messages wait. Each exchange lists all nodes, so
/// a node that has fallen behind would otherwise spend its time on old ones.
pub(super) const MAX_BACKLOG: usize = 8;

/// Returns the synthetic address of a node: the 32 bits of its number as an IPv4 address.
pub(super) fn address(number: NodeNumber) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::from_bits(number.0), PORT))
}

/// Returns the node with this synthetic address.
pub(super) fn number(address: SocketAddr) -> Option<NodeNumber> {
    match address {
        SocketAddr::V4(v4) if v4.port() == PORT => Some(NodeNumber(v4.ip().to_bits())),
        SocketAddr::V4(_) | SocketAddr::V6(_) => None,
    }
}

/// The queue of received messages, each with the peer that sent it.
pub(super) type MessageQueue = mpsc::Receiver<(NodeNumber, Bytes)>;

/// Provides the socket for one instance of chitchat. It can be opened only once.
pub(super) struct SocketProvider {
    socket: Mutex<Option<GossipSocket>>,
}

impl SocketProvider {
    pub(super) fn new(
        shared: Arc<GossipNode>,
        transport: Arc<dyn GossipTransport>,
        waiting: MessageQueue,
    ) -> Self {
        let socket = GossipSocket { shared, transport, waiting, state_changed: false };
        Self { socket: Mutex::new(Some(socket)) }
    }
}

#[async_trait]
impl Transport for SocketProvider {
    async fn open(&self, _address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(Box::new(socket.ok_or_else(|| anyhow::anyhow!("the socket is open already"))?))
    }
}

struct GossipSocket {
    shared: Arc<GossipNode>,
    transport: Arc<dyn GossipTransport>,
    waiting: MessageQueue,
    /// Whether the last message may have changed chitchat's state.
    state_changed: bool,
}

impl GossipSocket {
    fn is_needed(&self, peer: NodeNumber, message: &ChitchatMessage) -> bool {
        match message {
            // chitchat's interval is fixed, and it chooses among all nodes.
            ChitchatMessage::Syn { .. } => {
                self.shared.with_own(|own| own.requested.remove(&peer) || !own.is_large)
            }
            ChitchatMessage::Ack { .. } => has_changes(message),
            ChitchatMessage::SynAck { .. } | ChitchatMessage::BadCluster => true,
        }
    }
}

/// Whether the message has more than heartbeats.
fn has_changes(message: &ChitchatMessage) -> bool {
    /// An empty delta has only the mark of its end.
    const EMPTY_DELTA: usize = 1;
    match message {
        ChitchatMessage::SynAck { delta, .. } | ChitchatMessage::Ack { delta } => {
            delta.serialized_len() > EMPTY_DELTA
        }
        ChitchatMessage::Syn { .. } | ChitchatMessage::BadCluster => false,
    }
}

#[async_trait]
impl Socket for GossipSocket {
    /// Never returns an error, because chitchat would treat the socket as broken and stop.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if let Some(peer) = number(to).filter(|peer| self.is_needed(*peer, &message)) {
            count(&self.shared.counters.sent);
            let bytes = message.serialize_to_vec();
            self.shared.counters.sent_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            self.transport.send(peer, bytes.into());
        }
        Ok(())
    }

    /// Cancel safe, since chitchat calls it in a `select!`: it awaits nothing after it has taken a message.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // chitchat asks for the next message after it has processed the previous one.
        if std::mem::take(&mut self.state_changed) {
            self.shared.wake.notify_one();
        }
        let is_large = self.shared.with_own(|own| own.is_large);
        if is_large && !self.waiting.is_empty() {
            // Requests must not wait until chitchat has worked off all messages.
            tokio::task::yield_now().await;
        }
        while let Some((peer, bytes)) = self.waiting.recv().await {
            let Some(message) = decode(&bytes) else {
                count(&self.shared.counters.bad_messages);
                tracing::debug!(peer = peer.0, "a datagram is not a valid gossip message");
                continue;
            };
            self.shared.with_heard(|heard| heard.insert(peer, Instant::now()));
            if is_large && self.waiting.len() >= MAX_BACKLOG && matches!(message, ChitchatMessage::Syn { .. })
            {
                count(&self.shared.counters.dropped);
                continue;
            }
            count(&self.shared.counters.received);
            let is_alive = self.shared.members.borrow().get(&peer).is_some_and(|member| member.alive);
            // In a large cluster, heartbeats alone are usually read at the next round.
            let needs_heartbeats = self.shared.with_own(|own| own.has_new_nodes || !own.is_large);
            self.state_changed = !is_alive || needs_heartbeats || has_changes(&message);
            return Ok((address(peer), message));
        }
        // The channel closes only when this socket is replaced. chitchat would report an error as a
        // failure.
        std::future::pending().await
    }
}

/// Decodes a message. `bytes` must not contain anything else.
fn decode(bytes: &[u8]) -> Option<ChitchatMessage> {
    let mut remaining = bytes;
    let message = ChitchatMessage::deserialize(&mut remaining).ok()?;
    remaining.is_empty().then_some(message)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_number_has_a_unique_address(bits: u32) {
            prop_assert_eq!(number(address(NodeNumber(bits))), Some(NodeNumber(bits)));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300), kind in 0u8..4) {
            let mut framed = vec![0x53, 0xb0, 0, kind];
            framed.extend_from_slice(&bytes);
            for bytes in [&bytes, &framed] {
                // Every decoded message can be encoded again.
                if let Some(message) = decode(bytes) { prop_assert!(!message.serialize_to_vec().is_empty()); }
            }
        }
    }
}
