//! Tests of the verdicts on commands.

use super::*;
use crate::run::step::StepResult;

#[test]
fn command_that_takes_longer_than_its_limit_fails_the_run() {
    let broken_after = |took_ms: u64| {
        let mut observed = Observed::new("[[step]]\nat = '1s'\nrun = 'deploy hello'\nwithin = '2s'\n");
        observed.request(500, None);
        let (index, _) = observed.state.on_step(at(1_000), &observed.scenario.steps[0]);
        observed.state.on_step_ended(index, at(1_000 + took_ms), Default::default());
        broken(&observed.end())
    };
    assert_eq!(broken_after(2_000), [""; 0]);
    assert_eq!(broken_after(2_500), ["`deploy hello` succeeds within 2.0 s: after 2.5 s"]);
}

#[test]
fn failed_step_shows_the_faults_and_steps_before_it_and_no_later_ones() {
    let steps = "step = [{ at = '1s', run = 'deploy hello' }, { at = '9s', run = 'apps list' }]\n";
    let mut observed = Observed::new(&format!("{steps}{KILL}"));
    let (deploy, _) = observed.state.on_step(at(1_000), &observed.scenario.steps[0]);
    observed.state.on_step_ended(deploy, at(2_000), StepResult::default());
    observed.fault(3_000, 8_000, []);
    let (list, _) = observed.state.on_step(at(9_000), &observed.scenario.steps[1]);
    let failure = StepResult { problem: Some("no answer".into()), ..StepResult::default() };
    observed.state.on_step_ended(list, at(9_500), failure);
    observed.fault(10_000, 11_000, []);

    let findings = observed.end().verdicts.survived;

    let before = |id: &str| &findings.iter().find(|finding| finding.id == id).unwrap().before;
    assert_eq!(
        *before("step.apps list"),
        ["`deploy hello`, from 1.0 s to 2.0 s", "`kill nrt-1`, from 3.0 s to 8.0 s"]
    );
    assert_eq!(*before("step.deploy hello"), [""; 0]);
}
