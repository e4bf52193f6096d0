//! Checks a set, to which items are added and from which none is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::history::{Action, Anomalies, Missed, Operation, Outcome, Value, Violations, Writes};

/// Finds the anomalies in the history of a set.
pub fn check_set(history: &[Operation]) -> Anomalies {
    let writes = Writes::of(history);
    let acknowledgements = Acknowledgements::new(history, &writes);
    let mut sessions: BTreeMap<u32, Session> = BTreeMap::new();
    let mut duplicated = BTreeSet::new();
    let mut anomalies = Anomalies::default();
    for (index, operation) in
        history.iter().enumerate().filter(|(_, operation)| operation.outcome == Outcome::Done)
    {
        let session = sessions.entry(operation.client).or_default();
        let gaps = gaps(&operation.action, writes.end());
        let missed = |values: Range<Value>| {
            acknowledgements.earliest(values).filter(|first| first.at_us < operation.start_us)
        };
        let by_this_read = |first: Acknowledgement| Missed {
            read: index,
            write: first.write,
            staleness_us: operation.start_us.abs_diff(first.at_us),
            returned: None,
        };
        anomalies.stale.extend(gaps.iter().cloned().filter_map(missed).min().map(by_this_read));
        if operation.is_final {
            let values = gaps.iter().cloned().flatten();
            anomalies.lost.extend(values.filter_map(|value| missed(value..value + 1)).map(by_this_read));
        }
        if let Some((_, write)) = gaps.iter().find_map(|gap| session.written.range(gap.clone()).next()) {
            anomalies.missed_own_writes.add([*write, index]);
        }
        if let Some((value, read)) = gaps.iter().find_map(|gap| session.seen_in(gap)) {
            anomalies.steps_back.add(writes.get(value).into_iter().chain([read, index]));
        }
        if let Action::List { twice, .. } = &operation.action {
            for write in twice.iter().filter_map(|value| writes.get(*value)) {
                if !history[write].repeated && duplicated.insert(write) {
                    anomalies.duplicates.add([write, index]);
                }
            }
        }
        session.add(index, &operation.action);
    }
    anomalies.visible_refusals = visible_refusals(history);
    anomalies.diverged = diverged(history, &writes);
    anomalies
}

/// The reads that have a result, with their indexes.
fn reads(history: &[Operation]) -> impl Iterator<Item = (usize, &Operation)> {
    history.iter().enumerate().filter(|(_, read)| read.outcome == Outcome::Done && !read.action.is_write())
}

fn visible_refusals(history: &[Operation]) -> Violations {
    let mut unseen = BTreeMap::new();
    for (index, operation) in history.iter().enumerate() {
        if let Action::Write { value, .. } = operation.action
            && operation.outcome == Outcome::NotDone
            && !operation.repeated
        {
            unseen.insert(value, index);
        }
    }

    let mut violations = Violations::default();
    for (index, read) in reads(history) {
        for values in read.action.values_seen() {
            for (_, write) in unseen.extract_if(values, |_, _| true) {
                violations.add([write, index]);
            }
        }
    }
    violations
}

/// Finds the items that one final read has, and a later one lacks. The other order is no proof, since a write with an
/// unknown outcome may take effect between the two.
fn diverged(history: &[Operation], writes: &Writes) -> Violations {
    let mut by_start: Vec<(usize, &Operation)> = reads(history).filter(|(_, read)| read.is_final).collect();
    let mut by_end = by_start.clone();
    by_start.sort_by_key(|(_, read)| read.start_us);
    by_end.sort_by_key(|(_, read)| read.end_us);

    let mut ended = by_end.into_iter().peekable();
    let mut seen_by: BTreeMap<Value, usize> = BTreeMap::new();
    let mut reported = BTreeSet::new();
    let mut violations = Violations::default();
    for (index, read) in by_start {
        while let Some((earlier, operation)) = ended.next_if(|(_, earlier)| earlier.end_us < read.start_us) {
            seen_by
                .extend(operation.action.values_seen().into_iter().flatten().map(|value| (value, earlier)));
        }
        for (value, earlier) in
            gaps(&read.action, writes.end()).into_iter().flat_map(|gap| seen_by.range(gap))
        {
            if reported.insert(*value) {
                violations.add(writes.get(*value).into_iter().chain([*earlier, index]));
            }
        }
    }
    violations
}

/// The values below `end` that a read shows to be absent.
fn gaps(action: &Action, end: Value) -> Vec<Range<Value>> {
    let mut gaps = Vec::new();
    match action {
        Action::Find { value, found: false } => gaps.push(*value..end.min(value.saturating_add(1))),
        Action::List { ranges, partial: false, .. } => {
            let mut next = 0;
            for [first, last] in ranges {
                gaps.push(next..end.min(*first));
                next = last.saturating_add(1);
            }
            gaps.push(next..end);
        }
        Action::Find { found: true, .. }
        | Action::List { partial: true, .. }
        | Action::Write { .. }
        | Action::Read { .. } => {}
    }
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

/// What one client knows to be in the set.
#[derive(Default)]
struct Session {
    /// Its acknowledged writes.
    written: BTreeMap<Value, usize>,
    /// The ranges of its last list and the items found since: the last value and the read, by the first value.
    seen: BTreeMap<Value, (Value, usize)>,
}

impl Session {
    fn add(&mut self, index: usize, action: &Action) {
        match action {
            Action::Write { value, .. } => drop(self.written.insert(*value, index)),
            Action::Find { value, found: true }
                if self.seen_in(&(*value..value.saturating_add(1))).is_none() =>
            {
                self.seen.insert(*value, (*value, index));
            }
            Action::List { ranges, .. } => {
                self.seen = ranges.iter().map(|[first, last]| (*first, (*last, index))).collect()
            }
            Action::Find { .. } | Action::Read { .. } => {}
        }
    }

    /// One of these values that the client has seen, and the read that has returned it.
    fn seen_in(&self, values: &Range<Value>) -> Option<(Value, usize)> {
        let (first, (last, read)) = self.seen.range(..values.end).next_back()?;
        (*last >= values.start).then_some((values.start.max(*first), *read))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Acknowledgement {
    at_us: i64,
    write: usize,
}

/// A segment tree over the values, with the earliest acknowledgement in each segment. Its second half has the leaves.
struct Acknowledgements(Vec<Option<Acknowledgement>>);

impl Acknowledgements {
    fn new(history: &[Operation], writes: &Writes) -> Self {
        let size = writes.end() as usize;
        let mut tree = vec![None; size];
        tree.extend((0..writes.end()).map(|value| {
            let write = writes.get(value).filter(|write| history[*write].outcome == Outcome::Done)?;
            Some(Acknowledgement { at_us: history[write].end_us, write })
        }));
        for node in (1..size).rev() {
            tree[node] = earlier(tree[2 * node], tree[2 * node + 1]);
        }
        Self(tree)
    }

    fn earliest(&self, values: Range<Value>) -> Option<Acknowledgement> {
        let mut left = self.0.len() / 2 + values.start as usize;
        let mut right = self.0.len() / 2 + values.end as usize;
        let mut earliest = None;
        while left < right {
            if left % 2 == 1 {
                earliest = earlier(earliest, self.0[left]);
            }
            if right % 2 == 1 {
                earliest = earlier(earliest, self.0[right - 1]);
            }
            left = left.div_ceil(2);
            right /= 2;
        }
        earliest
    }
}

fn earlier(one: Option<Acknowledgement>, other: Option<Acknowledgement>) -> Option<Acknowledgement> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        _ => one.or(other),
    }
}
