//! How the translation reads a repository.

use std::io;
use std::path::{Component, Path, PathBuf};

use crate::error::Error;

/// Files with these endings show which variables an app needs, without their values.
const SAMPLE_ENDINGS: [&str; 4] = [".dist", ".example", ".sample", ".template"];

/// The files of a repository. Paths are relative to [`Project::root`].
pub trait Project {
    /// The absolute path of the repository, without symbolic links.
    fn root(&self) -> &Path;

    /// What is at a path, after symbolic links are followed.
    fn entry(&self, path: &Path) -> Entry;

    /// The text of a file, without a byte order mark; `None` if there is no such file.
    ///
    /// # Errors
    /// When the file can't be read, is large, or is no text.
    fn text(&self, path: &Path) -> io::Result<Option<String>>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    Missing,
    /// A link out of the repository, a special file such as a socket, or something that the user may not read.
    Unusable,
    File {
        bytes: u64,
    },
    Directory {
        /// In alphabetical order.
        names: Vec<String>,
    },
}

impl dyn Project + '_ {
    pub(crate) fn read(&self, path: impl AsRef<Path>) -> Result<Option<String>, Error> {
        let path = path.as_ref();
        self.text(path).map_err(|source| Error::Read { path: path.to_owned(), source })
    }

    pub(crate) fn has(&self, path: impl AsRef<Path>) -> bool {
        self.entry(path.as_ref()) != Entry::Missing
    }

    /// Makes a path relative to the root, which itself becomes the empty path. `None` if it leads out of the root.
    pub(crate) fn inside(&self, path: impl AsRef<Path>) -> Option<PathBuf> {
        let absolute = normalize(&self.root().join(path));
        absolute.strip_prefix(self.root()).ok().map(Path::to_owned)
    }

    /// The `.env` files directly in a directory.
    pub(crate) fn env_files(&self, directory: &Path) -> Vec<PathBuf> {
        let Entry::Directory { names } = self.entry(directory) else { return Vec::new() };
        let paths = names.iter().map(|name| directory.join(name));
        paths.filter(|path| is_env_file(path) && matches!(self.entry(path), Entry::File { .. })).collect()
    }
}

/// Whether a file probably has secrets as environment variables.
pub(crate) fn is_env_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    (name.ends_with(".env") || name.starts_with(".env."))
        && !SAMPLE_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// Removes `.` and `..` from an absolute path.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    normal
}

/// The way from a directory of the project to another path of it.
pub(crate) fn relative(from: &Path, to: &Path) -> PathBuf {
    let shared = from.iter().zip(to).take_while(|(one, other)| one == other).count();
    let up = from.iter().skip(shared).map(|_| Component::ParentDir.as_os_str());
    up.chain(to.iter().skip(shared)).collect()
}

/// A relative path as text, with `.` for the empty one.
pub(crate) fn shown(path: &Path) -> String {
    if path.as_os_str().is_empty() { ".".to_owned() } else { path.display().to_string() }
}
