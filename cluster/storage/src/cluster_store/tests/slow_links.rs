//! Entries and snapshots that take longer than a heartbeat interval to send.

use skein_model::OrgId;

use super::*;

/// A command whose entry and fact have about this many bytes.
fn large(n: u128, bytes: usize) -> Command {
    Command::CreateOrg {
        id: OrgId(Ulid(100 + n)),
        slug: format!("org-{n}").parse().unwrap(),
        name: "x".repeat(bytes),
    }
}

/// Lets a voter miss `count` large entries, and starts it again behind a link of `rate` bytes per second. It must catch up.
async fn catches_up(
    tune: fn(&mut ClusterStoreConfig),
    (count, bytes): (u128, usize),
    rate: Option<u32>,
) -> Cluster {
    let (cluster, cluster_stores) = Cluster::start_tuned(3, tune).await;
    let [leader, _, away] = leader_first(&cluster_stores).await.try_into().unwrap();
    cluster.stop(away).await;
    for n in 0..count {
        cluster.node(leader).propose(large(n, bytes)).await.unwrap();
    }
    cluster.node(leader).propose(app(10, "last")).await.unwrap();
    *cluster.network.rate.lock().unwrap() = rate;

    let returned = cluster.open(away).await;

    until_facts(&returned, has_app("last")).await;
    assert_eq!(returned.state(), cluster.node(leader).state());
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn missed_entries_that_exceed_a_frame_arrive_in_batches() {
    catches_up(|_| {}, (8, MAX_MESSAGE / 5), None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missed_entries_arrive_over_a_link_of_20_mbit() {
    catches_up(|_| {}, (20, 60_000), Some(2_500_000)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_that_takes_longer_than_an_election_arrives() {
    catches_up(|_| {}, (1, 400_000), Some(100_000)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_takes_longer_than_an_election_arrives() {
    let tune = |config: &mut ClusterStoreConfig| (config.snapshot_after, config.keep) = (5, 0);
    let cluster = catches_up(tune, (20, 20_000), Some(100_000)).await;
    let parts: usize = cluster.network.parts.lock().unwrap().values().sum();
    assert!(parts >= 2, "the facts came in a snapshot");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_command_reaches_the_leader_over_a_slow_link() {
    let (cluster, cluster_stores) =
        Cluster::start_tuned(2, |config| config.write_timeout = Duration::from_secs(3)).await;
    *cluster.network.rate.lock().unwrap() = Some(100_000);
    let (_, index) = cluster_stores[1].propose(large(0, 250_000)).await.unwrap();
    assert!(cluster_stores[1].applied() >= index);
}

/// Stops the leader of three voters after `slow_down`. The others must accept a write.
async fn elects_a_leader(slow_down: impl FnOnce(&Cluster, &[ClusterStore])) {
    let (cluster, cluster_stores) = Cluster::start(3).await;
    let [leader, follower, _] = leader_first(&cluster_stores).await.try_into().unwrap();
    slow_down(&cluster, &cluster_stores);

    cluster.stop(leader).await;

    let status = until(&cluster.node(follower), |s| s.leader.is_some_and(|new| new != number(leader))).await;
    cluster.node(status.leader.unwrap().0).propose(app(10, "after")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_is_elected_although_a_write_takes_longer_than_the_election_timeout() {
    let slow = DiskFaults { full: false, delay_ms: 500 };
    elects_a_leader(|_, all| all.iter().for_each(|node| node.set_disk_faults(slow))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_is_elected_although_a_round_trip_takes_longer_than_the_election_timeout() {
    elects_a_leader(|cluster, _| *cluster.network.one_way.lock().unwrap() = Duration::from_millis(700)).await;
}
