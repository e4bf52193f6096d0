use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use super::*;
use crate::tests::wait_until_settled;

struct Volume {
    from: PathBuf,
    to: PathBuf,
    _dir: tempfile::TempDir,
}

impl Volume {
    /// Each file has the content `old`.
    fn with(parent: &Path, names: &[&str]) -> Self {
        let dir = tempfile::tempdir_in(parent).unwrap();
        let from = dir.path().join("from");
        fs::create_dir_all(from.join("sub")).unwrap();
        names.iter().for_each(|name| fs::write(from.join(name), "old").unwrap());
        Self { from, to: dir.path().join("to"), _dir: dir }
    }

    fn advance(&self) -> Capture {
        wait_until_settled();
        let mut capture = Capture::new(&self.from, &self.to).unwrap();
        assert_eq!(capture.advance(u64::MAX, &|| false).unwrap(), Advance::Ready);
        capture
    }

    fn copied(&self, name: &str) -> String {
        fs::read_to_string(self.to.join(name)).unwrap()
    }
}

fn finish(capture: Capture) {
    wait_until_settled();
    capture.complete(&|| false).unwrap().build(&IdShift::default()).unwrap().finish().unwrap();
}

#[test]
fn pause_copies_only_what_has_changed_and_the_result_is_the_state_of_the_pause() {
    let volume = Volume::with(&std::env::temp_dir(), &["sub/same", "backdated", "removed", "linked"]);
    let Volume { from, to, .. } = &volume;
    let capture = volume.advance();
    let same = FileId::of(&fs::metadata(from.join("sub/same")).unwrap());
    capture.staging.content(same).unwrap().write_all_at(b"not read again", 0).unwrap();

    let backdated = File::options().write(true).open(from.join("backdated")).unwrap();
    let modified = backdated.metadata().unwrap().modified().unwrap();
    backdated.write_all_at(b"new", 0).unwrap();
    backdated.set_modified(modified).unwrap();
    fs::remove_file(from.join("removed")).unwrap();
    fs::write(from.join("added"), "new").unwrap();
    fs::hard_link(from.join("linked"), from.join("second")).unwrap();
    fs::rename(from.join("sub"), from.join("renamed")).unwrap();
    finish(capture);

    let contents = ["renamed/same", "backdated", "added", "second"].map(|name| volume.copied(name));
    assert_eq!(contents, ["not read again", "new", "new", "old"]);
    assert_eq!(fs::metadata(to.join("linked")).unwrap().nlink(), 2);
    assert_eq!(fs::read_dir(to).unwrap().count(), 5);
}

/// Gives `work` the first byte of a file, through a shared mapping.
#[allow(unsafe_code, reason = "the byte is mapped for as long as it is borrowed")]
fn with_mapping<T>(path: &Path, work: impl FnOnce(&mut u8) -> T) -> T {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let rights = ProtFlags::READ | ProtFlags::WRITE;
    unsafe {
        let address = mmap(std::ptr::null_mut(), 1, rights, MapFlags::SHARED, file, 0).unwrap();
        let result = work(&mut *address.cast());
        munmap(address, 1).unwrap();
        result
    }
}

#[test]
fn file_that_was_mapped_during_the_copy_is_read_again_whatever_its_times_say() {
    for parent in [std::env::temp_dir(), "/dev/shm".into()] {
        let volume = Volume::with(&parent, &["early", "brief"]);
        let capture = with_mapping(&volume.from.join("early"), |byte| {
            *std::hint::black_box(&mut *byte) = b'1';
            let capture = volume.advance();
            *byte = b'2';
            capture
        });
        with_mapping(&volume.from.join("brief"), |byte| *byte = std::hint::black_box(*byte) + 1);
        finish(capture);
        assert_eq!([volume.copied("early"), volume.copied("brief")], ["2ld", "pld"], "{parent:?}");
    }
}

#[test]
fn known_files_do_not_count_towards_the_budget() {
    let volume = Volume::with(&std::env::temp_dir(), &["sub/file"]);
    wait_until_settled();
    let mut capture = Capture::new(&volume.from, &volume.to).unwrap();
    assert_eq!(capture.advance(1, &|| false).unwrap(), Advance::OverBudget);
    let mut capture = capture.except(|path, _| path == Path::new("from/sub/file"));
    assert_eq!(capture.advance(1, &|| false).unwrap(), Advance::Ready);
}
