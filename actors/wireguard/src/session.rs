//! The WireGuard protocol of one tunnel, with what a quick new start needs beyond it. Does no I/O.
//!
//! WireGuard repeats a handshake after 5 s. Here each of its two messages is also repeated unchanged, which can't
//! disturb a handshake on a slow path, because the receiver refuses a copy.

use std::net::SocketAddr;

use boringtun::noise::{Tunn, TunnResult};
use skein_clock as clock;

/// The longest packet that a tunnel carries, in bytes. The packets of Machines have at most
/// [`skein_model::sixpn::MTU`] bytes, and those that a third node relays 48 bytes more.
pub(crate) const MAX_PACKET: usize = 2_048;
/// The longest datagram, in bytes. WireGuard adds a header and a tag of 16 bytes each to a packet.
pub(crate) const MAX_DATAGRAM: usize = MAX_PACKET + 32;
/// The message types, which are the first byte of a datagram.
const INITIATION: u8 = 1;
pub(crate) const RESPONSE: u8 = 2;
pub(crate) const COOKIE_REPLY: u8 = 3;
/// The time after which an unanswered message of a handshake is repeated, in milliseconds.
const REPEAT_MS: u64 = 450;
/// The time after which WireGuard begins another handshake, in milliseconds.
const HANDSHAKE_MS: u64 = 5_000;
/// The most packets that wait for a handshake, as in boringtun's own queue.
const MAX_HELD: usize = 256;

pub(crate) struct Session {
    pub(crate) state: Tunn,
    /// The address of the remote side. For a user's laptop, the source address of its last valid datagram.
    pub(crate) remote_address: Option<SocketAddr>,
    handshake: Option<Handshake>,
}

/// A handshake whose last message from this node is unanswered.
struct Handshake {
    message: Vec<u8>,
    /// False while the address of a user's laptop is unknown.
    is_sent: bool,
    began_ms: u64,
    repeat_ms: u64,
    /// Packets that wait for the answer to a response. boringtun would begin another handshake for them, and two nodes
    /// that begin at the same time would keep replacing each other's.
    held: Vec<Vec<u8>>,
}

impl Session {
    pub(crate) fn new(state: Tunn, remote_address: Option<SocketAddr>) -> Self {
        Self { state, remote_address, handshake: None }
    }

    fn has_keys(&self) -> bool {
        self.state.time_since_last_handshake().is_some()
    }

    /// Returns the datagram to send. Without keys, the packet waits for a handshake.
    pub(crate) fn encapsulate<'b>(&mut self, packet: &[u8], buffer: &'b mut [u8]) -> Option<&'b [u8]> {
        if let Some(handshake) = &mut self.handshake
            && handshake.message[0] == RESPONSE
            && self.state.time_since_last_handshake().is_none()
        {
            if handshake.held.len() < MAX_HELD {
                handshake.held.push(packet.to_vec());
            }
            return None;
        }
        let result = self.state.encapsulate(packet, buffer);
        self.outgoing(result)
    }

    /// Returns the first message of a handshake, unless there are keys or it has been sent.
    pub(crate) fn initiate(&mut self) -> Option<Vec<u8>> {
        if self.has_keys() {
            return None;
        }
        if self.handshake.is_none() {
            let mut buffer = vec![0; MAX_DATAGRAM];
            let result = self.state.format_handshake_initiation(&mut buffer, false);
            self.outgoing(result)?;
        } else if self.handshake.as_ref()?.is_sent {
            return None;
        }
        let handshake = self.handshake.as_mut()?;
        handshake.is_sent = true;
        Some(handshake.message.clone())
    }

    /// The handshake message or keepalive that is due.
    pub(crate) fn due_datagram(&mut self, now_ms: u64) -> Option<Vec<u8>> {
        let mut buffer = [0; MAX_DATAGRAM];
        let result = self.state.update_timers(&mut buffer);
        if let Some(datagram) = self.outgoing(result) {
            return Some(datagram.to_vec());
        }
        self.handshake.take_if(|handshake| now_ms >= handshake.began_ms + HANDSHAKE_MS);
        let handshake = self.handshake.as_mut().filter(|handshake| now_ms >= handshake.repeat_ms)?;
        handshake.repeat_ms = now_ms + REPEAT_MS;
        Some(handshake.message.clone())
    }

    /// Notes a message of a handshake that this node sends.
    pub(crate) fn await_answer(&mut self, message: &[u8]) {
        let began_ms = clock::monotonic_ms();
        let held = self.handshake.take().map(|earlier| earlier.held).unwrap_or_default();
        self.handshake = Some(Handshake {
            message: message.to_vec(),
            is_sent: self.remote_address.is_some(),
            began_ms,
            repeat_ms: began_ms + REPEAT_MS,
            held,
        });
    }

    /// Notes that both sides have keys. If that ends a handshake, returns the datagrams of the packets that have waited.
    pub(crate) fn confirm(&mut self, is_response: bool) -> Option<Vec<Vec<u8>>> {
        let held =
            self.handshake.take().map(|handshake| handshake.held).or_else(|| is_response.then(Vec::new))?;
        let mut buffer = vec![0; MAX_DATAGRAM];
        let mut datagrams = Vec::new();
        // An empty datagram takes a packet from boringtun's queue.
        while let TunnResult::WriteToNetwork(datagram) = self.state.decapsulate(None, &[], &mut buffer) {
            datagrams.push(datagram.to_vec());
        }
        datagrams.extend(
            held.iter().filter_map(|packet| self.encapsulate(packet, &mut buffer).map(<[u8]>::to_vec)),
        );
        Some(datagrams)
    }

    fn outgoing<'b>(&mut self, result: TunnResult<'b>) -> Option<&'b [u8]> {
        let TunnResult::WriteToNetwork(datagram) = result else { return None };
        if datagram[0] == INITIATION {
            self.await_answer(datagram);
        }
        Some(datagram)
    }
}
