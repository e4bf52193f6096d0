//! Decides whether a register is linearizable, by the zones of Gibbons and Korach ("Testing shared memories", 1997).
//!
//! In a valid order, each write is directly followed by the reads of its value. Such a group has to come before another
//! one if any of its operations ends before any of the other's begins. There is an order unless two groups each have to
//! come first, or a read ends before its write begins.

use crate::history::{Operation, Outcome};

/// The start or the end of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Moment {
    /// Before the history, when the register got its first value.
    Initial,
    At {
        us: i64,
        operation: usize,
    },
    /// The end of a write whose outcome is unknown.
    Never,
}

impl Moment {
    pub(crate) fn start(history: &[Operation], operation: usize) -> Self {
        Self::At { us: history[operation].start_us, operation }
    }

    pub(crate) fn end(history: &[Operation], operation: usize) -> Self {
        Self::At { us: history[operation].end_us, operation }
    }

    /// Moments at the same time are concurrent.
    pub(crate) fn is_before(self, other: Self) -> bool {
        match (self, other) {
            (Self::At { us, .. }, Self::At { us: other_us, .. }) => us < other_us,
            _ => self < other,
        }
    }

    pub(crate) fn operation(self) -> Option<usize> {
        let Self::At { operation, .. } = self else { return None };
        Some(operation)
    }
}

/// The times of a write together with the reads of its value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Zone {
    pub(crate) first_end: Moment,
    pub(crate) last_start: Moment,
}

/// Returns the fewest operations that show a conflict between two zones, or `None` if there is none.
pub(crate) fn conflict(history: &[Operation], mut zones: Vec<Zone>) -> Option<Vec<usize>> {
    zones.sort_unstable_by_key(|zone| zone.first_end);
    // For each number of zones from the beginning, the one with the last start.
    let mut latest: Vec<Zone> = Vec::with_capacity(zones.len());
    let mut proofs = Vec::new();
    for (index, zone) in zones.iter().enumerate() {
        let preceding = zones[..index].partition_point(|other| other.first_end.is_before(zone.last_start));
        if let Some(other) = latest[..preceding].last()
            && zone.first_end.is_before(other.last_start)
        {
            proofs.push(proof(history, *other, *zone));
        }
        latest.push(*latest.last().filter(|last| last.last_start > zone.last_start).unwrap_or(zone));
    }
    proofs.into_iter().min_by_key(Vec::len)
}

/// One operation of `inner` is enough if it has certainly taken effect between two of `outer`.
fn proof(history: &[Operation], outer: Zone, inner: Zone) -> Vec<usize> {
    let lies_between = |operation: &usize| {
        history[*operation].outcome == Outcome::Done
            && outer.first_end.is_before(Moment::start(history, *operation))
            && Moment::end(history, *operation).is_before(outer.last_start)
    };
    let both: Vec<usize> =
        [inner.first_end, inner.last_start].into_iter().filter_map(Moment::operation).collect();
    let inner = both.iter().copied().find(lies_between).map_or(both, |operation| vec![operation]);
    let mut proof: Vec<usize> =
        [outer.first_end, outer.last_start].into_iter().filter_map(Moment::operation).chain(inner).collect();
    proof.sort_unstable();
    proof.dedup();
    proof
}
