//! Tests of how faults are confirmed and healed, and of the agreement of the nodes afterwards.

use skein_model::machine::MachineState;

use super::*;

#[test]
fn run_survives_if_the_fault_was_seen_and_all_requests_succeed() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [without("nrt-1", 3_750)]);
    observed.state.on_observation(healthy_cluster(8_500));
    let record = observed.end();
    assert_eq!((record.verdicts.outcome(), broken(&record)), (Outcome::Survived, vec![]));
    let confirmation = record.faults[0].seen.clone().unwrap();
    assert_eq!(
        (confirmation.after_ms, confirmation.text.as_str()),
        (750, "iad-1, lhr-1 got no answer from nrt-1")
    );
    assert_eq!(record.agreements[0].after_ms, Some(500));
}

#[test]
fn fault_without_an_effect_is_not_confirmed() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [healthy_cluster(4_000)]);
    observed.state.on_observation(healthy_cluster(8_500));
    let record = observed.end();
    assert_eq!(record.verdicts.outcome(), Outcome::NotConfirmed);
    assert!(broken(&record)[0].starts_with("kill nrt-1 at 3.0 s: no node"), "{:?}", broken(&record));
}

#[test]
fn fault_that_is_over_at_once_is_confirmed_afterwards() {
    let mut observed = Observed::new("[[fault]]\nat = \"3s\"\ninject = \"crash hello lhr\"\n");
    observed.request(1_000, None);
    observed.fault(3_000, 3_010, []);
    let mut observation = healthy_cluster(3_250);
    let machines = observation.nodes.values_mut().flatten().flat_map(|report| &mut report.machines);
    machines.filter(|machine| machine.region.as_str() == "lhr").for_each(|machine| machine.changed_ms = 2);
    observed.state.on_observation(observation);
    observed.state.on_observation(healthy_cluster(3_500));
    let record = observed.end();
    assert_eq!(record.verdicts.outcome(), Outcome::Survived, "{:?}", broken(&record));
}

#[test]
fn crash_is_confirmed_although_its_node_was_late_in_the_observation_before() {
    let mut observed = Observed::new("[[fault]]\nat = \"3s\"\ninject = \"crash hello lhr\"\n");
    observed.state.on_observation(without("lhr-1", 2_750));
    observed.fault(3_000, 3_010, []);
    let mut observation = healthy_cluster(3_250);
    for machine in observation.nodes.values_mut().flatten().flat_map(|report| &mut report.machines) {
        machine.changed_ms = 2;
    }

    observed.state.on_observation(observation);

    assert!(observed.end().faults[0].seen.is_some());
}

#[test]
fn lasting_crash_is_confirmed_by_the_held_start_without_an_earlier_report() {
    for (state, is_confirmed) in [(MachineState::Starting, true), (MachineState::Started, false)] {
        let mut observed = Observed::new("fault = [{ at = '3s', for = '5s', inject = 'crash hello lhr' }]");
        observed.state.on_observation(Observation::default());
        let mut observation = healthy_cluster(3_250);
        for machine in observation.nodes.values_mut().flatten().flat_map(|report| &mut report.machines) {
            machine.state = state;
        }

        observed.fault(3_000, 8_000, [observation]);

        assert_eq!(observed.end().faults[0].seen.is_some(), is_confirmed);
    }
}

#[test]
fn run_awaits_news_until_a_fault_is_confirmed_and_again_until_the_nodes_agree() {
    let Observed { mut state, scenario } = Observed::new(KILL);
    let mut awaits = vec![state.awaits_news()];

    let (index, _) = state.on_inject(at(3_000), &scenario.faults[0].fault, None);
    awaits.push(state.awaits_news());
    state.on_observation(without("nrt-1", 3_750));
    awaits.push(state.awaits_news());
    state.on_healed(index, at(8_000), Ok(()));
    awaits.push(state.awaits_news());
    state.on_observation(healthy_cluster(8_500));
    awaits.push(state.awaits_news());

    assert_eq!(awaits, [false, true, false, true, false]);
}

#[test]
fn copy_of_a_node_that_runs_fails_the_run() {
    let outcome = |error: &str| {
        let mut observed = Observed::new("");
        observed.request(1_000, None);
        let (index, _) = observed.state.on_inject(at(2_000), &"clone lhr-1".parse().unwrap(), None);
        observed.state.on_injected(index, at(3_000), Err(error.into()));
        observed.state.on_observation(healthy_cluster(3_500));
        observed.end().verdicts.outcome()
    };
    assert_eq!(outcome("a copy of node lhr-1 started beside the original, and was killed"), Outcome::Failed);
    assert_eq!(outcome("copy the files of lhr-1: no space left"), Outcome::NotConfirmed);
}

#[test]
fn nodes_that_still_disagree_fail_the_run() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [without("nrt-1", 3_750)]);
    observed.state.on_observation(without("nrt-1", 12_000));
    let record = observed.end();
    assert_eq!(
        broken(&record),
        ["all nodes agree 3.0 s after healing: they still disagreed at the end of the run"]
    );
    assert_eq!(record.agreements[0].difference.as_deref(), Some("nrt-1 does not answer"));
}

#[test]
fn disagreement_until_the_next_fault_is_reported_with_that_fault() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    observed.fault(3_000, 8_000, [without("nrt-1", 3_750)]);
    observed.state.on_observation(without("lhr-1", 12_000));
    observed.fault(14_000, 19_000, [without("nrt-1", 14_750)]);
    observed.state.on_observation(healthy_cluster(19_500));
    assert_eq!(
        broken(&observed.end()),
        ["all nodes agree 3.0 s after healing: they still disagreed when `kill nrt-1` began at 14.0 s"]
    );
}

#[test]
fn fault_that_could_not_be_healed_fails_the_run() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    let fault = observed.scenario.faults[0].clone();
    let (index, _) = observed.state.on_inject(at(3_000), &fault.fault, fault.lasts);
    observed.state.on_observation(without("nrt-1", 3_750));
    observed.state.on_healed(index, at(8_000), Err("nrt-1 did not start".into()));
    observed.state.on_observation(without("nrt-1", 12_000));
    let record = observed.end();
    assert_eq!(record.verdicts.outcome(), Outcome::Failed);
    assert_eq!(
        broken(&record),
        [
            "kill nrt-1 at 3.0 s is healed: could not heal it: nrt-1 did not start",
            "all nodes agree 3.0 s after healing: they still disagreed at the end of the run",
        ]
    );
}

#[test]
fn nodes_have_to_agree_after_a_healing_although_another_fault_could_not_be_injected() {
    let mut observed = Observed::new(KILL);
    observed.request(1_000, None);
    let fault = observed.scenario.faults[0].clone();
    let (killed, _) = observed.state.on_inject(at(3_000), &fault.fault, fault.lasts);
    let (refused, _) = observed.state.on_inject(at(4_000), &fault.fault, fault.lasts);
    observed.state.on_healed(killed, at(8_000), Ok(()));
    observed.state.on_injected(refused, at(9_000), Err("no answer".into()));
    observed.state.on_observation(healthy_cluster(9_500));
    assert_eq!(observed.end().agreements[0].after_ms, Some(500));
}

#[test]
fn fault_between_apps_is_confirmed_by_counts_that_are_read_after_its_end() {
    let Observed { mut state, .. } = Observed::new("");
    let fault = "refuse hello outside".parse().unwrap();
    let (index, _) = state.on_inject(at(100), &fault, Some(at(100)));
    let accepted = serde_json::json!({ "id": "f1", "text": "", "fault": fault, "active": true });
    state.on_accepted(index, at(110), &serde_json::from_value(accepted).unwrap());
    state.on_healed(index, at(200), Ok(()));
    let mut observation = healthy_cluster(300);
    let report = observation.nodes.values_mut().flatten().next().unwrap();
    report.metrics.app_faults.entry("f1".into()).or_default().counts.insert("refused".into(), 2);
    state.on_observation(observation);
    assert_eq!(state.faults[index].seen.as_ref().unwrap().text, "iad-1: 2 connections refused");
}

#[test]
fn run_waits_for_the_nodes_as_long_as_they_may_disagree_and_no_longer() {
    let mut observed = Observed::new(
        "expect.agree_within = '60s'\nfault = [{ at = '1s', for = '2s', inject = 'pause lhr-1' }]",
    );
    observed.fault(1_000, 3_000, [without("lhr-1", 2_000)]);
    observed.state.on_observation(without("lhr-1", 62_000));

    assert!(observed.state.awaits_agreement(at(62_000), at(8_000)));
    assert!(!observed.state.awaits_agreement(at(64_000), at(8_000)));
    assert_eq!(observed.end().verdicts.outcome(), Outcome::Failed);
}

#[test]
fn report_says_what_kill_crash_and_skew_do_not_try() {
    let gaps = |fault: &str, result: Result<(), &str>| {
        let mut observed = Observed::new("");
        let fault: crate::Fault = fault.parse().unwrap();
        let (index, _) = observed.state.on_inject(at(1_000), &fault, None);
        observed.state.on_injected(index, at(1_000), result.map(|()| fault).map_err(str::to_owned));
        observed.end().verdicts.not_checked.join("\n")
    };

    assert!(gaps("kill nrt-1", Ok(())).contains("a loss of power: not checked; `kill` keeps data"));
    assert!(gaps("crash hello", Ok(())).contains("a loss of power: not checked; `crash` keeps data"));
    assert!(gaps("skew nrt-1 +5s", Ok(())).contains("a wrong clock in the app: not checked"));
    for other in [gaps("crash-actor nrt-1 dns", Ok(())), gaps("kill nrt-1", Err("no answer"))] {
        assert!(!other.contains("power") && !other.contains("clock"), "{other}");
    }
}
