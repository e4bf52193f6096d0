//! Random numbers: a fast generator, which implements [`Random`], and random bytes for secrets.

use ring::rand::{SecureRandom, SystemRandom};
use skein_random::Random;

/// A fast generator for load balancing, jitter and ids. It is not suitable for secrets: its default seed
/// comes from the time and the thread.
#[derive(Debug, Clone, Default)]
pub struct Entropy(fastrand::Rng);

impl Entropy {
    /// Creates a generator with a fixed seed, for tests and repeatable runs.
    pub fn seeded(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }
}

impl Random for Entropy {
    fn next_u64(&mut self) -> u64 {
        self.0.u64(..)
    }
}

/// Returns `N` random bytes that are suitable for a secret.
///
/// # Panics
/// If the operating system provides no random numbers, because no secret would be safe then.
pub fn secret<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("invariant: the operating system gives randomness");
    bytes
}
