//! How long a node trusts its facts without the others.

use skein_model::facts::NEWEST_LEVEL;

use super::*;

const BOUND: Duration = Duration::from_secs(2);
const BEHIND: Option<Outdated> = Some(Outdated::Behind(BOUND));

async fn start(nodes: u32, level: u32) -> (Cluster, Vec<u32>) {
    let (cluster, cluster_stores) = Cluster::start_tuned(nodes, |config| config.trust_for = BOUND).await;
    cluster_stores[0].propose(Command::RaiseLevel { level }).await.unwrap();
    for cluster_store in &cluster_stores {
        until_facts(cluster_store, |state| state.level() == level).await;
        until_outdated(cluster_store, Option::is_none).await;
    }
    let numbers = leader_first(&cluster_stores).await;
    (cluster, numbers)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_cut_off_is_outdated_until_it_has_caught_up() {
    let check = async |level, position: usize| {
        let (cluster, nodes) = start(3, level).await;
        let cut_off = cluster.node(nodes[position]);
        let other = cluster.node(nodes[2]);
        cluster.isolate(nodes[position]);
        other.propose(app(10, "missed")).await.unwrap();
        until_outdated(&cut_off, |outdated| *outdated == BEHIND).await;
        until_outdated(&other, Option::is_none).await;

        cluster.heal();
        until_outdated(&cut_off, Option::is_none).await;
        assert!(cut_off.state().app_by_name("missed").is_some());
    };
    tokio::join!(check(NEWEST_LEVEL, 0), check(NEWEST_LEVEL, 1), check(2, 1));
}

/// The former leader keeps sending heartbeats, but the quorum may have elected another one.
#[tokio::test(flavor = "multi_thread")]
async fn learner_of_a_leader_without_a_quorum_is_outdated() {
    let (cluster, nodes) = start(4, NEWEST_LEVEL).await;
    let learner = cluster.node(nodes[0]).status().learners[0].0;
    for voter in nodes[1..].iter().filter(|node| **node != learner) {
        cluster.isolate(*voter);
    }
    until_outdated(&cluster.node(learner), |outdated| *outdated == BEHIND).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_link_to_the_leader_is_current_until_it_misses_an_entry() {
    let (cluster, nodes) = start(4, NEWEST_LEVEL).await;
    let leader = cluster.node(nodes[0]);
    let learner = cluster.node(leader.status().learners[0].0);
    let one = leader.0.config.node;
    let other = learner.0.config.node;
    until_facts(&learner, |state| *state == *leader.state()).await;
    cluster.network.cut.lock().unwrap().extend([(one, other), (other, one)]);
    let later = Some(clock::now() + BOUND);
    until_outdated(&learner, |_| learner.0.comparison.freshness.borrow().current_at > later).await;

    leader.propose(app(10, "missed")).await.unwrap();
    until_outdated(&learner, |outdated| *outdated == BEHIND).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_always_a_little_behind_is_confirmed() {
    let (cluster, nodes) = start(4, NEWEST_LEVEL).await;
    let leader = cluster.node(nodes[0]);
    let number = leader.status().learners[0];
    let learner = cluster.node(number.0);
    // A single attempt waits for a fifth of the bound.
    cluster.network.slow.lock().unwrap().insert(number, BOUND / 4);
    let keep_writing = async {
        let mut pace = tokio::time::interval(Duration::from_millis(50));
        for n in 0..100_000 {
            pace.tick().await;
            leader.propose(app(10 + n, &format!("app-{n}"))).await.unwrap();
        }
    };

    let later = Some(clock::now() + BOUND);
    let is_confirmed = || learner.0.comparison.freshness.borrow().current_at > later;
    tokio::select! {
        () = keep_writing => panic!("the writes have ended"),
        _ = until_outdated(&learner, |outdated| outdated.is_none() && is_confirmed()) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_does_not_trust_its_stored_facts() {
    let (cluster, _) = start(2, NEWEST_LEVEL).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let learner = cluster.open(2).await;
    assert!(learner.outdated().is_some());
    cluster.open(1).await;
    until_outdated(&learner, Option::is_none).await;
}
