use proptest::prelude::*;
use skein_model::cluster_view::{MachineView, NodeFacts};
use skein_model::record::MachineRecord;
use skein_model::{AppId, MachineId, NodeNumber};
use skein_testing as testing;
use ulid::Ulid;

use super::*;
use crate::gossip::net::{node, record};
use crate::published_view::{self, ClusterViewReader};

struct Fixture {
    members: watch::Sender<Members>,
    cluster_store: watch::Sender<(u64, Arc<Facts>)>,
    configs: mpsc::Sender<(ConfigHash, Arc<MachineConfig>)>,
    status: Arc<PublishStatus>,
    reader: ClusterViewReader,
}

/// Runs the publisher with the given fold function.
fn fixture(fold: Fold) -> (Fixture, impl Future<Output = ()> + Send) {
    let members = watch::Sender::new(Members::new());
    let cluster_store = watch::Sender::new((0, Arc::new(Facts::default())));
    let (configs, fetched_configs) = mpsc::channel(16);
    let inputs = inputs(&members, &cluster_store, fetched_configs);
    let (publisher, reader) = published_view::channel(ClusterView::default());
    let status = Arc::new(PublishStatus::default());
    let builder = ClusterViewBuilder { fold, ..ClusterViewBuilder::new(Arc::clone(&status)) };
    let run = builder.run(inputs, publisher, CancellationToken::new());
    (Fixture { members, cluster_store, configs, status, reader }, run)
}

fn inputs(
    members: &watch::Sender<Members>,
    cluster_store: &watch::Sender<(u64, Arc<Facts>)>,
    configs: mpsc::Receiver<(ConfigHash, Arc<MachineConfig>)>,
) -> Inputs {
    Inputs {
        members: members.subscribe(),
        cluster_store: cluster_store.subscribe(),
        cached_configs: Vec::new(),
        configs,
    }
}

fn facts(number: u32, version: u64, alive: bool, machines: Vec<MachineRecord>) -> Arc<NodeFacts> {
    Arc::new(NodeFacts { alive, ..testing::facts(node(number), version, machines) })
}

fn cluster_store(apps: &[u128]) -> Arc<Facts> {
    Arc::new(testing::apps(apps))
}

fn config() -> Arc<MachineConfig> {
    Arc::new(MachineConfig { image: "skein/hello".into(), ..MachineConfig::default() })
}

async fn until(reader: &ClusterViewReader, condition: impl Fn(&ClusterView) -> bool) -> Arc<ClusterView> {
    let mut versions = reader.watch();
    loop {
        let cluster_view = reader.load();
        if condition(&cluster_view) {
            return cluster_view;
        }
        let changed = time::timeout(Duration::from_secs(60), versions.changed()).await;
        changed.expect("the cluster view fulfils the condition").expect("the publisher runs");
    }
}

#[test]
fn initial_state_is_published_before_the_task_runs() {
    let members = watch::Sender::new(Members::unit(NodeNumber(1), facts(1, 1, true, vec![record(5)])));
    let cluster_store = watch::Sender::new((7, cluster_store(&[1])));
    let inputs = inputs(&members, &cluster_store, mpsc::channel(1).1);
    let (publisher, reader) = published_view::channel(ClusterView::default());
    let task = super::run(inputs, publisher, Arc::default(), CancellationToken::new());
    let first = reader.load();
    assert_eq!((first.applied, first.nodes.len()), (7, 1));
    drop(task);
}

#[tokio::test(start_paused = true)]
async fn configurations_of_the_last_run_are_kept_for_their_machines() {
    let members = watch::Sender::new(Members::new());
    let cluster_store = watch::Sender::new((7, cluster_store(&[1])));
    let mut cached_configs: Vec<_> = (0..=SPARE_CONFIGS as u64 * 2)
        .map(|number| {
            let hash = ConfigHash((u128::from(number) << 64).to_be_bytes());
            (hash, config())
        })
        .collect();
    cached_configs.push((record(5).config, config()));
    let inputs = Inputs { cached_configs, ..inputs(&members, &cluster_store, mpsc::channel(1).1) };
    let (publisher, reader) = published_view::channel(ClusterView::default());
    let task = super::run(inputs, publisher, Arc::default(), CancellationToken::new());
    let test = async {
        members.send_replace(Members::unit(NodeNumber(1), facts(1, 1, true, vec![record(5)])));
        let cluster_view = until(&reader, |cluster_view| cluster_view.nodes.len() == 1).await;
        assert_eq!(cluster_view.missing_configs(), []);
    };
    tokio::select! { () = test => {}, () = task => panic!("the publisher ended") }
}

#[tokio::test]
async fn cluster_view_is_stale_while_a_fold_does_not_end() {
    let (fixture, run) = fixture(fold);
    let is_stale_later = || fixture.status.is_stale(clock::monotonic_ms() + STALE_AFTER.as_millis() as u64);
    assert!(!is_stale_later(), "no fold is running");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let end = CancellationToken::new();
    let _ends_on_drop = end.clone().drop_guard();
    std::thread::spawn(move || runtime.block_on(end.run_until_cancelled(run)));

    fixture.status.set_frozen(true);
    fixture.cluster_store.send_replace((7, cluster_store(&[1])));
    while !is_stale_later() {
        tokio::task::yield_now().await;
    }
    assert_eq!(fixture.reader.load().applied, 0, "the last cluster view stays available");

    fixture.status.set_frozen(false);
    until(&fixture.reader, |cluster_view| cluster_view.applied == 7).await;
    while is_stale_later() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn changes_from_all_sources_are_published() {
    let (fixture, run) = fixture(fold);
    let test = async {
        fixture.cluster_store.send_replace((7, cluster_store(&[1])));
        fixture.members.send_replace(Members::unit(NodeNumber(1), facts(1, 1, true, vec![record(5)])));
        let cluster_view =
            until(&fixture.reader, |cluster_view| cluster_view.applied == 7 && cluster_view.nodes.len() == 1)
                .await;
        assert_eq!(cluster_view.apps[&AppId(Ulid(1))].machines.len(), 1);
        assert_eq!(cluster_view.missing_configs(), [(record(5).config, NodeNumber(1))]);
        fixture.configs.send((record(5).config, config())).await.unwrap();
        let cluster_view =
            until(&fixture.reader, |cluster_view| cluster_view.missing_configs().is_empty()).await;
        let seen_ms = cluster_view.machine(MachineId::from_bits(5)).unwrap().seen_ms;
        assert!((1..=clock::monotonic_ms()).contains(&seen_ms), "{seen_ms} is not a monotonic time");
    };
    tokio::select! { () = test => {}, () = run => panic!("the publisher ended") }
}

#[tokio::test(start_paused = true)]
async fn changes_are_batched_and_the_first_is_published_at_once() {
    let (fixture, run) = fixture(fold);
    let test = async {
        until(&fixture.reader, |cluster_view| cluster_view.version == 1).await;
        time::advance(FOLD_INTERVAL).await;
        let start = Instant::now();
        fixture.cluster_store.send_replace((1, cluster_store(&[1])));
        until(&fixture.reader, |cluster_view| cluster_view.applied == 1).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        for version in 1..=50u64 {
            fixture.members.send_replace(Members::unit(NodeNumber(1), facts(1, version, true, vec![])));
            tokio::task::yield_now().await;
        }
        until(&fixture.reader, |cluster_view| cluster_view.nodes.values().any(|node| node.version == 50))
            .await;
        assert!(start.elapsed() <= FOLD_INTERVAL * 2, "{:?}", start.elapsed());
        assert_eq!(fixture.status.folds(), 3);
    };
    tokio::select! { () = test => {}, () = run => panic!("the publisher ended") }
}

/// The last good cluster view stays available, and the other changes are published.
#[tokio::test(start_paused = true)]
async fn change_that_panics_is_left_out_and_the_others_are_published() {
    fn fragile(prev: &ClusterView, changes: Changes) -> ClusterView {
        assert!(changes.nodes.iter().all(|facts| facts.version != 13), "version 13");
        fold(prev, changes)
    }
    let (fixture, run) = fixture(fragile);
    let test = async {
        let members_with = |version| {
            Members::from_iter([1, 2, 3].map(|number| {
                let version = if number == 2 { version } else { 1 };
                (NodeNumber(number), facts(number, version, true, vec![record(number.into())]))
            }))
        };
        fixture.cluster_store.send_replace((1, cluster_store(&[1])));
        fixture.members.send_replace(members_with(13));
        let cluster_view = until(&fixture.reader, |cluster_view| cluster_view.nodes.len() == 2).await;
        assert_eq!((cluster_view.applied, fixture.status.left_out()), (1, 1));
        assert!(!cluster_view.nodes.contains_key(&NodeNumber(2)));
        fixture.members.send_replace(members_with(14));
        let cluster_view = until(&fixture.reader, |cluster_view| cluster_view.nodes.len() == 3).await;
        assert_eq!(cluster_view.apps[&AppId(Ulid(1))].machines.len(), 3);
        fixture.members.send_replace(members_with(13));
        fixture.cluster_store.send_replace((2, cluster_store(&[1, 2])));
        let cluster_view = until(&fixture.reader, |cluster_view| cluster_view.applied == 2).await;
        assert_eq!((cluster_view.nodes[&NodeNumber(2)].version, fixture.status.left_out()), (14, 2));
    };
    tokio::select! { () = test => {}, () = run => panic!("the publisher ended") }
}

#[tokio::test(start_paused = true)]
async fn publisher_survives_the_end_of_a_source_and_stops_when_cancelled() {
    let (mut fixture, run) = fixture(fold);
    let test = async {
        let (configs, _) = mpsc::channel(1);
        fixture.configs = configs;
        fixture.members.send_replace(Members::unit(NodeNumber(1), facts(1, 1, true, vec![])));
        until(&fixture.reader, |cluster_view| cluster_view.nodes.len() == 1).await;
        fixture.members = watch::Sender::new(Members::new());
        fixture.cluster_store.send_replace((1, cluster_store(&[1])));
        until(&fixture.reader, |cluster_view| cluster_view.applied == 1).await;
    };
    tokio::select! { () = test => {}, () = run => panic!("the publisher ended") }

    let members = watch::Sender::new(Members::new());
    let cluster_store = watch::Sender::new((0, Arc::new(Facts::default())));
    let inputs = inputs(&members, &cluster_store, mpsc::channel(1).1);
    let cancel = CancellationToken::new();
    cancel.cancel();
    super::run(inputs, published_view::channel(ClusterView::default()).0, Arc::default(), cancel).await;
}

#[test]
fn unused_configurations_above_the_limit_are_dropped() {
    let hash = |byte: u8| ConfigHash([byte; 16]);
    let changes = Changes {
        nodes: vec![facts(1, 1, true, vec![record(5)]).as_ref().clone()],
        configs: (0..10).map(|byte| (hash(byte), config())).collect(),
        ..Changes::default()
    };
    let mut cluster_view = fold(&ClusterView::default(), changes);
    forget_configs(&mut cluster_view, 9);
    assert_eq!(cluster_view.configs.len(), 10);
    forget_configs(&mut cluster_view, 8);
    assert_eq!(cluster_view.configs.keys().copied().collect::<Vec<_>>(), [record(5).config]);
    assert!(cluster_view.missing_configs().is_empty());
}

#[derive(Debug, Clone)]
enum Step {
    Node(u32, bool, Vec<(u64, u128, u8)>),
    ClusterStore(Vec<u128>),
    Config(u8),
    Pause,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let machines = proptest::collection::vec((0u64..6, 0u128..4, 0u8..3), 0..6);
    let step = prop_oneof![
        4 => (1u32..4, any::<bool>(), machines).prop_map(|(n, alive, m)| Step::Node(n, alive, m)),
        1 => proptest::sample::subsequence(vec![0u128, 1, 2, 3], 0..4).prop_map(Step::ClusterStore),
        1 => (0u8..3).prop_map(Step::Config),
        3 => Just(Step::Pause),
    ];
    proptest::collection::vec(step, 1..20)
}

type ClusterViewContent =
    (Vec<(NodeNumber, u64, bool, Vec<MachineContent>)>, Vec<(AppId, Vec<MachineContent>)>, u64);
type MachineContent = (MachineId, NodeNumber, Arc<MachineRecord>, bool);

/// The content of a cluster view that decisions may depend on, without versions, times and estimates.
fn content(cluster_view: &ClusterView) -> ClusterViewContent {
    let machine = |view: &Arc<MachineView>| {
        (view.record.id, view.node, Arc::clone(&view.record), view.config.is_some())
    };
    let nodes = cluster_view.nodes.iter().map(|(number, node)| {
        (*number, node.version, node.alive, node.machines.values().map(machine).collect())
    });
    let apps = cluster_view.apps.iter().map(|(id, app)| (*id, app.machines.values().map(machine).collect()));
    (nodes.collect(), apps.collect(), cluster_view.applied)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn incremental_cluster_views_equal_a_complete_fold(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async move {
            let (fixture, run) = fixture(fold);
            let test = async {
                let mut all = Changes::default();
                for (version, step) in (1u64..).zip(steps) {
                    match step {
                        Step::Node(number, alive, machines) => {
                            let to_record = |(id, app, config): (u64, u128, u8)| MachineRecord {
                                app: AppId(Ulid(app)),
                                config: ConfigHash([config; 16]),
                                ..record(id)
                            };
                            let facts = facts(number, version, alive, machines.into_iter().map(to_record).collect());
                            fixture.members.send_modify(|members| drop(members.insert(NodeNumber(number), facts)));
                        }
                        Step::ClusterStore(apps) => {
                            let state = (version, cluster_store(&apps));
                            all.cluster_store = Some(state.clone());
                            fixture.cluster_store.send_replace(state);
                        }
                        Step::Config(hash) => {
                            all.configs.push((ConfigHash([hash; 16]), config()));
                            fixture.configs.send((ConfigHash([hash; 16]), config())).await.unwrap();
                        }
                        Step::Pause => tokio::task::yield_now().await,
                    }
                }
                all.nodes = fixture.members.borrow().values().map(|facts| facts.as_ref().clone()).collect();
                let expected = content(&fold(&ClusterView::default(), all));
                until(&fixture.reader, |cluster_view| content(cluster_view) == expected).await;
            };
            tokio::select! { () = test => {}, () = run => panic!("the publisher ended") }
        });
    }
}
