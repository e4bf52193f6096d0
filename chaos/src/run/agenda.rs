//! Decides when each fault, step and load of a scenario begins, and when the load ends.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::scenario::{AFTER_LAST_FAULT, Load, Order, Released, Scenario, Step, TimedFault, Waits};

#[derive(Debug, Clone, Copy)]
pub(super) enum Planned<'a> {
    Fault(&'a TimedFault),
    Step(&'a Step),
    /// A load and its index in the scenario.
    Load(usize, &'a Load),
}

impl<'a> Planned<'a> {
    fn order(self) -> &'a Order {
        match self {
            Self::Fault(fault) => &fault.order,
            Self::Step(step) => &step.order,
            Self::Load(_, load) => &load.order,
        }
    }

    fn earliest_start(self) -> Duration {
        match self {
            Self::Fault(fault) => fault.at,
            Self::Step(step) => step.at,
            Self::Load(_, load) => load.start,
        }
    }

    fn is_under_load(self) -> bool {
        matches!(self, Self::Step(step) if step.under_load)
    }

    /// Until when the load has to last, so that it sees the effects.
    fn needs_load_until(self) -> Duration {
        match self {
            Self::Fault(fault) => fault.at + fault.lasts.unwrap_or_default() + AFTER_LAST_FAULT,
            Self::Step(step) => step.at + AFTER_LAST_FAULT,
            Self::Load(_, load) => load.end.unwrap_or(load.start + AFTER_LAST_FAULT),
        }
    }
}

/// Identifies a fault, step or load in its [`Agenda`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryId(usize);

/// Something that begins now.
#[derive(Debug, Clone, Copy)]
pub(super) struct Due<'a> {
    pub(super) id: EntryId,
    pub(super) planned: Planned<'a>,
    /// How much later than its earliest times it happens.
    pub(super) delay: Duration,
    /// Whether something waits for its end.
    pub(super) is_awaited: bool,
}

pub(super) struct Agenda<'a> {
    entries: Vec<Planned<'a>>,
    waits: Waits<'a>,
    /// The entries that wait for nothing but their time, by that time and their index.
    scheduled: BTreeSet<(Duration, Reverse<usize>)>,
    /// The number of entries that wait for others.
    waiting: usize,
    /// The number of steps with `under_load` that have not ended.
    under_load: usize,
    /// The `duration` of the scenario.
    duration: Duration,
    /// The end of the load, if nothing waits any more.
    end: Duration,
}

impl<'a> Agenda<'a> {
    pub(super) fn new(scenario: &'a Scenario) -> Self {
        let faults = scenario.faults.iter().map(Planned::Fault);
        let steps = scenario.steps.iter().map(Planned::Step);
        let loads = scenario.loads.iter().enumerate().map(|(index, load)| Planned::Load(index, load));
        let entries: Vec<Planned<'a>> = faults.chain(steps).chain(loads).collect();

        let waits = Waits::new(entries.iter().map(|entry| entry.order()));
        let free = (0..entries.len()).filter(|index| !waits.is_waiting(*index));
        let scheduled: BTreeSet<_> =
            free.map(|index| (entries[index].earliest_start(), Reverse(index))).collect();
        let waiting = entries.len() - scheduled.len();
        let under_load = entries.iter().filter(|entry| entry.is_under_load()).count();
        let duration = scenario.duration;
        Self { entries, waits, scheduled, waiting, under_load, duration, end: duration }
    }

    /// Whether everything has begun.
    pub(super) fn is_empty(&self) -> bool {
        self.scheduled.is_empty() && self.waiting == 0
    }

    /// When the load ends; `None` while that depends on something that has not ended.
    pub(super) fn end(&self) -> Option<Duration> {
        (self.waiting == 0 && self.under_load == 0).then_some(self.end)
    }

    pub(super) fn next_at(&self) -> Option<Duration> {
        self.scheduled.first().map(|(at, _)| *at)
    }

    /// Takes what is due at [`Self::next_at`].
    pub(super) fn pop(&mut self) -> Option<Due<'a>> {
        let (at, Reverse(index)) = self.scheduled.pop_first()?;
        let planned = self.entries[index];
        let delay = at - planned.earliest_start();
        let is_awaited = self.waits.is_awaited(index) || planned.is_under_load();
        Some(Due { id: EntryId(index), planned, delay, is_awaited })
    }

    /// Notes an end, whether it was a success or not.
    pub(super) fn on_ended(&mut self, id: EntryId, at: Duration) {
        let ended = self.entries[id.0];
        if ended.is_under_load() {
            // The time that `duration` has left after the start of the step counts from its end.
            self.end = self.end.max(at + self.duration.saturating_sub(ended.earliest_start()));
            self.under_load -= 1;
        }

        for Released { index, origin } in self.waits.on_ended(id.0, at) {
            let planned = self.entries[index];
            let delay = origin.saturating_sub(planned.order().earliest);
            self.scheduled.insert((planned.earliest_start() + delay, Reverse(index)));
            self.waiting -= 1;
            self.end = self.end.max(planned.needs_load_until().min(self.duration) + delay);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::parse;

    /// Plays a scenario in which each step takes `step_seconds`. Returns the second in which each named entry begins,
    /// and the one in which the load ends.
    fn play(rest: &str, step_seconds: u64) -> (String, u64) {
        let scenario = parse(&format!("title = 'a'\n{rest}")).unwrap();
        let mut agenda = Agenda::new(&scenario);
        let mut starts = Vec::new();
        while let Some(at) = agenda.next_at() {
            let Due { id, planned, delay, .. } = agenda.pop().unwrap();
            starts.extend(planned.order().name.as_ref().map(|name| format!("{name} {}", at.as_secs())));
            let end = match planned {
                Planned::Fault(fault) => Some(at + fault.lasts.unwrap_or_default()),
                Planned::Step(_) => Some(at + Duration::from_secs(step_seconds)),
                Planned::Load(_, load) => load.end.map(|end| end + delay),
            };
            if let Some(end) = end {
                agenda.on_ended(id, end);
            }
        }
        assert!(agenda.is_empty());
        (starts.join(", "), agenda.end().unwrap().as_secs())
    }

    const CHAIN: &str = "step = [{ name = 'deploy', at = '1s', run = 'apps list' }]
        fault = [{ name = 'kill', after = 'deploy', at = '2s', for = '3s', inject = 'kill iad-1' }]
        load = [{ rate = '1/s' }, { name = 'later', after = 'kill', start = '1s', end = '2s', rate = '1/s' }]";

    #[test]
    fn times_count_from_the_real_end_and_the_load_lasts_until_the_recovery() {
        assert_eq!(play(CHAIN, 0), ("deploy 1, kill 3, later 7".to_owned(), 11));
        assert_eq!(play(CHAIN, 30), ("deploy 1, kill 33, later 37".to_owned(), 41));
    }

    #[test]
    fn duration_grows_only_if_it_leaves_too_little_time() {
        let long = format!("duration = '60s'\n{CHAIN}");
        assert_eq!(play(&long, 30).1, 60);
        assert_eq!(play(&long, 70).1, 81);
        assert_eq!(play(&format!("duration = '8s'\n{CHAIN}"), 0).1, 8);
    }

    #[test]
    fn slow_step_delays_nothing_that_has_a_fixed_time() {
        let fixed = "step = [{ name = 'deploy', at = '1s', run = 'apps list' }]
            fault = [{ name = 'kill', at = '2s', for = '3s', inject = 'kill iad-1' }]";
        assert_eq!(play(fixed, 30), ("deploy 1, kill 2".to_owned(), 10));
    }

    #[test]
    fn load_outlasts_only_a_step_that_asks_for_it() {
        let step = |rest| format!("step = [{{ at = '1s', run = 'apps list'{rest} }}]");
        assert_eq!(play(&step(", under_load = true"), 30).1, 36);
        assert_eq!(play(&step(""), 30).1, 6);
    }

    #[test]
    fn waiting_includes_all_names_and_all_repetitions() {
        let several = "fault = [{ name = 'a', every = '2s', until = '7s', inject = 'crash hello' }]
            step = [{ name = 'b', at = '0s', run = 'apps list' }, { name = 'c', after = ['a', 'b'], run = 'apps list' }]";
        assert_eq!(play(several, 1).0, "b 0, a 2, a 4, a 6, c 6");
        assert_eq!(play(several, 9).0, "b 0, a 2, a 4, a 6, c 9");
    }

    #[test]
    fn end_is_unknown_while_anything_waits() {
        let scenario = parse(&format!("title = 'a'\n{CHAIN}")).unwrap();
        let mut agenda = Agenda::new(&scenario);
        while agenda.pop().is_some() {}
        assert_eq!(agenda.end(), None);
        assert!(!agenda.is_empty());
    }
}
