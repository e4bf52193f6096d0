//! How often a run looks at its cluster.
//!
//! Each node reports on all others, so an observation costs with the square of the nodes. At the pace for a small cluster,
//! the observations of a hundred nodes would be a worse fault than those of the scenario.

use std::time::Duration;

use skein_model::facts::LARGE_CLUSTER;

/// The shortest time between two observations of a small cluster.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(250);
/// The same for writes to the cluster store.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node of a small cluster may take to answer. One that takes longer counts as silent in that observation.
const TIMEOUT: Duration = Duration::from_millis(600);
/// How much longer the nodes of a large cluster need to learn that a node is back: they hear of it through others.
const RETURN_DELAY: Duration = Duration::from_secs(5);
/// The number of nodes of a large cluster that are asked at the same time.
const ASKED_AT_ONCE: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pace {
    pub(super) observation_interval: Duration,
    pub(super) write_interval: Duration,
    pub(super) timeout: Duration,
    pub(super) asked_at_once: usize,
    /// How much later than in a small cluster a run may see that the nodes agree.
    pub(super) lateness: Duration,
}

impl Pace {
    pub(super) fn of(nodes: usize) -> Self {
        let size = (nodes as f64 / LARGE_CLUSTER as f64).max(1.0);
        let observation_interval = OBSERVATION_INTERVAL.mul_f64(size * size);
        let is_large = nodes > LARGE_CLUSTER;
        Self {
            observation_interval,
            write_interval: WRITE_INTERVAL.mul_f64(size),
            timeout: TIMEOUT.mul_f64(size),
            asked_at_once: if is_large { ASKED_AT_ONCE } else { LARGE_CLUSTER },
            lateness: observation_interval - OBSERVATION_INTERVAL + RETURN_DELAY * u32::from(is_large),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_cluster_is_observed_less_often() {
        assert_eq!(Pace::of(1), Pace::of(25));
        assert_eq!(Pace::of(25).lateness, Duration::ZERO);
        let Pace { observation_interval, write_interval, .. } = Pace::of(100);
        assert_eq!([observation_interval, write_interval], [Duration::from_secs(4); 2]);
    }
}
