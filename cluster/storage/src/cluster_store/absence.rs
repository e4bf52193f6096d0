//! Measures how long each voter has been absent: unreachable for the leader, or far behind in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::types::Id;

/// The maximum time that one check adds. While the leader was suspended, it learned nothing about
/// the other nodes.
const LONGEST_GAP: Duration = Duration::from_secs(1);

/// How long each voter has been absent without interruption. The time restarts when the voter is back,
/// so the outages of an unstable link do not add up.
#[derive(Debug, Clone, Default)]
pub(super) struct Absences {
    absent: BTreeMap<Id, Duration>,
    last_check: Option<Instant>,
}

impl Absences {
    /// Records which voters are absent at `now`, a time on the monotonic clock.
    pub(super) fn record(&mut self, now: Instant, absent: &BTreeSet<Id>) {
        let gap = self.last_check.map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
        self.last_check = Some(now);
        self.absent.retain(|id, _| absent.contains(id));
        for id in absent {
            // A new absence began at some time since the last check, so it counts from this check.
            self.absent.entry(*id).and_modify(|time| *time += gap.min(LONGEST_GAP)).or_default();
        }
    }

    /// Returns the voters that have been absent for at least `limit`.
    pub(super) fn longer_than(&self, limit: Duration) -> BTreeSet<Id> {
        self.absent.iter().filter(|(_, time)| **time >= limit).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use skein_testing::instant;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    /// Checks every 250 ms for the duration `time`, starting at `now`.
    fn check_repeatedly(absences: &mut Absences, now: &mut Instant, time: Duration, absent: &[Id]) {
        let end = *now + time;
        while *now < end {
            *now += Duration::from_millis(250);
            absences.record(*now, &absent.iter().copied().collect());
        }
    }

    #[test]
    fn voter_is_lost_after_continuous_absence() {
        let mut absences = Absences::default();
        let mut now = instant();
        check_repeatedly(&mut absences, &mut now, LIMIT, &[2]);
        assert_eq!(
            absences.longer_than(LIMIT),
            BTreeSet::new(),
            "the first check only starts the measurement"
        );
        check_repeatedly(&mut absences, &mut now, Duration::from_secs(1), &[2, 3]);
        assert_eq!(absences.longer_than(LIMIT), BTreeSet::from([2]));
    }

    #[test]
    fn outages_of_an_unstable_link_do_not_add_up() {
        let mut absences = Absences::default();
        let mut now = instant();
        for _ in 0..10 {
            check_repeatedly(&mut absences, &mut now, LIMIT / 2, &[2]);
            check_repeatedly(&mut absences, &mut now, Duration::from_millis(250), &[]);
        }
        assert_eq!(absences.longer_than(LIMIT / 2), BTreeSet::new());
    }

    #[test]
    fn time_while_the_leader_is_suspended_does_not_count() {
        let mut absences = Absences::default();
        let mut now = instant();
        check_repeatedly(&mut absences, &mut now, Duration::from_secs(1), &[2]);
        now += 100 * LIMIT;
        check_repeatedly(&mut absences, &mut now, Duration::from_secs(1), &[2]);
        assert_eq!(absences.longer_than(LIMIT), BTreeSet::new());
    }
}
