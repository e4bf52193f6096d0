//! Lets an image keep only the files in which it differs from a related one, its base.
//!
//! The image is unpacked whole and then reduced, so the rules for layers apply in one place, and files are also shared
//! if their layer was built again. A base is always a whole tree.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use folder_tree::{Difference, Root};

use super::{ROOT, Trees, age};
use crate::users::{MAX_FILE_BYTES, USER_FILES};

/// A link to the tree that lies below this one.
pub const BASE: &str = "base";
/// In a reduced tree, a root with only the files that name the users.
const USERS: &str = "users";
/// In a whole tree, a file with the marks by which related images find it, one in each line.
const FAMILY: &str = "family";
const MAX_CANDIDATES: usize = 3;
/// A base has to save at least this much, and more than half of the image.
const MIN_SHARED_BYTES: u64 = 1 << 20;

/// The root in which the users of a tree are found.
pub(crate) fn users_root(tree: &Path) -> PathBuf {
    tree.join(if tree.join(BASE).is_symlink() { USERS } else { ROOT })
}

impl Trees {
    /// Reduces a new tree, or else makes it a base for others. Returns the lock of its base.
    pub(super) fn share(&self, unfinished: &Path, family: &[String]) -> io::Result<Option<File>> {
        let mut best: Option<(Difference, PathBuf, File)> = None;
        for base in self.relatives(family)?.into_iter().take(MAX_CANDIDATES) {
            let Some(lock) = Self::find(&base)? else { continue };
            let difference = Difference::between(&unfinished.join(ROOT), &base.join(ROOT))?;
            let least = best.as_ref().map_or(difference.all_bytes / 2, |(best, ..)| best.shared_bytes);
            if difference.shared_bytes > least.max(MIN_SHARED_BYTES) {
                best = Some((difference, base, lock));
            }
        }
        let Some((difference, base, lock)) = best else {
            fs::write(unfinished.join(FAMILY), family.join("\n"))?;
            return Ok(None);
        };
        copy_users(unfinished)?;
        difference.reduce()?;
        symlink(Path::new("..").join(base.file_name().unwrap_or_default()), unfinished.join(BASE))?;
        Ok(Some(lock))
    }

    /// The whole trees with one of these marks. Those with more of them come first, and then those used last.
    fn relatives(&self, family: &[String]) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.trees)? {
            let tree = entry?.path();
            let (marks, age) = match fs::read(tree.join(FAMILY)).and_then(|marks| Ok((marks, age(&tree)?))) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read?,
            };
            let marks = String::from_utf8_lossy(&marks);
            let missing = family.iter().filter(|mark| !marks.lines().any(|line| line == *mark)).count();
            if missing < family.len() {
                found.push((missing, age, tree));
            }
        }
        found.sort();
        Ok(found.into_iter().map(|(.., tree)| tree).collect())
    }

    /// Whether another tree needs this one.
    pub(super) fn is_base(&self, tree: &Path) -> io::Result<bool> {
        for entry in fs::read_dir(&self.trees)? {
            match fs::read_link(entry?.path().join(BASE)) {
                Ok(base) if base.file_name() == tree.file_name() => return Ok(true),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(false)
    }
}

fn copy_users(tree: &Path) -> io::Result<()> {
    let root = Root::open(&tree.join(ROOT))?;
    fs::create_dir_all(tree.join(USERS).join("etc"))?;
    for file in USER_FILES {
        let content = root.read(file.as_ref(), MAX_FILE_BYTES)?;
        fs::write(tree.join(USERS).join(file.trim_start_matches('/')), content.unwrap_or_default())?;
    }
    Ok(())
}
