//! Hedging: sends a request to a second Machine while its first attempt still waits. The first answer wins.
//!
//! A slow response alone is no reason, since the request may be a long poll. Either the request tests a suspected Machine
//! that goes on to answer nothing at all, or the Machine's check has failed.

use std::time::Duration;

use skein_model::cluster_view::{AppView, MachineView};
use skein_model::machine::{MachineConfig, MachineState};
use skein_model::random::Random;

use super::resources::{EdgeResources, RoutingInputs};
use super::{AttemptTarget, Choice, Failed, Routing};
use crate::autostop::wake::{StartDecision, WaitHistory};
use crate::balance::{self, Candidate};
use crate::estimate::AttemptEnd;
use crate::retry::{Failure, Repetition};

/// The time from an attempt to the first call of [`Routing::hedge`], and the shortest between two calls.
pub const HEDGE_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time between two calls. An edge may have many long polls.
const LONGEST_INTERVAL: Duration = Duration::from_secs(1);

/// What to do about an attempt that has no response yet.
#[derive(Debug)]
pub enum Hedge {
    /// Send the request to this Machine too.
    Attempt(AttemptTarget),
    /// Ask again after this time.
    Later(Duration),
}

impl<S: EdgeResources> Routing<S> {
    pub(super) fn may_hedge(
        &self,
        machine: &MachineView,
        is_test: bool,
        inputs: &RoutingInputs<'_, S>,
    ) -> bool {
        let has_checks = |config: &MachineConfig| {
            !config.checks.is_empty() || config.services.iter().any(|service| !service.checks.is_empty())
        };
        self.arrival.repetition == Repetition::Concurrent
            && (is_test || machine.config.as_deref().is_some_and(has_checks))
            && (self.route.constraint.machine.is_none() || self.has_preferred_machine())
            && inputs.cluster_view.apps.get(&self.route.app).is_some_and(|app| app.machines.len() > 1)
    }

    /// Decides whether to hedge the attempt `first`. That takes a retry from the app's budget.
    pub fn hedge(
        &mut self,
        first: &AttemptTarget,
        inputs: &RoutingInputs<'_, S>,
        rng: &mut impl Random,
    ) -> Hedge {
        let waited = Duration::from_millis(inputs.now_ms.saturating_sub(first.sent_ms));
        let later = Hedge::Later((waited / 16).clamp(HEDGE_INTERVAL, LONGEST_INTERVAL));
        let Some(app) = inputs.cluster_view.apps.get(&first.app).filter(|app| hangs(first, app, inputs))
        else {
            return later;
        };

        self.drop_preferred_machine(inputs);
        self.route.constraint.exclude.push(first.machine.record.id);
        let second = self.second_attempt(app, inputs, rng);
        self.route.constraint.exclude.pop();
        second.map_or(later, Hedge::Attempt)
    }

    fn second_attempt(
        &mut self,
        app: &AppView,
        inputs: &RoutingInputs<'_, S>,
        rng: &mut impl Random,
    ) -> Option<AttemptTarget> {
        let verdicts = self.machine_verdicts(app, inputs);
        let is_usable = |c: &Candidate<'_>| c.alive && !c.suspect && !c.is_ejected && !balance::is_full(c);
        let candidates =
            Vec::from_iter(verdicts.iter().filter_map(|(_, verdict)| verdict.ok()).filter(is_usable));
        let Some(pick) = balance::pick(&candidates, &self.route.constraint, inputs.regions, rng) else {
            if let StartDecision::Wait(target) =
                self.decide_start(&verdicts, None, WaitHistory::default(), inputs)
            {
                inputs.shared.request_start(self.route.app, self.arrival.port.number(), target);
            }
            return None;
        };
        if !inputs.shared.take_retry(self.route.app, inputs.now_ms) {
            return None;
        }

        let log = self.log.at(inputs.now.saturating_duration_since(self.arrival.began_at));
        log.decided(&verdicts, Ok(&pick), &self.route.constraint, inputs.regions);
        self.log.mark_hedge();
        match self.attempt(&pick, &candidates, inputs) {
            Choice::Attempt(target) => {
                Some(AttemptTarget { end_if_dropped: AttemptEnd::NotNeeded, ..target })
            }
            Choice::Wait(_) | Choice::Reconsider | Choice::Fail(_) => None,
        }
    }

    /// One of the two attempts has failed, and the other goes on. Returns whether it has certainly not reached its app, so
    /// that another hedge may take its place.
    pub fn on_hedge_failure(
        &mut self,
        target: &AttemptTarget,
        failed: Failed,
        inputs: &RoutingInputs<'_, S>,
    ) -> bool {
        let Failed { failure, load, is_stale, took, .. } = failed;
        self.log(inputs.now).failed(&target.machine, failure, load, is_stale, took);
        if !is_stale {
            self.route.constraint.exclude.push(target.machine.record.id);
        }
        !matches!(failure, Failure::Broken { reached_app: true, .. })
    }

    /// The attempt at `target` is the one whose result counts.
    pub fn on_hedge_end(&mut self, target: &AttemptTarget) {
        self.history.target = Some((target.machine.record.id, target.machine.node));
    }
}

fn hangs<S>(first: &AttemptTarget, app: &AppView, inputs: &RoutingInputs<'_, S>) -> bool {
    let id = first.machine.record.id;
    let record = app.machines.get(&(id, first.machine.node)).map(|machine| &machine.record);
    let fails_check = record.is_some_and(|record| record.state == MachineState::Started && !record.healthy);
    let estimate = inputs.estimates.get(id);
    let fails_test = first.is_test
        && estimate.is_some_and(|estimate| estimate.outlier.has_failed_test(first.sent_ms, inputs.now_ms));
    fails_check || fails_test
}
