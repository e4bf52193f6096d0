//! The virtual clock and the schedule of future events.
//!
//! Times are microseconds since the start of the run. Events with the same time are handled in the order in
//! which they were scheduled, so a run depends only on its seed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// Microseconds since the run began.
pub type Micros = u64;

pub const MS: Micros = 1_000;
pub const SECOND: Micros = 1_000_000;

/// Converts a duration to microseconds, up to the largest value that the clock can hold.
pub fn micros(duration: Duration) -> Micros {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The scheduled events and the current time.
#[derive(Debug)]
pub struct Schedule<E> {
    now: Micros,
    next: u64,
    entries: BinaryHeap<Reverse<Entry<E>>>,
}

#[derive(Debug)]
struct Entry<E> {
    at: Micros,
    number: u64,
    event: E,
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}
impl<E> Eq for Entry<E> {}
impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

impl<E> Default for Schedule<E> {
    fn default() -> Self {
        Self { now: 0, next: 0, entries: BinaryHeap::new() }
    }
}

impl<E> Schedule<E> {
    /// Returns the current time.
    pub fn now(&self) -> Micros {
        self.now
    }

    /// Schedules an event. An event in the past is handled at the current time.
    pub fn at(&mut self, at: Micros, event: E) {
        self.next += 1;
        self.entries.push(Reverse(Entry { at: at.max(self.now), number: self.next, event }));
    }

    /// Schedules an event at `wait` from now.
    pub fn after(&mut self, wait: Micros, event: E) {
        self.at(self.now.saturating_add(wait), event);
    }

    /// Returns the time of the next event.
    pub fn due(&self) -> Option<Micros> {
        self.entries.peek().map(|Reverse(entry)| entry.at)
    }

    /// Removes the next event that is due by `until` and sets the clock to its time. If there is none, sets
    /// the clock to `until`.
    pub fn next(&mut self, until: Micros) -> Option<E> {
        match self.entries.peek() {
            Some(Reverse(entry)) if entry.at <= until => {}
            _ => {
                self.now = self.now.max(until);
                return None;
            }
        }
        let Reverse(entry) = self.entries.pop()?;
        self.now = entry.at;
        Some(entry.event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_and_then_by_insertion() {
        let mut schedule = Schedule::default();
        for (at, name) in [(5, "b"), (3, "a"), (5, "c"), (9, "d")] {
            schedule.at(at, name);
        }
        let mut handled = Vec::new();
        while let Some(name) = schedule.next(5) {
            handled.push((schedule.now(), name));
        }
        assert_eq!(handled, [(3, "a"), (5, "b"), (5, "c")]);
        schedule.at(1, "late");
        assert_eq!((schedule.next(20), schedule.now()), (Some("late"), 5), "the clock never goes back");
        assert_eq!((schedule.next(20), schedule.next(20), schedule.now()), (Some("d"), None, 20));
    }
}
