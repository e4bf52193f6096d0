//! Reads and writes the files of a project. No symbolic link leads a write out of it.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde::Serialize;
use skein_launch::{Entry, File, Project};

use crate::text;

#[derive(Debug)]
pub(super) struct Directory {
    root: PathBuf,
}

/// What happens to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Written,
    Replaced,
    /// It already has this text.
    Unchanged,
    /// It has another text, which stays.
    Kept,
}

impl Directory {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let root = path.canonicalize().with_context(|| format!("open the directory {}", path.display()))?;
        ensure!(root.is_dir(), "{} is no directory; name a Compose file with --file", path.display());
        Ok(Self { root })
    }

    /// # Errors
    /// When the file can't be written inside the project.
    pub(super) fn plan(&self, file: &File, replaces: bool) -> anyhow::Result<Outcome> {
        let parent = file.path.parent().unwrap_or(Path::new(""));
        ensure!(
            matches!(self.entry(parent), Entry::Missing | Entry::Directory { .. }),
            "{} is no directory inside the project, so nothing is written",
            parent.display()
        );
        let path = self.root.join(&file.path);
        let metadata = match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Outcome::Written),
            metadata => metadata.with_context(|| format!("read {}", file.path.display()))?,
        };
        ensure!(!metadata.is_dir(), "{} is a directory, so nothing is written", file.path.display());
        let is_same = metadata.is_file()
            && metadata.len() == file.text.len() as u64
            && fs::read(&path).with_context(|| format!("read {}", file.path.display()))?
                == file.text.as_bytes();
        Ok(match (is_same, replaces) {
            (true, _) => Outcome::Unchanged,
            (false, true) => Outcome::Replaced,
            (false, false) => Outcome::Kept,
        })
    }

    pub(super) fn write(&self, file: &File) -> io::Result<()> {
        let path = self.root.join(&file.path);
        let parent = path.parent().unwrap_or(&self.root);
        fs::create_dir_all(parent)?;
        // The rename replaces a symbolic link, and does not follow it.
        let permissions = fs::Permissions::from_mode(if file.is_secret { 0o600 } else { 0o666 });
        let mut temporary = tempfile::Builder::new().permissions(permissions).tempfile_in(parent)?;
        temporary.write_all(file.text.as_bytes())?;
        temporary.persist(path)?;
        Ok(())
    }

    fn read_entry(&self, path: &Path) -> io::Result<Entry> {
        let real = path.canonicalize()?;
        let metadata = real.metadata()?;
        if !real.starts_with(&self.root) {
            Ok(Entry::Unusable)
        } else if metadata.is_file() {
            Ok(Entry::File { bytes: metadata.len() })
        } else {
            let names =
                fs::read_dir(real)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
            let mut names = names.collect::<io::Result<Vec<_>>>()?;
            names.sort();
            Ok(Entry::Directory { names })
        }
    }
}

impl Project for Directory {
    fn root(&self) -> &Path {
        &self.root
    }

    fn entry(&self, path: &Path) -> Entry {
        let path = self.root.join(path);
        let is_missing =
            |error: io::Error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
        if path.symlink_metadata().is_err_and(is_missing) {
            return Entry::Missing;
        }
        self.read_entry(&path).unwrap_or(Entry::Unusable)
    }

    fn text(&self, path: &Path) -> io::Result<Option<String>> {
        let path = self.root.join(path);
        // Opening a pipe would wait for a writer.
        if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(io::Error::other("it is no regular file"));
        }
        text::read_file(&path).map_err(|error| io::Error::other(format!("{error:#}")))
    }
}
