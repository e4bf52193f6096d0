//! The faults of one run, and the scenario file that has them.

use std::fmt;
use std::time::Duration;

use skein_faults::Fault;
use skein_faults::inventory::ALL;
use skein_faults::place;
use skein_faults::units::Millis;
use skein_model::AppName;

use crate::scenario::Scenario;

/// The time before the first fault, in which clients write and pools connect.
pub(super) const LEAD: Duration = Duration::from_secs(1);
/// The time for a node to come back, before the next fault.
const NODE_RECOVERY: Duration = Duration::from_secs(3);
/// The time in which a restart drains a node and stops its Machines.
const NODE_SHUTDOWN: Duration = Duration::from_secs(10);
/// After a long fault, a member has a quarter of its length to rejoin the others, and at most this.
const LONGEST_RECOVERY: Duration = Duration::from_secs(10);
/// The least time after the last fault.
const TAIL: Duration = Duration::from_secs(2);
/// The least duration of a fault, unless the scenario waits longer for an answer.
const SHORTEST: Duration = Duration::from_secs(3);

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

/// The least duration of a fault. A missing timeout shows only in one that lasts longer than an answer may take.
pub(super) fn shortest_fault(scenario: &Scenario) -> Duration {
    let patience = scenario.workloads.iter().filter_map(|workload| workload.expect.answered_within);
    patience.map(|limit| limit + LEAD).fold(SHORTEST, Duration::max)
}

/// An app as a place of a fault. It can have the name of a region.
pub(super) fn as_place(app: &AppName, scenario: &Scenario) -> String {
    if place::stands_for_nodes(app.as_str(), &scenario.all_nodes) {
        format!("{app}@{ALL}")
    } else {
        app.to_string()
    }
}

/// What a search does to a cluster.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Disturbance {
    Fault(Fault),
    Deploy(AppName),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Timed {
    pub(super) at: Duration,
    /// `None` if it is over when it is done.
    pub(super) lasts: Option<Duration>,
    pub(super) what: Disturbance,
}

/// Faults, in order of time.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Schedule(pub(super) Vec<Timed>);

pub(super) fn time_text(time: Duration) -> String {
    Millis(time.as_millis() as u64).to_string()
}

impl Timed {
    pub(super) fn is_of_node(&self) -> bool {
        matches!(&self.what, Disturbance::Fault(fault) if fault.node().is_some())
    }

    pub(super) fn end(&self) -> Duration {
        self.at + self.lasts.unwrap_or_default()
    }

    /// The pause between its end and the next fault.
    fn recovery(&self) -> Duration {
        let least = match self.lasts {
            None if self.is_of_node() => NODE_SHUTDOWN + NODE_RECOVERY,
            Some(_) if self.is_of_node() => NODE_RECOVERY,
            Some(_) | None => LEAD,
        };
        let quarter = Duration::from_secs(self.lasts.unwrap_or_default().as_secs() / 4);
        least.max(quarter.min(LONGEST_RECOVERY))
    }
}

impl Schedule {
    /// Its faults, without their times.
    pub fn faults(&self) -> Vec<String> {
        self.0.iter().map(|timed| timed.what.to_string()).collect()
    }

    /// When the last fault is over.
    pub(super) fn end(&self) -> Duration {
        self.0.iter().map(Timed::end).max().unwrap_or_default()
    }

    /// When a fault can begin that overlaps no other.
    pub(super) fn next_free(&self) -> Duration {
        self.end() + self.0.last().map_or(LEAD, Timed::recovery)
    }

    pub(super) fn duration(&self, bounds: Bounds) -> Duration {
        (self.end() + bounds.tail).max(bounds.shortest)
    }

    /// The text of the scenario `original` with these faults instead of its own.
    pub fn scenario_text(&self, original: &toml::Table, bounds: Bounds) -> String {
        let mut table = original.clone();
        table.remove("fault");
        table.insert("duration".into(), time_text(self.duration(bounds)).into());

        let mut faults = String::new();
        for Timed { at, lasts, what } in &self.0 {
            match what {
                Disturbance::Fault(fault) => {
                    faults += &format!("\n[[fault]]\nat = \"{}\"\n", time_text(*at));
                    faults.extend(lasts.map(|lasts| format!("for = \"{}\"\n", time_text(lasts))));
                    faults += &format!("inject = {}\n", toml::Value::from(fault.to_string()));
                }
                Disturbance::Deploy(_) => add_step(&mut table, *at, what.to_string()),
            }
        }
        table.to_string() + &faults
    }
}

fn add_step(scenario: &mut toml::Table, at: Duration, command: String) {
    let at = time_text(at);
    let step = toml::toml! {
        at = at
        run = command
        under_load = true
    };
    let mut steps = match scenario.remove("step") {
        Some(toml::Value::Array(steps)) => steps,
        single => Vec::from_iter(single),
    };
    steps.push(step.into());
    scenario.insert("step".into(), steps.into());
}

impl fmt::Display for Disturbance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fault(fault) => fault.fmt(f),
            Self::Deploy(app) => write!(f, "deploy {app}"),
        }
    }
}

impl fmt::Display for Timed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.what.fmt(f)?;
        self.lasts.map_or(Ok(()), |lasts| write!(f, " for {}", time_text(lasts)))
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            f.write_str("no fault")
        } else {
            f.write_str(&Vec::from_iter(self.0.iter().map(Timed::to_string)).join("; "))
        }
    }
}
