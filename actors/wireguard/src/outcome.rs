//! The possible outcomes of a packet, with a counter for each.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::packets::packet::Dropped;

/// The outcomes as metrics call them, in the order of [`Outcome`].
const NAMES: [&str; 16] = [
    "delivered",
    "sent",
    "served",
    "carried",
    "unreachable",
    "malformed",
    "spoofed",
    "foreign",
    "astray",
    "multicast",
    "absent",
    "full",
    "too_big",
    "passed_on",
    "denied",
    "fault",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A Machine of this node got it.
    Delivered,
    /// It was sent to another node or to a peer.
    Sent,
    /// The node handled it itself: a DNS query, an echo request, a message between nodes, or a Machine's
    /// response to a client of a UDP service.
    Served,
    /// It went to a TCP connection or UDP flow that ends at this node, or it is a fragment of such a packet.
    Carried,
    /// Its sender was told that the address or port can't be reached, or that the connection is not open.
    Unreachable,
    /// It is not a complete IP packet, or a message of the private network that can't be read.
    Malformed,
    /// Its source address does not belong to its sender.
    Spoofed,
    /// Its destination is in another network.
    Foreign,
    /// Another node sent it here, but it is not for a Machine or peer of this node.
    Misrouted,
    /// Its destination is a multicast or broadcast address.
    Multicast,
    /// There is no such Machine, peer, node or Flycast address, or the interface of the Machine is broken.
    Absent,
    /// The queue of its receiver was full, or its sender has too many connections or DNS queries.
    Full,
    /// It is longer than [`skein_model::sixpn::MTU`], or than a tunnel can carry.
    TooBig,
    /// It was forwarded for a node that can't reach its receiver at present.
    PassedOn,
    /// A network policy denies it.
    Denied,
    /// An injected fault has dropped it, or holds it back. In that case it is counted again when it goes on.
    Fault,
}

impl From<Dropped> for Outcome {
    fn from(why: Dropped) -> Self {
        match why {
            Dropped::Malformed => Self::Malformed,
            Dropped::Spoofed => Self::Spoofed,
            Dropped::Foreign => Self::Foreign,
            Dropped::Misrouted => Self::Misrouted,
            Dropped::Multicast => Self::Multicast,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct OutcomeCounters([AtomicU64; NAMES.len()]);

impl OutcomeCounters {
    pub(crate) fn add(&self, outcome: Outcome) {
        self.add_many(outcome, 1);
    }

    pub(crate) fn add_many(&self, outcome: Outcome, count: usize) {
        self.0[outcome as usize].fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Each outcome with its name. `elsewhere` has further packets, which were not added here.
    pub(crate) fn values(&self, elsewhere: &[(Outcome, u64)]) -> impl Iterator<Item = (&'static str, u64)> {
        let mut counts = self.0.each_ref().map(|count| count.load(Ordering::Relaxed));
        for (outcome, count) in elsewhere {
            counts[*outcome as usize] += count;
        }
        NAMES.into_iter().zip(counts)
    }
}
