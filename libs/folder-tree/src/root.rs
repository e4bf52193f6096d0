//! Resolves paths in a directory as a process would whose root it is. No link and no `..` leads outside.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::fchown;
use std::path::Path;

use rustix::fs::{
    AtFlags, Mode, OFlags, ResolveFlags, fchmod, mkdirat, openat, openat2, readlinkat, unlinkat,
};
use rustix::io::Errno;

/// The maximum number of links to missing directories that are followed for one path.
const MAX_LINKS: usize = 8;
/// How often a path is resolved again, which the kernel asks for after any rename or mount on the host.
const MAX_TRIES: usize = 1_000;

/// The user and the group of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

impl Owner {
    /// Gives an open file its owner and mode. In this order, because a new owner clears the set-user-id bit.
    ///
    /// # Errors
    /// When this process may not do that.
    pub fn apply(self, file: &File, mode: u32) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))?;
        Ok(fchmod(file, Mode::from_raw_mode(mode & 0o7777))?)
    }
}

/// An open directory. All methods fail with the kernel's error.
#[derive(Debug)]
pub struct Root(File);

impl Root {
    pub fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    pub fn directory(&self, path: &Path) -> io::Result<File> {
        self.resolve(path, OFlags::DIRECTORY)
    }

    fn resolve(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let path = Path::new("/").join(path);
        let flags = flags | OFlags::RDONLY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let tries = std::iter::repeat_with(|| openat2(&self.0, &path, flags, Mode::empty(), resolve));
        let opened = tries.take(MAX_TRIES).find(|opened| !matches!(opened, Err(Errno::AGAIN)));
        Ok(opened.unwrap_or(Err(Errno::AGAIN))?.into())
    }

    /// Opens a directory. The directories that are missing are created for `owner`, also the targets of links.
    pub fn create_directory(&self, path: &Path, owner: Owner) -> io::Result<File> {
        self.create_through_links(path, owner, &mut 0)
    }

    fn create_through_links(&self, path: &Path, owner: Owner, links: &mut usize) -> io::Result<File> {
        let missing = match self.directory(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => error,
            result => return result,
        };
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(missing) };
        let above = self.create_through_links(parent, owner, links)?;
        match mkdirat(&above, name, Mode::from_raw_mode(0o700)) {
            Err(Errno::EXIST) if *links < MAX_LINKS => {
                *links += 1;
                let target = readlinkat(&above, name, Vec::new())?;
                let target = parent.join(std::ffi::OsStr::from_bytes(target.as_bytes()));
                return self.create_through_links(&target, owner, links);
            }
            result => result?,
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = File::from(openat(&above, name, flags, Mode::empty())?);
        owner.apply(&directory, 0o755)?;
        Ok(directory)
    }

    /// Reads at most `limit` bytes of a file; `None` if there is no regular file at the path.
    pub fn read(&self, path: &Path, limit: u64) -> io::Result<Option<Vec<u8>>> {
        let file = match self.resolve(path, OFlags::NONBLOCK) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            file => file?,
        };
        if !file.metadata()?.is_file() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        file.take(limit).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    /// Writes a new file in place of any file or link at the path.
    pub fn write(&self, path: &Path, content: &[u8], owner: Owner, mode: u32) -> io::Result<()> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(Errno::ISDIR.into());
        };
        let directory = self.create_directory(parent, owner)?;
        match unlinkat(&directory, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(openat(&directory, name, flags, Mode::from_raw_mode(0o600))?);
        file.write_all(content)?;
        owner.apply(&file, mode)
    }
}

impl From<File> for Root {
    fn from(directory: File) -> Self {
        Self(directory)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_and_dots_stay_in_the_root() {
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("root");
        let outside = dir.path().join("outside");
        fs::create_dir(&inside).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("secret"), "x").unwrap();
        symlink(&outside, inside.join("absolute")).unwrap();
        symlink("../outside", inside.join("relative")).unwrap();
        symlink("loop/a", inside.join("loop")).unwrap();
        let uid = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        let root = Root::open(&inside).unwrap();
        let owner = Owner { uid, gid };

        for link in ["absolute", "relative", "../outside"].map(Path::new) {
            assert_eq!(root.read(&link.join("secret"), 9).unwrap(), None, "{link:?}");
            root.write(&link.join("new"), b"y", owner, 0o644).unwrap();
            assert_eq!(root.read(&link.join("new"), 9).unwrap().unwrap(), b"y");
        }

        assert!(!outside.join("new").exists() && inside.join("outside/new").exists());
        assert!(root.create_directory(Path::new("loop"), owner).is_err());
    }
}
