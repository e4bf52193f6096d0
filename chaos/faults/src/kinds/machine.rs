//! Faults of Machines: `crash`, `hang`, `slow` and `fail-checks`.

use std::fmt;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skein_api_types::SeenMachineJson;
use skein_model::app_faults::{AppEffect, AppFault, MachineFilter, Selector};
use skein_model::isolation::Isolation;
use skein_model::machine::MachineState;
use skein_model::node_faults::NodeFaults;
use skein_model::random::Seed;
use skein_model::{MachineId, NodeName, ProcessGroup};
use skein_testbed::Testbed;

use super::link::LinkFault;
use crate::card::{Card, Target};
use crate::error::ChaosError;
use crate::evidence::{self, Evidence};
use crate::family::{AffectedMachine, Family, Resolution};
use crate::form::{Arguments, Form, Topic};
use crate::inventory::{self, ALL, KnownMachine};
use crate::lookup;
use crate::observation::Observation;
use crate::place::{self, RANDOM};
use crate::units::{Percent, percent};

pub(crate) const FORMS: &[Form] = &[
    Form::new(Topic::Machines, "crash MACHINE|APP [REGION]"),
    Form::new(Topic::Machines, "hang MACHINE|APP [REGION]"),
    Form::new(Topic::Machines, "slow MACHINE|APP [REGION] 90%"),
    Form::new(Topic::Machines, "fail-checks MACHINE|APP [REGION]"),
];

pub(crate) const CARDS: &[Card] = &[
    Card::new(Target::TestedApp, "crash _"),
    Card::new(Target::TestedApp, "hang _"),
    Card::new(Target::OtherApp, "crash _"),
    Card::new(Target::OtherApp, "hang _"),
    Card::new(Target::OtherApp, "slow _ 80%"),
];

/// A fault of some Machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// Ids of Machines or names of apps, such as `db` or `db/primary`, with commas, or `random`.
    pub machine: String,
    /// A region, a node, the id of a Machine, its number or `random`, to select only some Machines of the app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    #[serde(flatten)]
    pub effect: MachineFault,
}

/// The effect on a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "effect", rename_all = "snake_case")]
pub enum MachineFault {
    /// The first process is killed (SIGKILL). The restart policy of the Machine decides what follows.
    Crash,
    /// A crash after which no process starts until it is healed.
    StayDown,
    /// All processes are stopped (SIGSTOP). Healing continues them (SIGCONT).
    Hang,
    /// All processes are stopped for a share of the time.
    Slow {
        /// The share, above 0 and below 1.
        share: f64,
    },
    FailChecks,
}

pub(crate) fn parse(arguments: &Arguments<'_>) -> Result<Machine, String> {
    let [machine, rest @ ..] = &arguments.words[..] else { return Err(arguments.mismatch()) };
    let (place, effect) = match (arguments.name, rest) {
        ("crash", place) => (place, MachineFault::Crash),
        ("hang", place) => (place, MachineFault::Hang),
        ("slow", [place @ .., share]) => (place, MachineFault::Slow { share: percent(share)? }),
        ("fail-checks", place) => (place, MachineFault::FailChecks),
        _ => return Err(arguments.mismatch()),
    };

    let (machine, place) = match place {
        [] => place::split_narrowing(machine),
        [place] => (*machine, Some(*place)),
        [_, _, ..] => return Err(format!("{} words are too many", place.len() + 1)),
    };
    Ok(Machine { machine: machine.to_owned(), place: place.map(str::to_owned), effect })
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { machine, place, effect } = self;
        let name = match effect {
            MachineFault::Crash | MachineFault::StayDown => "crash",
            MachineFault::Hang => "hang",
            MachineFault::Slow { .. } => "slow",
            MachineFault::FailChecks => "fail-checks",
        };
        write!(f, "{name} {machine}")?;
        if let Some(place) = place {
            write!(f, " {place}")?;
        }
        if let MachineFault::Slow { share } = effect { write!(f, " {}", Percent(*share)) } else { Ok(()) }
    }
}

#[async_trait]
impl Family for Machine {
    fn problem(&self) -> Option<&'static str> {
        match self.effect {
            MachineFault::Slow { share } => (!(share > 0.0 && share < 1.0))
                .then_some("a slow Machine is stopped for more than 0% and less than 100% of the time"),
            MachineFault::Crash | MachineFault::StayDown | MachineFault::Hang | MachineFault::FailChecks => {
                None
            }
        }
    }

    fn is_momentary(&self) -> bool {
        self.effect == MachineFault::Crash
    }

    fn make_lasting(&mut self) {
        if self.effect == MachineFault::Crash {
            self.effect = MachineFault::StayDown;
        }
    }

    async fn resolve(&mut self, testbed: &Testbed, rng: &mut Seed) -> Result<Resolution, ChaosError> {
        let effect = self.effect;
        let Self { machine: names, place, .. } = self;
        let inventory = lookup::inventory(testbed).await?;
        let mut selected = inventory.machines(names, place.as_deref(), rng)?;
        if effect == MachineFault::Crash {
            selected = inventory::started(selected, names)?;
        }

        let mut machines = Vec::new();
        for machine in selected {
            if effect != MachineFault::FailChecks || lookup::has_checks(testbed, machine).await? {
                machines.push(machine.clone());
            }
        }
        if machines.is_empty() {
            return Err(ChaosError::NoTarget(format!(
                "no Machine of {names} has a health check; add [[http_service.checks]] to its fly.toml and deploy it"
            )));
        }

        if let [chosen] = &machines[..]
            && (*names == RANDOM || place.as_deref() == Some(RANDOM))
        {
            *names = chosen.identity.app.to_string();
            *place = Some(chosen.identity.id.to_string());
        } else if place.as_deref().is_some_and(place::leaves_choice) {
            let ids: Vec<String> = machines.iter().map(|machine| machine.identity.id.to_string()).collect();
            *place = Some(ids.join(","));
        }

        let has_packets = testbed.isolation() == Isolation::Netns;
        let app_faults = if has_packets { in_private_network(&machines, effect) } else { Vec::new() };
        let needs_process = matches!(effect, MachineFault::Slow { .. } | MachineFault::StayDown)
            || (effect == MachineFault::Hang && !has_packets);
        let warning = if needs_process && machines.iter().all(|machine| machine.identity.is_external) {
            Some(format!("{names} is external, and has no process that Skein could stop"))
        } else if machines.iter().all(|machine| !machine.is_started) {
            Some(format!("no Machine of {names} is started now"))
        } else {
            None
        };
        Ok(Resolution { machines, app_faults, warning })
    }

    async fn cause(&mut self, testbed: &Testbed, machines: &[KnownMachine]) -> Result<(), ChaosError> {
        if self.effect == MachineFault::Crash {
            for target in machines {
                lookup::crash(testbed, target).await?;
            }
        }
        Ok(())
    }

    fn add_to(&self, faults: &mut NodeFaults, node: &NodeName, machines: &[AffectedMachine]) {
        for target in machines.iter().filter(|target| target.node == *node) {
            let machine = faults.machines.entry(target.machine).or_default();
            match self.effect {
                MachineFault::Crash => {}
                MachineFault::StayDown => machine.stays_down = true,
                MachineFault::Hang => machine.stopped = 1.0,
                MachineFault::Slow { share } => machine.stopped = machine.stopped.max(share),
                MachineFault::FailChecks => machine.checks_fail = true,
            }
        }
    }

    /// A selected Machine has another state than before, fails its checks, or answers later or not at all.
    fn confirm(&self, evidence: Evidence<'_>) -> Option<String> {
        let Evidence { before, previous, now, .. } = evidence;
        let is_selected = |seen: &SeenMachineJson| {
            let id = seen.id.to_string();
            let is_named = place::words(&self.machine).map(place::split_group).any(|(name, group)| {
                let is_of_app = seen.app.as_ref().is_some_and(|app| app.as_str() == name);
                let is_of_group = group.is_none() || group == seen.group.as_ref().map(ProcessGroup::as_str);
                name == id || (is_of_app && is_of_group)
            });
            let names = now.nodes.values().flatten().flat_map(|report| &report.peers);
            let node = names.into_iter().find(|peer| peer.number == seen.node).map(|peer| peer.name.as_str());
            let is_there =
                |word: &str| [ALL, seen.region.as_str(), &id].contains(&word) || node == Some(word);
            is_named && place::words(self.place.as_deref().unwrap_or(ALL)).any(is_there)
        };

        now.machines().into_iter().filter(|(_, seen)| is_selected(seen)).find_map(|(id, seen)| {
            if let MachineFault::Slow { share } = self.effect {
                return confirm_slow_machine(id, share, before, now);
            }
            // Its start is held, which shows also if no node has answered just before the fault.
            if self.effect == MachineFault::StayDown && seen.state == MachineState::Starting {
                return Some(format!("Machine {id} ({}) is {}", seen.region, seen.state));
            }
            let was = before.machine(id)?;
            if was.healthy && !seen.healthy {
                return Some(format!("Machine {id} ({}) fails its checks", seen.region));
            }
            if was.changed_ms != seen.changed_ms {
                return Some(format!("Machine {id} ({}) is {}", seen.region, seen.state));
            }
            if self.effect == MachineFault::Hang { confirm_hang(id, [before, previous], now) } else { None }
        })
    }

    fn confirm_in_private_network(&self, id: &str, now: &Observation) -> Option<String> {
        let share = if let MachineFault::Slow { share } = self.effect { share } else { 1.0 };
        evidence::in_private_network(id, now, "packet", share)
    }
}

/// The nodes measure how long others wait for stopped processes. An external Machine has none, and hangs by losing its
/// packets.
fn in_private_network(machines: &[KnownMachine], effect: MachineFault) -> Vec<AppFault> {
    let app_fault = |is_external: bool, effect| {
        let machines = machines.iter().filter(|machine| machine.identity.is_external == is_external);
        let filters = machines
            .map(|machine| MachineFilter { id: Some(machine.identity.id), ..MachineFilter::default() });
        let to: Vec<Selector> = filters.map(Selector::Machines).collect();
        (!to.is_empty()).then(|| AppFault { id: 0, from: vec![Selector::Others], to, one_way: false, effect })
    };
    let mut app_faults = Vec::new();
    if matches!(effect, MachineFault::Hang | MachineFault::Slow { .. }) {
        app_faults.extend(app_fault(false, AppEffect::Measure));
    }
    if effect == MachineFault::Hang {
        app_faults.extend(app_fault(true, AppEffect::Link(LinkFault::Partition.rule())));
    }
    app_faults
}

/// Requests wait, and none was answered since the previous observation. That is all that shows of a Machine without
/// checks. It counts if the Machine used to answer in much less time, or if the requests pile up.
fn confirm_hang(id: MachineId, [before, previous]: [&Observation; 2], now: &Observation) -> Option<String> {
    let usual = before.traffic(id).cloned().unwrap_or_default();
    let old = previous.traffic(id)?;
    let new = now.traffic(id)?;
    let is_quiet = old.in_flight > 0 && new.in_flight > 0 && new.answers.count == old.answers.count;
    let is_overdue = usual.answers.count > 0
        && now.at.saturating_sub(previous.at).as_secs_f64() > 4.0 * usual.answers.mean_s();
    let piles_up = new.in_flight > 2 * usual.in_flight + 2;
    (is_quiet && (is_overdue || piles_up))
        .then(|| format!("Machine {id} answered none of {} waiting requests", new.in_flight))
}

/// The Machine has answered later on average since the fault began. Its processes are stopped several times a second,
/// so a request waits longer the larger the share of the time is.
fn confirm_slow_machine(
    id: MachineId,
    share: f64,
    before: &Observation,
    now: &Observation,
) -> Option<String> {
    /// Half of the average wait of a request, if the processes are stopped nearly always.
    const HALF_MEAN_WAIT_S: f64 = 0.05;
    let answers = |observation: &Observation| observation.traffic(id).map(|traffic| traffic.answers);
    let (mean_s, added_s) = answers(now)?.slowdown_since(answers(before)?)?;
    (added_s >= HALF_MEAN_WAIT_S * share * share)
        .then(|| format!("Machine {id} answered within {:.0} ms on average", mean_s * 1e3))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evidence::fixtures::observation;
    use crate::node_metrics::{DurationTotal, MachineTraffic, NodeMetrics};

    #[test]
    fn hang_is_confirmed_by_requests_that_wait_without_an_answer() {
        let id = MachineId::from_bits(1);
        let at = |at_s, count, in_flight| {
            let change = |now: &mut NodeMetrics| {
                let answers = DurationTotal { count, sum_s: 1.0 };
                now.machines.insert(id, MachineTraffic { answers, in_flight, ..MachineTraffic::default() });
            };
            observation(at_s, change, change)
        };
        let seen = |usual, previous, now| confirm_hang(id, [&at(1, usual, 0), &previous], &now);
        assert!(seen(100, at(2, 100, 1), at(3, 100, 1)).unwrap().ends_with("none of 1 waiting requests"));
        assert_eq!(seen(100, at(2, 100, 9), at(3, 101, 9)), None, "it answers");
        assert_eq!(seen(100, at(2, 100, 0), at(3, 100, 1)), None, "the request is new");
        assert_eq!(seen(1, at(2, 1, 1), at(3, 1, 1)), None, "its answers always take a second");
        assert!(seen(0, at(2, 0, 1), at(3, 0, 5)).is_some());
    }

    #[test]
    fn slow_machine_is_confirmed_by_the_time_of_its_answers() {
        let id = MachineId::from_bits(1);
        let after = |count, sum_s| {
            let change = |now: &mut NodeMetrics| {
                now.machines.get_mut(&id).unwrap().answers = DurationTotal { count, sum_s }
            };
            observation(2, change, change)
        };
        let before = observation(1, |_| {}, |_| {});
        assert_eq!(confirm_slow_machine(id, 0.9, &before, &after(110, 1.1)), None, "as fast as before");
        let text = confirm_slow_machine(id, 0.9, &before, &after(110, 1.9)).unwrap();
        assert!(text.ends_with("within 90 ms on average"), "{text}");
    }
}
