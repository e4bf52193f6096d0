use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use rustix::fs::{CWD, FileType, Gid, Mode, RenameFlags, Uid, XattrFlags};
use skein_testing::skipped;

use super::*;
use crate::walk::{Step, walk};

/// A temporary directory with a `volume`, a directory `outside` with a file `secret`, and a place for a `copy`.
struct Directories {
    volume: PathBuf,
    outside: PathBuf,
    copy: PathBuf,
    _dir: tempfile::TempDir,
}

fn directories() -> Directories {
    let dir = tempfile::tempdir().unwrap();
    let [volume, outside, copy] = ["volume", "outside", "copy"].map(|name| dir.path().join(name));
    fs::create_dir(&volume).unwrap();
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "secret").unwrap();
    Directories { volume, outside, copy, _dir: dir }
}

fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    copy(from, to, &IdShift::default(), &|| false)?.finish()
}

/// Waits until the files that were changed before this call count as settled.
pub(crate) fn wait_until_settled() {
    std::thread::sleep(std::time::Duration::from_nanos(2 * scan::TICK as u64));
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Runs `test` in a thread without privileges.
fn as_ordinary_user(test: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            if is_root() {
                rustix::thread::set_thread_gid(Gid::from_raw(65534)).unwrap();
                rustix::thread::set_thread_uid(Uid::from_raw(65534)).unwrap();
            }
            test();
        });
    });
}

#[test]
fn copy_keeps_content_links_holes_special_files_and_metadata() {
    let Directories { volume, outside, copy, _dir } = directories();
    fs::create_dir(volume.join("sub")).unwrap();
    let sparse = File::create(volume.join("sub/sparse")).unwrap();
    sparse.write_all_at(b"middle", 32 << 20).unwrap();
    sparse.set_len(64 << 20).unwrap();
    let large: Vec<u8> = (0..9 << 20).map(|index| (index % 251) as u8).collect();
    fs::write(volume.join("large"), &large).unwrap();
    for name in ["second", "sub/third"] {
        fs::hard_link(volume.join("large"), volume.join(name)).unwrap();
    }
    symlink(&outside, volume.join("link")).unwrap();
    rustix::fs::mknodat(CWD, volume.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    let has_attributes =
        rustix::fs::setxattr(volume.join("large"), "user.a", b"b", XattrFlags::empty()).is_ok();
    set_mode(&volume.join("large"), 0o440);
    set_mode(&volume.join("sub"), 0o2750);
    let outside_time = fs::metadata(&outside).unwrap().modified().unwrap();

    copy_all(&volume, &copy).unwrap();

    let of = |root: &Path, name: &str| fs::symlink_metadata(root.join(name)).unwrap();
    for name in ["", "sub", "sub/sparse", "large", "link", "fifo"] {
        let [original, copied] = [&volume, &copy].map(|root| {
            let file = of(root, name);
            (file.mode(), file.uid(), file.nlink(), file.modified().unwrap())
        });
        assert_eq!(original, copied, "{name}");
    }
    assert!(fs::read(copy.join("large")).unwrap() == large);
    assert!(fs::read(copy.join("sub/sparse")).unwrap() == fs::read(volume.join("sub/sparse")).unwrap());
    assert_eq!(of(&copy, "large").ino(), of(&copy, "sub/third").ino());
    assert_eq!(fs::read_link(copy.join("link")).unwrap(), outside);
    assert_eq!(fs::metadata(&outside).unwrap().modified().unwrap(), outside_time);
    assert!(of(&copy, "fifo").file_type().is_fifo());
    assert_eq!(rustix::fs::getxattr(copy.join("large"), "user.a", &mut [0u8; 8]).is_ok(), has_attributes);
    assert!(size(&copy).unwrap() < 12 << 20, "holes stay holes, and a file with three names counts once");
    assert!(!unfinished_name(&copy).exists());
}

#[test]
fn missing_directory_is_an_error_that_names_it() {
    let Directories { volume, copy, _dir, .. } = directories();
    let missing = volume.join("missing");
    for error in [copy_all(&missing, &copy).unwrap_err(), size(&missing).unwrap_err()] {
        assert!(error.to_string().contains(missing.to_str().unwrap()), "{error}");
    }
    assert!(!copy.exists());
}

#[test]
fn cancelled_copy_does_not_get_its_name() {
    let Directories { volume, copy: to, _dir, .. } = directories();
    assert!(copy(&volume, &to, &IdShift::default(), &|| true).is_err());
    assert!(!to.exists());
}

/// The number of a file's pages that are not on the disk yet; `None` before Linux 6.5.
fn dirty_pages(path: &Path) -> Option<u64> {
    const SYS_CACHESTAT: libc::c_long = 451;
    let file = File::open(path).unwrap();
    let whole_file = [0u64; 2];
    let mut counts = [0u64; 5];
    #[allow(unsafe_code, reason = "both arrays have the layout of the structs that `cachestat` takes")]
    let result = unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), whole_file.as_ptr(), counts.as_mut_ptr(), 0)
    };
    let [_cached, dirty, being_written, ..] = counts;
    (result == 0).then_some(dirty + being_written)
}

#[test]
fn finished_copy_is_on_the_disk() {
    let Directories { volume, copy, _dir, .. } = directories();
    // Another test may sync the file system between the write and the count.
    let reports_pages = (0..20).any(|attempt| {
        let new = volume.join(format!("new-{attempt}"));
        fs::write(&new, [1]).unwrap();
        dirty_pages(&new).is_some_and(|pages| pages > 0)
    });
    if !reports_pages {
        return skipped("copy on the disk", "the temporary directory does not report unwritten pages");
    }
    fs::write(volume.join("db"), vec![1; 1 << 20]).unwrap();
    copy_all(&volume, &copy).unwrap();
    assert_eq!(dirty_pages(&copy.join("db")), Some(0));
}

#[test]
fn depth_is_not_limited_by_paths_descriptors_or_the_stack() {
    const DEPTH: usize = 3_000;
    let Directories { volume, copy, _dir, .. } = directories();
    fs::write(volume.join("file"), "x").unwrap();
    let mut directory = File::open(&volume).unwrap();
    for _ in 0..DEPTH {
        rustix::fs::mkdirat(&directory, "deeper", Mode::RWXU).unwrap();
        directory = walk::open_handle(&directory, OsStr::new("deeper")).unwrap();
    }
    fs::hard_link(volume.join("file"), walk::proc_path(&directory).join("link")).unwrap();
    drop(directory);
    let test = move || {
        copy_all(&volume, &copy).unwrap();
        assert_eq!(fs::metadata(copy.join("file")).unwrap().nlink(), 2);
        size(&copy).unwrap();
        for tree in [volume, copy] {
            remove(&tree).unwrap();
            assert!(!tree.exists());
        }
    };
    std::thread::Builder::new().stack_size(128 << 10).spawn(test).unwrap().join().unwrap();
}

#[test]
fn ordinary_user_copies_and_removes_read_only_directories() {
    as_ordinary_user(|| {
        let Directories { volume, copy, _dir, .. } = directories();
        fs::create_dir_all(volume.join("modules/closed")).unwrap();
        fs::write(volume.join("modules/closed/file"), "x").unwrap();
        set_mode(&volume.join("modules"), 0o555);
        set_mode(&volume, 0o555);
        copy_all(&volume, &copy).unwrap();
        set_mode(&volume.join("modules/closed"), 0);
        for tree in [volume, copy] {
            remove(&tree).unwrap();
            assert!(!tree.exists());
        }
    });
}

#[test]
fn set_user_id_bit_is_kept_only_with_the_owner() {
    if !is_root() {
        return skipped("set-user-id files", "not root");
    }
    let Directories { volume, outside, copy, _dir: dir } = directories();
    fs::write(volume.join("program"), "x").unwrap();
    chown(volume.join("program"), Some(1234), Some(1234)).unwrap();
    set_mode(&volume.join("program"), 0o6755);
    let program = |root: &Path| {
        let file = fs::metadata(root.join("program")).unwrap();
        (file.uid(), file.mode() & 0o7777)
    };
    copy_all(&volume, &copy).unwrap();
    assert_eq!(program(&copy), (1234, 0o6755));
    change_owner(&copy, 0, 0).unwrap();
    assert_eq!(program(&copy), (0, 0o755));

    set_mode(dir.path(), 0o755);
    set_mode(&volume, 0o755);
    set_mode(&outside, 0o777);
    as_ordinary_user(|| copy_all(&volume, &outside.join("copy")).unwrap());
    assert_eq!(program(&outside.join("copy")), (65534, 0o755));
}

#[test]
fn owner_is_changed_inside_the_directory_only() {
    if !is_root() {
        return skipped("owner of a directory's files", "not root");
    }
    let Directories { volume, outside, _dir, .. } = directories();
    fs::create_dir(volume.join("sub")).unwrap();
    fs::write(volume.join("sub/file"), "x").unwrap();
    fs::hard_link(volume.join("sub/file"), volume.join("second")).unwrap();
    fs::hard_link(outside.join("secret"), volume.join("hard")).unwrap();
    symlink(&outside, volume.join("soft")).unwrap();
    change_owner(&volume, 1234, 1235).unwrap();
    let owner = |path: PathBuf| fs::symlink_metadata(path).map(|file| (file.uid(), file.gid())).unwrap();
    for name in ["", "sub", "sub/file", "soft"] {
        assert_eq!(owner(volume.join(name)), (1234, 1235), "{name}");
    }
    assert_eq!([owner(outside.join("secret")), owner(outside)], [(0, 0); 2]);
}

#[test]
fn directory_that_becomes_a_link_during_the_copy_is_not_followed() {
    // The copy asks before each step whether it is cancelled. Each round swaps the directory at another step.
    for swap_at in 0..5 {
        let Directories { volume, outside, copy: to, _dir } = directories();
        fs::create_dir(volume.join("sub")).unwrap();
        fs::write(volume.join("sub/secret"), "own").unwrap();
        let step = Cell::new(0);
        let swap = || {
            if step.replace(step.get() + 1) == swap_at {
                fs::rename(volume.join("sub"), volume.join("moved")).unwrap();
                symlink(&outside, volume.join("sub")).unwrap();
            }
            false
        };
        copy(&volume, &to, &IdShift::default(), &swap).unwrap().finish().unwrap();
        let copied = if to.join("sub").is_symlink() { "moved/secret" } else { "sub/secret" };
        assert_eq!(fs::read_to_string(to.join(copied)).unwrap(), "own", "step {swap_at}");
    }
}

#[test]
fn walk_does_not_continue_above_a_directory_that_was_moved_out() {
    let Directories { volume, outside, _dir, .. } = directories();
    fs::create_dir(volume.join("sub")).unwrap();
    let result = walk(&volume, |step| match step {
        Step::Enter(entry) if entry.name == "sub" => fs::rename(volume.join("sub"), outside.join("sub")),
        Step::Enter(_) | Step::File(_) | Step::Leave(_) => Ok(()),
    });
    assert!(result.unwrap_err().to_string().contains("was moved"));
}

#[test]
fn nothing_outside_is_changed_while_directories_and_links_are_swapped() {
    let Directories { volume, outside, _dir, .. } = directories();
    let owner = || fs::metadata(outside.join("secret")).map(|file| file.uid()).ok();
    let before = owner();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                // Fails while the tree is removed.
                let _ = rustix::fs::renameat_with(
                    CWD,
                    volume.join("a"),
                    CWD,
                    volume.join("b"),
                    RenameFlags::EXCHANGE,
                );
            }
        });
        for _ in 0..500 {
            // Each of these may fail, since the tree changes.
            let _ = fs::create_dir_all(volume.join("a"));
            let _ = symlink(&outside, volume.join("b"));
            let _ = change_owner(&volume, 1234, 1234);
            let _ = remove(&volume);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(owner(), before);
}
