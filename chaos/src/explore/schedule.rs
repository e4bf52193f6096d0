//! The faults of one run, and the scenario file that has them.

use std::fmt;
use std::time::Duration;

use skein_faults::units::Millis;

use crate::scenario::{Scenario, TimedFault};

/// The time before the first fault, in which clients write and pools connect.
pub(super) const LEAD: Duration = Duration::from_secs(1);
/// The time for a node to come back, before the next fault.
const NODE_RECOVERY: Duration = Duration::from_secs(3);
/// The time in which a restart drains a node and stops its Machines.
const NODE_SHUTDOWN: Duration = Duration::from_secs(10);
/// The least time after the last fault.
const TAIL: Duration = Duration::from_secs(2);

/// What the rest of a scenario demands of its duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    shortest: Duration,
    tail: Duration,
}

impl Bounds {
    pub fn of(scenario: &Scenario) -> Self {
        let of_loads = scenario.loads.iter().map(|load| load.end.unwrap_or(load.start + TAIL));
        let of_steps = scenario.steps.iter().map(|step| step.at + TAIL);
        let expectations = scenario.loads.iter().map(|load| &load.expect).chain([&scenario.expect]);
        let recovery = expectations.filter_map(|expect| expect.recovered_within).max();
        Self {
            shortest: of_loads.chain(of_steps).fold(LEAD + TAIL, Duration::max),
            tail: TAIL + recovery.unwrap_or_default(),
        }
    }
}

/// Faults, in order of time.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Schedule(pub Vec<TimedFault>);

pub(super) fn time_text(time: Duration) -> String {
    Millis(time.as_millis() as u64).to_string()
}

impl Schedule {
    /// When the last fault is over.
    pub(super) fn end(&self) -> Duration {
        self.0.iter().map(|timed| timed.at + timed.lasts.unwrap_or_default()).max().unwrap_or_default()
    }

    /// When a fault can begin that overlaps no other.
    pub(super) fn next_free(&self) -> Duration {
        let pause = match self.0.last().filter(|last| last.fault.node().is_some()) {
            Some(last) if last.fault.is_momentary() => NODE_SHUTDOWN + NODE_RECOVERY,
            Some(_) => NODE_RECOVERY,
            None => LEAD,
        };
        self.end() + pause
    }

    pub fn duration(&self, bounds: Bounds) -> Duration {
        (self.end() + bounds.tail).max(bounds.shortest)
    }

    /// The text of the scenario `original` with these faults instead of its own.
    pub fn scenario_text(&self, original: &toml::Table, bounds: Bounds) -> String {
        let mut table = original.clone();
        table.remove("fault");
        table.insert("duration".into(), time_text(self.duration(bounds)).into());
        let mut text = table.to_string();
        for TimedFault { at, lasts, fault, .. } in &self.0 {
            text += &format!("\n[[fault]]\nat = \"{}\"\n", time_text(*at));
            text.extend(lasts.map(|lasts| format!("for = \"{}\"\n", time_text(lasts))));
            text += &format!("inject = {}\n", toml::Value::from(fault.to_string()));
        }
        text
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults = self.0.iter().map(|TimedFault { lasts, fault, .. }| match lasts {
            Some(lasts) => format!("{fault} for {}", time_text(*lasts)),
            None => fault.to_string(),
        });
        if self.0.is_empty() {
            f.write_str("no fault")
        } else {
            f.write_str(&Vec::from_iter(faults).join("; "))
        }
    }
}
