//! How often a run looks at its cluster.
//!
//! Each node reports on all others, so an observation costs with the square of the nodes. At the pace for a small cluster,
//! the observations of a hundred nodes would be a worse fault than those of the scenario.

use std::time::Duration;

use skein_model::facts::LARGE_CLUSTER;

/// The shortest time between two observations of a small cluster.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(250);
/// The same for writes to the registry.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of nodes of a large cluster that are asked at the same time.
const ASKED_AT_ONCE: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pace {
    pub(super) observation_interval: Duration,
    pub(super) write_interval: Duration,
    pub(super) asked_at_once: usize,
}

impl Pace {
    pub(super) fn of(nodes: usize) -> Self {
        let size = (nodes as f64 / LARGE_CLUSTER as f64).max(1.0);
        Self {
            observation_interval: OBSERVATION_INTERVAL.mul_f64(size * size),
            write_interval: WRITE_INTERVAL.mul_f64(size),
            asked_at_once: if nodes > LARGE_CLUSTER { ASKED_AT_ONCE } else { LARGE_CLUSTER },
        }
    }

    /// How much later than in a small cluster a run may see that the nodes agree.
    pub(super) fn lateness(self) -> Duration {
        self.observation_interval - OBSERVATION_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_cluster_is_observed_less_often() {
        assert_eq!(Pace::of(1), Pace::of(25));
        assert_eq!(Pace::of(25).lateness(), Duration::ZERO);
        let Pace { observation_interval, write_interval, .. } = Pace::of(100);
        assert_eq!([observation_interval, write_interval], [Duration::from_secs(4); 2]);
    }
}
