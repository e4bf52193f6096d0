use skein_model::cluster_view::{Changes, fold};
use skein_model::machine::MachineConfig;
use skein_model::record::MachineRecord;
use skein_testing as testing;

use super::*;
use skein_cluster::configs::hash_of;
use skein_cluster::published_view;

/// A configuration with this image, as its hash and its JSON.
fn config_entry(image: &str) -> (ConfigHash, Bytes) {
    let config = MachineConfig { image: image.to_owned(), ..MachineConfig::default() };
    let json: Bytes = serde_json::to_vec(&config).unwrap().into();
    (hash_of(&json), json)
}

/// A cluster view with one Machine for each configuration.
fn cluster_view_using(hashes: &[ConfigHash]) -> ClusterView {
    let records = (1..).zip(hashes).map(|(id, hash)| MachineRecord { config: *hash, ..testing::record(id) });
    let nodes = vec![testing::facts(testing::node(1, "iad"), 1, records)];
    fold(&ClusterView::default(), Changes { nodes, ..Changes::default() })
}

async fn hashes_after_reopening(path: &Path) -> Vec<ConfigHash> {
    let (_, configs) = ConfigCache::open(path).await.unwrap();
    configs.into_iter().map(|(hash, _)| hash).collect()
}

#[tokio::test]
async fn configurations_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("configs");
    let (cache, cached) = ConfigCache::open(&path).await.unwrap();
    assert!(cached.is_empty());
    let (hash, json) = config_entry("skein/hello");
    let (sender, receiver) = mpsc::channel(4);
    sender.send((hash, json)).await.unwrap();
    drop(sender);
    cache.run(receiver, published_view::channel(cluster_view_using(&[])).1, CancellationToken::new()).await;

    let (_, configs) = ConfigCache::open(&path).await.unwrap();
    assert_eq!((configs[0].0, configs[0].1.image.as_str(), configs.len()), (hash, "skein/hello", 1));
}

#[tokio::test]
async fn unused_configuration_is_removed_after_ten_minutes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("configs");
    let (mut cache, _) = ConfigCache::open(&path).await.unwrap();
    let used = config_entry("skein/used");
    let unused = config_entry("skein/unused");
    let used_hash = used.0;
    let unused_hash = unused.0;
    cache.write(vec![used, unused]).await.unwrap();

    let start = Instant::now();
    assert_eq!(cache.find_unused(&cluster_view_using(&[]), start), []);
    assert_eq!(cache.find_unused(&cluster_view_using(&[used_hash]), start + KEEP_UNUSED / 2), []);
    assert_eq!(
        cache.find_unused(&cluster_view_using(&[]), start + KEEP_UNUSED),
        [unused_hash],
        "`used_hash` stays: a Machine used it at `KEEP_UNUSED / 2`, which restarted its timer"
    );
    cache.remove(vec![unused_hash]).await.unwrap();
    drop(cache);
    assert_eq!(hashes_after_reopening(&path).await, [used_hash]);
}

#[tokio::test]
async fn damaged_configuration_is_dropped_and_the_others_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("configs");
    let (mut cache, _) = ConfigCache::open(&path).await.unwrap();
    let good = config_entry("skein/good");
    let other = config_entry("skein/other");
    // A damaged entry: the hash of one configuration with the JSON of another.
    let hash_mismatch = (config_entry("skein/wrong").0, other.1);
    let good_hash = good.0;
    cache.write(vec![good, hash_mismatch]).await.unwrap();
    drop(cache);
    assert_eq!(hashes_after_reopening(&path).await, [good_hash]);
}

#[tokio::test]
async fn unreadable_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("configs");
    std::fs::write(&path, [7; 10_000]).unwrap();
    let (mut cache, cached) = ConfigCache::open(&path).await.unwrap();
    assert!(cached.is_empty());
    let (hash, json) = config_entry("skein/hello");
    cache.write(vec![(hash, json)]).await.unwrap();
    drop(cache);
    assert_eq!(hashes_after_reopening(&path).await, [hash]);
}

#[tokio::test]
async fn second_open_fails_and_leaves_the_file_intact() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("configs");
    let (mut running, _) = ConfigCache::open(&path).await.unwrap();
    let (hash, json) = config_entry("skein/hello");
    running.write(vec![(hash, json)]).await.unwrap();
    let error = ConfigCache::open(&path).await.unwrap_err();
    assert!(matches!(error, StoreError::InUse(_)), "{error}");
    drop(running);
    assert_eq!(hashes_after_reopening(&path).await, [hash]);
}
