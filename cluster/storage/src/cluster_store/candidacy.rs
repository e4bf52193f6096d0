//! Decides when a voter starts an election.

use std::time::Duration;

/// The interval at which a voter checks whether an election is due.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the timeout can double. Eight times the usual one is longer than any write may take.
const MAX_DOUBLINGS: u32 = 3;
/// After this time with a leader, one doubling of the timeout is taken back.
const DECAY_TIME: Duration = Duration::from_secs(30);

/// What a voter knows at one check. The counts are those since its start.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Observation {
    pub(super) leader_messages: u64,
    pub(super) granted_votes: u64,
    /// False on a leader, and on a voter that reaches no quorum and so may be the one that is cut off.
    pub(super) needs_leader: bool,
}

/// Measures the silence of the leader in checks. A suspended process makes none, so its suspension does not count.
///
/// Each vote for another node doubles the timeout: the winner writes to its disk three times before its first
/// heartbeat, and a voter that does not wait for that ends the new term at once.
#[derive(Debug, Clone)]
pub(super) struct ElectionTimer {
    shortest: Duration,
    /// Also the lease of a leader, during which its followers grant no vote.
    longest: Duration,
    last: Observation,
    silence: Duration,
    timeout: Duration,
    doublings: u32,
    /// `None` while the last vote has not led to a leader.
    since_decay: Option<Duration>,
}

impl ElectionTimer {
    /// `jitter` is a random number from 0 to 1.
    pub(super) fn new((shortest, longest): (Duration, Duration), jitter: f64) -> Self {
        Self {
            shortest,
            longest,
            last: Observation::default(),
            silence: Duration::ZERO,
            timeout: longest + shortest.mul_f64(jitter),
            doublings: 0,
            since_decay: None,
        }
    }

    /// Returns whether an election is due. Call it every [`CHECK_INTERVAL`].
    pub(super) fn check(&mut self, now: Observation, jitter: f64) -> bool {
        let before = std::mem::replace(&mut self.last, now);
        let has_voted = now.granted_votes != before.granted_votes;
        let has_heard_leader = now.leader_messages != before.leader_messages;
        if has_voted {
            self.doublings = (self.doublings + 1).min(MAX_DOUBLINGS);
            self.since_decay = None;
        } else if has_heard_leader && self.since_decay.is_none_or(|time| time >= DECAY_TIME) {
            self.doublings = self.doublings.saturating_sub(1);
            self.since_decay = Some(Duration::ZERO);
        }
        self.since_decay = self.since_decay.map(|time| time + CHECK_INTERVAL);
        let random = self.shortest + (self.longest - self.shortest).mul_f64(jitter);
        if has_voted || has_heard_leader {
            self.timeout = (self.longest + random) * (1 << self.doublings);
        }
        if has_voted || has_heard_leader || !now.needs_leader {
            self.silence = Duration::ZERO;
            return false;
        }
        self.silence += CHECK_INTERVAL;
        let is_due = self.silence >= self.timeout;
        if is_due {
            self.silence = self.timeout.saturating_sub(random);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timer() -> ElectionTimer {
        ElectionTimer::new((CHECK_INTERVAL * 2, CHECK_INTERVAL * 4), 0.0)
    }

    fn checks_until_due(timer: &mut ElectionTimer, leader_messages: u64, granted_votes: u64) -> Option<u32> {
        (0..100)
            .find(|_| timer.check(Observation { leader_messages, granted_votes, needs_leader: true }, 0.0))
    }

    #[test]
    fn election_follows_the_lease_of_a_silent_leader_and_is_repeated_sooner() {
        let mut timer = timer();
        assert_eq!(checks_until_due(&mut timer, 1, 0), Some(6));
        assert_eq!(checks_until_due(&mut timer, 1, 0), Some(1));
    }

    #[test]
    fn time_without_a_quorum_does_not_count() {
        let mut timer = timer();
        assert!((0..100).all(|_| !timer.check(Observation::default(), 0.0)));
        assert_eq!(checks_until_due(&mut timer, 0, 0), Some(3));
    }

    #[test]
    fn each_vote_doubles_the_timeout_until_a_leader_has_lasted() {
        let mut timer = timer();
        assert_eq!(
            [1, 2, 3, 4].map(|votes| checks_until_due(&mut timer, 0, votes)),
            [12, 24, 48, 48].map(Some)
        );
        assert_eq!(checks_until_due(&mut timer, 1, 4), Some(24));
        for leader_messages in 2..300 {
            assert!(!timer.check(Observation { leader_messages, granted_votes: 4, needs_leader: true }, 0.0));
        }
        assert_eq!(checks_until_due(&mut timer, 300, 4), Some(6));
    }
}
