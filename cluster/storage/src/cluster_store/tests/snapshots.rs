use super::*;

/// A node that was disconnected for longer than the log reaches back must catch up completely.
#[tokio::test(flavor = "multi_thread")]
async fn returning_learner_catches_up_with_a_snapshot() {
    let (cluster, cluster_stores) = Cluster::start_tuned(4, |config| {
        config.snapshot_after = 20;
        config.keep = 5;
    })
    .await;
    // Which node remains a learner varies between runs.
    let learner_number = cluster_stores[0].status().learners[0];
    let learner =
        cluster_stores.iter().find(|cluster_store| cluster_store.0.config.node == learner_number).unwrap();
    cluster.isolate(learner_number.0);
    let applied_before = learner.applied();
    let parts_sent =
        |network: &TestNetwork| network.parts.lock().unwrap().get(&learner_number).copied().unwrap_or(0);
    let before = parts_sent(&cluster.network);
    for n in 0..100u128 {
        cluster_stores[0].propose(app(1_000 + n, &format!("app-{n}"))).await.unwrap();
    }
    let leader = until(&cluster_stores[0], |s| s.leader.is_some()).await.leader.unwrap();
    let leader = cluster_stores.iter().find(|r| r.0.config.node == leader).unwrap();
    until(leader, |_| leader.0.raft.metrics().borrow().purged.is_some_and(|id| id.index > applied_before))
        .await;
    cluster_stores[0].propose(app(5, "last")).await.unwrap();
    assert_eq!(parts_sent(&cluster.network), before, "an unreachable node gets no snapshot");
    cluster.heal();
    until_facts(learner, has_app("last")).await;
    assert!(parts_sent(&cluster.network) > before);
    let applied = leader.applied();
    tokio::time::timeout(DEADLINE, learner.watch().wait_for(|(at, _)| *at >= applied))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(learner.state(), leader.state());

    // The facts from the snapshot are on the node's disk.
    cluster.stop(learner_number.0).await;
    let restarted = cluster.open(learner_number.0).await;
    assert_eq!(restarted.state().apps().count(), 101);
    cluster_stores[0].propose(app(6, "more")).await.unwrap();
    until_facts(&restarted, has_app("more")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_gets_all_facts_by_a_snapshot() {
    let (cluster, cluster_stores) = Cluster::start_tuned(1, |config| {
        config.snapshot_after = 20;
        config.keep = 0;
    })
    .await;
    for n in 0..100u128 {
        cluster_stores[0].propose(app(1_000 + n, &format!("app-{n}"))).await.unwrap();
    }
    let purged = |cluster_store: &ClusterStore| cluster_store.0.raft.metrics().borrow().purged.is_some();
    until(&cluster_stores[0], |_| purged(&cluster_stores[0])).await;
    // A restarted leader has no snapshot in memory, so it must make one.
    cluster.stop(1).await;
    let first = cluster.open(1).await;
    let second = cluster.add(&first, 2).await;
    until_facts(&second, has_app("app-99")).await;
    assert!(cluster.network.parts.lock().unwrap().contains_key(&number(2)), "the facts came in a snapshot");
}
