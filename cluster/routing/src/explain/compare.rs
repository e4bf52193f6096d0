//! Determines why each other candidate was not chosen, from the order of preference of [`balance::pick`].

use std::time::Duration;

use skein_model::region::Regions;

use super::NotChosenReason;
use crate::balance::{self, Candidate, Constraint, EQUAL_RTT, Pick, PickReason};

/// What the other candidates of a decision are compared with.
pub(super) struct Comparison<'a> {
    chosen: &'a Candidate<'a>,
    /// The shortest round trip among the candidates that [`balance::pick`] compared by round trip and load.
    shortest: Duration,
    /// The names of the regions that limited the choice, if the request asks for or prefers regions: the one that was
    /// used, and those before it, which had no candidate or no room.
    within: &'a [String],
    regions: &'a Regions,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        pick: &'a Pick<'_>,
        verdicts: &[balance::Verdict<'_>],
        constraint: &'a Constraint,
        regions: &'a Regions,
    ) -> Self {
        let chosen = &pick.candidate;
        let preferred = pick.reason == PickReason::PreferredRegion;
        let named = if preferred { &constraint.prefer } else { &constraint.regions };
        // `pick` uses the first name that covers the chosen Machine: an earlier one would have been used for the
        // same Machine.
        let used = named.iter().position(|name| regions.covers(name, chosen.machine.region));
        let within = &named[..used.map_or(0, |used| used + 1)];
        let mut comparison = Self { chosen, shortest: chosen.rtt, within, regions };
        let candidates = verdicts.iter().filter_map(|(_, verdict)| verdict.as_ref().ok());
        let nearer =
            candidates.filter(|other| other.rtt < chosen.rtt && comparison.is_compared_by_load(other));
        comparison.shortest = nearer.map(|other| other.rtt).min().unwrap_or(chosen.rtt);
        comparison
    }

    /// Whether only the round trip or the load can be a reason not to choose the candidate.
    fn is_compared_by_load(&self, other: &Candidate<'_>) -> bool {
        self.reason_before_load(other).is_none()
    }

    /// The reason not to choose the candidate that comes before round trips and loads, in the order of
    /// [`balance::pick`].
    fn reason_before_load(&self, other: &Candidate<'_>) -> Option<NotChosenReason> {
        let chosen = self.chosen;
        let is_named = |name: &String| self.regions.covers(name, other.machine.region);
        if !self.within.is_empty() && !self.within.iter().any(is_named) {
            return Some(NotChosenReason::Elsewhere);
        }
        let other_tier = balance::tier(other);
        let chosen_tier = balance::tier(chosen);
        if other_tier.is_dead != chosen_tier.is_dead {
            return Some(NotChosenReason::Dead);
        }
        if other_tier.is_suspect != chosen_tier.is_suspect {
            return Some(NotChosenReason::Suspect);
        }
        if other_tier.is_ejected != chosen_tier.is_ejected {
            return Some(NotChosenReason::Unresponsive);
        }
        if other_tier.is_on_probation != chosen_tier.is_on_probation {
            return Some(NotChosenReason::OnProbation);
        }
        if other_tier.is_leaving != chosen_tier.is_leaving {
            return Some(NotChosenReason::Leaving);
        }
        if other_tier.is_old != chosen_tier.is_old {
            return Some(NotChosenReason::Old);
        }
        if balance::is_full(chosen) {
            // `pick` chooses a full Machine only if all equally reliable candidates are full. It then compares only their
            // load.
            return None;
        }
        if balance::is_full(other) {
            return Some(NotChosenReason::Full);
        }
        if other.machine.region != chosen.machine.region {
            return Some(NotChosenReason::Further);
        }
        if other.silent && !chosen.silent {
            return Some(NotChosenReason::Unresponsive);
        }
        (chosen.load < chosen.limits.soft && other.load >= other.limits.soft)
            .then_some(NotChosenReason::AboveSoft)
    }

    /// Why the candidate was not chosen.
    pub(super) fn reason_not_chosen(&self, other: &Candidate<'_>) -> NotChosenReason {
        if let Some(reason) = self.reason_before_load(other) {
            return reason;
        }
        let is_below_soft = !balance::is_full(self.chosen) && self.chosen.load < self.chosen.limits.soft;
        if is_below_soft && other.rtt.saturating_sub(self.shortest) > EQUAL_RTT {
            return NotChosenReason::Further;
        }
        if balance::by_load(other, self.chosen).is_gt() {
            NotChosenReason::MoreLoaded
        } else {
            NotChosenReason::Tie
        }
    }
}
