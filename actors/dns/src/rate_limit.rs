//! Limits the responses over UDP to one network, so that queries with a forged sender make the server no amplifier.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::num::NonZeroU32;

/// Networks whose hashes are equal modulo this number share a limit.
const SLOTS: usize = 1 << 15;
/// A network that was quiet can use up the responses of this time at once, in microseconds.
const BURST_US: u64 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Answer,
    /// A real client of that network repeats its query over TCP. The response is no longer than the query.
    Truncate,
    Drop,
}

/// The /24 or /56 network of an address.
pub(crate) fn network_of(ip: IpAddr) -> u64 {
    match ip.to_canonical() {
        IpAddr::V4(ip) => u64::from(ip.to_bits() >> 8) | 1 << 63,
        IpAddr::V6(ip) => (ip.to_bits() >> 72) as u64,
    }
}

pub(crate) struct RateLimit {
    interval_us: u64,
    /// For each slot, the time until which its responses are paid for.
    used_until_us: Vec<u64>,
    hasher: RandomState,
    has_truncated_last: bool,
}

impl RateLimit {
    pub(crate) fn new(per_second: NonZeroU32) -> Self {
        let interval_us = 1_000_000 / u64::from(per_second.get());
        Self {
            interval_us,
            used_until_us: vec![0; SLOTS],
            hasher: RandomState::new(),
            has_truncated_last: false,
        }
    }

    pub(crate) fn judge(&mut self, client: IpAddr, now_us: u64) -> Verdict {
        let used_until_us =
            &mut self.used_until_us[self.hasher.hash_one(network_of(client)) as usize % SLOTS];
        let next_us = now_us.max(*used_until_us) + self.interval_us;
        if next_us <= now_us + BURST_US {
            *used_until_us = next_us;
            return Verdict::Answer;
        }
        self.has_truncated_last = !self.has_truncated_last;
        if self.has_truncated_last { Verdict::Truncate } else { Verdict::Drop }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_one_network_gets_its_rate_and_others_are_answered() {
        let mut limit = RateLimit::new(NonZeroU32::new(100).unwrap());
        let mut counts = [0; 3];
        for query in 0..100_000_u64 {
            counts[limit.judge([192, 0, 2, query as u8].into(), query * 100) as usize] += 1;
        }
        assert_eq!(counts, [1_099, 49_451, 49_450]);
        // One of them may share the slot.
        let others =
            (3..6).filter(|network| limit.judge([192, 0, *network, 1].into(), 9_999_999) == Verdict::Answer);
        assert!(others.count() >= 2);
        assert_eq!(limit.judge([192, 0, 2, 1].into(), 11_000_000), Verdict::Answer);
    }
}
