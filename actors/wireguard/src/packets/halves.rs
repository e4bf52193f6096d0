//! Carries a packet in two halves if the path to another node does not carry it whole.
//!
//! Telling the sender is not enough: IPv6 has no MTU below 1,280 bytes, the datagram that brings the news would be lost,
//! and not every sender listens.

use std::num::NonZeroUsize;

use lru::LruCache;
use skein_model::id::NodeNumber;

use super::probe::{message, payload};

/// The UDP port of these messages. Their payload is the number of the packet (4 bytes), that of the half (1), and the half.
const PORT: u16 = 4;
/// The most halves that wait for their other half. The oldest one is dropped for a further one.
const MAX_WAITING: NonZeroUsize = NonZeroUsize::new(1_024).expect("invariant: not zero");

/// Splits a packet. The sender gives each one another `number`.
pub fn split(from: NodeNumber, to: NodeNumber, number: u32, packet: &[u8]) -> Option<[Vec<u8>; 2]> {
    let (first, second) = packet.split_at(packet.len().div_ceil(2));
    let half =
        |index: u8, bytes| message(from, to, PORT, &[&number.to_be_bytes()[..], &[index], bytes].concat());
    Some([half(0, first)?, half(1, second)?])
}

#[derive(Debug, Clone, Copy)]
pub struct Half<'p> {
    number: u32,
    is_first: bool,
    bytes: &'p [u8],
}

impl<'p> Half<'p> {
    /// `None` for any other packet.
    pub fn parse(packet: &'p [u8]) -> Option<Self> {
        let (number, rest) = payload(packet, PORT)?.split_first_chunk()?;
        let (index, bytes) = rest.split_first()?;
        Some(Self { number: u32::from_be_bytes(*number), is_first: *index == 0, bytes })
    }
}

/// The halves that wait, by their sender and the number of their packet. WireGuard delivers none twice.
#[derive(Debug)]
pub struct Joiner(LruCache<(NodeNumber, u32), Vec<u8>>);

impl Default for Joiner {
    fn default() -> Self {
        Self(LruCache::new(MAX_WAITING))
    }
}

impl Joiner {
    /// Returns the packet if this half completes it.
    pub fn add(&mut self, from: NodeNumber, Half { number, is_first, bytes }: Half<'_>) -> Option<Vec<u8>> {
        let Some(other) = self.0.pop(&(from, number)) else {
            self.0.put((from, number), bytes.to_vec());
            return None;
        };
        Some(if is_first { [bytes, &other].concat() } else { [&other, bytes].concat() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_of_one_sender_are_joined_in_either_order() {
        let [one, two, three] = [1, 2, 3].map(NodeNumber);
        let halves = split(one, two, 7, b"a packet!").unwrap();
        let [first, second] = halves.each_ref().map(|half| Half::parse(half).unwrap());
        for [early, late] in [[first, second], [second, first]] {
            let mut joiner = Joiner::default();
            assert_eq!([joiner.add(one, early), joiner.add(three, late)], [None, None]);
            assert_eq!(joiner.add(one, late).unwrap(), b"a packet!");
        }
    }
}
