//! Splits a datagram of a UDP service that is too long for one QUIC datagram into two halves, and joins them again.
//!
//! A stream could carry the whole datagram, but streams do not keep the order of datagrams.

use std::collections::VecDeque;

use bytes::Bytes;

/// The maximum number of halves that wait for their other half. A further one displaces the oldest, whose other half was
/// probably lost.
const MAX_WAITING: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Half {
    /// The number of the datagram, which is the same in both halves.
    pub(super) number: u32,
    pub(super) is_second: bool,
    pub(super) content: Bytes,
}

pub(super) fn split(mut message: Bytes, number: u32) -> [Half; 2] {
    let second = message.split_off(message.len().div_ceil(2));
    [(false, message), (true, second)].map(|(is_second, content)| Half { number, is_second, content })
}

/// The received halves of a connection that wait for their other half.
#[derive(Debug, Default)]
pub(super) struct WaitingHalves(VecDeque<Half>);

impl WaitingHalves {
    /// Returns the whole datagram if its other half has arrived before.
    pub(super) fn join(&mut self, half: Half) -> Option<Bytes> {
        let is_other = |other: &Half| other.number == half.number && other.is_second != half.is_second;
        let Some(other) = self.0.iter().position(is_other).and_then(|index| self.0.remove(index)) else {
            if self.0.len() == MAX_WAITING {
                self.0.pop_front();
            }
            // The copy is small. The original would keep the buffer of the packets that were received together.
            self.0.push_back(Half { content: Bytes::copy_from_slice(&half.content), ..half });
            return None;
        };
        let (first, second) = if half.is_second { (other, half) } else { (half, other) };
        Some([&first.content[..], &second.content[..]].concat().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_are_joined_in_any_order() {
        let messages = ["hello", "there"].map(Bytes::from);
        let mut waiting = WaitingHalves::default();
        let [[a1, a2], [b1, b2]] = [split(messages[0].clone(), 1), split(messages[1].clone(), 2)];
        assert_eq!([a2, b1].map(|half| waiting.join(half)), [None, None]);
        assert_eq!([a1, b2].map(|half| waiting.join(half)), messages.map(Some));
        assert!(waiting.0.is_empty());
    }

    #[test]
    fn halves_whose_other_half_was_lost_are_dropped() {
        let mut waiting = WaitingHalves::default();
        for number in 0..1_000 {
            let [first, _lost] = split(Bytes::from_static(b"hello"), number);
            assert_eq!(waiting.join(first), None);
        }
        assert_eq!(waiting.0.len(), MAX_WAITING);
    }
}
