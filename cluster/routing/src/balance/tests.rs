//! Tests of load balancing, on candidates and on the documented example.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use skein_model::random::Seed;
use skein_testing as testing;

use super::*;

fn view(id: u64, region: &str) -> Arc<MachineView> {
    Arc::new(MachineView {
        record: Arc::new(testing::record(id)),
        node: NodeNumber(id as u32),
        region: region.parse().unwrap(),
        config: None,
        config_before: None,
        seen_ms: 0,
        state_ms: 0,
        health_ms: 0,
        unhealthy_restarts: 0,
    })
}

fn candidate<'a>(
    machine: &'a Arc<MachineView>,
    rtt_ms: u64,
    load: u32,
    soft: u32,
    hard: u32,
) -> Candidate<'a> {
    Candidate {
        machine,
        service: 0,
        limits: Limits::new(Some(soft), Some(hard)),
        load,
        rtt: Duration::from_millis(rtt_ms),
        suspect: false,
        alive: true,
        is_leaving: false,
        is_ejected: false,
        silent: false,
        age: Duration::ZERO,
    }
}

fn pick_any<'a>(candidates: &[Candidate<'a>], rng: &mut Seed) -> Option<Pick<'a>> {
    pick(candidates, &Constraint::default(), &Regions::default(), rng)
}

#[test]
fn round_trip_within_a_region_counts_only_below_the_soft_limits() {
    let near = view(1, "iad");
    let far = view(2, "iad");
    let picked = |near_load, far_load| {
        let candidates = [candidate(&near, 0, near_load, 20, 9_000), candidate(&far, 8, far_load, 20, 9_000)];
        pick_any(&candidates, &mut Seed::new(1)).unwrap().candidate.machine.record.id
    };
    assert_eq!(picked(19, 0), near.record.id);
    assert_eq!(picked(5_000, 20), far.record.id);
}

/// The worked example of the public documentation (`reference/load-balancing` of `superfly/docs`): soft limit
/// 20, hard limit 25, ten Machines, three of them in ams.
#[test]
fn worked_example_of_the_documentation_holds() {
    let views: Vec<Arc<MachineView>> = [("ams", 3), ("bom", 2), ("sea", 2), ("sin", 3)]
        .iter()
        .flat_map(|(region, n)| std::iter::repeat_n(*region, *n))
        .enumerate()
        .map(|(id, region)| view(id as u64, region))
        .collect();
    let rtt = |region: &str| match region {
        "ams" => 0,
        "bom" => 120,
        "sea" => 140,
        _ => 160,
    };
    let mut loads: BTreeMap<MachineId, u32> = BTreeMap::new();
    let mut rng = Seed::new(3);
    let in_region = |loads: &BTreeMap<MachineId, u32>, region: &str| -> Vec<u32> {
        let machines = views.iter().filter(|v| v.region.as_str() == region);
        machines.map(|v| loads.get(&v.record.id).copied().unwrap_or(0)).collect()
    };
    for n in 1..=250 {
        let candidates: Vec<_> = views
            .iter()
            .map(|v| {
                let load = loads.get(&v.record.id).copied().unwrap_or(0);
                candidate(v, rtt(v.region.as_str()), load, 20, 25)
            })
            .collect();
        let picked = pick_any(&candidates, &mut rng).unwrap();
        assert_ne!(picked.reason, PickReason::SeemsFull, "request {n}");
        *loads.entry(picked.candidate.machine.record.id).or_default() += 1;
        let ams = in_region(&loads, "ams");
        if n <= 60 {
            assert_eq!(ams.iter().sum::<u32>(), n, "up to 60 in ams");
            assert!(ams.iter().max().unwrap() - ams.iter().min().unwrap() <= 1, "evenly: {ams:?}");
        } else if n <= 75 {
            assert_eq!(ams.iter().sum::<u32>(), n, "61 to 75 in ams");
        } else {
            assert_eq!(ams.iter().sum::<u32>(), 75);
        }
        if (76..=125).contains(&n) {
            assert_eq!(in_region(&loads, "bom").iter().sum::<u32>(), n - 75, "then the next nearest");
        }
    }
    let candidates: Vec<_> = views.iter().map(|v| candidate(v, 0, 25, 20, 25)).collect();
    assert_eq!(pick_any(&candidates, &mut rng).unwrap().reason, PickReason::SeemsFull);
}

#[test]
fn suspect_or_dead_node_is_used_only_as_last_resort() {
    let near = view(1, "iad");
    let far = view(2, "nrt");
    let mut rng = Seed::new(1);
    let mut candidates = [candidate(&near, 1, 0, 20, 25), candidate(&far, 150, 19, 20, 25)];
    candidates[0].suspect = true;
    assert_eq!(pick_any(&candidates, &mut rng).unwrap().candidate.machine.region.as_str(), "nrt");
    candidates[1].alive = false;
    let picked = pick_any(&candidates, &mut rng).unwrap();
    assert_eq!(picked.candidate.machine.region.as_str(), "iad", "suspect before dead");
    assert_eq!(picked.reason, PickReason::LastResort);
}

#[test]
fn ejected_machine_is_used_only_as_last_resort() {
    let near = view(1, "iad");
    let far = view(2, "nrt");
    let mut rng = Seed::new(1);
    let mut candidates = [candidate(&near, 1, 0, 20, 25), candidate(&far, 150, 19, 20, 25)];
    candidates[0].is_ejected = true;
    assert_eq!(pick_any(&candidates, &mut rng).unwrap().candidate.machine.region.as_str(), "nrt");
    candidates[1].is_ejected = true;
    let picked = pick_any(&candidates, &mut rng).unwrap();
    assert_eq!((picked.candidate.machine.region.as_str(), picked.reason), ("iad", PickReason::LastResort));
}

#[test]
fn silent_machine_is_avoided_only_inside_its_region() {
    let near = view(1, "iad");
    let same = view(2, "iad");
    let far = view(3, "nrt");
    let mut rng = Seed::new(1);
    let mut candidates =
        [candidate(&near, 1, 0, 20, 25), candidate(&same, 1, 22, 20, 25), candidate(&far, 150, 0, 20, 25)];
    candidates[0].silent = true;
    let picked = |candidates: &[Candidate<'_>], rng: &mut Seed| {
        pick_any(candidates, rng).unwrap().candidate.machine.record.id.bits()
    };
    assert_eq!(picked(&candidates, &mut rng), 2);
    candidates[1].load = 25;
    assert_eq!(picked(&candidates, &mut rng), 1, "a full Machine is worse than a silent one");
    candidates[1] = Candidate { silent: true, load: 5, ..candidates[1] };
    assert_eq!(picked(&candidates, &mut rng), 1, "both Machines are silent");
}

#[test]
fn machine_with_old_data_is_used_only_as_last_resort() {
    let near = view(1, "iad");
    let far = view(2, "nrt");
    let mut rng = Seed::new(1);
    let mut candidates = [candidate(&near, 1, 0, 20, 25), candidate(&far, 150, 19, 20, 25)];
    candidates[0].age = MAX_FRESH_AGE;
    let picked = pick_any(&candidates, &mut rng).unwrap();
    assert_eq!((picked.candidate.machine.region.as_str(), picked.reason), ("iad", PickReason::Nearest));
    candidates[0].age = MAX_FRESH_AGE + Duration::from_millis(1);
    assert_eq!(pick_any(&candidates, &mut rng).unwrap().candidate.machine.region.as_str(), "nrt");
    candidates[1].age = Duration::MAX;
    let picked = pick_any(&candidates, &mut rng).unwrap();
    assert_eq!((picked.candidate.machine.region.as_str(), picked.reason), ("iad", PickReason::LastResort));
}

#[test]
fn requested_machine_or_region_is_never_replaced() {
    let a = view(1, "iad");
    let b = view(2, "nrt");
    let regions = Regions::default();
    let mut rng = Seed::new(1);
    let only_b = [candidate(&b, 150, 0, 20, 25)];
    let only_regions = |names: &[&str]| Constraint {
        regions: names.iter().map(|n| (*n).to_owned()).collect(),
        ..Constraint::default()
    };
    assert!(pick(&only_b, &only_regions(&["iad"]), &regions, &mut rng).is_none());
    let both = [candidate(&a, 1, 0, 20, 25), candidate(&b, 150, 0, 20, 25)];
    let picked = pick(&both, &only_regions(&["apac"]), &regions, &mut rng).unwrap();
    assert_eq!(picked.candidate.machine.region.as_str(), "nrt");
    let prefer = Constraint { prefer: vec!["nrt".into()], ..Constraint::default() };
    let picked = pick(&both, &prefer, &regions, &mut rng).unwrap();
    assert_eq!(
        (picked.candidate.machine.region.as_str(), picked.reason),
        ("nrt", PickReason::PreferredRegion)
    );
    let full = [candidate(&a, 1, 0, 20, 25), candidate(&b, 150, 25, 20, 25)];
    assert_eq!(pick(&full, &prefer, &regions, &mut rng).unwrap().candidate.machine.region.as_str(), "iad");
}

#[test]
fn next_preferred_region_is_used_when_the_first_one_has_no_room() {
    let near = view(1, "iad");
    let first = view(2, "nrt");
    let second = view(3, "lhr");
    let prefer = Constraint { prefer: vec!["nrt".into(), "lhr".into()], ..Constraint::default() };
    let picked = |candidates: &[Candidate<'_>]| {
        let pick = pick(candidates, &prefer, &Regions::default(), &mut Seed::new(1)).unwrap();
        (pick.candidate.machine.region.to_string(), pick.reason)
    };
    let mut candidates = [
        candidate(&near, 1, 0, 20, 25),
        candidate(&first, 150, 24, 20, 25),
        candidate(&second, 76, 0, 20, 25),
    ];
    assert_eq!(picked(&candidates), ("nrt".into(), PickReason::PreferredRegion), "soft limits do not count");
    candidates[1].load = 25;
    assert_eq!(picked(&candidates), ("lhr".into(), PickReason::PreferredRegion));
    candidates[1] = Candidate { load: 0, suspect: true, ..candidates[1] };
    assert_eq!(picked(&candidates), ("lhr".into(), PickReason::PreferredRegion));
    candidates[2].load = 25;
    assert_eq!(picked(&candidates), ("iad".into(), PickReason::Nearest));
}

#[test]
fn equally_near_and_loaded_machines_share_requests() {
    let a = view(1, "iad");
    let b = view(2, "iad");
    let candidates = [candidate(&a, 1, 5, 20, 25), candidate(&b, 6, 5, 20, 25)];
    let mut rng = Seed::new(9);
    let first_count = (0..1_000)
        .filter(|_| pick_any(&candidates, &mut rng).unwrap().candidate.machine.record.id == a.record.id)
        .count();
    assert!((400..600).contains(&first_count), "{first_count}");
}

/// Generates the properties of Machines: the index of the region, the round trip in milliseconds, the load, the soft
/// limit, the difference between the hard and the soft limit, and whether the node is suspect.
fn pool() -> impl Strategy<Value = Vec<(usize, u64, u32, u32, u32, bool)>> {
    proptest::collection::vec((0usize..3, 0u64..200, 0u32..40, 1u32..30, 0u32..10, any::<bool>()), 1..12)
}

proptest! {
    #[test]
    fn pick_respects_limits_and_ignores_candidate_order(pool in pool(), seed: u64) {
        let names = ["iad", "lhr", "nrt"];
        let views: Vec<_> = pool.iter().enumerate().map(|(id, p)| view(id as u64, names[p.0])).collect();
        let candidates: Vec<_> = views.iter().zip(&pool).map(|(view, p)| {
            let mut c = candidate(view, p.1, p.2, p.3, p.3 + p.4);
            c.suspect = p.5;
            c
        }).collect();
        let picked = pick_any(&candidates, &mut Seed::new(seed)).unwrap();
        let full = |c: &Candidate<'_>| c.load >= c.limits.hard.unwrap();
        let best: Vec<_> = candidates.iter().filter(|c| !c.suspect).collect();
        let tier: Vec<_> = if best.is_empty() { candidates.iter().collect() } else { best };
        if tier.iter().any(|c| !full(c)) {
            prop_assert!(!full(&picked.candidate), "never at the hard limit while another has room");
            let c = picked.candidate;
            let same = |o: &&&Candidate<'_>| o.machine.region == c.machine.region && !full(o);
            if c.load >= c.limits.soft {
                prop_assert!(tier.iter().filter(same).all(|o| o.load >= o.limits.soft), "soft only if all are");
            }
            let nearest = tier.iter().filter(|o| !full(o)).map(|o| o.rtt).min().unwrap();
            let region_rtt = tier.iter().filter(same).map(|o| o.rtt).min().unwrap();
            prop_assert_eq!(nearest, region_rtt, "the nearest region with room");
        } else if candidates.len() > 1 {
            prop_assert!(matches!(picked.reason, PickReason::SeemsFull | PickReason::LastResort));
        }
        let mut reversed = candidates.clone();
        reversed.reverse();
        let weight = |c: &Candidate<'_>| {
            // When all Machines are full, ties are broken across regions. Otherwise the region is determined.
            let region = (!full(c)).then_some(c.machine.region);
            (region, u64::from(c.load) * 1_000_000 / u64::from(c.limits.soft))
        };
        let second_pick = pick_any(&reversed, &mut Seed::new(seed)).unwrap();
        prop_assert_eq!(weight(&second_pick.candidate), weight(&picked.candidate), "order does not matter");
    }

    #[test]
    fn removing_an_unpicked_machine_does_not_change_the_pick(pool in pool(), seed: u64) {
        let views: Vec<_> = (0..pool.len()).map(|id| view(id as u64, "iad")).collect();
        // The loads are made distinct: a random tie-break would depend on the number of equal candidates.
        let candidates: Vec<_> = views.iter().enumerate()
            .map(|(i, view)| candidate(view, 0, i as u32, 100, 200)).collect();
        let picked = pick_any(&candidates, &mut Seed::new(seed)).unwrap().candidate.machine.record.id;
        for removed in 0..candidates.len() {
            let remaining = candidates.iter().enumerate().filter(|(i, _)| *i != removed);
            let remaining: Vec<_> = remaining.map(|(_, c)| *c).collect();
            if candidates[removed].machine.record.id != picked && !remaining.is_empty() {
                let second_pick = pick_any(&remaining, &mut Seed::new(seed)).unwrap();
                prop_assert_eq!(second_pick.candidate.machine.record.id, picked);
            }
        }
    }
}
