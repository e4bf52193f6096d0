//! A digest of the facts, by which two nodes find out that they differ after the same entry of the log.

use serde::{Deserialize, Serialize};
use skein_model::facts::{Fact, FactKey, Facts};

use skein_cluster::identity::sha256;

/// The number of entries whose digests are kept. A node compares itself with a state that the leader had a moment ago.
const HISTORY: usize = 1_024;

/// The exclusive or of the hashes of all facts. It does not depend on their order, so a change costs only the hashes of
/// the changed facts. It detects faults, not forgeries: nodes trust each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Digest(u128);

impl Digest {
    pub(super) fn of(state: &Facts) -> Self {
        let mut digest = Self::default();
        for fact in state.facts() {
            digest.toggle(&fact.key(), &skein_model::codec::encode::<Fact>(&fact));
        }
        digest
    }

    /// Adds an encoded fact, or removes one that was added.
    pub(super) fn toggle(&mut self, key: &FactKey, encoded: &[u8]) {
        // Stored outcomes contain error messages, which differ between nodes that applied an entry with different versions.
        if !matches!(key, FactKey::Answered(_)) {
            self.0 ^= u128::from_le_bytes(sha256(encoded).first_chunk().copied().unwrap_or_default());
        }
    }
}

/// The digests after the most recent entries, by index.
#[derive(Debug, Clone)]
pub(super) struct Digests(imbl::OrdMap<u64, Digest>);

impl Digests {
    pub(super) fn new(index: u64, digest: Digest) -> Self {
        Self(imbl::OrdMap::unit(index, digest))
    }

    pub(super) fn newest(&self) -> Digest {
        self.0.get_max().map(|(_, digest)| *digest).unwrap_or_default()
    }

    /// The digest after the entry `index`, if it is still known.
    pub(super) fn at(&self, index: u64) -> Option<Digest> {
        self.0.get(&index).copied()
    }

    pub(super) fn push(&mut self, index: u64, digest: Digest) {
        self.0.insert(index, digest);
        if self.0.len() > HISTORY {
            self.0 = self.0.without_min().1;
        }
    }
}
