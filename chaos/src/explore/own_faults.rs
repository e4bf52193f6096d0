//! Takes a scenario's own faults out, so that a search can put others in.

use std::collections::BTreeSet;
use std::time::Duration;

use toml::{Table, Value};

use super::schedule::time_text;
use crate::scenario::Scenario;

/// The file `table` of `scenario` without its faults. What waited only for faults gets its earliest time instead.
pub fn without_own_faults(mut table: Table, scenario: &Scenario) -> Table {
    table.remove("fault");
    let others = scenario.orders().skip(scenario.faults.len());
    let remaining: BTreeSet<&str> = others.filter_map(|order| order.name.as_deref()).collect();

    for (key, start) in [("step", "at"), ("load", "start")] {
        let entries = table.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten();
        for entry in entries.filter_map(Value::as_table_mut) {
            let Some(after) = entry.remove("after") else { continue };
            let values = after.as_array().map_or(std::slice::from_ref(&after), Vec::as_slice);
            let names: BTreeSet<&str> = values.iter().filter_map(Value::as_str).map(str::trim).collect();
            let kept: Vec<&str> = names.intersection(&remaining).copied().collect();
            if !kept.is_empty() {
                entry.insert("after".into(), kept.into());
            } else if let Some(order) = scenario.orders().find(|order| order.after.iter().eq(&names)) {
                postpone(entry, start, order.earliest);
            }
        }
    }
    table
}

/// Adds `delay` to all times of a step or load. `start` is the key of the first.
fn postpone(entry: &mut Table, start: &str, delay: Duration) {
    let time = |entry: &Table, key: &str| crate::duration(entry.get(key)?.as_str()?).ok();
    let first = time(entry, start).or(time(entry, "every")).unwrap_or_default();
    entry.insert(start.into(), time_text(first + delay).into());
    for key in ["end", "until"] {
        if let Some(last) = time(entry, key) {
            entry.insert(key.into(), time_text(last + delay).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::parse;

    #[test]
    fn what_waited_for_a_fault_keeps_its_time_and_still_waits_for_steps() {
        let text = "title = 'a'
            fault = [{ name = 'cut', at = '1s', for = '3s', inject = 'partition iad' }]
            load = [{ rate = '1/s', after = 'cut', end = '2s' }]
            step = [
                { name = 'list', after = ['cut'], every = '2s', until = '5s', run = 'apps list' },
                { after = ['cut', 'list'], run = 'node list' },
            ]";
        let before = parse(text).unwrap();

        let after = parse(&without_own_faults(text.parse().unwrap(), &before).to_string()).unwrap();

        assert!(after.faults.is_empty());
        assert_eq!(Vec::from_iter(after.steps.iter().map(|step| step.at.as_secs())), [6, 8, 8]);
        assert_eq!(after.steps[2].order.after, ["list"]);
        assert_eq!(after.loads[0].start, Duration::from_secs(4));
        assert_eq!(after.loads[0].end, Some(Duration::from_secs(6)));
    }
}
