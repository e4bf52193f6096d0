//! Tests of load balancing, queueing, autostart and autostop, as scenarios in the simulated world.

use std::collections::BTreeMap;

use skein_routing::queue::Bounds;
use skein_sim::input::{Auto, Change, Input, Reply};
use skein_sim::run::{RunResult, run_trace};
use skein_sim::schedule::{MS, SECOND};
use skein_sim::world::Setup;

type Step = (u64, Input);

fn run(setup: Setup, steps: Vec<Step>) -> RunResult {
    let result = run_trace(1, setup, steps.into_iter().enumerate().collect());
    assert_eq!(result.violation, None, "{}", result.log);
    result
}

/// Returns the steps that create an app and its Machines. Each Machine has a node, a soft limit, and the
/// difference between its hard and soft limits. In a log, a Machine's id starts with its alias.
fn app(machines: &[(u8, u8, u8)], auto: Auto) -> Vec<Step> {
    let mut steps = vec![(3 * SECOND, Input::Create { app: 0, node: 0 })];
    for (alias, (node, soft, room)) in (0..).zip(machines) {
        let node = *node;
        let soft = *soft;
        let room = *room;
        steps.push((5 * SECOND, Input::Deploy { machine: alias, app: 0, node, soft, room, auto }));
    }
    steps
}

/// Sends `count` requests to the first `edges` nodes in turn, one every `gap` ms.
fn load(edges: u8, count: u8, gap: u8, takes: u16) -> Input {
    Input::Load { edge: 0, edges, app: 0, count, gap, takes }
}

fn alias(id: &str) -> u8 {
    u8::from_str_radix(&id[..6], 16).unwrap()
}

/// Returns the requests that Machines admitted and the aliases of these Machines, in the order of the log.
fn taken(log: &str) -> Vec<(u64, u8)> {
    let word = |line: &str, at: usize| line.split(' ').nth(at).unwrap().to_owned();
    let taken = log.lines().filter(|line| line.contains(" takes it, "));
    taken.map(|line| (word(line, 2).parse().unwrap(), alias(&word(line, 5)))).collect()
}

fn line_of(log: &str, what: &str) -> usize {
    log.lines().position(|line| line.contains(what)).unwrap_or_else(|| panic!("no {what:?} in\n{log}"))
}

/// Load balancing over four regions: ten Machines with a soft limit of 20 and a hard limit of 25, three of
/// them in the edge's region.
#[test]
fn requests_fill_regions_by_distance_and_the_251st_waits() {
    const REGION: [usize; 10] = [0, 0, 0, 1, 1, 2, 2, 3, 3, 3];
    let mut steps = app(&REGION.map(|region| (region as u8, 20, 5)), Auto::Off);
    let one = |takes| Input::Request { edge: 0, app: 0, post: false, count: 1, takes, reply: Reply::Plain };
    steps.push((8 * SECOND, one(6_000)));
    steps.push((8 * SECOND + 20 * MS, load(1, 249, 20, 30_000)));
    steps.push((13_500 * MS, one(30)));
    let log = run(Setup::in_regions(&["ams", "bom", "sjc", "sin"]), steps).log;

    let mut by_request = taken(&log);
    by_request.sort_unstable();
    let ids: Vec<u64> = by_request.iter().map(|(request, _)| *request).collect();
    assert_eq!(ids, (1..=251).collect::<Vec<u64>>(), "each request is admitted once");
    let mut loads = [0u32; 10];
    for (request, alias) in by_request.iter().take(250) {
        loads[usize::from(*alias)] += 1;
        let in_region = |region: usize| -> Vec<u32> {
            (0..10).filter(|alias| REGION[*alias] == region).map(|alias| loads[alias]).collect()
        };
        let region = match request {
            ..=75 => 0,
            76..=125 => 1,
            126..=175 => 2,
            _ => 3,
        };
        assert_eq!(
            REGION[usize::from(*alias)],
            region,
            "request {request} goes to the nearest region with capacity"
        );
        // Farther regions are filled too, and every decision is checked by the invariants. Inside a region
        // the loads can differ for a while, because a Machine with overdue responses is avoided.
        let inside = in_region(region);
        if region == 0 && inside.iter().any(|load| *load < 20) {
            let spread = inside.iter().max().unwrap() - inside.iter().min().unwrap();
            assert!(spread <= 1, "request {request}: evenly, {inside:?}");
        }
    }
    assert_eq!(loads, [25; 10], "all Machines are at their hard limit");
    let waits = line_of(&log, "request 251 at 1: waits");
    let freed = line_of(&log, "request 1 at 1: answered");
    let served = line_of(&log, "request 251 of 1: ");
    assert!(waits < freed && freed < served, "it waits until a slot is free");
    assert_eq!(by_request[250].1, by_request[0].1, "the waiting request gets the freed slot");
}

/// Five edges in distant regions, and one Machine near its limit.
#[test]
fn hard_limit_holds_for_five_edges_with_stale_views() {
    let mut steps = app(&[(0, 3, 1)], Auto::Off);
    steps.push((8 * SECOND, load(5, 240, 10, 30)));
    // The farthest edge has about as many requests waiting as the usual limit allows.
    let bounds = Bounds { service: 240, all: 240 };
    let result =
        run(Setup { queue_limits: bounds, ..Setup::in_regions(&["fra", "lhr", "iad", "nrt", "gru"]) }, steps);
    assert_eq!((result.counts.requests, result.counts.answered), (240, 240), "{}", result.log);
    assert!(result.counts.waited > 20, "the Machine must be near its limit: {:?}", result.counts);
    let most = result.log.lines().filter(|line| line.contains(" takes it, "));
    let most = most.map(|line| line.split(' ').nth(8).unwrap().parse::<u32>().unwrap()).max();
    assert_eq!(most, Some(4), "the Machine is used up to its hard limit");
    // Counts the refusals of each request before it waits. After that, a request tries once for each turn.
    let mut refused: BTreeMap<u64, Option<u32>> = BTreeMap::new();
    for line in result.log.lines() {
        let Some(request) = line.split(' ').nth(2).and_then(|word| word.parse().ok()) else { continue };
        let times = refused.entry(request).or_insert(Some(0));
        if line.ends_with(": waits") {
            *times = None;
        } else if let (true, Some(times)) = (line.ends_with("Refused(Full)"), times) {
            *times += 1;
            assert!(*times <= 2, "request {request} met {times} full Machines before it waited");
        }
    }
}

/// Five edges in one region, five Machines of which one runs, and 1,000 requests within 100 ms.
#[test]
fn burst_starts_as_many_machines_as_needed_and_none_fails() {
    let mut steps = app(&[0, 1, 2, 3, 4].map(|node| (node, 250, 250)), Auto::Starts);
    for machine in 1..5 {
        steps.push((8 * SECOND, Input::Machine { machine, change: Change::Stop }));
    }
    for edge in 0..5 {
        let load = Input::Load { edge, edges: 1, app: 0, count: 200, gap: 0, takes: 1_000 };
        steps.push((14 * SECOND + u64::from(edge) * 20 * MS, load));
    }
    let bounds = Bounds { service: 1_000, all: 10_000 };
    let result = run(Setup { queue_limits: bounds, ..Setup::in_regions(&["fra"; 5]) }, steps);
    assert_eq!((result.counts.requests, result.counts.answered), (1_000, 1_000), "{}", result.log);
    // ⌈1,000 ÷ 250⌉ Machines are needed, and one runs already.
    assert!((1..=3).contains(&result.counts.started), "{} were started", result.counts.started);
}

/// All Machines are stopped, and the first request is served after a start.
#[test]
fn request_is_served_after_a_start_when_all_machines_are_stopped() {
    let mut steps = app(&[(0, 2, 2), (1, 2, 2)], Auto::Both(0));
    steps.push((40 * SECOND, load(3, 3, 1, 30)));
    let result = run(Setup::in_regions(&["fra", "fra", "nrt"]), steps);
    let rests = result.log.lines().filter(|line| line.ends_with("comes to rest")).count();
    assert!(rests >= 2, "both were idle\n{}", result.log);
    assert_eq!(result.counts.answered, 3, "{}", result.log);
    let starts = line_of(&result.log, "traffic starts");
    assert!(starts < line_of(&result.log, "takes it"), "it waited for the start");
    let before: Vec<&str> =
        result.log.lines().take(starts).filter(|l| l.ends_with("comes to rest")).collect();
    assert_eq!(before.len(), 2, "{}", result.log);
}

/// Hundreds of idle Machines in two regions, with a suitable interval and batch size.
#[test]
fn idle_machines_stop_within_a_minute_down_to_the_minimum() {
    let machines: Vec<(u8, u8, u8)> = (0..250).map(|alias| (alias % 2, 2, 2)).collect();
    let mut steps = app(&machines, Auto::Both(3));
    steps.push((70 * SECOND, load(1, 1, 1, 30)));
    let setup =
        Setup { autostop_batch: 125, autostop_interval: 5 * SECOND, ..Setup::in_regions(&["fra", "nrt"]) };
    let result = run(setup, steps);
    let rests: Vec<&str> = result.log.lines().filter(|line| line.ends_with("comes to rest")).collect();
    assert_eq!(rests.len(), 250 - 2 * 3, "all Machines but the minimum of each region stop");
    let second = |line: &str| line.split('.').next().unwrap().parse::<u64>().unwrap();
    let last = rests.iter().map(|line| second(line)).max().unwrap();
    assert!(last < 5 + 60, "within a minute of their start: {last}");
}

#[test]
fn app_that_often_fails_its_check_serves_a_second_after_each_recovery() {
    let mut steps = app(&[(0, 20, 5)], Auto::Off);
    for at in (4..24).map(|round| round * 3 * SECOND) {
        steps.push((at, Input::Machine { machine: 0, change: Change::Fail }));
        steps.push((at + 500 * MS, Input::Machine { machine: 0, change: Change::Recover }));
        steps.push((at + 1_500 * MS, load(2, 2, 1, 5)));
    }
    let counts = run(Setup::in_regions(&["iad", "lhr"]), steps).counts;
    assert_eq!((counts.answered, counts.waited), (40, 0));
}

#[test]
fn machine_is_avoided_when_it_hangs_but_not_for_long_polls_or_uploads() {
    let sent_overseas = |post, later_requests_take| {
        let mut steps = app(&[(0, 50, 5), (1, 50, 5)], Auto::Off);
        steps.push((8 * SECOND, load(1, 20, 20, 5)));
        let request =
            |post, count, takes| Input::Request { edge: 0, app: 0, post, count, takes, reply: Reply::Plain };
        steps.push((9 * SECOND, request(post, 2, 14_000)));
        steps.extend((0..20).map(|n| (11 * SECOND + n * 300 * MS, request(false, 1, later_requests_take))));
        let log = run(Setup::in_regions(&["iad", "nrt"]), steps).log;
        taken(&log).iter().filter(|(_, alias)| *alias == 1).count()
    };
    assert_eq!(sent_overseas(false, 5), 0, "long polls");
    assert_eq!(sent_overseas(true, 400), 0, "uploads");
    assert_eq!(sent_overseas(false, 14_000), 17, "all but three tests");
}

#[test]
fn light_steady_traffic_ends_with_one_machine_and_no_failure() {
    let mut steps = app(&[(0, 20, 5); 3], Auto::Both(1));
    steps.push((7 * SECOND, load(2, 200, 150, 1_000)));
    let RunResult { log, counts, .. } = run(Setup::in_regions(&["iad", "lhr"]), steps);
    assert_eq!((counts.answered, counts.stopped, counts.started), (200, 2, 0));
    let taken = taken(&log);
    assert!(taken[150..].iter().all(|(_, alias)| *alias == taken[150].1), "{taken:?}");
}

#[test]
fn withdrawn_machine_returns_when_the_other_one_fails() {
    let mut steps = app(&[(0, 20, 5); 2], Auto::Both(0));
    steps.push((7 * SECOND, load(1, 2, 10, 30_000)));
    steps.push((17 * SECOND, Input::Machine { machine: 1, change: Change::Fail }));
    steps.push((18 * SECOND, load(1, 1, 0, 5)));
    let RunResult { log, counts, .. } = run(Setup::in_regions(&["iad"]), steps);
    assert!(line_of(&log, "is withdrawn") < line_of(&log, "returns to service"));
    assert_eq!(counts.answered, 3);
}
