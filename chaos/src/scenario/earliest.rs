//! Turns the times that count from an `after` into the earliest times since the start of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use fly_toml::did_you_mean;
use fly_toml::fields::Report;

use super::check::Parts;
use super::order::{Order, Released, Waits};

/// A fault, step or load.
struct Entry<'a> {
    order: &'a Order,
    /// When it ends at the earliest, counted from its `after`. `None` if it lasts as long as the run.
    end: Option<Duration>,
    span: &'a Range<usize>,
}

/// Moves everything with an `after` to its earliest time, and reports what would wait for ever.
pub(super) fn resolve(report: &mut Report<'_>, parts: &mut Parts) {
    let entries = entries(parts);
    let origins = origins(&entries);
    // A table with a mistake is missing here, and so is its name.
    if !report.has_errors() {
        report_endless_waits(report, &entries, &origins);
    }

    let mut origins = origins.into_iter().map(Option::unwrap_or_default);
    for ((fault, _), origin) in parts.faults.iter_mut().zip(&mut origins) {
        fault.order.earliest = origin;
        fault.at += origin;
    }
    for ((step, _), origin) in parts.steps.iter_mut().zip(&mut origins) {
        step.order.earliest = origin;
        step.at += origin;
    }
    for ((load, _), origin) in parts.loads.iter_mut().zip(&mut origins) {
        load.order.earliest = origin;
        load.start += origin;
        load.end = load.end.map(|end| end + origin);
    }
}

/// The faults, then the steps, then the loads.
fn entries(parts: &Parts) -> Vec<Entry<'_>> {
    let faults = parts.faults.iter().map(|(fault, span)| Entry {
        order: &fault.order,
        end: Some(fault.at + fault.lasts.unwrap_or_default()),
        span,
    });
    let steps = parts.steps.iter().map(|(step, span)| Entry { order: &step.order, end: Some(step.at), span });
    let loads = parts.loads.iter().map(|(load, span)| Entry { order: &load.order, end: load.end, span });
    faults.chain(steps).chain(loads).collect()
}

/// When the `after` of each entry is over at the earliest; `None` if it never is.
fn origins(entries: &[Entry<'_>]) -> Vec<Option<Duration>> {
    let mut waits = Waits::new(entries.iter().map(|entry| entry.order));
    let free = (0..entries.len()).filter(|index| !waits.is_waiting(*index));
    let mut released: Vec<Released> = free.map(|index| Released { index, origin: Duration::ZERO }).collect();

    let mut origins = vec![None; entries.len()];
    while let Some(Released { index, origin }) = released.pop() {
        origins[index] = Some(origin);
        if let Some(end) = entries[index].end {
            released.extend(waits.on_ended(index, origin + end));
        }
    }
    origins
}

fn report_endless_waits(report: &mut Report<'_>, entries: &[Entry<'_>], origins: &[Option<Duration>]) {
    let mut has_end: BTreeMap<&str, bool> = BTreeMap::new();
    for entry in entries {
        if let Some(name) = &entry.order.name {
            *has_end.entry(name).or_insert(true) &= entry.end.is_some();
        }
    }

    // The repetitions of `every` have one line.
    let mut lines = BTreeSet::new();
    let stuck = entries.iter().zip(origins).filter(|(_, origin)| origin.is_none()).map(|(entry, _)| entry);
    let stuck: Vec<&Entry<'_>> = stuck.filter(|entry| lines.insert(entry.span.start)).collect();
    for entry in &stuck {
        let Some(name) = entry.order.after.iter().find(|name| has_end.get(name.as_str()) != Some(&true))
        else {
            continue;
        };
        let problem = if has_end.contains_key(name.as_str()) {
            format!("the load {name:?} lasts as long as the scenario; give it an `end`")
        } else {
            let near = did_you_mean(name, has_end.keys().copied());
            format!("no fault, step or load has the `name` {name:?}{near}")
        };
        // The next wrong name may have the same cause, and a suggestion compares it with all names.
        return report.error(entry.span.clone(), "after", problem);
    }

    if let Some(entry) = stuck.first() {
        let names = entry.order.after.join(", ");
        let problem = format!("waits for {names} for ever, because the keys `after` form a cycle");
        report.error(entry.span.clone(), "after", problem);
    }
}
