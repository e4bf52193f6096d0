use std::cell::RefCell;
use std::sync::{Arc, LazyLock};

use http::HeaderMap;
use proptest::prelude::*;
use skein_model::cluster_view::{ClusterView, MachineView};
use skein_model::facts::{App, Fact, Facts, Release, ReleaseStatus};
use skein_model::id::{NetworkId, OrgId};
use skein_model::machine::MachineConfig;
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_model::suspicion::Proximity;
use skein_model::wire::RefuseReason;
use skein_testing as testing;
use ulid::Ulid;

use super::*;
use crate::autostop::wake;
use crate::balance::AllNear;
use crate::budget::RetryBudget;
use crate::estimate::Estimates;
use crate::queue::QueueFull;
use crate::replay::cache::cache_fields::CacheFields;
use crate::replay::{Form, client_selection};
use crate::retry::Failure;

static NO_ESTIMATES: LazyLock<Estimates> = LazyLock::new(Estimates::default);

const APP: AppId = AppId(Ulid(1));
const REPEATABLE: Repeatable = Repeatable { is_idempotent: true, is_replayable: true };
const TIMEOUTS: Timeouts = Timeouts { route: Duration::from_secs(30), queue: Duration::from_secs(10) };
const BROKEN: Failure = Failure::Broken { code: ErrorCode::PU02, reached_app: false };
const FULL: Failure = Failure::Refused(RefuseReason::Full);

#[derive(Default)]
struct Edge {
    budget: RetryBudget,
    counted: RefCell<Vec<Event>>,
}

#[derive(Debug)]
struct OnlyRequest;

impl QueuePlace for OnlyRequest {
    fn on_more_slots(&self) {}
    fn keep_waiting(&self, _: MachineFilter) {}
}

impl Start for OnlyRequest {
    fn is_for(&self, _: AppId, _: wake::StartTarget) -> bool {
        true
    }
}

impl EdgeResources for Edge {
    type Place = OnlyRequest;
    type Start = OnlyRequest;

    fn has_waiting(&self, _: ServiceKey, _: impl FnOnce() -> MachineFilter) -> bool {
        false
    }
    fn join(&self, _: ServiceKey, _: MachineFilter, _: Instant) -> Result<OnlyRequest, QueueFull> {
        Ok(OnlyRequest)
    }
    fn count_request(&self, _: AppId, now_ms: u64) {
        self.budget.record_request(now_ms);
    }
    fn take_retry(&self, _: AppId, now_ms: u64) -> bool {
        self.budget.try_retry(now_ms)
    }
    fn can_start(&self) -> bool {
        false
    }
    fn request_start(&self, _: AppId, _: u16, _: wake::StartTarget) {}
    fn await_start(&self, _: AppId, _: u16, _: wake::StartTarget) -> Option<OnlyRequest> {
        None
    }
    fn count(&self, event: Event) {
        self.counted.borrow_mut().push(event);
    }
}

/// A request and its environment.
struct Test {
    edge: Edge,
    cluster_view: ClusterView,
    regions: Regions,
    rng: Seed,
    now: Instant,
    routing: Routing<Edge>,
}

fn machine(id: u64, region: &str) -> Arc<MachineView> {
    let config: MachineConfig = serde_json::from_str(
        r#"{"services":[{"protocol":"tcp","internal_port":8080,"ports":[{"port":80,"handlers":["http"]}]}]}"#,
    )
    .unwrap();
    Arc::new(MachineView {
        record: Arc::new(skein_model::record::MachineRecord { app: APP, ..testing::record(id) }),
        node: NodeNumber(id as u32),
        region: region.parse().unwrap(),
        config: Some(Arc::new(config)),
        config_before: None,
        seen_ms: 0,
        state_ms: 0,
        health_ms: 0,
        unhealthy_restarts: 0,
    })
}

impl Test {
    /// Creates a request for an app with one Machine in each of these regions. The Machine ids begin with 1.
    fn new(regions: &[&str], selection: ClientSelection) -> Self {
        let app = App {
            id: APP,
            name: "web".parse().unwrap(),
            org: OrgId(Ulid(1)),
            network: NetworkId(1),
            created_ms: 0,
        };
        let machines = regions.iter().zip(1..).map(|(region, id)| machine(id, region));
        let machines = machines.map(|view| ((view.record.id, view.node), view)).collect();
        let view = AppView { app: Arc::new(app), machines };
        let now = testing::instant();
        let routing = Routing::new(&view, 80, selection, 0, now, TIMEOUTS);
        let cluster_view =
            ClusterView { apps: [(APP, Arc::new(view))].into_iter().collect(), ..ClusterView::default() };
        Self {
            edge: Edge::default(),
            cluster_view,
            regions: Regions::default(),
            rng: Seed::new(1),
            now,
            routing,
        }
    }

    fn plain(regions: &[&str]) -> Self {
        Self::new(regions, ClientSelection::default())
    }

    fn next(&mut self) -> Step {
        let Self { edge, cluster_view, regions, rng, now, routing } = self;
        routing.next(&inputs(edge, cluster_view, regions, *now), rng)
    }

    /// The target of the next attempt, or the error code with which the request ends.
    fn attempt(&mut self) -> Result<AttemptTarget, ErrorCode> {
        loop {
            match self.next() {
                Step::Attempt(target) => return Ok(target),
                Step::Fail(error) => return Err(error.code),
                Step::ReadBody => self.body(Ok(())),
                Step::Wait(wait) => panic!("the request waits: {wait:?}"),
            }
        }
    }

    /// The id of the Machine of the next attempt, or the error code with which the request ends.
    fn next_machine(&mut self) -> Result<u64, ErrorCode> {
        self.attempt().map(|target| target.machine.record.id.bits())
    }

    fn fail(&mut self, target: &AttemptTarget, failed: Failed, request: Repeatable) {
        let Self { edge, cluster_view, regions, now, routing, .. } = self;
        routing.on_failure(target, failed, request, &inputs(edge, cluster_view, regions, *now));
    }

    /// Makes an attempt that fails in this way. Returns the Machine's id.
    fn attempt_and_fail(&mut self, failure: Failure) -> Result<u64, ErrorCode> {
        let target = self.attempt()?;
        self.fail(&target, Failed::new(failure), REPEATABLE);
        Ok(target.machine.record.id.bits())
    }

    /// Makes an attempt that gets this replay instruction as the response.
    fn replay(&mut self, instruction: &str) {
        let target = self.attempt().unwrap();
        let Self { edge, cluster_view, regions, now, routing, .. } = self;
        let instruction = Instruction {
            form: Form::Header,
            text: Ok(instruction.as_bytes().to_vec()),
            cache: CacheFields::default(),
            source: &target.machine,
            max_path: 1_000,
        };
        routing.on_instruction(&instruction, &inputs(edge, cluster_view, regions, *now));
    }

    fn body(&mut self, body: Result<(), BodyError>) {
        let Self { edge, cluster_view, regions, now, routing, .. } = self;
        let client = Client { headers: &HeaderMap::new(), body, unix_us: 1 };
        routing.on_body(client, |_| None, &inputs(edge, cluster_view, regions, *now));
    }

    fn wake(&mut self, woken: WaitEnd) {
        let Self { edge, cluster_view, regions, now, routing, .. } = self;
        routing.on_wake(woken, &inputs(edge, cluster_view, regions, *now));
    }

    fn header(&self, name: &str) -> Option<String> {
        let headers = self.routing.rewrite()?.headers(HeaderMap::new);
        Some(headers.get(name)?.to_str().unwrap().to_owned())
    }
}

fn inputs<'a>(
    edge: &'a Edge,
    cluster_view: &'a ClusterView,
    regions: &'a Regions,
    now: Instant,
) -> RoutingInputs<'a, Edge> {
    RoutingInputs {
        cluster_view,
        proximity: &AllNear,
        regions,
        estimates: &NO_ESTIMATES,
        shared: edge,
        node: NodeNumber(99),
        is_draining: false,
        now,
        now_ms: 1,
    }
}

#[test]
fn each_machine_is_tried_once_and_the_last_failure_is_reported() {
    let mut test = Test::plain(&["iad", "iad"]);
    let first = test.attempt_and_fail(BROKEN).unwrap();
    let second = test.attempt_and_fail(Failure::Unreachable).unwrap();
    assert_ne!(first, second);
    assert_eq!(test.next_machine(), Err(ErrorCode::PU03));
}

#[test]
fn full_machines_are_tried_again_after_a_wait() {
    let mut test = Test::plain(&["iad", "lhr", "nrt"]);
    for _ in 0..2 {
        let mut tried = [
            test.attempt_and_fail(FULL).unwrap(),
            test.attempt_and_fail(FULL).unwrap(),
            test.attempt_and_fail(FULL).unwrap(),
        ];
        tried.sort_unstable();
        assert_eq!(tried, [1, 2, 3]);
        assert!(matches!(test.next(), Step::Wait(Wait::Turn { or_cluster_view_change: false, .. })));
        test.wake(WaitEnd::Turn);
    }
    assert!(test.attempt_and_fail(FULL).is_ok());
}

#[test]
fn request_that_times_out_in_the_queue_gets_pr04() {
    let mut test = Test::plain(&["iad"]);
    test.attempt_and_fail(FULL).unwrap();
    let Step::Wait(Wait::Turn { until, .. }) = test.next() else { panic!("the request does not wait") };
    assert_eq!(until, test.now + TIMEOUTS.queue);
    test.now = until;
    test.wake(WaitEnd::TimedOut);
    let Step::Fail(error) = test.next() else { panic!("the request did not fail") };
    assert_eq!((error.cause, error.code), (Cause::QueueTimeout, ErrorCode::PR04));
    assert_eq!(test.routing.time_in_queues(), Some(TIMEOUTS.queue));
}

#[test]
fn failures_consume_the_retry_budget_and_refusals_do_not() {
    let mut test = Test::plain(&["iad", "iad", "iad"]);
    while test.edge.budget.try_retry(1) {}
    test.attempt_and_fail(Failure::Refused(RefuseReason::Stopped)).unwrap();
    assert!(test.attempt_and_fail(BROKEN).is_ok(), "a refusal does not use the retry budget");
    assert_eq!(test.next_machine(), Err(ErrorCode::PR03));
    assert!(test.edge.counted.borrow().contains(&Event::BudgetSpent));
    let mut charged = Test::plain(&["iad", "iad"]);
    while charged.edge.budget.try_retry(1) {}
    let target = charged.attempt().unwrap();
    charged.fail(&target, Failed { is_budget_charged: true, ..Failed::new(BROKEN) }, REPEATABLE);
    assert!(charged.next_machine().is_ok(), "the retry was taken out of the budget before");
}

#[test]
fn machine_is_tried_directly_after_failed_relays() {
    let mut test = Test::plain(&["iad", "lhr"]);
    let unreached = Failure::Refused(RefuseReason::Unreachable);
    let first = test.attempt_and_fail(unreached).unwrap();
    let second = test.attempt_and_fail(unreached).unwrap();
    assert_ne!(first, second, "another Machine comes first");
    assert!(
        test.attempt_and_fail(Failure::Unreachable).is_ok()
            && test.attempt_and_fail(Failure::Unreachable).is_ok()
    );
    assert_eq!(test.next_machine(), Err(ErrorCode::PU03), "each Machine is tried once more");
}

#[test]
fn too_many_stale_connections_count_as_a_failure() {
    let mut test = Test::plain(&["iad"]);
    for _ in 0..=MAX_STALE {
        let target = test.attempt().unwrap();
        test.fail(&target, Failed { is_stale: true, ..Failed::new(BROKEN) }, REPEATABLE);
    }
    assert_eq!(test.next_machine(), Err(ErrorCode::PU02));
}

#[test]
fn post_that_may_have_reached_the_app_is_not_retried() {
    let reached = Failure::Broken { code: ErrorCode::PU02, reached_app: true };
    let post = Repeatable { is_idempotent: false, ..REPEATABLE };
    for (failure, request, is_retried) in
        [(reached, post, false), (reached, REPEATABLE, true), (BROKEN, post, true)]
    {
        let mut test = Test::plain(&["iad", "lhr"]);
        let target = test.attempt().unwrap();
        test.fail(&target, Failed::new(failure), request);
        assert_eq!(test.next_machine().is_ok(), is_retried, "{failure:?} {request:?}");
    }
}

#[test]
fn eleventh_replay_is_refused() {
    let mut test = Test::plain(&["iad", "lhr"]);
    for number in 1..=crate::replay::MAX_REPLAYS {
        test.replay("region=lhr;state=s");
        assert_eq!(test.next_machine(), Ok(2));
        assert_eq!(test.routing.replays(), number);
        assert!(test.header("fly-replay-src").unwrap().ends_with("state=s"));
    }
    test.replay("region=lhr");
    assert_eq!(test.next_machine(), Err(ErrorCode::PA02));
}

#[test]
fn timeout_of_a_replay_does_not_apply_to_the_next_replay() {
    let mut test = Test::plain(&["iad", "lhr"]);
    test.replay("region=lhr;timeout=1s");
    test.replay("region=lhr");
    assert_eq!(test.next_machine(), Ok(2));
    assert_eq!(test.routing.replay_until(), None);
}

#[test]
fn invalid_replays_have_their_error_codes() {
    for (instruction, code) in [
        ("region=nowhere", ErrorCode::PA03),
        ("app=others", ErrorCode::PA04),
        ("instance=0000000000000f", ErrorCode::PR02),
        ("elsewhere=true", ErrorCode::PR01),
    ] {
        let mut test = Test::plain(&["iad"]);
        test.replay(instruction);
        assert_eq!(test.next_machine(), Err(code), "{instruction}");
    }
}

#[test]
fn replay_fails_if_the_body_is_too_long() {
    let mut test = Test::plain(&["iad", "lhr"]);
    test.replay("region=lhr;fallback=force_self");
    assert!(matches!(test.next(), Step::ReadBody));
    test.body(Err(BodyError::TooLong("the limit".into())));
    assert_eq!(test.next_machine(), Err(ErrorCode::PA01), "the body was not buffered completely");
}

#[test]
fn header_names_the_unavailable_preferred_machine() {
    let mut test = Test::plain(&["iad", "lhr", "lhr"]);
    test.replay("region=lhr;prefer_instance=00000000000003");
    assert_eq!(test.attempt_and_fail(FULL), Ok(3));
    assert_eq!(test.next_machine(), Ok(2));
    let name = "fly-preferred-instance-unavailable";
    assert_eq!(test.header(name).as_deref(), Some("00000000000003"));

    let mut outside = Test::plain(&["iad", "lhr"]);
    outside.replay("region=lhr;prefer_instance=00000000000001");
    assert_eq!(outside.next_machine(), Ok(2), "the preferred Machine is not in the region");
    let mut missing = Test::plain(&["iad"]);
    missing.replay("region=iad;prefer_instance=gone");
    assert_eq!((missing.next_machine(), missing.header(name).as_deref()), (Ok(1), Some("gone")));
    let mut both = Test::plain(&["iad", "lhr"]);
    both.replay("instance=00000000000002;prefer_instance=gone");
    assert_eq!(
        (both.next_machine(), both.header(name)),
        (Ok(2), None),
        "the required Machine takes precedence"
    );
}

#[test]
fn forced_machine_is_retried_and_no_other_is_tried() {
    let force = |machine: &str| ClientSelection {
        machine: Some(client_selection::SelectedMachine::Force(machine.into())),
        ..ClientSelection::default()
    };
    for missing in ["0000000000000f", "no id"] {
        let Step::Fail(error) = Test::new(&["iad"], force(missing)).next() else { panic!("{missing}") };
        assert_eq!(error.code, ErrorCode::PR02);
        assert!(error.why.unwrap().contains(missing));
    }
    let mut test = Test::new(&["iad", "lhr"], force("00000000000002"));
    for pause in FORCED_PAUSES {
        assert_eq!(test.attempt_and_fail(Failure::Unreachable), Ok(2));
        let Step::Wait(Wait::Pause(duration)) = test.next() else { panic!("the request does not wait") };
        assert_eq!(duration, pause);
    }
    assert_eq!(
        (test.attempt_and_fail(Failure::Unreachable), test.next_machine()),
        (Ok(2), Err(ErrorCode::PU03))
    );
    let mut late = Test::new(&["iad"], force("00000000000001"));
    late.attempt_and_fail(Failure::Unreachable).unwrap();
    late.now += TIMEOUTS.route;
    assert_eq!(late.next_machine(), Err(ErrorCode::PU03), "no time is left for a pause");
}

#[test]
fn forced_regions_apply_to_a_preferred_machine() {
    let prefer = |machine: &str| Some(client_selection::SelectedMachine::Prefer(machine.into()));
    let only = |region: &str| vec![region.to_owned()];
    let selection =
        ClientSelection { machine: prefer("00000000000001"), only: only("nrt"), prefer: Vec::new() };
    assert_eq!(Test::new(&["iad", "lhr", "nrt"], selection).next_machine(), Ok(3));
    let selection = ClientSelection { machine: prefer("gone"), only: Vec::new(), prefer: only("lhr") };
    assert_eq!(Test::new(&["iad"], selection).routing.constraint().prefer, ["lhr"]);
    let selection = ClientSelection { only: only("zzz"), ..ClientSelection::default() };
    assert_eq!(Test::new(&["iad"], selection).next_machine(), Err(ErrorCode::PR01));
}

#[test]
fn failed_replay_returns_to_its_source_and_cannot_be_replayed_again() {
    for (fallback, expected) in [("force_self", Err(ErrorCode::PU03)), ("prefer_self", Ok(2))] {
        let mut test = Test::plain(&["iad", "lhr"]);
        test.replay(&format!("region=lhr;fallback={fallback}"));
        let source = test.routing.target().unwrap().0;
        // The first Machine, which sends the instruction, is selected at random.
        let target = test.attempt_and_fail(Failure::Unreachable).unwrap();
        assert_eq!(target, 2);
        let returned = test.attempt().unwrap();
        assert_eq!(returned.machine.record.id, source);
        let failed = test.header("fly-replay-failed").unwrap();
        assert!(failed.contains("reason=retries_exhausted") && failed.contains("region=lhr"), "{failed}");
        if source.bits() == 1 {
            test.fail(&returned, Failed::new(Failure::Unreachable), REPEATABLE);
            assert_eq!(test.next_machine(), expected, "{fallback}");
        }
    }
    let mut again = Test::plain(&["iad"]);
    again.replay("region=lhr;fallback=force_self");
    again.replay("region=iad");
    assert_eq!(again.next_machine(), Err(ErrorCode::PA03));
}

proptest! {
    #[test]
    fn request_ends_for_any_sequence_of_failures(
        seed: u64,
        machines in 1usize..12,
        failures in proptest::collection::vec(0u8..3, 100),
    ) {
        let regions: Vec<_> = ["iad", "lhr", "nrt"].iter().cycle().take(machines).copied().collect();
        let mut test = Test::plain(&regions);
        test.rng = Seed::new(seed);
        let mut tried = Vec::new();
        for failure in failures {
            let failure = match failure {
                0 => Failure::Unreachable,
                1 => Failure::Refused(RefuseReason::Stopped),
                _ => Failure::Broken { code: ErrorCode::PU02, reached_app: true },
            };
            let Ok(id) = test.attempt_and_fail(failure) else { break };
            prop_assert!(!tried.contains(&id));
            tried.push(id);
        }
        prop_assert!(tried.len() <= machines);
        prop_assert!(test.next_machine().is_err());
    }
}

#[test]
fn edge_behind_a_slow_link_waits_a_few_round_trips_for_the_news_of_a_release() {
    struct Slow;
    impl Proximity for Slow {
        fn rtt(&self, _: NodeNumber) -> Duration {
            Duration::from_secs(1)
        }
        fn suspect(&self, _: NodeNumber) -> bool {
            false
        }
    }
    let release = Release {
        app: APP,
        number: 1,
        status: ReleaseStatus::Running,
        driver: NodeNumber(1),
        created_ms: 0,
        who: String::new(),
        by_operator: true,
        description: String::new(),
        target: Vec::new(),
        images: Vec::new(),
        machines: Default::default(),
        log: Vec::new(),
        error: None,
    };
    let waits = |proximity: &(dyn Proximity + Sync), seconds| {
        let Test { edge, mut cluster_view, regions, mut rng, now, mut routing } = Test::plain(&["iad"]);
        cluster_view.cluster_store = Arc::new(Facts::from_facts([Fact::Release(release.clone())]));
        let unconfigured = MachineView { config: None, ..MachineView::clone(&machine(1, "iad")) };
        let app = Arc::make_mut(cluster_view.apps.get_mut(&APP).unwrap());
        app.machines.insert((unconfigured.record.id, unconfigured.node), Arc::new(unconfigured));
        let inputs = RoutingInputs {
            proximity,
            ..inputs(&edge, &cluster_view, &regions, now + Duration::from_secs(seconds))
        };
        matches!(routing.next(&inputs, &mut rng), Step::Wait(_))
    };
    assert_eq!([waits(&Slow, 5), waits(&Slow, 7), waits(&AllNear, 0)], [true, false, false]);
}
