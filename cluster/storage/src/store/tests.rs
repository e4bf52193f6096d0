use std::error::Error as _;
use std::time::Duration;

use super::*;
use skein_clock as clock;

fn store() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("store.redb")).unwrap();
    (dir, store)
}

#[tokio::test]
async fn rows_survive_a_reopened_file() {
    let (dir, store) = store();
    store.put("machines", "b", &2u32).await.unwrap();
    store.put("machines", "a", &1u32).await.unwrap();
    store.put("machines", "a", &3u32).await.unwrap();
    drop(store);
    let store = Store::open(&dir.path().join("store.redb")).unwrap();
    assert_eq!(store.get::<u32>("machines", "a").await.unwrap(), Some(3));
    let listing = store.list::<u32>("machines").await.unwrap();
    assert_eq!(listing.rows, [("a".to_owned(), 3), ("b".to_owned(), 2)]);
    assert_eq!(listing.bad, []);
}

#[tokio::test]
async fn missing_and_deleted_rows_are_not_found() {
    let (_dir, store) = store();
    assert_eq!(store.get::<u32>("machines", "a").await.unwrap(), None);
    assert_eq!(store.list::<u32>("machines").await.unwrap().rows, []);
    assert!(!store.delete("machines", "a").await.unwrap());
    store.put("machines", "a", &1u32).await.unwrap();
    assert_eq!(store.get::<u32>("other", "a").await.unwrap(), None, "each table has its own keys");
    assert!(store.delete("machines", "a").await.unwrap());
    assert_eq!(store.get::<u32>("machines", "a").await.unwrap(), None);
}

#[tokio::test]
async fn unreadable_row_is_reported_and_kept() {
    let (_dir, store) = store();
    store.put("machines", "good", &7u32).await.unwrap();
    store.put_bytes("machines", "future", &[9, 1]).unwrap();
    store.put_bytes("machines", "empty", &[]).unwrap();
    let listing = store.list::<u32>("machines").await.unwrap();
    assert_eq!(listing.rows, [("good".to_owned(), 7)]);
    assert_eq!(
        listing.bad,
        [
            BadRow { key: "empty".into(), error: CodecError::Empty },
            BadRow {
                key: "future".into(),
                error: CodecError::Version { format: "number", found: 9, newest: 1 }
            },
        ]
    );
    let error = store.get::<u32>("machines", "future").await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "row \"future\" of table \"machines\": number: format version 9 is not known here; \
         this binary reads versions up to 1"
    );
    assert!(error.source().is_none(), "`{{:#}}` of anyhow would repeat the cause");
    assert_eq!(store.get_bytes("machines", "future").unwrap(), Some(vec![9, 1]));
}

#[test]
fn a_file_that_is_in_use_is_refused_with_its_path() {
    let (dir, store) = store();
    let path = dir.path().join("store.redb");
    let error = Store::open(&path).unwrap_err();
    assert!(matches!(error, StoreError::InUse(_)) && !error.is_loss(), "{error}");
    assert!(error.to_string().contains("store.redb"), "{error}");
    assert!(error.source().is_none(), "`{{:#}}` of anyhow would repeat the cause");
    drop(store);
    Store::open(&path).unwrap();
}

#[test]
fn only_a_missing_or_damaged_file_counts_as_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store.redb");
    let error = || Store::open_existing(&path).unwrap_err();
    assert!(matches!(error(), StoreError::Missing(_)) && error().is_loss(), "{}", error());
    std::fs::write(&path, [7; 10_000]).unwrap();
    assert!(matches!(error(), StoreError::Damaged { .. }) && error().is_loss(), "{}", error());
    std::fs::remove_file(&path).unwrap();
    // The operating system refuses to open a link to itself, even for root.
    std::os::unix::fs::symlink(&path, &path).unwrap();
    assert!(matches!(error(), StoreError::Open { .. }) && !error().is_loss(), "{}", error());
}

/// Machines run as other users on the same host, and these files contain secrets of apps.
#[test]
fn store_file_is_readable_only_by_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["new.redb", "old.redb"] {
        let path = dir.path().join(name);
        if name == "old.redb" {
            std::fs::write(&path, "").unwrap();
            std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        }
        drop(Store::open(&path).unwrap());
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "{name}");
    }
}

#[tokio::test]
async fn injected_disk_faults_refuse_and_delay_writes_until_they_are_removed() {
    let (_dir, store) = store();
    store.set_disk_faults(DiskFaults { full: true, delay_ms: 0 });
    assert!(matches!(store.put("machines", "a", &1u32).await, Err(StoreError::Full(_))));
    assert_eq!(store.get::<u32>("machines", "a").await.unwrap(), None, "reads still work");
    store.set_disk_faults(DiskFaults { full: false, delay_ms: 50 });
    let began = clock::now();
    store.put("machines", "a", &1u32).await.unwrap();
    assert!(clock::now() - began >= Duration::from_millis(50));
    store.set_disk_faults(DiskFaults::default());
    store.put("machines", "a", &2u32).await.unwrap();
    assert_eq!(store.get::<u32>("machines", "a").await.unwrap(), Some(2));
}
