use super::*;

fn known(machine: u64, region: &str, rtt_ms: u64, load: u32) -> KnownMachine {
    KnownMachine {
        machine: MachineId::from_bits(machine),
        region: region.parse().unwrap(),
        routable: true,
        excluded: false,
        alive: true,
        suspect: false,
        ejected: false,
        silent: false,
        age: Duration::ZERO,
        rtt: Duration::from_millis(rtt_ms),
        load,
        soft: 2,
        hard: Some(3),
    }
}

fn picks(known: &[KnownMachine], pick: u64) -> bool {
    let pick = Some(MachineId::from_bits(pick));
    let decided = RoutingDecision {
        request: 1,
        machine: None,
        regions: Vec::new(),
        known: known.to_vec(),
        pick,
        full: 0,
        should_send: true,
    };
    decision_follows_rules(&decided, &Regions::default()).is_ok()
}

#[test]
fn least_loaded_machine_of_the_nearest_free_region_is_expected() {
    let all = [known(1, "ams", 4, 1), known(2, "ams", 4, 0), known(3, "sin", 150, 0)];
    assert_eq!([1, 2, 3].map(|pick| picks(&all, pick)), [false, true, false]);
    let above = [known(1, "ams", 4, 2), known(2, "ams", 4, 1), known(3, "sin", 150, 0)];
    assert_eq!([1, 2, 3].map(|pick| picks(&above, pick)), [false, true, false]);
    let full = [known(1, "ams", 4, 3), known(2, "ams", 4, 3), known(3, "sin", 150, 0)];
    assert_eq!(
        [1, 2, 3].map(|pick| picks(&full, pick)),
        [false, false, true],
        "traffic leaves a full region"
    );
    let suspect = [KnownMachine { suspect: true, ..known(1, "ams", 4, 0) }, known(3, "sin", 150, 2)];
    assert_eq!([1, 3].map(|pick| picks(&suspect, pick)), [false, true], "suspect nodes come last");
    let farther = [known(1, "ams", 4, 1), known(2, "ams", 12, 0)];
    assert_eq!([1, 2].map(|pick| picks(&farther, pick)), [true, false], "beyond 5 ms nearness counts");
}

#[test]
fn only_a_routable_machine_or_no_candidate_is_accepted() {
    let cordoned = [KnownMachine { routable: false, ..known(1, "ams", 4, 0) }];
    assert!(!picks(&cordoned, 1));
    let mut none = RoutingDecision {
        request: 1,
        machine: None,
        regions: Vec::new(),
        known: cordoned.to_vec(),
        pick: None,
        full: 0,
        should_send: false,
    };
    assert!(decision_follows_rules(&none, &Regions::default()).is_ok());
    none.known[0].routable = true;
    assert!(decision_follows_rules(&none, &Regions::default()).is_err());
    none.regions = vec!["eu".to_owned()];
    assert!(decision_follows_rules(&none, &Regions::default()).is_err());
    none.regions = vec!["sa".to_owned()];
    assert!(decision_follows_rules(&none, &Regions::default()).is_ok());
}
