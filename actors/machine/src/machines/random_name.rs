//! Random names for Machines.

use skein_model::Random;

const FIRST: [&str; 24] = [
    "quiet", "bright", "cold", "warm", "swift", "still", "young", "old", "wild", "calm", "deep", "high",
    "blue", "green", "red", "grey", "silver", "golden", "misty", "sunny", "snowy", "hidden", "distant",
    "gentle",
];
const SECOND: [&str; 24] = [
    "river", "hill", "meadow", "forest", "lake", "sea", "wind", "cloud", "stone", "leaf", "field", "dawn",
    "dusk", "moon", "star", "rain", "snow", "frost", "brook", "valley", "harbor", "island", "pine", "fern",
];

/// Returns two words and a number, for example `quiet-river-4711`.
pub(super) fn generate(rng: &mut impl Random) -> String {
    let first = FIRST[rng.below(FIRST.len())];
    let second = SECOND[rng.below(SECOND.len())];
    format!("{first}-{second}-{}", 1_000 + rng.below(9_000))
}
