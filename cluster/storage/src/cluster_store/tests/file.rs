use std::os::unix::fs::PermissionsExt as _;

use redb::ReadableTable;
use skein_model::facts::FactKey;
use skein_model::node_faults::DiskFaults;

use super::*;
use crate::cluster_store::disk::{DiskError, FACTS, META, Meta};
use skein_cluster::certificates::RootCa;
use skein_cluster::identity::DataKey;
use skein_cluster::supervision::Tasks;

struct NoPeers;

impl RaftTransport for NoPeers {
    fn call(&self, _: NodeNumber, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(async { Err("no peer is connected".into()) })
    }
    fn reachable(&self, _: NodeNumber) -> bool {
        false
    }
}

async fn open_single_node(dir: &Path) -> ClusterStore {
    ClusterStore::open(config(dir, 1), Arc::new(NoPeers), &Tasks::current()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_keeps_its_facts_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_store = open_single_node(dir.path()).await;
    assert_eq!(*cluster_store.state(), Facts::default());
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    cluster_store.propose(app(10, "web")).await.unwrap();
    let facts = cluster_store.state();
    let applied = cluster_store.applied();
    cluster_store.shutdown().await;
    let restarted = open_single_node(dir.path()).await;
    assert_eq!(restarted.state(), facts, "the facts are readable at once");
    assert!(restarted.applied() >= applied);
    restarted.bootstrap(bootstrap_commands()).await.unwrap();
    assert_eq!(restarted.state().nodes().count(), 1, "a repeated bootstrap changes nothing");
    restarted.propose(app(11, "api")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_founded_on_a_host_whose_writes_take_longer_than_the_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let config = ClusterStoreConfig { write_timeout: Duration::ZERO, ..config(dir.path(), 1) };
    let cluster_store = ClusterStore::open(config, Arc::new(NoPeers), &Tasks::current()).await.unwrap();
    cluster_store.0.disk.disk_space.set_faults(DiskFaults { delay_ms: 200, ..DiskFaults::default() });
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    assert_eq!(cluster_store.state().nodes().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_work_and_writes_fail_after_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_store = open_single_node(dir.path()).await;
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    cluster_store.shutdown().await;
    cluster_store.shutdown().await;
    assert!(matches!(cluster_store.propose(app(10, "web")).await, Err(ProposeError::Stopped(_))));
    assert!(cluster_store.state().settings().is_some());
    assert!(cluster_store.status().stopped.is_some());
}

/// A copy of the file has the same content as the file after a crash at that time. Applied facts
/// must reach the disk without a further write.
#[tokio::test(flavor = "multi_thread")]
async fn applied_facts_of_a_single_node_survive_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_store = open_single_node(dir.path()).await;
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    cluster_store.propose(app(10, "web")).await.unwrap();
    let crashed = tempfile::tempdir().unwrap();
    let fact_is_on_disk = async {
        loop {
            let copy = config(crashed.path(), 1);
            std::fs::copy(&cluster_store.0.config.path, &copy.path).unwrap();
            // A copy made during a write may fail to open. The loop then makes another copy.
            if let Ok((disk, state_machine)) = crate::cluster_store::file::load(&copy.path, number(1)) {
                disk.close().await;
                if state_machine.watch().borrow().1.app_by_name("web").is_some() {
                    return;
                }
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, fact_is_on_disk).await.expect("applied facts never reach the disk");
    assert!(open_single_node(crashed.path()).await.state().app_by_name("web").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn file_of_another_node_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    open_single_node(dir.path()).await.shutdown().await;
    let config = ClusterStoreConfig { node: number(2), ..config(dir.path(), 1) };
    let error = ClusterStore::open(config, Arc::new(NoPeers), &Tasks::current()).await.unwrap_err();
    assert!(
        matches!(error, ClusterStoreError::OtherNode { owner: NodeNumber(1), node: NodeNumber(2), .. }),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_file_is_not_replaced_by_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let config = ClusterStoreConfig { create: false, ..config(dir.path(), 1) };
    let error = ClusterStore::open(config.clone(), Arc::new(NoPeers), &Tasks::current()).await.unwrap_err();
    assert!(matches!(error, ClusterStoreError::Missing { .. }), "{error}");
    assert!(!config.path.exists());
    open_single_node(dir.path()).await.shutdown().await;
    ClusterStore::open(config, Arc::new(NoPeers), &Tasks::current()).await.unwrap();
}

/// Machines run as other users on the same host, and the file contains secrets of apps.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_store_file_is_readable_only_by_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk.redb");
    let _disk = Disk::open(&path).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test(flavor = "multi_thread")]
async fn second_node_in_the_same_directory_is_refused_with_the_path() {
    let dir = tempfile::tempdir().unwrap();
    let _first = open_single_node(dir.path()).await;
    let error =
        ClusterStore::open(config(dir.path(), 1), Arc::new(NoPeers), &Tasks::current()).await.unwrap_err();
    let error = error.to_string();
    assert!(
        error.contains("another node runs in this data directory") && error.contains("node-1.redb"),
        "{error}"
    );
}

/// A node that lacks a fact would apply later entries differently from the other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn unreadable_fact_prevents_the_start_and_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_store = open_single_node(dir.path()).await;
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    let key = codec::encode(&FactKey::Org(testing::ORG));
    let corrupt = cluster_store.0.disk.write_synced(move |transaction| {
        transaction.open_table(FACTS)?.insert(key.as_slice(), [9u8, 1].as_slice())?;
        Ok(())
    });
    corrupt.await.unwrap();
    cluster_store.shutdown().await;
    let error = ClusterStore::open(config(dir.path(), 1), Arc::new(NoPeers), &Tasks::current())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("Org") && error.contains("format version 9"), "{error}");
}

/// After a failed write the content of the disk is unknown, so the cluster store must stop.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_store_stops_after_a_disk_failure() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_store = open_single_node(dir.path()).await;
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    let broken = cluster_store.0.disk.write_synced(|_| Err(DiskError::Failed("no space left".into())));
    assert!(broken.await.is_err());
    let refused = cluster_store.propose(app(10, "web")).await;
    assert!(
        matches!(&refused, Err(ProposeError::Stopped(reason)) if reason.contains("no space left")),
        "{refused:?}"
    );
    assert!(cluster_store.state().app_by_name("web").is_none());
    assert!(cluster_store.state().settings().is_some(), "reads still work");
    cluster_store.shutdown().await;
    assert!(cluster_store.watch().has_changed().is_ok(), "tasks that follow the facts keep waiting");
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_message_is_answered_with_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_store = open_single_node(dir.path()).await;
    for bytes in [&[][..], &[9, 9], &[1, 200], &[1, 0]] {
        assert!(cluster_store.handle(number(2), Bytes::copy_from_slice(bytes)).await.is_err(), "{bytes:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn synced_write_includes_earlier_unsynced_writes_in_order() {
    const VALUE: Meta<u32> = Meta::new("value");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk.redb");
    let disk = Disk::open(&path).unwrap();
    for value in 0..200u32 {
        disk.write_unsynced(move |transaction| disk::set_meta(transaction, &VALUE, &value)).unwrap();
    }
    disk.write_synced(|transaction| {
        let row = transaction.open_table(META)?.get("value")?.map(|row| row.value().to_vec());
        assert_eq!(row.map(|row| codec::decode::<u32>(&row).unwrap()), Some(199));
        Ok(())
    })
    .await
    .unwrap();
    let copy = dir.path().join("copy.redb");
    std::fs::copy(&path, &copy).unwrap();
    assert_eq!(Disk::open(&copy).unwrap().meta(&VALUE).unwrap(), Some(199));
    disk.close().await;
    assert!(matches!(disk.meta(&VALUE), Err(DiskError::Closed)));
    assert_eq!(Disk::open(&path).unwrap().meta(&VALUE).unwrap(), Some(199));
}

/// The key must not appear in plain text, neither in the log nor in the facts.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_store_file_has_no_plain_text_key_of_the_app_authority() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_store = open_single_node(dir.path()).await;
    cluster_store.bootstrap(bootstrap_commands()).await.unwrap();
    let root = RootCa::generate("localhost").unwrap();
    let data_key = DataKey::generate();
    let authority = root.seal(&data_key);
    // ring writes 36 bytes of PKCS#8 header before the private scalar (RFC 5915, RFC 5958).
    let secret = data_key.open("skein client authority key", &authority.key).unwrap()[36..68].to_vec();
    cluster_store.propose(Command::CreateAppAuthority { authority: authority.clone() }).await.unwrap();
    cluster_store.shutdown().await;
    let bytes = std::fs::read(&cluster_store.0.config.path).unwrap();
    let contains = |needle: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);
    assert!(contains(&authority.certificate) && contains(&authority.key));
    assert!(!contains(&secret));
}
