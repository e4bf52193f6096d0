use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folder_tree::{IdShift, Item, Paths, Scanner, open_content};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{Credentials, Id};
use skein_cluster::identity::sha256;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::cipher::BackupKey;
use crate::error::BackupError;

const VOLUME: &str = "vol_000000000001";

struct Fixture {
    backend: Backend,
    key: Credentials,
    volume: PathBuf,
    dir: tempfile::TempDir,
    _runtime: Runtime,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let volume = dir.path().join(VOLUME);
        fs::create_dir(&volume).unwrap();
        let files = Files::Directory(Directory { location: dir.path().display().to_string(), keeper: None });
        let backend = Backend::new(files, "store".into(), runtime.handle().clone(), CancellationToken::new());
        let (seal, password) = BackupKey::generate().public().new_password();
        let key = Credentials::Masterkey(Repository::create(backend.renewed(), seal, &password).unwrap());
        Self { backend, key, volume, dir, _runtime: runtime }
    }

    fn open(&self) -> Repository {
        Repository::open(self.backend.renewed(), &self.key).unwrap()
    }

    fn write_random(&self, name: &str, bytes: u64) {
        let path = self.volume.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut random = File::open("/dev/urandom").unwrap().take(bytes);
        std::io::copy(&mut random, &mut File::create(path).unwrap()).unwrap();
    }

    fn save_after(&self, parent: Option<Id>, before_pause: impl FnOnce()) -> Result<Id, BackupError> {
        let scratch = tempfile::tempdir_in(&self.dir).unwrap();
        let saving = Saving::begin(self.open(), self.volume.clone(), parent)?;
        let (saving, capture) = saving.prepare(&scratch.path().join("changed"))?;
        before_pause();
        saving.finish(&capture.complete(&|| false)?, "backup")
    }

    fn save(&self, parent: Option<Id>) -> Result<Id, BackupError> {
        self.wait_until_settled();
        self.save_after(parent, || {})
    }

    /// Files that have just changed would all take the way of the pause. Those of a tmpfs always do once they were read.
    fn wait_until_settled(&self) {
        let probe = tempfile::tempdir_in(&self.dir).unwrap();
        File::create(probe.path().join("newest")).unwrap();
        while !items(probe.path())[Path::new("newest")].0.is_settled {
            std::thread::yield_now();
        }
    }

    fn restore(&self, snapshot: Id) -> Result<PathBuf, BackupError> {
        let to = tempfile::tempdir_in(&self.dir).unwrap().keep().join("restored");
        self.open()
            .restore(snapshot, &VOLUME.parse().unwrap(), &to, &IdShift::default(), &Default::default())
            .map(|()| to)
    }

    /// With their sizes, the largest last.
    fn packs(&self) -> BTreeSet<(u64, PathBuf)> {
        let directory = self.dir.path().join("store/data");
        let files = items(&directory).into_iter().filter(|(_, (item, _))| item.kind().is_file());
        files.map(|(path, (item, _))| (item.stamp.size, directory.join(path))).collect()
    }

    fn stored_bytes(&self) -> u64 {
        self.packs().iter().map(|(size, _)| size).sum()
    }
}

/// With the hashes of their contents.
fn items(directory: &Path) -> BTreeMap<PathBuf, (Item, [u8; 32])> {
    let mut paths = Paths::default();
    let mut all = BTreeMap::new();
    let scanned = Scanner::new(directory).unwrap().scan(|item, handle| {
        let mut content = Vec::new();
        if item.kind().is_file() {
            open_content(handle)?.read_to_end(&mut content)?;
        }
        all.insert(paths.of_next(&item).iter().skip(1).collect(), (item, sha256(&content)));
        Ok(())
    });
    scanned.unwrap();
    all
}

/// All that a copy has to keep.
fn state(directory: &Path) -> Vec<String> {
    let line = |(path, (mut item, hash)): (PathBuf, (Item, [u8; 32]))| {
        item.properties.accessed = 0;
        item.properties.attributes.sort();
        format!("{path:?} {:?} {} {:?} {}", item.target, item.links, item.properties, Id::new(hash))
    };
    items(directory).into_iter().map(line).collect()
}

#[test]
fn every_kind_of_entry_comes_back_as_it_was() {
    let fixture = Fixture::new();
    let at = |name: &[u8]| fixture.volume.join(OsStr::from_bytes(name));
    let empty = fixture.save(None).unwrap();
    assert_eq!(state(&fixture.restore(empty).unwrap()), state(&fixture.volume));
    fixture.write_random("a/b/large", 3 << 20);
    for name in [&b"a.b"[..], b"a\\x41", b"\"quoted\"\n", b"latin\xe9", b"Z", "é".as_bytes()] {
        fs::write(at(name), name).unwrap();
    }
    fs::write(at(b"empty"), "").unwrap();
    fs::create_dir(at(b"hollow")).unwrap();
    fs::write(at(b"like the tree of an empty directory"), "{\"nodes\":[]}\n").unwrap();
    fs::hard_link(at(b"Z"), at(b"a/second")).unwrap();
    symlink(OsStr::from_bytes(b"/nowhere/\xff"), at(b"link")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, at(b"pipe"), 0o640.into()).unwrap();
    File::create(at(b"sparse")).unwrap().write_all_at(b"end", 8 << 20).unwrap();
    for (name, value) in [(&b"user.note"[..], &b"\0\xff"[..]), (b"user.\xff", b"")] {
        rustix::fs::setxattr(at(b"Z"), name, value, rustix::fs::XattrFlags::empty()).unwrap();
    }
    fs::set_permissions(at(b"Z"), fs::Permissions::from_mode(0o6751)).unwrap();
    fs::set_permissions(&fixture.volume, fs::Permissions::from_mode(0o1770)).unwrap();

    let first = fixture.save(Some(empty)).unwrap();
    let unchanged = fixture.save(Some(first)).unwrap();
    prune(&fixture.backend, &fixture.key).unwrap();

    for snapshot in [first, unchanged] {
        let restored = fixture.restore(snapshot).unwrap();
        assert_eq!(state(&restored), state(&fixture.volume));
        assert!(fs::metadata(restored.join("sparse")).unwrap().blocks() < 1_000);
    }
}

#[test]
fn second_snapshot_stores_only_the_change_and_pruning_only_frees_what_was_released() {
    let fixture = Fixture::new();
    fixture.write_random("kept", 2 << 20);
    fixture.write_random("removed", 2 << 20);
    let first = fixture.save(None).unwrap();
    let first_state = state(&fixture.volume);
    let first_bytes = fixture.stored_bytes();
    fs::remove_file(fixture.volume.join("removed")).unwrap();
    fixture.write_random("added", 10_000);

    let second = fixture.save(Some(first)).unwrap();

    assert!(fixture.stored_bytes() - first_bytes < 20_000);
    let release = |released: BTreeSet<Id>| {
        let grace = Duration::from_secs(3_600);
        forget(fixture.backend.renewed(), &fixture.key, &[second].into(), &released, grace).unwrap();
        prune(&fixture.backend, &fixture.key).unwrap();
    };
    release([].into());
    assert_eq!(state(&fixture.restore(first).unwrap()), first_state);
    release([first].into());
    assert!(fixture.stored_bytes() < 3 << 20);
    assert_eq!(state(&fixture.restore(second).unwrap()), state(&fixture.volume));
}

#[test]
fn files_with_equal_names_sizes_and_times_are_told_apart() {
    let fixture = Fixture::new();
    let at = |name: &str| fixture.volume.join(name);
    for name in ["one/file", "two/file"] {
        fixture.write_random(name, 100);
    }
    for name in ["one/file", "two/file"] {
        File::open(at(name)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    let first = fixture.save(None).unwrap();
    for (from, to) in [("one", "aside"), ("two", "one"), ("aside", "two")] {
        fs::rename(at(from), at(to)).unwrap();
    }
    let second = fixture.save(Some(first)).unwrap();
    assert_eq!(state(&fixture.restore(second).unwrap()), state(&fixture.volume));
}

#[test]
fn files_and_links_that_change_during_the_walk_are_stored_as_they_are_in_the_pause() {
    let fixture = Fixture::new();
    (0..40).for_each(|number| fixture.write_random(&format!("{number}/file"), 60_000));
    let change = |step: u64| {
        let name = (step * 7 % 10 * 4).to_string();
        let path = fixture.volume.join(&name);
        folder_tree::remove(&path).unwrap();
        match step % 3 {
            0 => symlink(fixture.dir.path(), path).unwrap(),
            1 => fixture.write_random(&name, step % 9_000),
            _ => fixture.write_random(&format!("{name}/file"), 60_000),
        }
    };
    let mut parent = None;
    for _ in 0..4 {
        fixture.wait_until_settled();
        let is_paused = AtomicBool::new(false);
        let saved = std::thread::scope(|scope| {
            let app =
                scope.spawn(|| (0..).take_while(|_| !is_paused.load(Ordering::Relaxed)).for_each(change));
            let saved = fixture.save_after(parent, || {
                is_paused.store(true, Ordering::Relaxed);
                app.join().unwrap();
            });
            is_paused.store(true, Ordering::Relaxed);
            saved.unwrap()
        });
        assert_eq!(state(&fixture.restore(saved).unwrap()), state(&fixture.volume));
        parent = Some(saved);
    }
}

#[test]
fn pack_that_is_altered_or_missing_is_named_and_harms_no_earlier_snapshot() {
    let fixture = Fixture::new();
    fixture.write_random("early", 1_000);
    let first = fixture.save(None).unwrap();
    let first_state = state(&fixture.volume);
    fixture.write_random("late", 100_000);
    let second = fixture.save(Some(first)).unwrap();
    let (_, pack) = fixture.packs().pop_last().unwrap();
    let named = BackupError::Damaged(pack.strip_prefix(&fixture.dir).unwrap().display().to_string());

    File::options().write(true).open(&pack).unwrap().write_all_at(b"altered", 500).unwrap();
    assert_eq!(fixture.open().verify(second, &VOLUME.parse().unwrap()), Err(named.clone()));
    fs::remove_file(&pack).unwrap();
    assert_eq!(fixture.restore(second), Err(named));

    assert!(matches!(fixture.save(Some(second)), Err(BackupError::Damaged(_))));
    assert_eq!(state(&fixture.restore(first).unwrap()), first_state);
    assert!(fixture.open().verify(first, &"vol_000000000002".parse().unwrap()).is_err());
}

#[test]
fn huge_hole_is_refused_without_reading_it() {
    let fixture = Fixture::new();
    File::create(fixture.volume.join("hole")).unwrap().set_len(1 << 40).unwrap();
    let error = fixture.save(None).unwrap_err().to_string();
    assert!(error.contains("256 GiB in holes"), "{error}");
}

/// Checks what `restic check` does: that each blob of a snapshot is in the index as the kind that it is used as.
fn assert_kinds(fixture: &Fixture, snapshot: Id) {
    let repository = fixture.open();
    let snapshot: SnapshotFile = repository.inner.get_file(&snapshot.into()).unwrap();
    let mut trees = vec![snapshot.tree];
    while let Some(tree) = trees.pop() {
        for node in repository.inner.get_tree(&tree).unwrap().nodes {
            assert_ne!(node.meta.device_id, 0, "each tree with an entry has the salt");
            for blob in node.content.iter().flatten() {
                repository.inner.get_index_entry(blob).unwrap();
            }
            trees.extend(node.subtree);
        }
    }
}

#[test]
fn file_with_the_bytes_of_the_empty_tree_spoils_no_backup_and_no_pruning() {
    // The file first comes by way of the local disk.
    save_and_prune(&[(true, false), (true, true), (false, true), (false, false), (true, true)]);
}

#[test]
fn file_with_the_bytes_of_the_empty_tree_may_first_come_with_a_draft() {
    save_and_prune(&[(true, true), (true, false)]);
}

/// Each step says whether the volume has such a file, and whether it has an empty directory.
fn save_and_prune(steps: &[(bool, bool)]) {
    let fixture = Fixture::new();
    let file = fixture.volume.join("a-graph.json");
    let directory = fixture.volume.join("uploads");
    let mut parent = None;
    for &(has_file, has_directory) in steps {
        folder_tree::remove(&file).unwrap();
        folder_tree::remove(&directory).unwrap();
        if has_file {
            fs::write(&file, empty_tree::EMPTY_TREE).unwrap();
        }
        if has_directory {
            fs::create_dir(&directory).unwrap();
        }
        // The pack with the file is complete before the directory is reached.
        fixture.write_random("large", if has_file && has_directory { 12 << 20 } else { 1 });

        let saved = fixture.save(parent).unwrap();
        forget(
            fixture.backend.renewed(),
            &fixture.key,
            &[saved].into(),
            &parent.into_iter().collect(),
            Duration::ZERO,
        )
        .unwrap();
        prune(&fixture.backend, &fixture.key).unwrap();

        assert_kinds(&fixture, saved);
        assert_eq!(state(&fixture.restore(saved).unwrap()), state(&fixture.volume));
        parent = Some(saved);
    }
}
