//! Reduces a tree to what it adds to another one, in the form of a layer of Linux's overlay file system.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, mknodat, readlinkat, unlinkat};
use rustix::io::Errno;

use crate::content::open_content;
use crate::metadata::Properties;
use crate::walk::{Cursor, Entry, Step, open_handle, proc_path, walk};

/// What two trees have in common. Nothing may change them.
#[derive(Debug)]
pub struct Difference {
    tree: PathBuf,
    base: PathBuf,
    /// The inodes of the tree's files that the base has too, under the same names.
    shared: BTreeSet<u64>,
    pub shared_bytes: u64,
    pub all_bytes: u64,
}

impl Difference {
    pub fn between(tree: &Path, base: &Path) -> io::Result<Self> {
        let mut found = Self {
            tree: tree.to_owned(),
            base: base.to_owned(),
            shared: BTreeSet::new(),
            shared_bytes: 0,
            all_bytes: 0,
        };
        let mut common_names = BTreeMap::new();
        walk_beside(tree, base, |step, twin| {
            let Step::File(entry) = step else { return Ok(()) };
            let own = &entry.metadata;
            found.all_bytes += own.blocks() * 512 / own.nlink();
            let Some(twin) = twin else { return Ok(()) };
            let other = twin.metadata()?;
            let names = common_names.entry((own.ino(), other.ino())).or_insert(0);
            *names += 1;
            if [own.nlink(), other.nlink()] == [*names; 2]
                && own.len() == other.len()
                && is_equal(&entry, twin)?
            {
                found.shared.insert(own.ino());
                found.shared_bytes += own.blocks() * 512;
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Removes from the tree what the base has, and hides what only the base has. An overlay of the two then shows
    /// what the tree was.
    pub fn reduce(self) -> io::Result<()> {
        let mut open_directories = Vec::new();
        walk_beside(&self.tree, &self.base, |step, twin| match (step, twin) {
            (Step::File(entry), _) if self.shared.contains(&entry.metadata.ino()) => {
                Ok(unlinkat(entry.parent, entry.name, AtFlags::empty())?)
            }
            (Step::Enter(entry), Some(twin)) => {
                let mut hidden = names(twin)?;
                let own = names(entry.handle)?;
                hidden.retain(|name| !own.contains(name));
                open_directories.push((Properties::read(entry.handle)?, hidden));
                Ok(())
            }
            (Step::Leave(entry), Some(twin)) => {
                let Some((properties, hidden)) = open_directories.pop() else { return Ok(()) };
                for name in hidden {
                    mknodat(entry.handle, name, FileType::CharacterDevice, Mode::empty(), 0)?;
                }
                properties.apply_times(entry.handle)?;
                // The time of a directory is that of its last entry's unpacking.
                let timeless = |properties| Properties { accessed: 0, modified: 0, ..properties };
                if open_directories.is_empty() || timeless(properties) != timeless(Properties::read(twin)?) {
                    return Ok(());
                }
                match unlinkat(entry.parent, entry.name, AtFlags::REMOVEDIR) {
                    Err(Errno::NOTEMPTY) => Ok(()),
                    result => Ok(result?),
                }
            }
            (Step::File(_) | Step::Enter(_) | Step::Leave(_), _) => Ok(()),
        })
    }
}

fn names(directory: &File) -> io::Result<BTreeSet<std::ffi::OsString>> {
    fs::read_dir(proc_path(directory))?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Walks through `tree`, with what `base` has at the same place. The twin of a directory is a directory.
fn walk_beside(
    tree: &Path,
    base: &Path,
    mut visit: impl FnMut(Step<'_>, Option<&File>) -> io::Result<()>,
) -> io::Result<()> {
    let mut cursor = Cursor::new(File::open(base)?);
    // For each open directory of the tree, whether the base has it.
    let mut has_twins = Vec::new();
    walk(tree, |step| {
        let find = |name: &OsStr| match has_twins.last() {
            Some(false) => Ok(None),
            Some(true) | None => match open_handle(cursor.directory(), name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                opened => opened.map(Some),
            },
        };
        match &step {
            Step::File(entry) => {
                let twin = find(entry.name)?;
                visit(step, twin.as_ref())
            }
            Step::Enter(entry) => {
                let mut has_twin = has_twins.is_empty();
                if !has_twin
                    && let Some(twin) = find(entry.name)?
                    && twin.metadata()?.is_dir()
                {
                    cursor.descend(twin)?;
                    has_twin = true;
                }
                has_twins.push(has_twin);
                visit(step, has_twin.then(|| cursor.directory()))
            }
            Step::Leave(_) => match has_twins.pop() {
                Some(true) if has_twins.is_empty() => visit(step, Some(cursor.directory())),
                Some(true) => visit(step, Some(&cursor.ascend()?)),
                Some(false) | None => visit(step, None),
            },
        }
    })
}

fn is_equal(entry: &Entry<'_>, twin: &File) -> io::Result<bool> {
    let properties = |file| io::Result::Ok(Properties { accessed: 0, ..Properties::read(file)? });
    if properties(entry.handle)? != properties(twin)? {
        return Ok(false);
    } else if entry.metadata.is_symlink() {
        return Ok(readlinkat(entry.handle, "", Vec::new())? == readlinkat(twin, "", Vec::new())?);
    } else if !entry.metadata.is_file() {
        return Ok(false);
    }
    let mut one = BufReader::with_capacity(64 << 10, open_content(entry.handle)?);
    let mut other = BufReader::with_capacity(64 << 10, open_content(twin)?);
    loop {
        let length = one.fill_buf()?.len().min(other.fill_buf()?.len());
        if length == 0 || one.buffer()[..length] != other.buffer()[..length] {
            return Ok(one.buffer() == other.buffer());
        }
        one.consume(length);
        other.consume(length);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;
    use crate::{Paths, Scanner};

    #[test]
    fn only_what_differs_stays_and_what_is_gone_is_hidden() {
        // An overlay, as in a container, can't hold the files that hide others.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let [tree, base] = ["tree", "base"].map(|name| dir.path().join(name));
        let write = |path: PathBuf, text: &str| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        for name in ["lib/same", "app/edited", "app/mode", "app/linked"] {
            write(tree.join(name), "old");
            write(base.join(name), "old");
        }
        write(tree.join("app/edited"), "new");
        fs::set_permissions(tree.join("app/mode"), fs::Permissions::from_mode(0o700)).unwrap();
        fs::hard_link(tree.join("app/linked"), tree.join("app/second")).unwrap();
        write(base.join("gone/file"), "old");
        symlink("lib", base.join("was-link")).unwrap();
        write(tree.join("was-link/same"), "old");

        Difference::between(&tree, &base).unwrap().reduce().unwrap();

        let mut paths = Paths::default();
        let mut left = Vec::new();
        let list = |item: crate::Item, _: &File| {
            let mark = if item.kind().is_char_device() { "-" } else { "" };
            left.push(format!("{mark}{}", paths.of_next(&item).strip_prefix("tree").unwrap().display()));
            Ok(())
        };
        Scanner::new(&tree).unwrap().scan(list).unwrap();
        assert_eq!(
            left.join(" "),
            " app app/edited app/linked app/mode app/second -gone was-link was-link/same"
        );
    }
}
