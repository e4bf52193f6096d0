//! Decides which requests, connections, flows and queries are traced.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::random::Random;

/// Which requests are traced: all up to a rate, and a share of the rest.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sampling {
    /// The number of requests per second that are all traced.
    pub per_second: u32,
    /// The share of the remaining requests that is traced, from 0.0 to 1.0.
    pub ratio: f64,
    /// Whether the trace context of a client, if it is valid, decides for its request instead.
    pub follows_client: bool,
}

impl Default for Sampling {
    fn default() -> Self {
        Self { per_second: 50, ratio: 0.01, follows_client: true }
    }
}

/// Applies a [`Sampling`] without a lock.
#[derive(Debug)]
pub struct Sampler {
    sampling: Sampling,
    rate: RateLimit,
}

impl Sampler {
    pub fn new(sampling: Sampling) -> Self {
        Self { sampling, rate: RateLimit::default() }
    }

    /// Whether a request is traced. `of_client` is the flag in the client's trace context, if it sent one.
    pub fn decide(&self, of_client: Option<bool>, now_ms: u64, rng: &mut impl Random) -> bool {
        let Sampling { per_second, ratio, follows_client } = self.sampling;
        match of_client {
            Some(is_sampled) if follows_client => is_sampled,
            Some(_) | None => self.rate.take(per_second, now_ms) || (ratio > 0.0 && rng.fraction() < ratio),
        }
    }
}

/// Admits a number of things in each second.
// The current second (upper 31 bits), `SPREADS`, and the number admitted in that second (lower 32 bits).
#[derive(Debug, Default)]
pub struct RateLimit(AtomicU64);

/// Set if the second before has used up its traces. They are then spread over the second: all at its beginning, they
/// would keep the thread from other requests for milliseconds.
const SPREADS: u64 = 1 << 32;

impl RateLimit {
    /// Whether one more is admitted.
    pub fn take(&self, per_second: u32, now_ms: u64) -> bool {
        let second = (now_ms / 1000) & 0x7fff_ffff;
        let limit = u64::from(per_second);
        let slot = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |window| {
            let (taken, spreads) = match (second.wrapping_sub(window >> 33), window & 0xffff_ffff) {
                (0, taken) => (taken, window & SPREADS),
                (1, taken) if taken == limit => (0, SPREADS),
                _ => (0, 0),
            };
            let allowed = if spreads == 0 { limit } else { (limit * (now_ms % 1000 + 1)).div_ceil(1000) };
            (taken < allowed).then_some((second << 33) | spreads | (taken + 1))
        });
        slot.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Seed;

    const ONLY_SAMPLED_BY_CLIENT: Sampling = Sampling { per_second: 0, ratio: 0.0, follows_client: true };

    #[test]
    fn sampler_applies_the_rate_and_then_the_ratio() {
        let mut rng = Seed::new(1);
        let sampler = Sampler::new(Sampling { per_second: 3, ..ONLY_SAMPLED_BY_CLIENT });
        let taken = (0..10).filter(|_| sampler.decide(None, 5_000, &mut rng)).count();
        assert_eq!(taken, 3);
        assert!(sampler.decide(None, 6_000, &mut rng), "a new second resets the limit");
        let all = Sampler::new(Sampling { ratio: 1.0, ..ONLY_SAMPLED_BY_CLIENT });
        assert!((0..10).all(|_| all.decide(None, 1, &mut rng)));
        let none = Sampler::new(ONLY_SAMPLED_BY_CLIENT);
        assert!(!(0..10).any(|_| none.decide(None, 1, &mut rng)));
    }

    #[test]
    fn client_context_decides_only_if_the_sampler_follows_it() {
        let mut rng = Seed::new(1);
        for ratio in [0.0, 1.0] {
            let follows = Sampler::new(Sampling { ratio, ..ONLY_SAMPLED_BY_CLIENT });
            assert!(follows.decide(Some(true), 1, &mut rng));
            assert!(!follows.decide(Some(false), 1, &mut rng));
            let ignores = Sampler::new(Sampling { ratio, follows_client: false, ..ONLY_SAMPLED_BY_CLIENT });
            for of_client in [Some(true), Some(false), None] {
                assert_eq!(ignores.decide(of_client, 1, &mut rng), ratio == 1.0);
            }
        }
    }

    #[test]
    fn traces_of_a_busy_edge_are_spread_over_the_second() {
        let rate = RateLimit::default();
        let traced: Vec<_> = (5_000..7_000).chain(8_000..9_000).filter(|ms| rate.take(4, *ms)).collect();
        assert_eq!(
            traced,
            [5_000, 5_001, 5_002, 5_003, 6_000, 6_250, 6_500, 6_750, 8_000, 8_001, 8_002, 8_003]
        );
    }
}
