//! Draws schedules of faults that an app should survive: each is healed, none loses a disk, and one node fails at a time.

use std::collections::BTreeSet;
use std::time::Duration;

use skein_faults::place::OUTSIDE;
use skein_faults::{Card, Fault, Target, deck};
use skein_model::random::Seed;
use skein_model::{AppName, Random as _, RegionCode};

use super::kinds::{FaultKinds, words_of};
use super::schedule::{self, Disturbance, LEAD, Schedule, Timed};
use crate::scenario::Scenario;

const FAULTS_PER_RUN: usize = 5;

/// Draws as from a deck of cards, so that each kind of fault comes once before any comes again.
pub struct Drawer {
    /// The faults of each kind, one for each of its targets.
    cards: Vec<Vec<Fault>>,
    undrawn: Vec<usize>,
    shortest: Duration,
    rng: Seed,
}

impl Drawer {
    /// `other_apps` are deployed besides those of the scenario. Returns `None` if none of `kinds` has a target.
    pub fn new(
        scenario: &Scenario,
        other_apps: &[AppName],
        kinds: &FaultKinds,
        is_portable: bool,
        seed: u64,
    ) -> Option<Self> {
        let mut cards = Vec::new();
        for card @ Card { target, form } in deck() {
            let is_wanted = kinds.has(words_of(card));
            let is_possible = !(is_portable && matches!(target, Target::Dependency | Target::Replicas));
            let fault = |words: String| {
                form.replace('_', &words).parse().expect("invariant: the cards are valid faults")
            };
            let faults: Vec<Fault> = targets(target, scenario, other_apps).into_iter().map(fault).collect();
            if is_wanted && is_possible && !faults.is_empty() {
                cards.push(faults);
            }
        }
        (!cards.is_empty()).then(|| Self {
            cards,
            undrawn: Vec::new(),
            shortest: schedule::shortest_fault(scenario),
            rng: Seed::new(seed).child("schedules"),
        })
    }

    pub(super) fn draw(&mut self) -> Schedule {
        let mut schedule = Schedule::default();
        for _ in 0..FAULTS_PER_RUN {
            if self.undrawn.is_empty() {
                self.undrawn.extend(0..self.cards.len());
            }
            let card = &self.cards[self.undrawn.swap_remove(self.rng.below(self.undrawn.len()))];
            let fault = card[self.rng.below(card.len())].clone();
            let is_momentary = fault.is_momentary();
            let mut timed = Timed { at: schedule.next_free(), lasts: None, what: Disturbance::Fault(fault) };

            let is_new = schedule.0.iter().all(|earlier| earlier.what != timed.what);
            if let Some(last) = schedule.0.last()
                && is_new
                && !timed.is_of_node()
                && !last.is_of_node()
                && self.rng.below(3) == 0
            {
                timed.at = last.at + LEAD;
            }

            let lasts = self.shortest + Duration::from_secs(self.rng.below(3) as u64);
            timed.lasts = (!is_momentary).then_some(lasts);
            schedule.0.push(timed);
        }
        schedule
    }
}

/// The words for each target of one kind.
fn targets(target: Target, scenario: &Scenario, other_apps: &[AppName]) -> Vec<String> {
    let tested: BTreeSet<&AppName> = scenario.clients().map(|(app, _)| app).collect();
    let all: BTreeSet<&AppName> =
        scenario.apps.iter().map(|app| &app.name).chain(other_apps).chain(tested.clone()).collect();
    let described = |name: &AppName| scenario.apps.iter().find(|app| app.name == *name);
    let has_process = |name: &&&AppName| described(name).is_none_or(|app| app.options.external.is_none());
    let regions = |name: &AppName| {
        described(name)
            .map(|app| app.regions.clone())
            .filter(|regions| !regions.is_empty())
            .unwrap_or(scenario.regions())
    };
    let in_regions =
        |app: &&AppName| Vec::from_iter(regions(app).iter().map(|region| format!("{app} {region}")));
    let as_place = |app: &&AppName| schedule::as_place(app, scenario);
    match target {
        Target::Node => scenario.cluster.nodes.iter().map(|node| node.name.to_string()).collect(),
        Target::TwoRegions => {
            let regions = scenario.regions();
            // With three regions, Skein leads around a single bad link.
            let whole = regions.iter().map(|region| format!("{region} everyone"));
            whole.take(if regions.len() > 2 { regions.len() } else { 0 }).chain(pairs("", &regions)).collect()
        }
        Target::TestedApp => tested.iter().filter(has_process).flat_map(in_regions).collect(),
        Target::OtherApp => all.difference(&tested).filter(has_process).flat_map(in_regions).collect(),
        Target::Dependency if all.len() == 1 => {
            all.iter().map(|app| format!("{} {OUTSIDE}", as_place(app))).collect()
        }
        Target::Dependency => {
            let callers = if tested.is_empty() { &all } else { &tested };
            let pairs = callers.iter().flat_map(|caller| all.iter().map(move |other| (caller, other)));
            pairs
                .filter(|(caller, other)| caller != other)
                .map(|(caller, other)| format!("{} {}", as_place(caller), as_place(other)))
                .collect()
        }
        Target::Replicas => {
            // An app without others may have its database inside.
            let stores = all.iter().filter(|app| all == tested || !tested.contains(*app)).filter(has_process);
            stores.flat_map(|app| pairs(&format!("{app}@"), &regions(app))).collect()
        }
    }
}

fn pairs(prefix: &str, regions: &[RegionCode]) -> Vec<String> {
    let pairs = regions.iter().flat_map(|one| regions.iter().map(move |other| (one, other)));
    pairs
        .filter(|(one, other)| one < other)
        .map(|(one, other)| format!("{prefix}{one} {prefix}{other}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::explore::Bounds;
    use crate::scenario::parse;

    const SHOP: &str =
        "title = 'a'\napp = [{ name = 'db' }, { name = 'web' }]\nload = [{ app = 'web', rate = '1/s' }]";

    fn drawer(kinds: &str, is_portable: bool, seed: u64) -> Option<Drawer> {
        Drawer::new(&parse(SHOP).unwrap(), &[], &kinds.parse().unwrap(), is_portable, seed)
    }

    #[test]
    fn each_schedule_follows_from_its_seed_and_makes_a_valid_scenario() {
        for (seed, kinds) in (0..300).zip(["", "nodes", "reset,hang"].into_iter().cycle()) {
            let schedule = drawer(kinds, false, seed).unwrap().draw();
            assert_eq!(schedule, drawer(kinds, false, seed).unwrap().draw());
            let text = schedule.scenario_text(&SHOP.parse().unwrap(), Bounds::of(&parse(SHOP).unwrap()));
            let read = parse(&text).unwrap().faults.into_iter().map(|timed| Timed {
                at: timed.at,
                lasts: timed.lasts,
                what: Disturbance::Fault(timed.fault),
            });
            assert_eq!(Vec::from_iter(read), schedule.0);
        }
    }

    #[test]
    fn only_wanted_and_possible_faults_are_drawn() {
        let schedule = drawer("Nodes, dependencies", true, 1).unwrap().draw();
        assert!(schedule.0.iter().all(Timed::is_of_node), "{schedule}");
        assert!(drawer("reset", true, 1).is_none());
        assert!("disks".parse::<FaultKinds>().is_err());
    }
}
