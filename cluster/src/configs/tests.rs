use std::collections::VecDeque;
use std::sync::Mutex;

use proptest::prelude::*;
use skein_model::cluster_view::{Changes, NodeFacts, fold};
use skein_model::facts::{Command, NEWEST_LEVEL};
use skein_model::record::MachineRecord;
use skein_testing as testing;

use super::*;
use crate::gossip::net::{node, record};
use crate::published_view::{self, ClusterViewPublisher};

/// The node that fetches. It is in the region of the nodes 5, 10, 15 and so on.
const OWN: NodeNumber = NodeNumber(30);

/// Returns the prepared answers of each node in order, then no answers.
#[derive(Default)]
struct Script {
    answers: Mutex<BTreeMap<NodeNumber, VecDeque<Option<Bytes>>>>,
    requests: Mutex<Vec<(NodeNumber, ConfigHash)>>,
    connected: Mutex<Vec<u32>>,
}

impl ConfigSource for Script {
    fn fetch(&self, node: NodeNumber, hash: ConfigHash, _: Duration) -> BoxFuture<'static, Option<Bytes>> {
        self.requests.lock().unwrap().push((node, hash));
        assert_ne!(node, NodeNumber(13), "node 13 panics");
        let answer = self.answers.lock().unwrap().entry(node).or_default().pop_front().flatten();
        Box::pin(async move { answer })
    }

    fn is_connected(&self, node: NodeNumber) -> bool {
        self.connected.lock().unwrap().contains(&node.0)
    }
}

fn json(image: &str) -> Bytes {
    serde_json::to_vec(&MachineConfig { image: image.to_owned(), ..MachineConfig::default() }).unwrap().into()
}

/// A cluster view in which each node has one Machine with this configuration.
fn cluster_view_using(nodes: &[(u32, bool)], hash: ConfigHash) -> ClusterView {
    let facts = |(number, alive): &(u32, bool)| {
        let record = MachineRecord { config: hash, ..record(u64::from(*number)) };
        NodeFacts { alive: *alive, ..testing::facts(node(*number), 1, [record]) }
    };
    fold(&ClusterView::default(), Changes { nodes: nodes.iter().map(facts).collect(), ..Changes::default() })
}

type FetchedConfigs = mpsc::Receiver<(ConfigHash, Arc<MachineConfig>)>;

fn start(
    cluster_view: ClusterView,
    source: &Arc<impl ConfigSource>,
) -> (JoinSet<()>, ClusterViewPublisher, FetchedConfigs, Arc<ConfigCounters>) {
    let (publisher, reader) = published_view::channel(cluster_view);
    let (cluster_view_configs, fetched) = mpsc::channel(4);
    let outputs = Outputs { cluster_view: cluster_view_configs, cache: mpsc::channel(1).0 };
    let counters = Arc::new(ConfigCounters::default());
    let mut tasks = JoinSet::new();
    let source: Arc<dyn ConfigSource> = Arc::clone(source) as Arc<_>;
    tasks.spawn(run(OWN, reader, source, outputs, Arc::clone(&counters), CancellationToken::new()));
    (tasks, publisher, fetched, counters)
}

fn script(answers: &[(u32, &[Option<Bytes>])]) -> Arc<Script> {
    let answers =
        answers.iter().map(|(node, answers)| (NodeNumber(*node), answers.iter().cloned().collect()));
    Arc::new(Script { answers: Mutex::new(answers.collect()), ..Script::default() })
}

#[tokio::test(start_paused = true)]
async fn request_is_repeated_until_the_right_configuration_arrives() {
    let good = json("skein/hello");
    let other = json("skein/other");
    let hash = hash_of(&good);
    let script = script(&[(1, &[None, Some(other), Some(Bytes::new()), Some(good)])]);
    let (_tasks, publisher, mut fetched, counters) = start(cluster_view_using(&[(1, true)], hash), &script);
    let (fetched_hash, config) = fetched.recv().await.unwrap();
    assert_eq!((fetched_hash, config.image.as_str()), (hash, "skein/hello"));
    assert_eq!((counters.unanswered(), counters.refused(), counters.arrived()), (2, 1, 1));

    // There are no more requests once the cluster view has the configuration.
    let mut cluster_view = cluster_view_using(&[(1, true)], hash);
    cluster_view = fold(&cluster_view, Changes { configs: vec![(hash, config)], ..Changes::default() });
    publisher.publish(cluster_view);
    assert!(time::timeout(MAX_PAUSE * 10, fetched.recv()).await.is_err());
    assert_eq!(script.requests.lock().unwrap().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn live_owners_are_asked_before_dead_ones() {
    let good = json("skein/hello");
    let hash = hash_of(&good);
    let script = script(&[(1, &[Some(good)]), (2, &[None])]);
    let (_tasks, _publisher, mut fetched, _) =
        start(cluster_view_using(&[(1, false), (2, true)], hash), &script);
    fetched.recv().await.unwrap();
    assert_eq!(*script.requests.lock().unwrap(), [(NodeNumber(2), hash), (NodeNumber(1), hash)]);
}

#[tokio::test(start_paused = true)]
async fn requests_to_a_silent_node_back_off() {
    let script = script(&[]);
    let (_tasks, _publisher, mut fetched, counters) =
        start(cluster_view_using(&[(1, true)], ConfigHash([9; 16])), &script);
    assert!(time::timeout(Duration::from_secs(60), fetched.recv()).await.is_err());
    let requests = script.requests.lock().unwrap().len();
    assert!((12..=22).contains(&requests), "{requests}");
    assert!(counters.unanswered() >= 12);
}

#[tokio::test(start_paused = true)]
async fn panic_in_the_source_counts_as_no_answer() {
    let good = json("skein/hello");
    let hash = hash_of(&good);
    let script = script(&[(14, &[Some(good)])]);
    let (_tasks, _publisher, mut fetched, counters) =
        start(cluster_view_using(&[(13, true), (14, true)], hash), &script);
    assert_eq!(fetched.recv().await.unwrap().0, hash);
    assert_eq!((counters.unanswered(), counters.arrived()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn newly_missing_configuration_is_requested_at_once() {
    let good = json("skein/hello");
    let hash = hash_of(&good);
    let script = script(&[(1, &[Some(good)])]);
    let (_tasks, publisher, mut fetched, _) = start(ClusterView::default(), &script);
    tokio::task::yield_now().await;
    let before = Instant::now();
    publisher.publish(cluster_view_using(&[(1, true)], hash));
    assert_eq!(fetched.recv().await.unwrap().0, hash);
    assert_eq!(before.elapsed(), Duration::ZERO);
}

/// Long backoff for dead or silent owners must not delay a request to a new owner.
#[tokio::test(start_paused = true)]
async fn new_or_returning_owner_is_asked_without_a_pause() {
    let good = json("skein/hello");
    let hash = hash_of(&good);
    let script = script(&[(2, &[Some(good.clone())])]);
    let (_tasks, publisher, mut fetched, counters) = start(cluster_view_using(&[(1, true)], hash), &script);
    assert!(time::timeout(MAX_PAUSE * 5, fetched.recv()).await.is_err());
    assert!(counters.unanswered() > 5);
    let before = Instant::now();
    publisher.publish(cluster_view_using(&[(1, true), (2, true)], hash));
    assert_eq!(fetched.recv().await.unwrap().0, hash);
    assert_eq!(before.elapsed(), Duration::ZERO);

    let mut retry = ConfigRetry::default();
    let first = NodeNumber(1);
    let second = NodeNumber(2);
    let owners = [(first, false), (second, true)];
    assert_eq!(retry.next(&owners, false), Some(second));
    retry.record_failure(second);
    assert_eq!((retry.next(&owners, true), retry.next(&owners, false)), (None, Some(first)));
    retry.record_failure(first);
    assert_eq!(retry.next(&owners, true), None);
    assert_eq!(
        retry.next(&[(first, true), (second, true)], true),
        Some(first),
        "an owner that has come back is asked without a pause"
    );
    retry.record_arrival();
    assert_eq!(
        retry.next(&[(first, true), (second, true)], true),
        None,
        "the cluster view includes the configuration soon"
    );
}

#[tokio::test(start_paused = true)]
async fn request_to_an_owner_that_has_died_does_not_delay_a_live_one() {
    struct OnlySecondAnswers;
    impl ConfigSource for OnlySecondAnswers {
        fn fetch(&self, node: NodeNumber, _: ConfigHash, _: Duration) -> BoxFuture<'static, Option<Bytes>> {
            Box::pin(async move {
                if node.0 == 2 { Some(json("skein/hello")) } else { std::future::pending().await }
            })
        }

        fn is_connected(&self, _: NodeNumber) -> bool {
            true
        }
    }
    let hash = hash_of(&json("skein/hello"));
    let (_tasks, publisher, mut fetched, _) =
        start(cluster_view_using(&[(1, true)], hash), &Arc::new(OnlySecondAnswers));
    time::sleep(FIRST_TIMEOUT / 2).await;
    let before = Instant::now();
    publisher.publish(cluster_view_using(&[(1, false), (2, true)], hash));
    assert_eq!(fetched.recv().await.unwrap().0, hash);
    assert_eq!(before.elapsed(), Duration::ZERO);
}

#[test]
fn hash_is_the_first_half_of_sha_256() {
    assert_eq!(hash_of(b"abc").to_string(), "ba7816bf8f01cfea414140de5dae2223");
}

#[test]
fn error_for_an_unreadable_configuration_has_its_position_and_no_values() {
    let json = b"{\"image\": \"a\",\n \"services\": \"hunter2\"}";
    let error = verify(hash_of(json), json).unwrap_err().to_string();
    assert!(error.starts_with("it is not a Machine's configuration: line 2, column "), "{error}");
    assert!(!error.contains("hunter2"), "{error}");
}

proptest! {
    #[test]
    fn verifying_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let hash = hash_of(&bytes);
        let _ = verify(hash, &bytes);
        prop_assert!(matches!(verify(ConfigHash([0; 16]), &bytes), Err(BadConfig::Hash(found)) if found == hash));
    }

    #[test]
    fn pauses_stay_within_their_bounds(failures in 1u32..1_000_000, seed: u64) {
        let mut rng = skein_model::random::Seed::new(seed);
        let pause = pause(failures, &mut rng);
        prop_assert!(pause <= MAX_PAUSE && pause >= MIN_PAUSE.mul_f64(0.9));
    }
}

/// Answers after ten seconds, as a node does whose large configuration crosses a slow link.
struct SlowLink(Bytes);

impl ConfigSource for SlowLink {
    fn fetch(&self, _: NodeNumber, _: ConfigHash, _: Duration) -> BoxFuture<'static, Option<Bytes>> {
        let json = self.0.clone();
        Box::pin(async move {
            time::sleep(Duration::from_secs(10)).await;
            Some(json)
        })
    }

    fn is_connected(&self, _: NodeNumber) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn configuration_arrives_although_it_takes_longer_than_the_first_timeout() {
    let good = json("skein/hello");
    let hash = hash_of(&good);
    let (_tasks, _publisher, mut fetched, _) =
        start(cluster_view_using(&[(1, true)], hash), &Arc::new(SlowLink(good)));
    assert_eq!(time::timeout(Duration::from_secs(600), fetched.recv()).await.unwrap().unwrap().0, hash);
}

/// The nodes of [`large_cluster_using`].
const NODES: u32 = 40;

/// A large cluster of live nodes, in which `owners` have a Machine with this configuration. Two nodes are in the same
/// region if their numbers differ by a multiple of five.
fn large_cluster_using(owners: &[u32], hash: ConfigHash) -> ClusterView {
    let setup = [
        Command::CreateJoinToken { token: testing::join_token([9; 32]) },
        Command::RaiseLevel { level: NEWEST_LEVEL },
    ];
    let joins = (1..=NODES).map(|number| testing::add_node([9; 32], "iad", [number as u8; 32]));
    let cluster_store = Arc::new(testing::state(setup.into_iter().chain(joins)));
    assert!(cluster_store.is_large_cluster());

    let facts = |number| {
        let record = MachineRecord { config: hash, ..record(u64::from(number)) };
        testing::facts(node(number), 1, owners.contains(&number).then_some(record))
    };
    let nodes = (1..=NODES).map(facts).collect();
    fold(
        &ClusterView::default(),
        Changes { cluster_store: Some((1, cluster_store)), nodes, ..Changes::default() },
    )
}

/// The first requests of [`OWN`] when no node answers.
async fn asked(cluster_view: ClusterView, connected: &[u32]) -> Vec<u32> {
    let script = Arc::new(Script { connected: Mutex::new(connected.to_vec()), ..Script::default() });
    let _running = start(cluster_view, &script);
    time::sleep(MIN_PAUSE / 2).await;
    script.requests.lock().unwrap().iter().map(|(node, _)| node.0).collect()
}

#[tokio::test(start_paused = true)]
async fn owner_asks_itself_first() {
    let hash = ConfigHash([9; 16]);
    assert_eq!(asked(cluster_view_using(&[(1, true), (2, true), (30, true)], hash), &[]).await, [30, 1, 2]);
    assert_eq!(asked(large_cluster_using(&[1, 30], hash), &[1]).await, [30, 1]);
}

#[tokio::test(start_paused = true)]
async fn node_of_a_large_cluster_uses_its_connections_before_it_dials_an_owner() {
    let using = |owners| large_cluster_using(owners, ConfigHash([9; 16]));
    let neighbours = [25, 26, 27, 28, 29];

    assert_eq!(asked(using(&[1]), &neighbours).await, [26, 25, 1], "its neighbour in the owner's region");
    assert_eq!(asked(using(&[1, 26]), &neighbours).await, [26, 25, 1], "a neighbour that is an owner");
    assert_eq!(asked(using(&[1, 29]), &neighbours).await, [29, 26, 25, 1], "an owner before an intermediary");
    assert_eq!(asked(using(&[1, 5]), &neighbours).await, [5, 1], "an owner in its own region");
    assert_eq!(asked(using(&[1]), &[25, 27]).await, [1], "no connection into the owner's region");
}

#[test]
fn nodes_of_a_large_cluster_spread_over_the_owners() {
    let hash = ConfigHash([9; 16]);
    let cluster_view = large_cluster_using(&[1, 6, 11, 16], hash);
    let mut requests: BTreeMap<NodeNumber, u32> = BTreeMap::new();
    for own in 17..=NODES {
        let missing = missing_with_sources(&cluster_view, NodeNumber(own), &Script::default());
        *requests.entry(missing[&hash][0].0).or_default() += 1;
    }
    assert_eq!(Vec::from_iter(requests.into_values()), [6; 4]);
}

#[tokio::test(start_paused = true)]
async fn node_of_a_large_cluster_passes_a_configuration_on_once_it_has_it() {
    let good = json("skein/hello");
    let hash = hash_of(&good);
    let before = large_cluster_using(&[1], hash);
    let configs = vec![(hash, Arc::new(verify(hash, &good).unwrap()))];
    let after = fold(&before, Changes { configs, ..Changes::default() });
    let (publisher, reader) = published_view::channel(before);
    assert_eq!(pass_on(&reader, hash).await, None, "it does not arrive");

    let arrival = async {
        time::sleep(FIRST_TIMEOUT / 2).await;
        publisher.publish(after);
    };
    let (answer, ()) = tokio::join!(pass_on(&reader, hash), arrival);
    assert_eq!(answer, Some(good));
}

#[tokio::test(start_paused = true)]
async fn configuration_that_this_version_writes_differently_is_not_passed_on() {
    let foreign = b"{ \"image\": \"skein/hello\" }";
    let hash = hash_of(foreign);
    let configs = vec![(hash, Arc::new(verify(hash, foreign).unwrap()))];
    let cluster_view = fold(&large_cluster_using(&[1], hash), Changes { configs, ..Changes::default() });
    assert_eq!(pass_on(&published_view::channel(cluster_view).1, hash).await, None);
}

#[tokio::test(start_paused = true)]
async fn node_of_a_small_cluster_says_at_once_that_it_is_no_owner() {
    let hash = ConfigHash([9; 16]);
    let (_publisher, reader) = published_view::channel(cluster_view_using(&[(1, true)], hash));
    let before = Instant::now();
    assert_eq!(pass_on(&reader, hash).await, None);
    assert_eq!(before.elapsed(), Duration::ZERO);
}
