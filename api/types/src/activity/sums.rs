//! Numbers of requests, errors and latencies.

use std::iter::zip;

use serde::{Deserialize, Serialize};
use skein_model::latency::LATENCY_BUCKETS;

/// The numbers of responses of an app or node, by latency and success.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sums {
    /// The number of responses with a status of 500 or more.
    pub errors: u64,
    /// The number of responses in each of [`LATENCY_BUCKETS`] and the last bucket.
    pub latencies: [u64; LATENCY_BUCKETS.len() + 1],
}

impl Sums {
    /// The number of responses.
    pub fn requests(&self) -> u64 {
        self.latencies.iter().sum()
    }

    pub fn add(&mut self, other: &Self) {
        self.errors += other.errors;
        zip(&mut self.latencies, other.latencies).for_each(|(sum, more)| *sum += more);
    }

    /// The responses since `earlier`. If the counters were reset meanwhile, all responses are new.
    pub fn since(&self, earlier: &Self) -> Self {
        let is_reset = zip(self.latencies, earlier.latencies).any(|(now, then)| now < then);
        if is_reset || self.errors < earlier.errors {
            return self.clone();
        }
        let mut difference = self.clone();
        difference.errors -= earlier.errors;
        zip(&mut difference.latencies, earlier.latencies).for_each(|(now, then)| *now -= then);
        difference
    }

    /// The latency in milliseconds that this share of the responses did not exceed, interpolated within its bucket.
    /// `None` without responses.
    pub fn quantile_ms(&self, share: f64) -> Option<f64> {
        let rank = share * self.requests() as f64;
        let mut below = 0.0;
        let mut lower = 0.0;
        for (index, count) in self.latencies.into_iter().enumerate() {
            // The last bucket has no upper bound, so its lower bound represents all of it.
            let upper = LATENCY_BUCKETS.get(index).copied().unwrap_or(lower);
            let count = count as f64;
            if count > 0.0 && below + count >= rank {
                let seconds = lower + (upper - lower) * ((rank - below) / count).clamp(0.0, 1.0);
                return Some((seconds * 1e4).round() / 10.0);
            }
            below += count;
            lower = upper;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(errors: u64, latencies: &[(usize, u64)]) -> Sums {
        let mut sums = Sums { errors, ..Sums::default() };
        for (bucket, count) in latencies {
            sums.latencies[*bucket] = *count;
        }
        sums
    }

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        // 90 responses within 1 ms, and 10 between 50 and 100 ms.
        let sums = sums(0, &[(0, 90), (6, 10)]);
        assert_eq!(sums.quantile_ms(0.45), Some(0.5));
        assert_eq!(sums.quantile_ms(0.95), Some(75.0));
        assert_eq!(Sums::default().quantile_ms(0.5), None);
    }

    #[test]
    fn latency_beyond_the_last_bound_is_that_bound() {
        assert_eq!(sums(0, &[(14, 3)]).quantile_ms(0.5), Some(30_000.0));
    }

    #[test]
    fn difference_to_earlier_sums_counts_only_new_responses() {
        let then = sums(1, &[(0, 5)]);
        let now = sums(2, &[(0, 7), (3, 1)]);
        assert_eq!(now.since(&then), sums(1, &[(0, 2), (3, 1)]));
        let restarted = sums(0, &[(0, 3)]);
        assert_eq!(restarted.since(&then), restarted, "a restarted node counts from 0 again");
    }
}
