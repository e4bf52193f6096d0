//! Rate limit for TLS handshakes, for each client or host name. Each key has a token bucket that refills at a
//! constant rate and holds the tokens of one second.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;

/// Nanoseconds in a second.
const SECOND: u64 = 1_000_000_000;

/// The token buckets of all keys of one kind. A full bucket can be removed.
#[derive(Debug)]
pub struct Buckets<K> {
    /// Nanoseconds until a bucket gets one more token.
    token_ns: u64,
    /// Maximum number of buckets.
    max_keys: usize,
    /// When each bucket will be full again, in nanoseconds.
    full_at: BTreeMap<K, u64>,
    swept_at: u64,
}

impl<K: Ord> Buckets<K> {
    /// Allows `rate` handshakes per second, with bursts of the same size, for each of up to `max_keys` keys.
    /// Further keys are not limited: some excess handshakes are better than rejecting clients within their
    /// limit.
    pub fn new(rate: NonZeroU32, max_keys: usize) -> Self {
        Self { token_ns: SECOND / u64::from(rate.get()), max_keys, full_at: BTreeMap::new(), swept_at: 0 }
    }

    /// Takes a token from the key's bucket. Returns false if the bucket is empty. `now` is in nanoseconds on
    /// a monotonic clock.
    pub fn take(&mut self, key: K, now: u64) -> bool {
        if let Some(full_at) = self.full_at.get_mut(&key) {
            let next = (*full_at).max(now) + self.token_ns;
            let is_allowed = next - now <= SECOND;
            if is_allowed {
                *full_at = next;
            }
            return is_allowed;
        }
        // At most once per second, since this visits all keys.
        if self.full_at.len() >= self.max_keys && now.saturating_sub(self.swept_at) >= SECOND {
            self.swept_at = now;
            self.full_at.retain(|_, full_at| *full_at > now);
        }
        if self.full_at.len() < self.max_keys {
            self.full_at.insert(key, now + self.token_ns);
        }
        true
    }

    pub fn len(&self) -> usize {
        self.full_at.len()
    }

    /// Whether there are no buckets.
    pub fn is_empty(&self) -> bool {
        self.full_at.is_empty()
    }
}

/// The key of a client: an IPv4 address, or an IPv6 /64 network, the usual size for one customer.
pub fn client_key(address: IpAddr) -> Ipv6Addr {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn buckets(rate: u32, max_keys: usize) -> Buckets<u32> {
        Buckets::new(NonZeroU32::new(rate).unwrap(), max_keys)
    }

    #[test]
    fn burst_of_one_second_is_allowed_and_then_the_rate_applies() {
        let mut limit = buckets(10, 5);
        let taken = |limit: &mut Buckets<u32>, now| (0..50).filter(|_| limit.take(1, now)).count();
        assert_eq!(taken(&mut limit, SECOND), 10);
        assert!(limit.take(2, SECOND), "other keys are not affected");
        assert_eq!(taken(&mut limit, SECOND + SECOND / 10 - 1), 0);
        assert_eq!(taken(&mut limit, SECOND + SECOND / 10), 1);
        assert_eq!(taken(&mut limit, 100 * SECOND), 10, "unused tokens do not accumulate");
    }

    #[test]
    fn busy_keys_stay_limited_when_the_table_is_full() {
        let mut limit = buckets(1, 3);
        assert!(limit.take(1, 0) && !limit.take(1, 1));
        for key in 2..100 {
            assert!(limit.take(key, 2), "new keys are not limited");
        }
        assert_eq!(limit.len(), 3);
        assert!(!limit.take(1, 3));
        let later = 2 * SECOND;
        assert!(limit.take(200, later) && !limit.take(200, later), "full buckets were removed");
    }

    #[test]
    fn client_is_an_ipv4_address_or_an_ipv6_64_network() {
        let of = |text: &str| client_key(text.parse().unwrap());
        assert_eq!(of("2001:db8:1:2::1"), of("2001:db8:1:2:ffff::9"));
        assert_ne!(of("2001:db8:1:2::1"), of("2001:db8:1:3::1"));
        assert_ne!(of("192.0.2.1"), of("192.0.2.2"));
        assert_eq!(of("::ffff:192.0.2.1"), of("192.0.2.1"));
    }

    proptest! {
        /// For any pattern of handshakes, a window of one second has at most twice the rate, and the number
        /// of buckets stays bounded.
        #[test]
        fn window_of_one_second_has_at_most_twice_the_rate(
            steps in proptest::collection::vec((0u64..SECOND / 4, 0u32..4), 1..200), rate in 1u32..20,
        ) {
            let mut limit = buckets(rate, 4);
            let mut now = 0;
            let mut passed = Vec::new();
            for (step, key) in steps {
                now += step;
                if limit.take(key, now) {
                    passed.push((now, key));
                }
                prop_assert!(limit.len() <= 4);
            }
            for (begin, key) in &passed {
                let within = |(at, other): &&(u64, u32)| other == key && *at >= *begin && at - begin < SECOND;
                prop_assert!(passed.iter().filter(within).count() <= 2 * rate as usize);
            }
        }
    }
}
