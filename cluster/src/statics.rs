//! Finds the files of a Machine that its `statics` map to URLs.
//!
//! An organization chooses the paths and the node has more rights than a Machine. So each component of a path is
//! opened by itself, no link is followed, and a file counts only if the Machine's user could read it too.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use skein_model::machine::Static;

/// The directories in which the kernel decides by the reader's identity what a file contains.
const KERNEL_DIRECTORIES: [&str; 3] = ["dev", "proc", "sys"];

/// The static files of one run of a Machine.
#[derive(Debug)]
pub struct StaticFiles {
    /// The longest prefix first.
    mappings: Vec<Static>,
    /// Differs between images, whose files often have fixed times.
    pub version: String,
    root: OnceLock<File>,
    /// The users whose files the Machine can read in any mode.
    users: Range<u32>,
}

impl StaticFiles {
    pub fn new(mut mappings: Vec<Static>, version: String, users: Range<u32>) -> Self {
        mappings.sort_by_key(|mapping| std::cmp::Reverse(mapping.url_prefix.len()));
        Self { mappings, version, root: OnceLock::new(), users }
    }

    /// No file is found before this call. Only the first call has an effect.
    pub fn set_root(&self, root: File) {
        self.root.get_or_init(|| root);
    }

    /// The path in the Machine for the path of a URL; `None` if no mapping has it.
    pub fn path_of(&self, url_path: &str) -> Option<PathBuf> {
        let (mapping, rest) = self.mappings.iter().find_map(|mapping| {
            let rest = url_path.strip_prefix('/')?.strip_prefix(mapping.url_prefix.trim_matches('/'))?;
            let is_root = mapping.url_prefix.trim_matches('/').is_empty();
            Some((mapping, if is_root { rest } else { rest.strip_prefix('/')? }))
        })?;
        let mut path = Path::new("/").join(&mapping.guest_path);
        for segment in rest.split('/') {
            let name = percent_decode(segment)?;
            if matches!(name.as_slice(), b"" | b"." | b"..") || name.contains(&b'/') {
                return None;
            }
            path.push(OsStr::from_bytes(&name));
        }
        Some(path)
    }

    /// Opens a regular file; `None` if the Machine has none there that it can read. Blocks.
    ///
    /// # Errors
    /// When the disk fails, or the node has no descriptor left.
    pub fn open(&self, path: &Path) -> io::Result<Option<File>> {
        let Some(root) = self.root.get() else { return Ok(None) };
        let mut names = path.components().filter(|part| *part != Component::RootDir).peekable();
        if names
            .peek()
            .is_some_and(|top| KERNEL_DIRECTORIES.iter().any(|directory| top.as_os_str() == *directory))
        {
            return Ok(None);
        }
        let mut current = root.try_clone()?;
        while let Some(name) = names.next() {
            let Component::Normal(name) = name else { return Ok(None) };
            let is_last = names.peek().is_none();
            let flags = if is_last {
                OFlag::O_NONBLOCK | OFlag::O_NOCTTY
            } else {
                OFlag::O_PATH | OFlag::O_DIRECTORY
            };
            current =
                match openat(&current, name, flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty()) {
                    Ok(next) => next.into(),
                    Err(error @ (nix::Error::EIO | nix::Error::EMFILE | nix::Error::ENFILE)) => {
                        return Err(error.into());
                    }
                    Err(_) => return Ok(None),
                };
            let entry = current.metadata()?;
            let is_own = self.users.contains(&entry.uid());
            if !is_own && entry.mode() & if is_last { 0o004 } else { 0o001 } == 0 {
                return Ok(None);
            }
        }
        Ok(current.metadata()?.is_file().then_some(current))
    }
}

/// Returns `None` if a `%` begins no escape.
fn percent_decode(segment: &str) -> Option<Vec<u8>> {
    let bytes: Vec<u8> = percent_encoding::percent_decode_str(segment).collect();
    // Each escape is two bytes longer than what it stands for.
    (bytes.len() + 2 * segment.matches('%').count() == segment.len()).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    fn statics(mappings: &[(&str, &str)]) -> StaticFiles {
        let mapping = |(prefix, path): &(&str, &str)| Static {
            url_prefix: (*prefix).into(),
            guest_path: (*path).into(),
            ..Static::default()
        };
        StaticFiles::new(mappings.iter().map(mapping).collect(), String::new(), 0..0)
    }

    #[test]
    fn longest_prefix_maps_whole_segments() {
        let statics = statics(&[("/", "/public"), ("/static/", "/code/static")]);
        for (url, path) in [
            ("/static/a%20b.css", Some("/code/static/a b.css")),
            ("/staticky", Some("/public/staticky")),
            ("/static/../secret", None),
            ("/static/%2e%2e/secret", None),
            ("/static/a%2fb", None),
            ("/static/a%", None),
            ("/static/", None),
        ] {
            assert_eq!(statics.path_of(url), path.map(PathBuf::from), "{url}");
        }
    }

    #[test]
    fn links_and_files_that_the_machine_cannot_read_are_not_found() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name| dir.path().join(name);
        for directory in ["open", "closed", "proc"] {
            fs::create_dir(at(directory)).unwrap();
            fs::write(at(directory).join("file"), "x").unwrap();
        }
        fs::write(at("private"), "x").unwrap();
        for name in ["private", "closed"] {
            fs::set_permissions(at(name), Permissions::from_mode(0o700)).unwrap();
        }
        symlink("open", at("folder-link")).unwrap();
        symlink("open/file", at("link")).unwrap();
        let statics = statics(&[]);
        statics.set_root(File::open(dir.path()).unwrap());
        let is_found = |path| statics.open(Path::new(path)).unwrap().is_some();

        assert!(is_found("/open/file"));
        for path in [
            "/private",
            "/closed/file",
            "/link",
            "/folder-link/file",
            "/open",
            "/proc/file",
            "/open/../open/file",
        ] {
            assert!(!is_found(path), "{path}");
        }
        let statics = StaticFiles { users: 0..u32::MAX, ..statics };
        let is_found = |path| statics.open(Path::new(path)).unwrap().is_some();
        assert!(is_found("/private") && is_found("/closed/file") && !is_found("/link"));
    }
}
