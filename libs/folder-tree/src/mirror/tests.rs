use std::os::unix::fs::MetadataExt as _;

use proptest::prelude::*;
use rustix::fs::{FallocateFlags, fallocate};

use super::*;
use crate::{IdShift, unpack};

struct Pair {
    root: tempfile::TempDir,
    mirror: Mirror,
}

impl Pair {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        ["from", "contents"].iter().for_each(|name| fs::create_dir(root.path().join(name)).unwrap());
        Self { mirror: Mirror::new(&root.path().join("from"), 0).unwrap(), root }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("from").join(name)
    }

    fn open(&self, name: &str) -> File {
        File::options().write(true).create(true).truncate(false).open(self.path(name)).unwrap()
    }

    fn round(&mut self) -> u64 {
        let mut stream = Vec::new();
        self.mirror.send_changes(&mut stream, &AtomicU64::default()).unwrap();
        apply_changes(&mut &stream[..], &self.root.path().join("contents")).unwrap()
    }

    /// Compares the copy with the original, and returns the length of the last stream.
    fn finish(self) -> usize {
        let [from, contents, to] = ["from", "contents", "to"].map(|name| self.root.path().join(name));
        let mut stream = Vec::new();
        self.mirror.finish(&mut stream, &AtomicU64::default()).unwrap();
        let mut rest = &stream[..];
        apply_changes(&mut rest, &contents).unwrap();
        let _unfinished = unpack(&mut rest, &to, &IdShift::default(), Some(&contents)).unwrap();
        let files = |directory: PathBuf| {
            let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
            BTreeMap::from_iter(entries.map(|entry| {
                (
                    entry.file_name(),
                    (entry.metadata().unwrap().nlink(), hash(&fs::read(entry.path()).unwrap())),
                )
            }))
        };
        assert_eq!(files(from), files(crate::unfinished_name(&to).join("tree")));
        assert_eq!(files(contents), BTreeMap::new(), "contents of removed files are left");
        stream.len()
    }
}

#[test]
fn only_changed_blocks_of_a_large_file_are_sent_again_and_no_holes() {
    let mut pair = Pair::new();
    let table = pair.open("table");
    table.write_all_at(&vec![7; 1 << 20], 8 << 20).unwrap();
    fs::hard_link(pair.path("table"), pair.path("link")).unwrap();
    assert_eq!(pair.round(), 1 << 20);
    assert_eq!(pair.round(), 0);

    table.write_all_at(b"row", (8 << 20) + 20_000).unwrap();

    assert!(pair.finish() < 2 * MIN_BLOCK_BYTES as usize);
}

#[test]
fn block_beyond_the_limit_is_refused() {
    let mut stream = Vec::new();
    write_numbers(&mut stream, &[CREATE, 1, 1, 0, u64::MAX, 0]).unwrap();
    let error = apply_changes(&mut &stream[..], tempfile::tempdir().unwrap().path()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

proptest! {
    #[test]
    fn copy_equals_the_original_after_any_changes_between_rounds(
        steps in proptest::collection::vec((0..8, "[ab]", 0..50_000u64, 1..30_000u64, any::<u8>()), 0..30),
    ) {
        let mut pair = Pair::new();
        for (kind, name, offset, length, byte) in steps {
            let file = pair.open(&name);
            match kind {
                0 | 1 => file.write_all_at(&vec![byte; length as usize], offset).unwrap(),
                2 => file.set_len(offset).unwrap(),
                3 => fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length).unwrap(),
                4 => fs::remove_file(pair.path(&name)).unwrap(),
                5 => fs::rename(pair.path(&name), pair.path("a")).unwrap(),
                _ => _ = pair.round(),
            }
        }
        pair.finish();
    }
}
