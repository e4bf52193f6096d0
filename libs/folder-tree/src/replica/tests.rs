use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;

use proptest::prelude::*;
use rustix::fs::{XattrFlags, removexattr, setxattr};

use super::*;
use crate::tests::wait_until_settled;
use crate::{Mirror, Paths, Properties, Scanner};

struct Pair {
    root: tempfile::TempDir,
    mirror: Mirror,
    replica: Replica,
}

impl Pair {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("from")).unwrap();
        Self {
            mirror: Mirror::new(&root.path().join("from"), 0).unwrap(),
            replica: Replica::new(root.path(), IdShift::default()).unwrap(),
            root,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("from").join(name)
    }

    fn stream(&mut self, is_last: bool) -> Vec<u8> {
        let mut stream = Vec::new();
        self.mirror.send_tree(&mut stream, &AtomicU64::default(), is_last).unwrap();
        stream
    }

    fn round(&mut self) {
        wait_until_settled();
        let stream = self.stream(false);
        self.replica.apply(&mut &stream[..]).unwrap();
    }

    /// Compares the copy with the original, and returns the length of the last stream.
    fn finish(mut self) -> usize {
        let stream = self.stream(true);
        let [from, to] = ["from", "to"].map(|name| self.root.path().join(name));
        self.replica.apply_last(&mut &stream[..]).unwrap();
        self.replica.finish(&to).unwrap();
        assert_eq!(describe(&to), describe(&from));
        crate::remove(self.root.path()).unwrap();
        stream.len()
    }
}

fn describe(root: &Path) -> Vec<String> {
    let mut paths = Paths::default();
    let mut lines = Vec::new();
    let describe = |item: Item, _: &File| {
        let path = PathBuf::from_iter(paths.of_next(&item).iter().skip(1));
        let content = item.kind().is_file().then(|| fs::read(root.join(&path)).unwrap());
        let properties = Properties { accessed: 0, ..item.properties };
        lines.push(format!("{path:?} {} {:?} {content:?} {properties:?}", item.links, item.target));
        Ok(())
    };
    Scanner::new(root).unwrap().scan(describe).unwrap();
    lines
}

#[test]
fn last_round_neither_sends_nor_touches_unchanged_files() {
    let mut pair = Pair::new();
    fs::create_dir(pair.path("mail")).unwrap();
    for number in 0..500 {
        fs::write(pair.path(&format!("mail/{number}")), "old").unwrap();
    }
    pair.round();
    let placed = pair.replica.staging.contents_path().with_file_name("tree/mail/7");
    let unchanged = File::open(placed).unwrap();
    let changed_at = || unchanged.metadata().map(|file| (file.ctime(), file.ctime_nsec())).unwrap();
    let before = changed_at();

    fs::write(pair.path("mail/250"), "new").unwrap();
    fs::remove_file(pair.path("mail/100")).unwrap();
    wait_until_settled();
    let stream = pair.stream(false);
    pair.replica.apply(&mut &stream[..]).unwrap();

    assert_eq!(changed_at(), before);
    assert!(stream.len() < 1_000, "{}", stream.len());
    assert!(pair.finish() < 1_000);
}

#[test]
fn listing_that_is_no_tree_is_refused() {
    let mut pair = Pair::new();
    fs::write(pair.path("abcdefgh"), "text").unwrap();
    let stream = pair.stream(true);
    let mut escaping = stream.clone();
    let name = stream.windows(8).position(|window| window == b"abcdefgh").unwrap();
    escaping[name..name + 8].copy_from_slice(b"../../xy");
    let mut too_deep = stream.clone();
    too_deep[name - 9] = 2;

    for mut stream in [&escaping[..], &too_deep, &stream[..stream.len() - 1]] {
        let scratch = tempfile::tempdir().unwrap();
        assert!(Replica::new(scratch.path(), IdShift::default()).unwrap().apply_last(&mut stream).is_err());
    }
}

/// Makes one change. Many are impossible, such as a file below a file.
fn change(kind: u8, path: &Path, other: &Path, byte: u8) -> io::Result<()> {
    match kind {
        0..=2 => fs::write(path, [byte]),
        3 | 4 => fs::create_dir_all(path),
        5 => crate::remove(path),
        6 | 7 => fs::rename(path, other),
        8 => fs::hard_link(path, other),
        9 => symlink("/nowhere/at/all", path),
        10 => fs::set_permissions(path, Permissions::from_mode(0o500 | u32::from(byte))),
        11 => Ok(setxattr(path, "user.colour", &[byte], XattrFlags::empty())?),
        _ => Ok(removexattr(path, "user.colour")?),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn copy_equals_the_original_after_any_changes_between_rounds(
        rounds in proptest::collection::vec(
            proptest::collection::vec((0..13u8, "[abc](/[ab]){0,2}", "[abc](/[ab]){0,2}", any::<u8>()), 0..40),
            2..5,
        ),
    ) {
        let mut pair = Pair::new();
        for (number, changes) in rounds.into_iter().enumerate() {
            if number > 0 {
                pair.round();
            }
            for (kind, path, other, byte) in changes {
                drop(change(kind, &pair.path(&path), &pair.path(&other), byte));
            }
        }
        pair.finish();
    }
}
