//! Checks registers, each by itself.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, Anomalies, Missed, Operation, Outcome, Writes};
use crate::zones::{self, Moment, Zone};

/// The index of the write whose value a register has; `None` for its value before the history.
type Version = Option<usize>;

/// The operations of one key.
struct Register<'h> {
    history: &'h [Operation],
    /// The writes and reads that were done, with the version that each has written or returned.
    done: Vec<(usize, Version)>,
    zones: BTreeMap<Version, Zone>,
    /// A read of a value that was not written to this key, or only later, with that write.
    impossible_read: Option<Vec<usize>>,
}

/// What one client knows of a register.
#[derive(Default)]
struct Session {
    last_write: Option<usize>,
    last_read: Option<(usize, Version)>,
    /// The latest start of a write that the client has read, and that read.
    newest: Option<(Moment, usize)>,
    /// For each version that the client has seen replaced: its last read, and the next one.
    replaced: BTreeMap<Version, [usize; 2]>,
}

/// Finds the anomalies in the history of some registers.
pub fn check_register(history: &[Operation]) -> Anomalies {
    let writes = Writes::of(history);
    let mut registers: BTreeMap<u32, Register<'_>> = BTreeMap::new();
    let mut anomalies = Anomalies::default();
    let mut visible_refusals = BTreeSet::new();
    for (index, operation) in
        history.iter().enumerate().filter(|(_, operation)| operation.outcome == Outcome::Done)
    {
        let (key, value) = match operation.action {
            Action::Write { key, value } => (key, Some(value)),
            Action::Read { key, value } => (key, value),
            Action::Find { .. } | Action::List { .. } => continue,
        };
        let register = registers.entry(key).or_insert_with(|| Register::new(history));
        let version = value.and_then(|value| writes.get(value));
        let write = version.map(|write| &history[write]);
        let is_source = |write: &Operation| {
            matches!(write.action, Action::Write { key: written, .. } if written == key)
                && write.outcome != Outcome::NotDone
                && write.start_us <= operation.end_us
        };
        if let Some((version, write)) = version.zip(write) {
            if !matches!(write.action, Action::Write { key: written, .. } if written == key) {
                anomalies.foreign_values.add([version, index]);
            } else if write.outcome == Outcome::NotDone && !write.repeated && visible_refusals.insert(version)
            {
                anomalies.visible_refusals.add([version, index]);
            }
        }
        if value.is_some() && !write.is_some_and(is_source) {
            register.impossible_read.get_or_insert(version.into_iter().chain([index]).collect());
        } else if operation.action.is_write() || write.is_none_or(|write| !write.repeated) {
            // The value of a repeated write can come back at any time, so its reads prove nothing.
            register.add(index, version);
        }
    }
    for register in registers.into_values() {
        register.find_stale_reads(&mut anomalies);
        register.check_sessions(&mut anomalies);
        if let Some(proof) = register.divergence() {
            anomalies.diverged.add(proof);
        }
        let conflict = || zones::conflict(history, register.zones.into_values().collect());
        if let Some(proof) = register.impossible_read.or_else(conflict) {
            anomalies.not_linearizable.add(proof);
        }
    }
    anomalies.lost = anomalies.stale.iter().filter(|missed| history[missed.read].is_final).copied().collect();
    anomalies
}

impl<'h> Register<'h> {
    fn new(history: &'h [Operation]) -> Self {
        Self { history, done: Vec::new(), zones: BTreeMap::new(), impossible_read: None }
    }

    fn written_from(&self, version: Version) -> Moment {
        version.map_or(Moment::Initial, |write| Moment::start(self.history, write))
    }

    /// When the version has certainly been written: when that was acknowledged, or it was first read.
    fn written_by(&self, version: Version) -> Moment {
        self.zones[&version].first_end
    }

    fn add(&mut self, operation: usize, version: Version) {
        let first_end = if version.is_some() { Moment::Never } else { Moment::Initial };
        let unread = Zone { first_end, last_start: self.written_from(version) };
        let zone = self.zones.entry(version).or_insert(unread);
        zone.first_end = zone.first_end.min(Moment::end(self.history, operation));
        zone.last_start = zone.last_start.max(Moment::start(self.history, operation));
        self.done.push((operation, version));
    }

    /// A read is stale if a whole write lies between its version and itself.
    fn find_stale_reads(&self, anomalies: &mut Anomalies) {
        let history = self.history;
        let mut writes: Vec<usize> = self
            .done
            .iter()
            .map(|(index, _)| *index)
            .filter(|index| history[*index].action.is_write())
            .collect();
        writes.sort_unstable_by_key(|write| history[*write].start_us);
        // Of each write and those that begin later, the one that ends first.
        let mut first_to_end = writes.clone();
        for position in (1..writes.len()).rev() {
            if history[first_to_end[position]].end_us < history[first_to_end[position - 1]].end_us {
                first_to_end[position - 1] = first_to_end[position];
            }
        }
        for (read, version) in
            self.done.iter().copied().filter(|(index, _)| !history[*index].action.is_write())
        {
            let written_by = self.written_by(version);
            let not_later =
                writes.partition_point(|write| !written_by.is_before(Moment::start(history, *write)));
            if let Some(&write) = first_to_end.get(not_later)
                && history[write].end_us < history[read].start_us
            {
                let staleness_us = history[read].start_us.abs_diff(history[write].end_us);
                anomalies.stale.push(Missed { read, write, staleness_us, returned: written_by.operation() });
            }
        }
    }

    /// Finds three final reads, one after the other, of which only the second has another version. Two versions alone are
    /// no proof, since a write with an unknown outcome may take effect between them.
    fn divergence(&self) -> Option<[usize; 3]> {
        let history = self.history;
        let finals = || self.done.iter().copied().filter(|(index, _)| history[*index].is_final);
        // For each version, the read that ends first and the one that starts last.
        let mut outermost: BTreeMap<Version, [usize; 2]> = BTreeMap::new();
        for (read, version) in finals() {
            let [first, last] = outermost.entry(version).or_insert([read, read]);
            if history[read].end_us < history[*first].end_us {
                *first = read;
            }
            if history[read].start_us > history[*last].start_us {
                *last = read;
            }
        }

        finals().find_map(|(read, version)| {
            let (_, [first, last]) = outermost.iter().find(|(other, [first, last])| {
                **other != version
                    && history[*first].end_us < history[read].start_us
                    && history[read].end_us < history[*last].start_us
            })?;
            Some([*first, read, *last])
        })
    }

    fn check_sessions(&self, anomalies: &mut Anomalies) {
        let mut sessions: BTreeMap<u32, Session> = BTreeMap::new();
        for (index, version) in self.done.iter().copied() {
            let session = sessions.entry(self.history[index].client).or_default();
            if self.history[index].action.is_write() {
                session.last_write = Some(index);
                continue;
            }
            let written_by = self.written_by(version);
            let proof = |later: usize| written_by.operation().into_iter().chain([later, index]);
            if let Some(own) = session.last_write
                && written_by.is_before(Moment::start(self.history, own))
            {
                anomalies.missed_own_writes.add(proof(own));
            }
            if let Some([before, between]) = session.replaced.get(&version) {
                anomalies.steps_back.add([*before, *between, index]);
            } else if let Some((newest, read)) = session.newest
                && written_by.is_before(newest)
            {
                anomalies.steps_back.add(proof(read));
            } else if let Some((read, previous)) = session.last_read.replace((index, version))
                && previous != version
            {
                session.replaced.insert(previous, [read, index]);
            }
            session.newest = session.newest.max(Some((self.written_from(version), index)));
        }
    }
}
