//! The source of random numbers, passed as a parameter so that decisions are reproducible.

/// A source of random numbers.
///
/// A node uses a generator that the operating system seeds. Tests and the simulator use a generator with a
/// printed seed.
pub trait Random {
    /// The next 64 uniformly distributed bits.
    fn next_u64(&mut self) -> u64;

    /// A uniform number in `0..bound`, or 0 if `bound` is 0.
    ///
    /// Uses a widening multiplication. The bias is below 2⁻³² for bounds below 2³².
    fn below(&mut self, bound: usize) -> usize {
        ((u128::from(self.next_u64()) * bound as u128) >> 64) as usize
    }

    /// A uniform number in `0.0..1.0`.
    fn fraction(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }
}

impl<R: Random + ?Sized> Random for &mut R {
    fn next_u64(&mut self) -> u64 {
        (**self).next_u64()
    }
}

/// A seed, which is also the state of the deterministic generator that starts from it (SplitMix64). The same
/// seed gives the same numbers on every platform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed(u64);

impl Seed {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Creates an independent generator for one purpose, so that a new user of random numbers does not change
    /// the numbers of others.
    pub fn child(&self, label: &str) -> Self {
        // FNV-1a over the label, mixed with the state of the parent.
        let mut hash = 0xcbf2_9ce4_8422_2325_u64 ^ self.0;
        for byte in label.bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        Self(hash)
    }
}

impl Random for Seed {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_streams_and_children_differ() {
        let mut a = Seed::new(7);
        let mut b = Seed::new(7);
        assert_eq!(a.next_u64(), b.next_u64());
        assert_ne!(Seed::new(7).child("x").next_u64(), Seed::new(7).child("y").next_u64());
    }

    #[test]
    fn below_stays_below_and_reaches_every_value() {
        let mut rng = Seed::new(1);
        let mut reached = [false; 5];
        for _ in 0..200 {
            reached[rng.below(5)] = true;
        }
        assert_eq!(reached, [true; 5]);
        assert_eq!(rng.below(0), 0);
    }
}
