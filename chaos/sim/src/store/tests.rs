use skein_model::fault::LinkRule;
use skein_model::region::Regions;

use super::*;
use crate::facts;
use crate::gossip_cluster::region_of;
use crate::schedule::Schedule;

const NODES: u32 = 5;
/// Long enough for every write to end and for every connected node to catch up.
const SETTLE: Micros = 10 * SECOND;

/// Five running nodes in different regions. Nodes 1 to 3 are the voters.
struct Cluster {
    store: Store,
    network: Network,
    schedule: Schedule<Event>,
    answers: Vec<Answer>,
    last_app: u128,
}

impl Cluster {
    fn new() -> Self {
        let regions: Arc<Regions> = Arc::default();
        let numbers = (1..=NODES).map(NodeNumber);
        let nodes: Vec<_> = numbers.clone().map(|node| (node, region_of(&regions, node))).collect();
        let store = Store::new(numbers, facts::initial_commands(&nodes), Seed::new(1));
        let mut network = Network::new(regions, Seed::new(2));
        network.add(nodes);
        let mut cluster =
            Self { store, network, schedule: Schedule::default(), answers: Vec::new(), last_app: 1_000 };
        (1..=NODES).for_each(|node| cluster.start(node));
        cluster.run(SETTLE);
        cluster
    }

    fn start(&mut self, node: u32) {
        let mut later = Vec::new();
        self.store.start(self.schedule.now(), NodeNumber(node), &mut later).unwrap();
        self.put(later);
    }

    fn put(&mut self, later: FutureEvents) {
        later.into_iter().for_each(|(at, event)| self.schedule.at(at, event));
    }

    fn run(&mut self, time: Micros) {
        let end = self.schedule.now() + time;
        while let Some(event) = self.schedule.next(end) {
            let mut later = Vec::new();
            let ended = self.store.handle(self.schedule.now(), event, &mut self.network, &mut later);
            self.answers.extend(ended.map(|(_, answer)| answer));
            self.put(later);
        }
    }

    /// Submits a write that creates an app.
    fn submit(&mut self, through: u32, name: &str) {
        self.last_app += 1;
        let command = facts::create_app(self.last_app, name);
        let proposal = Proposal { request: Ulid(self.last_app), now_ms: 0, command };
        let mut later = Vec::new();
        self.store.submit(self.schedule.now(), NodeNumber(through), proposal, &mut later);
        self.put(later);
    }

    fn write(&mut self, through: u32, name: &str) -> Answer {
        self.submit(through, name);
        self.run(SETTLE);
        self.answers.pop().unwrap()
    }

    /// Cuts or repairs the links from `node` to all other nodes. The other direction keeps working.
    fn set_cut(&mut self, node: u32, cut: bool) {
        let others = (1..=NODES).filter(|other| *other != node);
        let faults = others.map(|other| (NodeNumber(other), LinkRule { cut, ..LinkRule::default() }));
        self.network.table(NodeNumber(node)).unwrap().set_faults(faults.collect());
    }

    fn state(&self, node: u32) -> Applied {
        self.store.state(NodeNumber(node)).unwrap()
    }

    fn nodes_with(&self, name: &str) -> Vec<u32> {
        (1..=NODES).filter(|node| self.state(*node).1.app_by_name(name).is_some()).collect()
    }
}

#[test]
fn write_is_applied_at_its_node_first_and_at_the_others_after_a_delay() {
    let mut cluster = Cluster::new();
    cluster.submit(4, "web");
    cluster.run(DISK_DELAY);
    assert!(cluster.nodes_with("web").is_empty());

    while cluster.answers.is_empty() {
        let due = cluster.schedule.due().unwrap();
        cluster.run(due - cluster.schedule.now());
    }
    assert!(matches!(cluster.answers[..], [Answer::Accepted(Outcome::App(_))]), "{:?}", cluster.answers);
    assert_eq!(cluster.nodes_with("web"), [4]);

    cluster.run(crate::reference::LAG);
    assert_eq!(cluster.nodes_with("web"), [1, 2, 3, 4, 5]);
}

#[test]
fn write_commits_only_with_a_quorum_of_running_voters() {
    let mut cluster = Cluster::new();
    cluster.store.kill(NodeNumber(2));
    assert!(matches!(cluster.write(1, "two-voters"), Answer::Accepted(_)));

    cluster.store.set_paused(NodeNumber(3), true);
    assert_eq!(cluster.write(1, "one-voter"), Answer::NoQuorum);

    cluster.store.set_paused(NodeNumber(3), false);
    cluster.run(SETTLE);
    assert!(cluster.nodes_with("one-voter").is_empty());
}

#[test]
fn write_fails_if_its_node_is_cut_off_during_the_round_trip() {
    let mut cluster = Cluster::new();
    cluster.submit(1, "web");
    cluster.run(DISK_DELAY);
    cluster.set_cut(1, true);
    cluster.run(SETTLE);
    assert_eq!(cluster.answers, [Answer::NoQuorum]);
    assert!(cluster.nodes_with("web").is_empty());
}

#[test]
fn write_commits_if_the_quorum_returns_before_the_deadline() {
    let mut cluster = Cluster::new();
    cluster.set_cut(2, true);
    cluster.set_cut(3, true);
    cluster.submit(4, "web");
    cluster.run(2 * SECOND);
    assert!(cluster.nodes_with("web").is_empty());

    cluster.set_cut(2, false);
    cluster.run(SETTLE);
    assert_eq!(cluster.nodes_with("web"), [1, 2, 4, 5]);
}

#[test]
fn cut_off_node_keeps_a_stale_copy_and_catches_up_in_order() {
    let mut cluster = Cluster::new();
    let stale = cluster.state(5);
    cluster.set_cut(5, true);
    // The order of these writes decides which app gets the name.
    assert!(matches!(cluster.write(1, "web"), Answer::Accepted(_)));
    assert_eq!(cluster.write(2, "web"), Answer::Refused(Refusal::NameTaken("web".into())));
    assert_eq!(cluster.state(5), stale);

    cluster.set_cut(5, false);
    cluster.run(MAX_RETRY_DELAY + ROUND_TRIP_TIMEOUT);
    assert_eq!(cluster.state(5).0, stale.0 + 2);
    assert_eq!(cluster.state(5), cluster.state(1));
}

#[test]
fn restarted_node_starts_with_its_old_copy_and_catches_up() {
    let mut cluster = Cluster::new();
    cluster.write(1, "before");
    cluster.store.kill(NodeNumber(3));
    cluster.write(1, "during");

    cluster.start(3);
    assert_eq!(cluster.nodes_with("before"), [1, 2, 3, 4, 5]);
    assert_eq!(cluster.nodes_with("during"), [1, 2, 4, 5]);

    cluster.run(MAX_RETRY_DELAY + ROUND_TRIP_TIMEOUT);
    assert_eq!(cluster.state(3), cluster.state(1));
}

#[test]
fn restart_loses_the_uncommitted_writes_of_the_node() {
    let mut cluster = Cluster::new();
    cluster.submit(4, "web");
    cluster.run(DISK_DELAY);
    cluster.store.kill(NodeNumber(4));
    cluster.start(4);
    cluster.run(SETTLE);
    assert!(cluster.answers.is_empty());
    assert!(cluster.nodes_with("web").is_empty());
}
