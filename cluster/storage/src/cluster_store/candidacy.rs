//! Decides when a voter may start an election.
//!
//! openraft has no pre-vote: a voter that was disconnected or suspended would raise the term and
//! take the leadership from a working leader when it returns. openraft's election timer is
//! therefore enabled only while [`ElectionGuard`] permits it.

use std::time::Duration;

/// The interval at which a voter checks whether it may start an election.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Counts the intervals in which a voter heard no leader. A suspended process makes no checks, so
/// the time of its suspension does not count as silence of the leader.
#[derive(Debug, Clone)]
pub(super) struct ElectionGuard {
    /// The number of consecutive silent checks after which the voter may start an election.
    silent_limit: u32,
    leader_messages: u64,
    /// The number of consecutive checks without a message from a leader while a quorum was
    /// reachable. Without a quorum, the voter itself may be disconnected.
    silent: u32,
}

impl ElectionGuard {
    /// Makes the state of a voter that has just started. `lease` is the time without a message from
    /// a leader after which the voter may start an election.
    pub(super) fn new(lease: Duration) -> Self {
        let silent_limit = lease.as_millis().div_ceil(CHECK_INTERVAL.as_millis());
        Self { silent_limit: u32::try_from(silent_limit).unwrap_or(u32::MAX), leader_messages: 0, silent: 0 }
    }

    /// Makes one check; call it every [`CHECK_INTERVAL`]. `leader_messages` is the number of messages accepted
    /// from leaders since the start. `reached` has the number of reachable voters, this voter included,
    /// and the number of all voters. Returns whether the voter may start an election until the next check.
    pub(super) fn check(&mut self, leader_messages: u64, reached: Option<(usize, usize)>) -> bool {
        let leader_heard = std::mem::replace(&mut self.leader_messages, leader_messages) != leader_messages;
        // A single voter disturbs no leader.
        let Some((reached, voters)) = reached.filter(|(_, voters)| *voters > 1) else { return true };
        let silence = !leader_heard && reached * 2 > voters;
        self.silent = if silence { self.silent.saturating_add(1) } else { 0 };
        self.silent >= self.silent_limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_needs_a_silent_leader_and_a_reachable_quorum() {
        let mut voter = ElectionGuard::new(Duration::from_millis(1_200));
        let all = Some((3, 3));
        assert_eq!([(); 5].map(|()| voter.check(0, all)), [false, false, false, false, true]);
        assert!(!voter.check(0, Some((1, 3))), "without a quorum an election would only raise the term");
        let some = Some((2, 3));
        let decisions = [(); 5].map(|()| voter.check(0, some));
        assert_eq!(
            decisions,
            [false, false, false, false, true],
            "the silence is counted from the start again"
        );
        assert!(!voter.check(1, all), "a leader sent a message");
        assert_eq!([(); 5].map(|()| voter.check(1, all)), [false, false, false, false, true]);
    }

    #[test]
    fn single_voter_may_start_an_election_at_once() {
        let mut voter = ElectionGuard::new(Duration::from_millis(1_200));
        assert!(voter.check(0, Some((1, 1))) && voter.check(0, None));
    }
}
