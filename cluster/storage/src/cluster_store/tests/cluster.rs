use super::*;

/// A write through any node is readable on that node at once.
#[tokio::test(flavor = "multi_thread")]
async fn each_node_reads_its_own_writes_at_once() {
    let (_cluster, cluster_stores) = Cluster::start(3).await;
    for (n, (cluster_store, name)) in cluster_stores.iter().zip(["a", "b", "c"]).enumerate() {
        let (outcome, index) = cluster_store.propose(app(10 + n as u128, name)).await.unwrap();
        assert!(matches!(outcome, Outcome::App(_)), "{outcome:?}");
        assert!(cluster_store.applied() >= index);
        assert!(cluster_store.state().app_by_name(name).is_some());
    }
    for cluster_store in &cluster_stores {
        until_facts(cluster_store, has_app("c")).await;
    }
    assert_eq!(cluster_stores[0].state(), cluster_stores[2].state());
}

/// Facts survive the loss of a minority of the voters.
#[tokio::test(flavor = "multi_thread")]
async fn new_leader_accepts_writes_after_the_leader_died() {
    let (cluster, cluster_stores) = Cluster::start(4).await;
    cluster_stores[3].propose(app(10, "before")).await.unwrap();
    let leader = until(&cluster_stores[3], |s| s.leader.is_some()).await.leader.unwrap();
    cluster.stop(leader.0).await;
    let remaining: Vec<_> = cluster_stores.iter().filter(|r| r.0.config.node != leader).collect();
    for cluster_store in &remaining {
        until_facts(cluster_store, has_app("before")).await;
    }
    // The write goes through a learner, which may still know the old leader.
    let (_, index) = remaining.last().unwrap().propose(app(11, "after")).await.unwrap();
    assert!(index > 0);
    let restarted = cluster.open(leader.0).await;
    assert!(
        restarted.state().app_by_name("before").is_some(),
        "stored facts are readable before any connection"
    );
    until_facts(&restarted, has_app("after")).await;
}

/// A node that shuts down, or whose disk has failed, still answers messages.
#[tokio::test(flavor = "multi_thread")]
async fn write_waits_for_the_successor_of_a_leader_that_has_stopped() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let leader = until(&cluster_stores[0], |s| s.leader.is_some()).await.leader.unwrap();
    let follower = cluster_stores.iter().find(|store| store.0.config.node != leader).unwrap();
    cluster.node(leader.0).stop_writes().await;

    follower.propose(app(10, "after")).await.unwrap();

    assert!(follower.state().app_by_name("after").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn write_fails_with_the_cause_if_the_only_voter_has_stopped() {
    let (_cluster, cluster_stores) = Cluster::start(2).await;
    cluster_stores[0].stop_writes().await;

    let refused = cluster_stores[1].propose(app(10, "after")).await;

    assert!(matches!(refused, Err(ProposeError::Stopped(_))), "{refused:?}");
}

/// Without a quorum, a write fails with the numbers of voters instead of blocking.
#[tokio::test(flavor = "multi_thread")]
async fn writes_are_refused_until_the_quorum_is_back() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    cluster_stores[0].propose(app(10, "before")).await.unwrap();
    until_facts(&cluster_stores[2], has_app("before")).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let refused = tokio::time::timeout(DEADLINE / 2, cluster_stores[2].propose(app(11, "after"))).await;
    assert_eq!(refused.unwrap(), Err(ProposeError::NoQuorum { reached: 1, voters: 3 }));
    assert!(cluster_stores[2].state().app_by_name("before").is_some(), "reads still work");
    assert_eq!(cluster_stores[2].status().reached, 1);
    cluster.open(1).await;
    cluster_stores[2].propose(app(12, "healed")).await.unwrap();
}

/// A leader that has lost its quorum still considers itself the leader, and a write in openraft
/// would never return.
#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_refuses_writes_while_the_others_accept_them() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let leader = until(&cluster_stores[0], |s| s.leader.is_some()).await.leader.unwrap();
    cluster.isolate(leader.0);
    let (isolated, others): (Vec<_>, Vec<_>) = cluster_stores.iter().partition(|r| r.0.config.node == leader);
    let refused = tokio::time::timeout(DEADLINE / 2, isolated[0].propose(app(10, "alone"))).await.unwrap();
    assert_eq!(refused, Err(ProposeError::NoQuorum { reached: 1, voters: 3 }));
    others[0].propose(app(11, "others")).await.unwrap();
    cluster.heal();
    until_facts(isolated[0], has_app("others")).await;
    isolated[0].propose(app(12, "healed")).await.unwrap();
    for other in others {
        until_facts(other, has_app("healed")).await;
        assert_eq!(other.state().apps().count(), isolated[0].state().apps().count());
    }
}

/// On a busy host, all voters can be reachable and still answer too late. This is not a lost
/// quorum.
#[tokio::test(flavor = "multi_thread")]
async fn write_succeeds_although_the_voters_answer_late() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let normal_delay = *cluster.network.one_way.lock().unwrap();
    let leader_cluster_store = loop {
        let leader = until(&cluster_stores[0], |s| s.leader.is_some()).await.leader.unwrap();
        let leader_cluster_store = cluster_stores.iter().find(|r| r.0.config.node == leader).unwrap();
        *cluster.network.one_way.lock().unwrap() = DEADLINE;
        let grace = leader_cluster_store.0.config.quorum_grace();
        let mut metrics = leader_cluster_store.0.raft.metrics();
        let silent = |ack: Option<u64>| ack.is_some_and(|ago| u128::from(ago) > grace.as_millis());
        let lapsed = metrics
            .wait_for(|now| silent(now.millis_since_quorum_ack) || now.current_leader != Some(leader.0));
        let lapsed = tokio::time::timeout(DEADLINE, lapsed).await.expect("the quorum falls silent").unwrap();
        if silent(lapsed.millis_since_quorum_ack) {
            break leader_cluster_store;
        }
        // An election was in progress, so retry with the new leader.
        *cluster.network.one_way.lock().unwrap() = normal_delay;
    };
    let grace = leader_cluster_store.0.config.quorum_grace();
    let mut write = std::pin::pin!(leader_cluster_store.propose(app(10, "late")));
    let result = tokio::time::timeout(grace, &mut write).await;
    assert!(result.is_err(), "the write ended although all voters can be reached: {result:?}");
    *cluster.network.one_way.lock().unwrap() = normal_delay;
    write.await.unwrap();
    until_facts(&cluster_stores[0], has_app("late")).await;
}

/// openraft has no pre-vote that would keep a disconnected voter from raising the term.
#[tokio::test(flavor = "multi_thread")]
async fn returning_voter_does_not_disturb_the_leader() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let before = until(&cluster_stores[0], |s| s.leader.is_some()).await;
    let leader = before.leader.unwrap();
    let isolated = cluster_stores.iter().find(|r| r.0.config.node != leader).unwrap();
    cluster.isolate(isolated.0.config.node.0);
    // Each refusal takes at least the longest election timeout, so four of them exceed the time
    // after which the voter would start an election.
    for n in 0..4 {
        let refused =
            tokio::time::timeout(DEADLINE / 2, isolated.propose(app(10 + n, "never"))).await.unwrap();
        assert_eq!(refused, Err(ProposeError::NoQuorum { reached: 1, voters: 3 }));
    }
    assert_eq!(isolated.status().term, before.term, "an isolated voter must not start an election");
    cluster.heal();
    isolated.propose(app(20, "healed")).await.unwrap();
    for cluster_store in &cluster_stores {
        let after = cluster_store.status();
        assert_eq!((after.leader, after.term), (before.leader, before.term));
    }
}

/// The longest round trip between two regions is 270 ms.
#[tokio::test(flavor = "multi_thread")]
async fn default_timeouts_fit_the_longest_distance() {
    let (cluster, cluster_stores) = Cluster::start_tuned(3, |config| {
        let defaults = ClusterStoreConfig::new(config.node, config.path.clone());
        config.heartbeat = defaults.heartbeat;
        config.election = defaults.election;
    })
    .await;
    let before = until(&cluster_stores[1], |s| s.leader.is_some()).await;
    *cluster.network.one_way.lock().unwrap() = Duration::from_millis(135);
    for n in 0..5u128 {
        cluster_stores[1 + n as usize % 2].propose(app(10 + n, &format!("app-{n}"))).await.unwrap();
    }
    let after = cluster_stores[1].status();
    assert_eq!((after.leader, after.term), (before.leader, before.term));
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_of_two_works_without_the_second_node() {
    let (cluster, cluster_stores) = Cluster::start(2).await;
    assert_eq!(cluster_stores[0].status().voters, [number(1)]);
    cluster.stop(2).await;
    cluster_stores[0].propose(app(10, "alone")).await.unwrap();
    let second = cluster.open(2).await;
    until_facts(&second, has_app("alone")).await;
    cluster.stop(1).await;
    let refused = tokio::time::timeout(DEADLINE / 2, second.propose(app(11, "never"))).await.unwrap();
    assert_eq!(refused, Err(ProposeError::NoQuorum { reached: 0, voters: 1 }));
    assert!(second.state().app_by_name("alone").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_proposal_is_carried_out_once() {
    let (_cluster, cluster_stores) = Cluster::start(3).await;
    let proposal = Proposal { request: Ulid(77), now_ms: 5, command: app(10, "once") };
    let (first, index) = cluster_stores[1].submit(proposal.clone()).await.unwrap();
    let (second, later) = cluster_stores[2].submit(proposal).await.unwrap();
    assert_eq!(first, second);
    assert!(later > index, "the log contains the proposal twice");
    assert_eq!(cluster_stores[2].state().apps().count(), 1);
    let again = cluster_stores[1].propose(app(11, "once")).await;
    assert_eq!(again, Err(ProposeError::Refused(Refusal::NameTaken("once".into()))));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_writes_gets_a_name() {
    let (_cluster, cluster_stores) = Cluster::start(3).await;
    for round in 0..5u128 {
        let name = format!("name-{round}");
        let (a, b) = tokio::join!(
            cluster_stores[1].propose(app(100 + round, &name)),
            cluster_stores[2].propose(app(200 + round, &name)),
        );
        let taken = ProposeError::Refused(Refusal::NameTaken(name.clone()));
        let refusals = [&a, &b].into_iter().filter(|result| **result == Err(taken.clone())).count();
        assert_eq!((refusals, a.is_ok() != b.is_ok()), (1, true), "{a:?} {b:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_an_older_copy_of_its_file_catches_up() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let leader = until(&cluster_stores[0], |s| s.leader.is_some()).await.leader.unwrap();
    let (leaders, followers): (Vec<_>, Vec<_>) =
        cluster_stores.iter().partition(|r| r.0.config.node == leader);
    let node = followers[0].0.config.node.0;
    let path = &followers[0].0.config.path;
    cluster.stop(node).await;
    let copy = std::fs::read(path).unwrap();
    let follower = cluster.open(node).await;
    leaders[0].propose(app(10, "missing")).await.unwrap();
    until_facts(&follower, has_app("missing")).await;
    cluster.stop(node).await;

    std::fs::write(path, copy).unwrap();
    let restored = cluster.open(node).await;

    until_facts(&restored, has_app("missing")).await;
    leaders[0].propose(app(11, "later")).await.unwrap();
    until_facts(&restored, has_app("later")).await;
    assert!(leaders[0].status().stopped.is_none());
}

/// A voter with an empty file has forgotten all its votes and entries, so it must not take part.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_an_empty_file_is_refused_and_the_leader_survives() {
    let (cluster, cluster_stores) = Cluster::start(2).await;
    cluster_stores[0].propose(app(10, "before")).await.unwrap();
    until_facts(&cluster_stores[1], has_app("before")).await;
    cluster.stop(2).await;
    std::fs::remove_file(&cluster_stores[1].0.config.path).unwrap();
    let wiped = cluster.open(2).await;
    // The leader must contact the node at least once before the test can show that the leader
    // survives it.
    until(&wiped, |s| s.term > 0).await;
    cluster_stores[0].propose(app(11, "after")).await.unwrap();
    assert!(cluster_stores[0].status().stopped.is_none());
    assert!(wiped.state().settings().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_loses_its_vote_and_gets_no_answer() {
    let (cluster, cluster_stores) = Cluster::start(4).await;
    cluster_stores[0].propose(Command::RemoveNode { number: number(3) }).await.unwrap();
    for n in [1, 2, 4] {
        let expected = [number(1), number(2), number(4)];
        until(&cluster_stores[n - 1], |s| s.voters == expected && s.learners.is_empty()).await;
    }
    let transport = TestTransport { network: Arc::clone(&cluster.network), from: number(3) };
    let vote = codec::encode(&Request::Vote(openraft::raft::VoteRequest {
        vote: openraft::Vote::new(1_000, 3),
        last_log_id: None,
    }));
    let refused = transport.call(number(1), vote.into(), DEADLINE).await;
    assert_eq!(refused, Err("node 3 was removed from the cluster".into()));
    cluster_stores[1].propose(app(10, "after")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_leader_is_replaced() {
    let (_cluster, cluster_stores) = Cluster::start(4).await;
    let leader = until(&cluster_stores[0], |s| s.leader.is_some()).await.leader.unwrap();
    let remaining: Vec<_> = cluster_stores.iter().filter(|r| r.0.config.node != leader).collect();
    remaining[0].propose(Command::RemoveNode { number: leader }).await.unwrap();
    for cluster_store in &remaining {
        until(cluster_store, |s| s.leader.is_some_and(|now| now != leader) && !s.voters.contains(&leader))
            .await;
    }
    remaining[2].propose(app(10, "after")).await.unwrap();
    until(remaining[2], |s| s.voters.len() == 3 && !s.voters.contains(&leader)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_replaces_a_lost_voter() {
    let (cluster, cluster_stores) =
        Cluster::start_tuned(5, |config| config.replace_after = Duration::from_secs(1)).await;
    let voters = until(&cluster_stores[0], |s| s.leader.is_some()).await.voters;
    // At most one of these two voters leads, so the test covers the loss of a follower too.
    for lost in &voters[..2] {
        cluster.stop(lost.0).await;
        let remaining = cluster_stores.iter().find(|r| !voters[..2].contains(&r.0.config.node)).unwrap();
        until(remaining, |s| s.voters.len() == 3 && !s.changing && !s.voters.contains(lost)).await;
    }
    let remaining = cluster_stores.iter().find(|r| !voters[..2].contains(&r.0.config.node)).unwrap();
    remaining.propose(app(10, "after")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn single_voter_hands_over_before_its_removal() {
    let (cluster, cluster_stores) = Cluster::start(2).await;
    cluster_stores[0].propose(app(10, "before")).await.unwrap();
    cluster_stores[0].hand_over().await.unwrap();
    cluster_stores[1].propose(Command::RemoveNode { number: number(1) }).await.unwrap();
    cluster.stop(1).await;
    cluster_stores[1].propose(app(11, "after")).await.unwrap();
    let status = cluster_stores[1].status();
    assert_eq!((status.leader, status.voters), (Some(number(2)), vec![number(2)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_recovers_as_the_only_voter() {
    let (cluster, cluster_stores) = Cluster::start(2).await;
    cluster_stores[0].propose(app(10, "before")).await.unwrap();
    until_facts(&cluster_stores[1], has_app("before")).await;
    cluster.stop(1).await;
    cluster.stop(2).await;

    let survivor = Recovery::open(&cluster_stores[1].0.config.path, number(2)).await.unwrap();
    assert!(survivor.state().app_by_name("before").is_some());
    assert_eq!(survivor.other_voters(), [number(1)]);
    survivor.become_only_voter(vec![Command::RemoveNode { number: number(1) }]).await.unwrap();

    let survivor = cluster.open(2).await;
    survivor.propose(app(11, "after")).await.unwrap();
    assert!(survivor.state().was_removed(number(1)), "the lost voter can't come back");
    // The lost voter still considers itself the leader when it returns.
    cluster.open(1).await;
    survivor.propose(app(12, "later")).await.unwrap();
    assert_eq!(survivor.status().voters, [number(2)]);
}

#[tokio::test]
async fn learner_of_a_large_cluster_gets_few_heartbeats_and_all_changes() {
    let (cluster, cluster_stores) = Cluster::start(4).await;
    cluster_stores[0].propose(Command::RaiseLevel { level: skein_model::facts::NEWEST_LEVEL }).await.unwrap();
    // The other nodes are listed and do not run.
    for n in 5..=26 {
        cluster_stores[0].propose(add_node(n)).await.unwrap();
    }
    let status =
        until(&cluster_stores[0], |status| status.learners.len() == 23 && status.leader.is_some()).await;
    let voter = *status.voters.iter().find(|voter| Some(**voter) != status.leader).unwrap();
    let learner = *status.learners.iter().min().unwrap();
    let appends = |to| cluster.network.appends.lock().unwrap()[&to];

    let mut checks = tokio::time::interval(Duration::from_millis(20));
    let quiet = async {
        let mut since = (appends(learner), appends(voter));
        while appends(voter) < since.1 + 5 {
            checks.tick().await;
            if appends(learner) != since.0 {
                since = (appends(learner), appends(voter));
            }
        }
    };
    tokio::time::timeout(DEADLINE, quiet)
        .await
        .expect("a voter gets five heartbeats while the learner gets none");

    cluster_stores[0].propose(app(1, "late")).await.unwrap();
    until_facts(&cluster.node(learner.0), has_app("late")).await;

    // Each message takes ten heartbeat intervals.
    cluster.network.slow.lock().unwrap().insert(learner, Duration::from_millis(1_500));
    let before = appends(learner);
    cluster_stores[0].propose(app(3, "slow")).await.unwrap();
    until_facts(&cluster.node(learner.0), has_app("slow")).await;
    let sent = appends(learner) - before;
    assert!(sent < 10, "a slow learner has got {sent} appends for one change");
    cluster.network.slow.lock().unwrap().clear();

    let mut flood = tokio::task::JoinSet::new();
    for n in 0..50 {
        let writer = cluster.node(learner.0);
        flood.spawn(async move { writer.propose(app(10 + n, &format!("flood-{n}"))).await.unwrap() });
    }
    flood.join_all().await;
    assert_eq!(cluster.node(learner.0).state().apps().count(), 52);

    cluster.stop(learner.0).await;
    let (_, last_entry) = cluster.node(voter.0).propose(app(2, "missed")).await.unwrap();
    let restarted = cluster.open(learner.0).await;
    restarted.catch_up_with_start().await.unwrap();
    assert_eq!(restarted.applied(), last_entry, "it has the missed entry, and has not added one");
}

/// A slow election can leave a follower with a later vote for the node that has won it.
#[tokio::test(flavor = "multi_thread")]
async fn leader_that_meets_a_later_vote_for_itself_is_elected_again() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let [leader, follower, third] = leader_first(&cluster_stores).await.try_into().unwrap();
    cluster.isolate(follower);
    // With this entry, only the leader can win an election.
    cluster.node(leader).propose(app(10, "before")).await.unwrap();
    cluster.stop(third).await;
    let request = openraft::raft::VoteRequest {
        vote: openraft::Vote::new(cluster.node(leader).status().term + 10, leader),
        last_log_id: cluster.node(leader).0.raft.metrics().borrow().last_applied,
    };
    let mut attempts = tokio::time::interval(Duration::from_millis(20));
    // The follower refuses votes for a while after the last heartbeat.
    while !cluster.node(follower).0.raft.vote(request.clone()).await.unwrap().vote_granted {
        attempts.tick().await;
    }

    cluster.heal();

    until_facts(&cluster.node(follower), has_app("before")).await;
    cluster.node(follower).propose(app(11, "after")).await.unwrap();
}

/// Removes a node, which then ends at once.
async fn remove_and_stop(cluster: &Cluster, through: u32, node: u32) {
    cluster.node(through).propose(Command::RemoveNode { number: number(node) }).await.unwrap();
    assert!(!cluster.node(through).status().voters.contains(&number(node)), "it was removed with its vote");
    cluster.stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_of_a_live_voter_beside_a_dead_one_keeps_the_quorum() {
    for removes_leader in [false, true] {
        let (cluster, cluster_stores) = Cluster::start(3).await;
        let [leader, follower, dead] = leader_first(&cluster_stores).await.try_into().unwrap();
        let [staying, leaving] = if removes_leader { [follower, leader] } else { [leader, follower] };
        cluster.stop(dead).await;

        remove_and_stop(&cluster, staying, leaving).await;

        cluster.node(staying).propose(app(10, "after")).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_removals_at_once_keep_the_quorum() {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let [leader, leaving, staying] = leader_first(&cluster_stores).await.try_into().unwrap();

    tokio::join!(remove_and_stop(&cluster, staying, leader), remove_and_stop(&cluster, staying, leaving));

    cluster.node(staying).propose(app(10, "after")).await.unwrap();
}
