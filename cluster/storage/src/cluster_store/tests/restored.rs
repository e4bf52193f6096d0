//! Nodes whose files are replaced by older copies.

use skein_model::facts::FactKey;

use super::*;
use crate::cluster_store::disk::FACTS;

/// What an operator puts back.
#[derive(Debug, Clone, Copy)]
enum Restored {
    ClusterStoreFile,
    /// The mark is as old as the cluster store, so only other nodes can show what is missing.
    WholeDirectory,
}

struct Backup(Vec<(PathBuf, Vec<u8>)>);

impl Backup {
    /// Stops a node, copies its files and starts it again.
    async fn take(cluster: &Cluster, node: u32, restored: Restored) -> Self {
        cluster.stop(node).await;
        let path = config(cluster.dir.path(), node).path;
        let paths = match restored {
            Restored::ClusterStoreFile => vec![path],
            Restored::WholeDirectory => vec![path.with_extension("mark"), path],
        };
        let backup =
            Self(paths.into_iter().map(|path| (path.clone(), std::fs::read(path).unwrap())).collect());
        cluster.open(node).await;
        backup
    }

    fn put_back(&self) {
        self.0.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    }
}

async fn recovery(cluster: &Cluster, node: u32) -> Recovery {
    Recovery::open(&config(cluster.dir.path(), node).path, number(node)).await.unwrap()
}

/// Long enough for the survey after a start and for several elections.
fn short_writes(config: &mut ClusterStoreConfig) {
    config.write_timeout = Duration::from_secs(6);
}

fn is_diverged(outdated: &Option<Outdated>) -> bool {
    matches!(outdated, Some(Outdated::Diverged(_)))
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_only_voter_takes_its_lost_entries_from_a_learner() {
    for restored in [Restored::ClusterStoreFile, Restored::WholeDirectory] {
        let (cluster, _) = Cluster::start(2).await;
        let backup = Backup::take(&cluster, 1, restored).await;
        cluster.node(1).propose(app(10, "old")).await.unwrap();
        until_facts(&cluster.node(2), has_app("old")).await;
        cluster.stop(1).await;

        backup.put_back();
        let voter = cluster.open(1).await;
        voter.propose(app(11, "new")).await.unwrap();

        assert!(voter.state().app_by_name("old").is_some(), "{restored:?}");
        until_facts(&cluster.node(2), has_app("new")).await;
        assert_eq!(voter.state(), cluster.node(2).state(), "{restored:?}");
        until_outdated(&voter, Option::is_none).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_from_before_the_second_node_joined_catches_up() {
    let (cluster, _) = Cluster::start(1).await;
    let backup = Backup::take(&cluster, 1, Restored::ClusterStoreFile).await;
    let second = cluster.add(&cluster.node(1), 2).await;
    cluster.node(1).propose(app(10, "old")).await.unwrap();
    until_facts(&second, has_app("old")).await;
    cluster.stop(1).await;

    backup.put_back();
    let voter = cluster.open(1).await;
    voter.propose(app(11, "new")).await.unwrap();

    assert_eq!(voter.state().apps().count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_leader_of_three_voters_loses_no_entry() {
    for restored in [Restored::ClusterStoreFile, Restored::WholeDirectory] {
        let (cluster, cluster_stores) = Cluster::start(3).await;
        let leader = leader_first(&cluster_stores).await[0];
        let backup = Backup::take(&cluster, leader, restored).await;
        cluster.node(leader).propose(app(10, "old")).await.unwrap();
        cluster.stop(leader).await;

        backup.put_back();
        cluster.open(leader).await.propose(app(11, "new")).await.unwrap();

        for node in 1..=3 {
            until_facts(&cluster.node(node), has_app("new")).await;
            assert_eq!(cluster.node(node).state().apps().count(), 2, "{restored:?}, node {node}");
        }
    }
}

/// Without the longer log in the answer, the candidate would keep outbidding the only node that can win.
#[tokio::test(flavor = "multi_thread")]
async fn candidate_with_a_shorter_log_is_told_of_the_longer_one() {
    let (_cluster, cluster_stores) = Cluster::start(2).await;
    let request = openraft::raft::VoteRequest { vote: openraft::Vote::new(9, 2), last_log_id: None };
    let answer =
        cluster_stores[0].handle(number(2), codec::encode(&Request::Vote(request)).into()).await.unwrap();
    let Response::Vote(answer) = codec::decode(&answer).unwrap() else { panic!("{answer:?}") };
    assert!(!answer.vote_granted && answer.last_log_id.is_some(), "{answer:?}");
}

/// The restored voter and the voter that was unreachable are a quorum, and neither has the entry.
#[tokio::test(flavor = "multi_thread")]
async fn restored_voter_elects_no_node_that_lacks_what_it_has_confirmed() {
    let (mut cluster, cluster_stores) = Cluster::start(3).await;
    let [keeper, restored, away] = leader_first(&cluster_stores).await.try_into().unwrap();
    let backup = Backup::take(&cluster, restored, Restored::ClusterStoreFile).await;
    cluster.stop(away).await;
    cluster.node(keeper).propose(app(10, "old")).await.unwrap();
    cluster.stop(keeper).await;
    cluster.stop(restored).await;

    backup.put_back();
    cluster.tune = short_writes;
    let restored = cluster.open(restored).await;
    let away = cluster.open(away).await;
    assert_eq!(restored.outdated(), Some(Outdated::Restored));
    assert_eq!(away.propose(app(11, "never")).await, Err(ProposeError::Timeout));

    cluster.open(keeper).await;
    until_facts(&away, has_app("old")).await;
    until_outdated(&restored, Option::is_none).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_refuses_a_copy_until_the_operator_accepts_it() {
    let (cluster, _) = Cluster::start(1).await;
    let backup = Backup::take(&cluster, 1, Restored::ClusterStoreFile).await;
    cluster.node(1).propose(app(10, "lost")).await.unwrap();
    let lost_term = cluster.node(1).status().term;
    cluster.stop(1).await;

    backup.put_back();
    let transport = Arc::new(TestTransport { network: Arc::clone(&cluster.network), from: number(1) });
    let error =
        ClusterStore::open(config(cluster.dir.path(), 1), transport, &Tasks::current()).await.unwrap_err();
    assert!(error.to_string().contains("skein node recover --accept-copy"), "{error}");

    let copy = recovery(&cluster, 1).await;
    assert_eq!(copy.missing_entries(), Some(2), "the app, and the first entry of its leader");
    copy.accept_copy().await.unwrap();
    let node = cluster.open(1).await;
    node.propose(app(11, "new")).await.unwrap();
    assert!(node.status().term > lost_term, "no id of an entry is used twice");
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_only_voter_waits_for_the_learner_that_has_its_entries() {
    let (mut cluster, _) = Cluster::start(2).await;
    let backup = Backup::take(&cluster, 1, Restored::ClusterStoreFile).await;
    cluster.node(1).propose(app(10, "old")).await.unwrap();
    until_facts(&cluster.node(2), has_app("old")).await;
    cluster.stop(2).await;
    cluster.stop(1).await;

    backup.put_back();
    cluster.tune = short_writes;
    let voter = cluster.open(1).await;
    assert_eq!(voter.propose(app(11, "never")).await, Err(ProposeError::Timeout));
    assert_eq!(voter.outdated(), Some(Outdated::Restored));

    cluster.open(2).await;
    until_facts(&voter, has_app("old")).await;
}

/// Nothing on the voter or within its reach shows that its directory is older than the learner's.
#[tokio::test(flavor = "multi_thread")]
async fn learner_keeps_entries_that_its_leader_has_lost_until_the_operator_discards_them() {
    let (cluster, _) = Cluster::start(2).await;
    let backup = Backup::take(&cluster, 1, Restored::WholeDirectory).await;
    for n in 0..5 {
        cluster.node(1).propose(app(10 + n, &format!("old-{n}"))).await.unwrap();
    }
    until_facts(&cluster.node(2), has_app("old-4")).await;
    cluster.stop(2).await;
    cluster.stop(1).await;
    backup.put_back();
    let voter = cluster.open(1).await;
    voter.propose(app(20, "new")).await.unwrap();

    let learner = cluster.open(2).await;
    until_outdated(&learner, is_diverged).await;
    assert_eq!(learner.state().apps().count(), 5);

    cluster.stop(2).await;
    recovery(&cluster, 2).await.discard().await.unwrap();
    let learner = cluster.open(2).await;
    until_outdated(&learner, Option::is_none).await;
    until_facts(&learner, |state| *state == *voter.state()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reports_facts_that_differ_from_the_leaders_at_the_same_entry() {
    let (cluster, cluster_stores) = Cluster::start(2).await;
    cluster_stores[0].propose(app(10, "web")).await.unwrap();
    until_facts(&cluster_stores[1], has_app("web")).await;
    let key = codec::encode(&FactKey::App(AppId(Ulid(10))));
    let lose_the_app = cluster_stores[1].0.disk.write_synced(move |transaction| {
        transaction.open_table(FACTS)?.remove(key.as_slice())?;
        Ok(())
    });
    lose_the_app.await.unwrap();
    cluster.stop(2).await;

    let learner = cluster.open(2).await;

    until_outdated(&learner, is_diverged).await;
    let text =
        format!("its cluster store differs from that of iad-1 at entry {}", cluster_stores[0].applied());
    assert_eq!(learner.outdated().unwrap().to_string(), text);
    assert_eq!(cluster_stores[0].outdated(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn digest_that_follows_each_entry_equals_that_of_the_stored_facts() {
    let (cluster, cluster_stores) = Cluster::start(1).await;
    let digest = |cluster_store: &ClusterStore| cluster_store.0.comparison.report(1).digest;
    let empty = digest(&cluster_stores[0]);
    for command in [app(10, "web"), app(11, "api"), Command::DestroyApp { id: AppId(Ulid(10)) }] {
        cluster_stores[0].propose(command).await.unwrap();
    }
    cluster.stop(1).await;
    assert_ne!(digest(&cluster_stores[0]), empty);
    assert_eq!(digest(&cluster.open(1).await), digest(&cluster_stores[0]));
}
