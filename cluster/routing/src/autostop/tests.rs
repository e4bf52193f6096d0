//! Tests of autostop and autostart, on plain values and on small cluster views.

use std::sync::Arc;
use std::time::{Duration, Instant};

use imbl::OrdMap;
use proptest::prelude::*;
use skein_model::cluster_view::{AppView, ClusterView, MachineView, NodeView};
use skein_model::facts::App;
use skein_model::id::{AppId, MachineId, NetworkId, NodeNumber, OrgId};
use skein_model::key::NodeRecord;
use skein_model::load::LoadClass;
use skein_model::machine::MachineState;
use skein_model::random::Seed;
use skein_model::record::MachineRecord;
use skein_model::region::Regions;
use skein_model::suspicion::Proximity;
use skein_testing as testing;
use ulid::Ulid;

use super::start::{
    self, DEMAND_TTL, Demand, RETRY_DELAY, RunningMachine, START_TIMEOUT, Starter, StoppedMachine,
};
use super::stop::{MachineActivity, Running, StopRefusal, check_stop, select_stops};
use super::wake::{
    StartDecision, StartTarget, TemporaryRefusal, WaitHistory, WakeContext, WakeRequest, decide_start,
};
use super::*;
use crate::balance::{self, Constraint};

fn config(text: &str) -> MachineConfig {
    serde_json::from_str(text).unwrap()
}

fn service(settings: &str) -> String {
    format!(r#"{{"internal_port":8080,"ports":[{{"port":80,"handlers":["http"]}}]{settings}}}"#)
}

fn running(id: u64, load: u32, min_running: u32) -> Running {
    let at_soft = load >= 20;
    let (id, node) = (MachineId::from_bits(id), NodeNumber(id as u32));
    Running { id, node, idle_action: Some(IdleAction::Stop), min_running, at_soft, load }
}

fn ids(stops: &stop::Stops) -> Vec<u64> {
    stops.candidates.iter().map(|(id, ..)| id.bits()).collect()
}

#[test]
fn excess_leaves_one_machine_below_its_soft_limit() {
    let select = |loads: &[u32]| {
        let machines: Vec<_> = (1..).zip(loads).map(|(id, load)| running(id, *load, 0)).collect();
        select_stops(&machines, 1)
    };
    assert_eq!((select(&[0, 0]).count, ids(&select(&[0, 0]))), (1, vec![1, 2]));
    assert_eq!(select(&[20, 0]).count, 0, "2 - (1 + 1)");
    assert_eq!(
        (select(&[20, 3, 1]).count, ids(&select(&[20, 3, 1]))),
        (1, vec![3, 2]),
        "the least loaded Machine comes first"
    );
    assert_eq!(select(&[5, 5]).count, 1, "one Machine can take the load of both");
    assert_eq!(select(&[20, 20, 20]).count, 0);
    assert_eq!(select(&[]).count, 0);
    assert_eq!(select_stops(&(1..=500).map(|id| running(id, 0, 0)).collect::<Vec<_>>(), 100).count, 100);
}

#[test]
fn single_machine_stops_only_when_idle_and_above_the_minimum() {
    assert_eq!(select_stops(&[running(1, 0, 0)], 1).count, 1);
    assert_eq!(select_stops(&[running(1, 1, 0)], 1).count, 0);
    assert_eq!(select_stops(&[running(1, 0, 1)], 1).count, 0);
    assert_eq!(select_stops(&[running(1, 0, 2), running(2, 0, 2), running(3, 0, 2)], 5).count, 1);
    let check = |own| check_stop(MachineId::from_bits(1), &[running(1, 0, 0)], own);
    let idle =
        MachineActivity { in_flight: 0, soft_limit: 20, has_datagrams: false, settled: true, quiet: true };
    assert_eq!(check(idle), Ok(IdleAction::Stop));
    assert_eq!(check(MachineActivity { quiet: false, ..idle }), Err(StopRefusal::UsedRecently));
    assert_eq!(check(MachineActivity { settled: false, ..idle }), Err(StopRefusal::StartedRecently));
    assert_eq!(check(MachineActivity { in_flight: 1, ..idle }), Err(StopRefusal::Busy));
    let two = [running(1, 0, 2), running(2, 9, 2)];
    assert_eq!(
        check_stop(MachineId::from_bits(1), &two, idle),
        Err(StopRefusal::BelowMinimum),
        "the minimum also applies on the Machine's own node"
    );
    let two = [running(1, 0, 0), running(2, 9, 0)];
    assert_eq!(
        check_stop(MachineId::from_bits(1), &two, MachineActivity { quiet: false, ..idle }),
        Ok(IdleAction::Stop)
    );
    assert_eq!(check_stop(MachineId::from_bits(3), &two, idle), Err(StopRefusal::NotRunning));
}

#[test]
fn busy_machine_may_be_withdrawn_if_the_others_have_room_for_its_load() {
    let check = |in_flight, has_datagrams| {
        let own = MachineActivity { in_flight, soft_limit: 20, has_datagrams, settled: true, quiet: false };
        check_stop(MachineId::from_bits(1), &[running(1, 0, 0), running(2, 0, 0)], own)
    };
    assert_eq!(check(9, false), Ok(IdleAction::Stop));
    assert_eq!([check(10, false), check(0, true)], [Err(StopRefusal::Busy); 2]);
}

#[test]
fn withdrawn_machine_stops_after_its_requests_unless_it_is_needed() {
    use super::stop::WithdrawalStep::{Return, Stop, Wait};
    use super::stop::{MAX_WITHDRAWAL, withdrawal_step};
    let other = running(2, 0, 1);
    for (group, in_flight, elapsed, expected) in [
        (other, 1, Duration::ZERO, Wait),
        (other, 0, Duration::ZERO, Stop),
        (other, 1, MAX_WITHDRAWAL, Return),
        (Running { at_soft: true, ..other }, 0, Duration::ZERO, Return),
        (Running { min_running: 2, ..other }, 0, Duration::ZERO, Return),
        (running(1, 0, 0), 0, Duration::ZERO, Return),
    ] {
        assert_eq!(
            withdrawal_step(MachineId::from_bits(1), &[group], in_flight, elapsed),
            expected,
            "{group:?}"
        );
    }
}

#[test]
fn batch_and_interval_let_500_idle_machines_stop_within_a_minute() {
    let interval = Duration::from_secs(5);
    let batch = 50;
    let mut running_machines: Vec<_> = (1..=500).map(|id| running(id, 0, 0)).collect();
    let mut elapsed = Duration::ZERO;
    while !running_machines.is_empty() {
        elapsed += interval;
        let stops = select_stops(&running_machines, batch);
        assert!(stops.count > 0, "every round stops Machines");
        let stopped: Vec<_> = stops.candidates[..stops.count].iter().map(|(id, ..)| *id).collect();
        running_machines.retain(|machine| !stopped.contains(&machine.id));
    }
    assert!(elapsed < Duration::from_secs(60), "{elapsed:?}");
}

#[test]
fn service_without_autostop_keeps_its_machine_running() {
    let idle_action_of = |services: &[&str]| {
        let services: Vec<_> = services.iter().map(|settings| service(settings)).collect();
        idle_action(&config(&format!(r#"{{"services":[{}]}}"#, services.join(","))))
    };
    let stop = r#","autostop":"stop""#;
    let suspend = r#","autostop":"suspend""#;
    let off = r#","autostop":"off""#;
    assert_eq!(idle_action_of(&[stop]), Some(IdleAction::Stop));
    assert_eq!(idle_action_of(&[suspend, suspend]), Some(IdleAction::Suspend));
    assert_eq!(idle_action_of(&[suspend, stop]), Some(IdleAction::Stop), "suspended only if all say so");
    assert_eq!(idle_action_of(&[off, stop]), None);
    assert_eq!(idle_action_of(&[stop, ""]), None);
    assert_eq!(idle_action_of(&[]), None, "a Machine without services never stops");
}

#[test]
fn minimum_of_running_machines_applies_to_the_primary_region_only() {
    let min_running_in = |env: &str, region: &str| {
        let services = service(r#","min_machines_running":2"#);
        min_running(&config(&format!(r#"{{"env":{env},"services":[{services}]}}"#)), region.parse().unwrap())
    };
    assert_eq!(min_running_in(r#"{"PRIMARY_REGION":"iad"}"#, "iad"), 2);
    assert_eq!(min_running_in(r#"{"PRIMARY_REGION":"iad"}"#, "nrt"), 0);
    assert_eq!(min_running_in("{}", "nrt"), 2, "no primary region is configured");
}

#[test]
fn traffic_starts_a_machine_unless_autostart_is_off() {
    let autostart_of = |settings: &str| {
        let config = config(&format!(r#"{{"services":[{}]}}"#, service(settings)));
        (starts_on(&config, 80), starts_on(&config, 81), can_autostart(&config))
    };
    assert_eq!(autostart_of(""), (true, false, true));
    assert_eq!(autostart_of(r#","autostart":false"#), (false, false, false));
    assert_eq!(autostart_of(r#","autostart":true,"protocol":"udp""#), (false, false, true));
}

fn stopped_machine(id: u64, suspended: bool, start_ms: u32) -> StoppedMachine {
    let id = MachineId::from_bits(id);
    let node = NodeNumber(1);
    StoppedMachine { id, node, soft: 20, suspended, start_ms }
}

fn started_ids(
    demand: (u32, u32),
    running: &[(u32, bool)],
    starting: usize,
    stopped: &[StoppedMachine],
) -> Vec<u64> {
    let demand = Demand { waiting: demand.0, in_flight: demand.1 };
    let running: Vec<_> =
        running.iter().map(|(soft, at_soft)| RunningMachine { soft: *soft, at_soft: *at_soft }).collect();
    let started = start::select_starts(demand, &running, &vec![20; starting], stopped);
    started.iter().map(|machine| machine.id.bits()).collect()
}

#[test]
fn starts_match_the_load_beyond_the_running_capacity() {
    let stopped: Vec<_> = (1..=5).map(|id| stopped_machine(id, false, 0)).collect();
    assert_eq!(started_ids((1, 0), &[], 0, &stopped), [1]);
    assert_eq!(started_ids((20, 0), &[], 0, &stopped), [1]);
    assert_eq!(started_ids((21, 0), &[], 0, &stopped), [1, 2]);
    assert_eq!(started_ids((21, 0), &[], 2, &stopped), [] as [u64; 0], "starts under way count as capacity");
    assert_eq!(started_ids((0, 21), &[(20, false)], 0, &stopped), [1]);
    assert_eq!(started_ids((1_000, 0), &[(20, false)], 0, &stopped), [1, 2, 3, 4, 5], "all stopped Machines");
    assert_eq!(
        started_ids((0, 1), &[(20, true)], 0, &stopped),
        [1],
        "the Machine reports its soft limit, although the edges see little load"
    );
    assert_eq!(started_ids((0, 1), &[(20, true)], 1, &stopped), [] as [u64; 0]);
    assert_eq!(
        started_ids((50, 0), &[(20, true)], 2, &stopped),
        [] as [u64; 0],
        "the report still counts requests that the running Machine has taken"
    );
    assert_eq!(
        started_ids((0, 1), &[(20, true), (20, false)], 0, &stopped),
        [] as [u64; 0],
        "one Machine has room"
    );
    assert_eq!(started_ids((0, 0), &[], 0, &stopped), [] as [u64; 0]);
}

#[test]
fn machines_with_the_fastest_start_are_started_first() {
    let stopped = [
        stopped_machine(1, false, 0),
        stopped_machine(2, false, 300),
        stopped_machine(3, true, 5_000),
        stopped_machine(4, false, 2_000),
    ];
    assert_eq!(
        started_ids((80, 0), &[], 0, &stopped),
        [3, 2, 1, 4],
        "suspended, then by time: unknown counts as 1 s"
    );
}

proptest! {
    #[test]
    fn stops_respect_the_minimum_and_skip_machines_over_their_soft_limit(
        loads in proptest::collection::vec(0u32..40, 0..12), min_running in 0u32..5, batch in 0usize..6,
    ) {
        let machines: Vec<_> = (1..).zip(&loads).map(|(id, load)| running(id, *load, min_running)).collect();
        let stops = select_stops(&machines, batch);
        let at_soft_count = machines.iter().filter(|machine| machine.at_soft).count();
        prop_assert!(stops.count <= batch);
        if stops.count > 0 {
            prop_assert!(machines.len() - stops.count >= min_running as usize);
            prop_assert!(stops.count <= stops.candidates.len() || stops.candidates.len() < machines.len());
            prop_assert!(
                machines.len() == 1 || machines.len() - stops.count > at_soft_count,
                "a Machine with room keeps running"
            );
            for (id, ..) in &stops.candidates {
                prop_assert!(!machines.iter().find(|machine| machine.id == *id).unwrap().at_soft);
            }
        }
    }

    #[test]
    fn number_of_starts_is_the_missing_capacity(
        waiting in 0u32..500, in_flight in 0u32..500,
        running_at_soft in proptest::collection::vec(any::<bool>(), 0..8),
        starting in 0usize..8, stopped_count in 0u64..30, soft in 1u32..30,
    ) {
        let demand = Demand { waiting, in_flight };
        let stopped: Vec<_> = (1..=stopped_count)
            .map(|id| StoppedMachine { soft, ..stopped_machine(id, id % 3 == 0, 0) })
            .collect();
        let running: Vec<_> =
            running_at_soft.iter().map(|at_soft| RunningMachine { soft, at_soft: *at_soft }).collect();
        let started = start::select_starts(demand, &running, &vec![soft; starting], &stopped);
        let needed = (waiting + in_flight).div_ceil(soft) as usize;
        let missing = needed.saturating_sub(running_at_soft.len() + starting);
        let all_at_soft =
            starting == 0 && running_at_soft.iter().all(|at_soft| *at_soft) && waiting + in_flight > 0;
        let expected = if waiting + in_flight == 0 { 0 } else { missing.max(usize::from(all_at_soft)) };
        prop_assert_eq!(started.len(), expected.min(stopped.len()));
        let mut unique_ids: Vec<_> = started.iter().map(|machine| machine.id).collect();
        unique_ids.sort_unstable();
        unique_ids.dedup();
        prop_assert_eq!(unique_ids.len(), started.len());
    }
}

/// The description of a Machine, which is alone on its node. The node's number is the Machine's id.
#[derive(Clone)]
struct TestMachine {
    id: u64,
    region: &'static str,
    state: MachineState,
    /// Further fields of the service in the Machine's configuration.
    settings: &'static str,
    load: LoadClass,
    /// Changes the Machine's record after the other fields are set.
    change: fn(&mut MachineRecord),
    unhealthy_restarts: u8,
    seen_ms: u64,
    state_ms: u64,
    /// The time at which the Machine's node began to drain.
    draining_ms: Option<u64>,
}

fn machine(id: u64, region: &'static str, state: MachineState) -> TestMachine {
    let load = LoadClass::BelowSoft;
    TestMachine {
        id,
        region,
        state,
        settings: "",
        load,
        change: |_| {},
        unhealthy_restarts: 0,
        seen_ms: 0,
        state_ms: 0,
        draining_ms: None,
    }
}

const WEB: AppId = AppId(Ulid(1));
/// The node of the edge that decides. Each Machine is on the node with the number of its id.
const EDGE: u64 = 99;
/// The value of [`TestMachine::settings`] for a Machine whose configuration has not arrived.
const NO_CONFIG: &str = " ";
use MachineState::{Failed, Started, Starting, Stopped, Suspended};

fn cluster_view(machines: &[TestMachine]) -> ClusterView {
    let app = App {
        id: WEB,
        name: "web".parse().unwrap(),
        org: OrgId(Ulid(1)),
        network: NetworkId(1),
        created_ms: 0,
    };
    let mut cluster_view = ClusterView::default();
    let mut views = OrdMap::new();
    for machine in machines {
        let node = NodeNumber(machine.id as u32);
        let mut record =
            MachineRecord { state: machine.state, load: machine.load, ..testing::record(machine.id) };
        (machine.change)(&mut record);
        let config = config(&format!(r#"{{"services":[{}]}}"#, service(machine.settings)));
        let view = MachineView {
            health_ms: 0,
            record: Arc::new(record),
            node,
            region: machine.region.parse().unwrap(),
            config: (machine.settings != NO_CONFIG).then(|| Arc::new(config)),
            config_before: None,
            seen_ms: machine.seen_ms,
            state_ms: machine.state_ms,
            unhealthy_restarts: machine.unhealthy_restarts,
        };
        views.insert((view.record.id, node), Arc::new(view));
        let facts = testing::facts(testing::node(node.0, machine.region), 1, [] as [MachineRecord; 0]);
        let node_view = NodeView {
            draining_ms: machine.draining_ms,
            trouble: None,
            disk: None,
            room: None,
            record: NodeRecord { draining: machine.draining_ms.is_some(), ..facts.record },
            generation: 1,
            version: 1,
            alive: true,
            confirmed: facts.confirmed,
            machines: OrdMap::new(),
        };
        cluster_view.nodes.insert(node, Arc::new(node_view));
    }
    cluster_view.apps.insert(WEB, Arc::new(AppView { app: Arc::new(app), machines: views }));
    cluster_view
}

fn regional_port() -> start::RegionalPort {
    (WEB, 80, "iad".parse().unwrap())
}

fn due_starts(starter: &mut Starter, now: Instant, machines: &[TestMachine]) -> Vec<u64> {
    starter
        .take_due_starts(now, regional_port(), &cluster_view(machines))
        .iter()
        .map(|machine| machine.id.bits())
        .collect()
}

#[test]
fn repeated_demand_of_five_edges_starts_each_machine_once() {
    let mut machines = vec![machine(1, "iad", Started)];
    machines.extend((2..=5).map(|id| machine(id, "iad", Stopped)));
    machines.push(machine(6, "nrt", Stopped));
    let mut starter = Starter::default();
    let begin = testing::instant();
    let mut started = Vec::new();
    // Five edges report 60 requests in total, again and again, while no Machine has started yet.
    for round in 0..20u32 {
        for edge in 1..=5 {
            let now = begin + Duration::from_millis(u64::from(round) * 5);
            starter.report_demand(
                now,
                NodeNumber(edge),
                regional_port(),
                Demand { waiting: 0, in_flight: 12 },
            );
            started.extend(due_starts(&mut starter, now, &machines));
        }
    }
    assert_eq!(started, [2, 3], "60 requests need three Machines, and one runs already");
}

#[test]
fn demand_of_an_edge_expires_and_replaces_its_previous_report() {
    let mut starter = Starter::default();
    let begin = testing::instant();
    for waiting in [50, 7] {
        starter.report_demand(begin, NodeNumber(1), regional_port(), Demand { waiting, in_flight: 0 });
    }
    starter.report_demand(
        begin + DEMAND_TTL / 2,
        NodeNumber(2),
        regional_port(),
        Demand { waiting: 1, in_flight: 2 },
    );
    assert_eq!(starter.demand(begin + DEMAND_TTL, regional_port()), Demand { waiting: 8, in_flight: 2 });
    let later = begin + DEMAND_TTL + Duration::from_millis(1);
    assert_eq!(starter.demand(later, regional_port()), Demand { waiting: 1, in_flight: 2 });
    starter.remove_expired(later + DEMAND_TTL);
    assert!(due_starts(&mut starter, later + DEMAND_TTL, &[machine(1, "iad", Stopped)]).is_empty());
}

#[test]
fn failed_start_is_replaced_by_another_and_retried_later() {
    let mut starter = Starter::default();
    let begin = testing::instant();
    let report_waiting_request = |starter: &mut Starter, now| {
        starter.report_demand(now, NodeNumber(1), regional_port(), Demand { waiting: 1, in_flight: 0 });
    };
    let stopped = [machine(1, "iad", Stopped), machine(2, "iad", Stopped)];
    report_waiting_request(&mut starter, begin);
    assert_eq!(due_starts(&mut starter, begin, &stopped), [1]);
    assert!(due_starts(&mut starter, begin, &stopped).is_empty(), "the start is under way");
    starter.record_failure(begin, MachineId::from_bits(1));
    assert_eq!(due_starts(&mut starter, begin, &stopped), [2]);
    // The second Machine stopped again before it was ready.
    let ended =
        [stopped[0].clone(), TestMachine { change: |record| record.changed_ms = 9, ..stopped[1].clone() }];
    assert!(due_starts(&mut starter, begin, &ended).is_empty(), "both starts failed");
    let later = begin + RETRY_DELAY;
    report_waiting_request(&mut starter, later);
    assert_eq!(due_starts(&mut starter, later, &ended), [1]);
    let timed_out = later + START_TIMEOUT;
    report_waiting_request(&mut starter, timed_out);
    assert_eq!(due_starts(&mut starter, timed_out, &ended), [1], "a start without a result times out");
}

#[test]
fn start_counts_as_capacity_until_the_machine_is_healthy() {
    let mut starter = Starter::default();
    let begin = testing::instant();
    starter.report_demand(begin, NodeNumber(1), regional_port(), Demand { waiting: 1, in_flight: 0 });
    let unhealthy = TestMachine { change: |record| record.healthy = false, ..machine(1, "iad", Started) };
    let other = machine(2, "iad", Stopped);
    assert_eq!(due_starts(&mut starter, begin, &[machine(1, "iad", Suspended), other.clone()]), [1]);
    assert!(due_starts(&mut starter, begin, &[machine(1, "iad", Starting), other.clone()]).is_empty());
    assert!(
        due_starts(&mut starter, begin, &[unhealthy.clone(), other.clone()]).is_empty(),
        "its checks did not pass yet"
    );
    assert!(due_starts(&mut starter, begin, &[machine(1, "iad", Started), other.clone()]).is_empty());
    assert_eq!(
        due_starts(&mut starter, begin, &[unhealthy, other]),
        [2],
        "the start ended when the Machine was healthy"
    );
}

#[test]
fn machine_that_ran_and_stopped_can_be_started_again_at_once() {
    let mut starter = Starter::default();
    let begin = testing::instant();
    starter.report_demand(begin, NodeNumber(1), regional_port(), Demand { waiting: 1, in_flight: 0 });
    assert_eq!(due_starts(&mut starter, begin, &[machine(1, "iad", Stopped)]), [1]);
    assert!(starter.has_attempts());
    starter.update(begin, &cluster_view(&[machine(1, "iad", Started)]));
    assert!(!starter.has_attempts());
    let ended = TestMachine { change: |record| record.changed_ms = 9, ..machine(1, "iad", Stopped) };
    assert_eq!(due_starts(&mut starter, begin, std::slice::from_ref(&ended)), [1]);
    let again = TestMachine { change: |record| record.changed_ms = 10, ..machine(1, "iad", Stopped) };
    starter.update(begin, &cluster_view(std::slice::from_ref(&again)));
    assert!(due_starts(&mut starter, begin, &[again]).is_empty(), "the start failed");
}

#[test]
fn machine_that_traffic_may_not_start_stays_stopped() {
    let never = [
        TestMachine { settings: r#","autostart":false"#, ..machine(1, "iad", Stopped) },
        TestMachine { change: |record| record.cordoned = true, ..machine(2, "iad", Stopped) },
        machine(3, "iad", Failed),
        machine(4, "nrt", Stopped),
    ];
    let mut starter = Starter::default();
    let begin = testing::instant();
    starter.report_demand(begin, NodeNumber(1), regional_port(), Demand { waiting: 100, in_flight: 0 });
    assert!(due_starts(&mut starter, begin, &never).is_empty());
}

/// Round trips by the number of the node, in milliseconds.
struct RoundTrips(fn(u32) -> u64);

impl Proximity for RoundTrips {
    fn rtt(&self, node: NodeNumber) -> Duration {
        Duration::from_millis((self.0)(node.0))
    }
    fn suspect(&self, _: NodeNumber) -> bool {
        false
    }
}

/// The decision of an edge on node 1, after the Machines in `stopped` refused the request because they were stopped.
/// Node n has a round trip of (n - 1) × 50 ms.
fn decide_with(
    machines: &[TestMachine],
    constraint: &Constraint,
    stopped: &[u64],
    wait_history: WaitHistory,
) -> StartDecision {
    decide_after_refusals(machines, constraint, stopped, &[], wait_history)
}

/// The decision of the edge for a request that Machines refused: those in `stopped` because they were stopped, and
/// those in `unready` because they were not ready.
fn decide_after_refusals(
    machines: &[TestMachine],
    constraint: &Constraint,
    stopped: &[u64],
    unready: &[u64],
    wait_history: WaitHistory,
) -> StartDecision {
    let cluster_view = cluster_view(machines);
    let regions = Regions::default();
    let proximity = RoundTrips(|node| u64::from(node - 1) * 50);
    let app = &cluster_view.apps[&WEB];
    let verdicts = balance::verdicts(app, &cluster_view, 80, constraint, &proximity, &Default::default(), 1);
    let usable: Vec<_> = verdicts.iter().filter_map(|(_, verdict)| verdict.ok()).collect();
    let pick = balance::pick(&usable, constraint, &regions, &mut Seed::new(1));
    let refusals =
        |ids: &[u64], refusal| ids.iter().map(|id| (MachineId::from_bits(*id), refusal)).collect::<Vec<_>>();
    let refusers_available_soon =
        [refusals(stopped, TemporaryRefusal::Stopped), refusals(unready, TemporaryRefusal::Unready)].concat();
    let refused: Vec<_> = refusers_available_soon.iter().map(|(machine, _)| *machine).collect();
    let request = WakeRequest {
        port: 80.into(),
        constraint,
        refusers_available_soon: &refusers_available_soon,
        all_refusers: &refused,
        wait_history,
        has_preferred_machine: false,
    };
    let context = WakeContext {
        cluster_view: &cluster_view,
        node: NodeNumber(EDGE as u32),
        proximity: &proximity,
        regions: &regions,
        now_ms: 100_000,
    };
    let decision = decide_start(&verdicts, pick.as_ref(), request, context);
    if !wake::any_startable(&verdicts) && refused.is_empty() && !wait_history.waited_for_start {
        assert_eq!(
            decision,
            StartDecision::Nothing,
            "any_startable must not miss a Machine that decide_start would wait for"
        );
    }
    decision
}

fn decide(machines: &[TestMachine]) -> StartDecision {
    decide_with(machines, &Constraint::default(), &[], WaitHistory::default())
}

fn region(code: &str) -> StartTarget {
    StartTarget::Region(code.parse().unwrap())
}

#[test]
fn region_without_running_machines_starts_one() {
    let distant = TestMachine { load: LoadClass::BelowSoft, ..machine(30, "nrt", Started) };
    assert_eq!(decide(&[machine(1, "iad", Stopped)]), StartDecision::Wait(region("iad")));
    assert_eq!(
        decide(&[machine(1, "iad", Suspended), machine(2, "lhr", Stopped)]),
        StartDecision::Wait(region("iad")),
        "nearest first"
    );
    assert_eq!(
        decide(&[machine(1, "iad", Stopped), machine(2, "lhr", Started)]),
        StartDecision::StartAndProceed(region("iad")),
        "50 ms are less than a start"
    );
    assert_eq!(
        decide(&[machine(1, "iad", Stopped), distant]),
        StartDecision::Wait(region("iad")),
        "1,450 ms are more"
    );
    assert_eq!(
        decide(&[machine(1, "iad", Starting)]),
        StartDecision::Wait(region("iad")),
        "another request started the Machine"
    );
    assert_eq!(decide(&[machine(1, "iad", Started), machine(2, "lhr", Stopped)]), StartDecision::Nothing);
    assert_eq!(
        decide(&[machine(1, "iad", Started), machine(2, "iad", Stopped)]),
        StartDecision::Nothing,
        "the running Machine has room"
    );
    assert_eq!(decide(&[]), StartDecision::Nothing);
}

#[test]
fn request_waits_for_a_restarting_node_if_no_other_machine_can_serve() {
    let draining = |state, since| TestMachine { draining_ms: Some(since), ..machine(1, "iad", state) };
    for state in [Started, Stopped, Starting, MachineState::Stopping] {
        assert_eq!(
            decide(&[draining(state, 99_000)]),
            StartDecision::WaitUntilReady(region("iad")),
            "{state:?}"
        );
    }
    assert_eq!(
        decide(&[draining(Started, 99_000), machine(2, "lhr", Started)]),
        StartDecision::Nothing,
        "lhr serves now"
    );
    assert_eq!(
        decide(&[draining(Started, 99_000), machine(2, "lhr", Stopped)]),
        StartDecision::Wait(region("lhr")),
        "lhr can be started"
    );
    let beside_the_edge = TestMachine { id: EDGE, ..draining(Started, 99_000) };
    assert_eq!(decide(&[beside_the_edge]), StartDecision::Nothing, "the edge restarts too");
    assert_eq!(
        decide(&[draining(Started, 60_000)]),
        StartDecision::Nothing,
        "draining for 40 s is not a restart"
    );
    let cordoned = TestMachine { change: |record| record.cordoned = true, ..draining(Started, 99_000) };
    assert_eq!(decide(&[cordoned]), StartDecision::Nothing);
}

/// A request that has waited for a start since `ms`. The current time is 100,000 ms.
fn since(ms: u64) -> WaitHistory {
    let mut wait_history = WaitHistory::default();
    wait_history.record(StartDecision::Wait(region("iad")), ms);
    wait_history
}

#[test]
fn overdue_start_is_not_awaited_while_a_distant_machine_runs() {
    let unhealthy = TestMachine { change: |record| record.healthy = false, ..machine(1, "iad", Started) };
    for starting in [machine(1, "iad", Starting), unhealthy] {
        let decide_since =
            |machines: &[TestMachine], ms| decide_with(machines, &Constraint::default(), &[], since(ms));
        let both = [starting.clone(), machine(30, "nrt", Started)];
        assert_eq!(
            decide_since(&both, 98_000),
            StartDecision::Wait(region("iad")),
            "a start may take twice its usual time"
        );
        assert_eq!(decide_since(&both, 97_999), StartDecision::StartAndProceed(region("iad")));
        assert_eq!(
            decide_since(&[starting], 40_000),
            StartDecision::Wait(region("iad")),
            "no other Machine exists"
        );
    }
}

#[test]
fn region_at_its_soft_limits_starts_a_machine_and_keeps_the_request() {
    let busy = TestMachine { load: LoadClass::SoftToHard, ..machine(1, "iad", Started) };
    let full = TestMachine {
        settings: r#","concurrency":{"hard_limit":20}"#,
        load: LoadClass::AtHard,
        ..machine(1, "iad", Started)
    };
    assert_eq!(
        decide(&[busy.clone(), machine(2, "iad", Stopped)]),
        StartDecision::StartAndProceed(region("iad"))
    );
    assert_eq!(
        decide(&[busy.clone(), machine(2, "lhr", Stopped)]),
        StartDecision::Nothing,
        "soft limits do not send requests to other regions"
    );
    assert_eq!(
        decide(&[full.clone(), machine(2, "lhr", Stopped)]),
        StartDecision::Wait(region("lhr")),
        "only lhr can have room"
    );
    assert_eq!(
        decide(&[full, machine(2, "lhr", Started), machine(3, "lhr", Stopped)]),
        StartDecision::Nothing
    );
    assert_eq!(
        decide(&[busy, machine(2, "iad", Started), machine(3, "iad", Stopped)]),
        StartDecision::Nothing
    );
}

#[test]
fn request_does_not_wait_for_a_machine_without_autostart() {
    let without_autostart =
        |id, region| TestMachine { settings: r#","autostart":false"#, ..machine(id, region, Stopped) };
    assert_eq!(decide(&[without_autostart(1, "iad")]), StartDecision::Nothing);
    assert_eq!(
        decide(&[without_autostart(1, "iad"), machine(2, "lhr", Stopped)]),
        StartDecision::Wait(region("lhr"))
    );
    assert_eq!(
        decide(&[machine(1, "iad", Failed)]),
        StartDecision::Nothing,
        "traffic does not start a failed Machine"
    );
    let cordoned = TestMachine { change: |record| record.cordoned = true, ..machine(1, "iad", Stopped) };
    assert_eq!(decide(&[cordoned]), StartDecision::Nothing);
}

#[test]
fn start_respects_the_constraint_of_the_request() {
    let machines = [machine(1, "iad", Stopped), machine(2, "lhr", Stopped), machine(3, "lhr", Stopped)];
    let only_third = Constraint { machine: Some(MachineId::from_bits(3)), ..Constraint::default() };
    let third = StartTarget::Machine(MachineId::from_bits(3), NodeNumber(3));
    assert_eq!(decide_with(&machines, &only_third, &[], WaitHistory::default()), StartDecision::Wait(third));
    let eu = Constraint { regions: vec!["eu".into()], ..Constraint::default() };
    assert_eq!(decide_with(&machines, &eu, &[], WaitHistory::default()), StartDecision::Wait(region("lhr")));
    let prefer = Constraint { prefer: vec!["lhr".into()], ..Constraint::default() };
    assert_eq!(
        decide_with(&machines, &prefer, &[], WaitHistory::default()),
        StartDecision::Wait(region("lhr"))
    );
    let excluded = Constraint { exclude: vec![MachineId::from_bits(1)], ..Constraint::default() };
    assert_eq!(
        decide_with(&machines, &excluded, &[], WaitHistory::default()),
        StartDecision::Wait(region("lhr"))
    );
    // The running Machine failed this request. The deciding node only sees a running Machine with room, so
    // the request has to name the Machine to start.
    let running_and_stopped = [machine(1, "iad", Started), machine(2, "iad", Stopped)];
    let second = StartTarget::Machine(MachineId::from_bits(2), NodeNumber(2));
    assert_eq!(
        decide_with(&running_and_stopped, &excluded, &[], WaitHistory::default()),
        StartDecision::Wait(second)
    );
}

#[test]
fn machine_that_refused_as_stopped_is_started_only_if_no_other_serves() {
    let excluded = Constraint { exclude: vec![MachineId::from_bits(1)], ..Constraint::default() };
    let alone = [machine(1, "iad", Started)];
    assert_eq!(
        decide_with(&alone, &excluded, &[1], WaitHistory::default()),
        StartDecision::Wait(region("iad"))
    );
    assert_eq!(
        decide_with(&alone, &excluded, &[], WaitHistory::default()),
        StartDecision::Nothing,
        "other failures start no Machine"
    );
    assert_eq!(
        decide_with(
            &[machine(1, "iad", Started), machine(2, "iad", Started)],
            &excluded,
            &[1],
            WaitHistory::default()
        ),
        StartDecision::Nothing
    );
}

#[test]
fn request_waits_for_a_recently_started_but_not_an_unhealthy_machine() {
    let unhealthy = |has_slow_start| TestMachine {
        change: if has_slow_start {
            |record| (record.healthy, record.start_ms) = (false, 60_000)
        } else {
            |record| record.healthy = false
        },
        ..machine(1, "iad", Started)
    };
    assert_eq!(
        decide(&[unhealthy(true)]),
        StartDecision::WaitUntilReady(region("iad")),
        "its last start took long"
    );
    assert_eq!(
        decide(&[unhealthy(true), machine(2, "iad", Stopped)]),
        StartDecision::WaitUntilReady(region("iad")),
        "the Machine is almost ready"
    );
    assert_eq!(
        decide(&[unhealthy(true), machine(2, "lhr", Started)]),
        StartDecision::Nothing,
        "50 ms are less"
    );
    assert_eq!(decide(&[unhealthy(false)]), StartDecision::Nothing, "known for 100 s");
    assert_eq!(
        decide(&[unhealthy(false), machine(2, "iad", Stopped)]),
        StartDecision::Wait(region("iad")),
        "another Machine is needed"
    );
}

/// Applies when another edge's request started the Machine, and after a deploy.
#[test]
fn request_waits_for_a_machine_that_was_never_ready_since_its_start() {
    let unready = |unhealthy_restarts, state_ms| TestMachine {
        change: |record| record.healthy = false,
        unhealthy_restarts,
        // New records do not extend the time.
        seen_ms: 99_000,
        state_ms,
        ..machine(1, "iad", Started)
    };
    assert_eq!(
        decide(&[unready(1, 70_000)]),
        StartDecision::WaitUntilReady(region("iad")),
        "started for 30 s"
    );
    assert_eq!(decide(&[unready(1, 60_000)]), StartDecision::Nothing, "for 40 s");
    let was_ready = TestMachine { seen_ms: 90_000, ..unready(0, 80_000) };
    assert_eq!(decide(&[was_ready]), StartDecision::Nothing, "unhealthy for 10 s after it was ready");
    let without_autostart = TestMachine { settings: r#","autostart":false"#, ..unready(1, 99_000) };
    assert_eq!(decide(&[without_autostart]), StartDecision::Nothing);
}

/// A request for an app's only Machine while that Machine restarts or gets a new version.
#[test]
fn request_waits_for_the_only_machine_while_it_restarts() {
    for state in [MachineState::Restarting, MachineState::Updating] {
        let restarting = |unhealthy_restarts, state_ms| TestMachine {
            unhealthy_restarts,
            seen_ms: 99_000,
            state_ms,
            ..machine(1, "iad", state)
        };
        assert_eq!(
            decide(&[restarting(1, 70_000)]),
            StartDecision::WaitUntilReady(region("iad")),
            "restarting for 30 s"
        );
        assert_eq!(decide(&[restarting(1, 60_000)]), StartDecision::Nothing, "for 40 s");
        assert_eq!(
            decide(&[restarting(4, 99_000)]),
            StartDecision::Nothing,
            "the Machine restarts repeatedly"
        );
        assert_eq!(
            decide(&[restarting(1, 99_000), machine(2, "iad", Started)]),
            StartDecision::Nothing,
            "another Machine can serve"
        );
        assert_eq!(
            decide(&[restarting(1, 99_000), machine(2, "lhr", Started)]),
            StartDecision::Nothing,
            "50 ms are less"
        );
        let quick_start = TestMachine { change: |record| record.start_ms = 10, ..restarting(1, 99_000) };
        assert_eq!(
            decide(&[quick_start, machine(2, "lhr", Started)]),
            StartDecision::Nothing,
            "the old process may take long to end"
        );
        let without_autostart = TestMachine { settings: r#","autostart":false"#, ..restarting(1, 99_000) };
        assert_eq!(decide(&[without_autostart]), StartDecision::Nothing);
    }
}

/// Distant edges learn of the restart later than the request is refused.
#[test]
fn request_waits_for_a_machine_that_refused_as_unready_if_alone() {
    let excluded = Constraint { exclude: vec![MachineId::from_bits(1)], ..Constraint::default() };
    let decide_after = |machines: &[TestMachine]| {
        decide_after_refusals(machines, &excluded, &[], &[1], WaitHistory::default())
    };
    let running = TestMachine { seen_ms: 0, ..machine(1, "iad", Started) };
    assert_eq!(decide_after(std::slice::from_ref(&running)), StartDecision::WaitUntilReady(region("iad")));
    assert_eq!(
        decide_after(&[running.clone(), machine(2, "iad", Started)]),
        StartDecision::Nothing,
        "another Machine can serve"
    );
    assert_eq!(
        decide_after(&[running, machine(2, "lhr", Started)]),
        StartDecision::Nothing,
        "50 ms are less"
    );
}

/// An edge learns of a new version before it has the version's configuration.
#[test]
fn request_waits_for_a_machine_whose_configuration_is_missing() {
    for (state, awaited) in [(Started, true), (MachineState::Updating, true), (Stopped, false)] {
        let unconfigured = TestMachine {
            settings: NO_CONFIG,
            unhealthy_restarts: 1,
            state_ms: 99_000,
            ..machine(1, "iad", state)
        };
        let expected =
            if awaited { StartDecision::WaitUntilReady(region("iad")) } else { StartDecision::Nothing };
        assert_eq!(decide(&[unconfigured]), expected, "{state}");
    }
}

#[test]
fn waiting_request_also_waits_for_health_checks_and_restarts() {
    let unhealthy = TestMachine { change: |record| record.healthy = false, ..machine(1, "iad", Started) };
    let restarting = machine(1, "iad", MachineState::Restarting);
    for starting in [unhealthy, restarting] {
        assert_eq!(decide(std::slice::from_ref(&starting)), StartDecision::Nothing);
        assert_eq!(
            decide_with(std::slice::from_ref(&starting), &Constraint::default(), &[], since(99_999)),
            StartDecision::Wait(region("iad"))
        );
    }
}
