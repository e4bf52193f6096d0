//! Tests of fault injection in a testbed whose nodes are replaced by small HTTP servers.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../../../testbed/tests/fake/mod.rs"]
mod fake;

use std::time::Duration;

use skein_api_types::LinksJson;
use skein_faults::{ActiveJson, ChaosError, Faults, InjectJson};
use skein_model::node_faults::NodeFaults;
use skein_testbed::{ProcessState, Testbed};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn fake_node() {
    fake::serve();
}

async fn testbed(dir: &tempfile::TempDir) -> (Testbed, Faults) {
    testbed_in(dir, "iad,lhr").await
}

async fn testbed_in(dir: &tempfile::TempDir, regions: &str) -> (Testbed, Faults) {
    let program = fake::program(dir.path(), "fake_node");
    let testbed = fake::launch(dir.path(), &program, regions).await.unwrap();
    (testbed.clone(), Faults::new(testbed, std::sync::Arc::new(|_| {})))
}

async fn inject(faults: &Faults, text: &str, for_ms: Option<u64>) -> Result<ActiveJson, ChaosError> {
    faults.inject(InjectJson { fault: text.parse().unwrap(), for_ms, seed: Some(1) }).await
}

/// Returns the peers for which a node has link rules, or `None` if the node received none.
async fn peers_with_rules(testbed: &Testbed, node: usize) -> Option<Vec<String>> {
    let nodes = testbed.nodes();
    let client = testbed.client(nodes[node].api().unwrap(), TIMEOUT);
    let links: Option<LinksJson> = client.get("/skein/v1/links").await.unwrap();
    links.map(|links| links.rules.iter().map(|link| link.peer.to_string()).collect())
}

async fn eventually<F: Future<Output = bool>>(what: &str, condition: impl Fn() -> F) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(tokio::time::Instant::now() < deadline, "{what}");
        tokio::task::yield_now().await;
    }
}

/// Makes a node refuse link rules and drains, or accept them again.
fn set_refusing(testbed: &Testbed, node: usize, is_refusing: bool) {
    let file = testbed.nodes()[node].bound.as_ref().unwrap().data_dir.join(fake::REFUSING);
    if is_refusing {
        std::fs::write(file, "").unwrap();
    } else {
        std::fs::remove_file(file).unwrap();
    }
}

fn texts(faults: &Faults) -> Vec<String> {
    faults.list().into_iter().map(|fault| fault.text).collect()
}

#[tokio::test]
async fn link_rules_reach_the_sending_nodes_and_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    let partition = inject(&faults, "partition iad lhr --one-way", None).await.unwrap();
    assert_eq!(peers_with_rules(&testbed, 0).await, Some(vec!["lhr-1".into()]));
    assert_eq!(peers_with_rules(&testbed, 1).await, None, "the reverse direction has no rule");
    inject(&faults, "loss iad lhr 10%", None).await.unwrap();
    assert_eq!(texts(&faults), ["partition iad lhr --one-way", "loss iad lhr 10%"]);
    faults.heal(&partition.id).await.unwrap();
    assert_eq!(peers_with_rules(&testbed, 0).await, Some(vec!["lhr-1".into()]), "the loss rule remains");
    faults.heal_all().await.unwrap();
    assert_eq!(
        (peers_with_rules(&testbed, 0).await, peers_with_rules(&testbed, 1).await),
        (Some(vec![]), Some(vec![]))
    );
    assert!(faults.list().is_empty());
    assert!(matches!(faults.heal(&partition.id).await, Err(ChaosError::Unknown(_))));
}

#[tokio::test]
async fn impossible_fault_is_refused_and_not_listed() {
    let dir = tempfile::tempdir().unwrap();
    let (_testbed, faults) = testbed(&dir).await;
    for (bad, expected) in [
        ("partition iad syd", "iad-1, lhr-1"),
        ("kill syd-1", "iad-1, lhr-1"),
        ("poison syd-1", "iad-1, lhr-1"),
        ("hang hallo", "apps with Machines: hello"),
        ("hang hello iad", "its regions: lhr"),
    ] {
        let error = inject(&faults, bad, None).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{bad}: {error}");
    }
    assert!(faults.list().is_empty());
}

#[tokio::test]
async fn fault_stays_listed_until_all_nodes_have_removed_it() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    let partition = inject(&faults, "partition iad lhr", None).await.unwrap();
    set_refusing(&testbed, 1, true);
    for _ in 0..2 {
        assert!(matches!(faults.heal(&partition.id).await, Err(ChaosError::Apply { .. })));
        assert_eq!(texts(&faults), ["partition iad lhr"]);
        assert_eq!(peers_with_rules(&testbed, 0).await, Some(vec![]), "the other node has removed it");
    }
    set_refusing(&testbed, 1, false);
    faults.heal(&partition.id).await.unwrap();
    assert_eq!(peers_with_rules(&testbed, 1).await, Some(vec![]));
    assert!(faults.list().is_empty());
}

#[tokio::test]
async fn refused_fault_stays_listed_while_a_node_may_imitate_it() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    set_refusing(&testbed, 1, true);
    let refused = inject(&faults, "partition iad lhr", None).await;
    assert!(matches!(refused, Err(ChaosError::Apply { .. })));
    assert_eq!(texts(&faults), ["partition iad lhr"]);
    assert_eq!(peers_with_rules(&testbed, 0).await, Some(vec![]), "the other node has removed it");
    set_refusing(&testbed, 1, false);
    faults.heal_all().await.unwrap();
    assert!(faults.list().is_empty());
}

#[tokio::test]
async fn paused_node_is_listed_and_resumed_although_another_node_refused_its_faults() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    set_refusing(&testbed, 1, true);
    inject(&faults, "partition iad lhr", None).await.unwrap_err();
    inject(&faults, "pause iad-1", None).await.unwrap();
    assert_eq!(texts(&faults), ["partition iad lhr", "pause iad-1"]);
    set_refusing(&testbed, 1, false);
    faults.heal_all().await.unwrap();
    assert_eq!(testbed.nodes()[0].process_state, ProcessState::Running);
}

#[tokio::test]
async fn failed_drain_is_ended() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    set_refusing(&testbed, 1, true);
    inject(&faults, "drain lhr-1", None).await.unwrap_err();
    let api = testbed.nodes()[0].api().unwrap().to_owned();
    let nodes = testbed.client(&api, TIMEOUT).nodes().await.unwrap();
    assert!(nodes.iter().all(|node| !node.draining));
    assert!(faults.list().is_empty());
}

#[tokio::test]
async fn kill_fault_ends_with_any_restart_of_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    let killed = inject(&faults, "kill lhr-1", None).await.unwrap();
    assert_eq!(texts(&faults), ["kill lhr-1"]);
    faults.heal(&killed.id).await.unwrap();
    assert_eq!(testbed.nodes()[1].process_state, ProcessState::Running);
    inject(&faults, "kill lhr-1", None).await.unwrap();
    testbed.restart("lhr-1").await.unwrap();
    assert!(faults.list().is_empty(), "the restart ends the fault");
}

#[tokio::test]
async fn kill_spares_nodes_whose_names_begin_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed_in(&dir, "iad:10").await;
    let ended = || {
        let nodes = testbed.nodes().into_iter();
        let ended = nodes.filter(|node| matches!(node.process_state, ProcessState::Exited(_)));
        ended.map(|node| node.spec.name.to_string()).collect::<Vec<_>>()
    };
    inject(&faults, "kill iad-10", None).await.unwrap();
    assert_eq!(ended(), ["iad-10"]);
    inject(&faults, "kill iad-1", None).await.unwrap();
    assert_eq!(ended(), ["iad-1", "iad-10"]);
}

#[tokio::test]
async fn pause_fault_ends_after_its_duration() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    let pause = inject(&faults, "pause lhr-1", Some(50)).await.unwrap();
    assert!(pause.heals_in_ms.is_some());
    eventually("the node runs again", async || testbed.nodes()[1].process_state == ProcessState::Running)
        .await;
    eventually("the fault is over", async || faults.list().is_empty()).await;
}

#[tokio::test]
async fn restarted_node_receives_the_active_link_rules() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    testbed.kill("lhr-1").await.unwrap();
    inject(&faults, "latency iad lhr 5ms", None).await.unwrap();
    testbed.restart("lhr-1").await.unwrap();
    eventually("the node has the rule", async || {
        peers_with_rules(&testbed, 1).await == Some(vec!["iad-1".into()])
    })
    .await;
}

/// Returns the faults that a node received, or `None` if it received none.
#[tokio::test]
async fn node_that_is_ending_fails_no_change_of_faults_and_gets_them_after_its_start() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let node = fake::program(other_dir.path(), "fake_node");
    let slow_to_end = fake::script(dir.path(), &format!("trap '' TERM; exec '{}' \"$@\"", node.display()));
    let testbed = fake::launch(dir.path(), &slow_to_end, "iad,lhr,nrt").await.unwrap();
    let faults = Faults::new(testbed.clone(), std::sync::Arc::new(|_| {}));
    let partition = inject(&faults, "partition iad lhr", None).await.unwrap();
    let meanwhile = async {
        eventually("the node ends", async || !testbed.nodes()[0].ready).await;
        set_refusing(&testbed, 0, true);
        faults.heal(&partition.id).await.unwrap();
        inject(&faults, "partition iad nrt", None).await.unwrap();
        set_refusing(&testbed, 0, false);
        testbed.kill("iad-1").await.unwrap();
    };
    tokio::join!(testbed.restart("iad-1"), meanwhile).0.unwrap();
    eventually("it has the new rule", async || {
        peers_with_rules(&testbed, 0).await == Some(vec!["nrt-1".into()])
    })
    .await;
}

async fn node_faults(testbed: &Testbed, node: usize) -> Option<serde_json::Value> {
    testbed.client(testbed.nodes()[node].api().unwrap(), TIMEOUT).get("/skein/v1/faults").await.unwrap()
}

#[tokio::test]
async fn faults_of_a_node_and_its_machines_reach_only_that_node_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    let hang = inject(&faults, "hang hello", None).await.unwrap();
    assert_eq!(hang.machines, [fake::MACHINE.parse().unwrap()]);
    inject(&faults, "skew lhr-1 +5s", None).await.unwrap();
    assert_eq!(node_faults(&testbed, 0).await, None);
    let is_applied = async || {
        let received = node_faults(&testbed, 1).await;
        received.is_some_and(|faults| {
            faults["clock_ahead_ms"] == 5_000 && faults["machines"][fake::MACHINE]["stopped"] == 1.0
        })
    };
    assert!(is_applied().await);
    testbed.restart("lhr-1").await.unwrap();
    eventually("the restarted node has the faults", is_applied).await;
    faults.heal_all().await.unwrap();
    let none = serde_json::to_value(NodeFaults::default()).unwrap();
    assert_eq!(node_faults(&testbed, 1).await, Some(none));
}

#[tokio::test]
async fn crash_is_a_signal_to_the_machine_and_is_not_listed() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    assert!(!inject(&faults, "crash hello lhr", None).await.unwrap().active);
    assert_eq!(node_faults(&testbed, 1).await.unwrap()["signal"], "SIGKILL");
    assert!(faults.list().is_empty());
}

#[tokio::test]
async fn leader_stands_for_the_node_that_leads_the_cluster_store() {
    let dir = tempfile::tempdir().unwrap();
    let (_testbed, faults) = testbed(&dir).await;
    assert_eq!(inject(&faults, "pause leader", None).await.unwrap().text, "pause iad-1");
    assert!(matches!(inject(&faults, "kill leader", None).await, Err(ChaosError::NoLeader)));
    faults.heal_all().await.unwrap();
}

#[tokio::test]
async fn restart_fault_is_not_active_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let (testbed, faults) = testbed(&dir).await;
    let done = inject(&faults, "restart lhr-1", None).await.unwrap();
    assert!(!done.active);
    assert!(faults.list().is_empty());
    assert_eq!(testbed.nodes()[1].incarnation, 2);
}
