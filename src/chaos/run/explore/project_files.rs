//! Notices whether a run changes the files of the project, which parallel runs would share.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use walkdir::os::unix::MetadataExt as _;
use walkdir::{DirEntry, WalkDir};

/// A larger project is not compared, since that would take longer than a run.
const MAX_FILES: usize = 500_000;
/// The directories of logs and caches, besides those whose names end in `cache`, and that of Git.
const IGNORED_DIRECTORIES: [&str; 6] = ["log", "logs", ".logs", "caches", "__pycache__", ".git"];
const IGNORED_EXTENSIONS: [&str; 3] = ["log", "pyc", "cache"];

/// The state of a project's files at one time.
pub(super) struct ProjectFiles {
    roots: Vec<PathBuf>,
    /// The directory of the clusters.
    state: PathBuf,
    /// `None` if there are too many.
    versions: Option<BTreeMap<PathBuf, Version>>,
}

/// Differs after each change of a file.
#[derive(Debug, PartialEq, Eq)]
struct Version {
    inode: u64,
    size: u64,
    modified: [i64; 2],
}

impl ProjectFiles {
    pub(super) fn read(roots: &[PathBuf], state: &Path) -> Self {
        let mut roots = Vec::from_iter(roots.iter().map(|root| canonical(root)));
        roots.sort();
        roots.dedup_by(|inner, outer| inner.starts_with(outer));

        let mut files = Self { roots, state: canonical(state), versions: None };
        files.versions = files.list();
        files
    }

    /// Says which file has changed since, if any has.
    pub(super) fn change(&self) -> Option<String> {
        let (Some(before), Some(now)) = (&self.versions, self.list()) else {
            return Some(format!(
                "the project has more than {MAX_FILES} files, too many to see whether a run changes any"
            ));
        };
        let changed = before.keys().chain(now.keys()).find(|path| before.get(*path) != now.get(*path))?;
        Some(format!("the run without faults has changed {}", changed.display()))
    }

    fn list(&self) -> Option<BTreeMap<PathBuf, Version>> {
        // The output of this command may go to a file of the project.
        let outputs = ["/proc/self/fd/1", "/proc/self/fd/2"].map(std::fs::metadata);
        let outputs =
            Vec::from_iter(outputs.into_iter().flatten().map(|output| (output.dev(), output.ino())));

        let mut versions = BTreeMap::new();
        for root in &self.roots {
            let entries = WalkDir::new(root).same_file_system(true).into_iter();
            let entries = entries.filter_entry(|entry| entry.path() != self.state && !is_log_or_cache(entry));
            // What this user can't read, or what has just been removed, is the same as a missing file.
            for entry in entries.flatten().filter(|entry| !entry.file_type().is_dir()) {
                let Ok(file) = entry.metadata() else { continue };
                if versions.len() == MAX_FILES {
                    return None;
                }
                if !outputs.contains(&(file.dev(), file.ino())) {
                    let modified = [file.mtime(), file.mtime_nsec()];
                    versions.insert(
                        entry.into_path(),
                        Version { inode: file.ino(), size: file.size(), modified },
                    );
                }
            }
        }
        Some(versions)
    }
}

/// The directory of the clusters may not exist yet, so only the part of a path that does is resolved.
fn canonical(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |start: &Path| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone()).components().collect()
}

fn is_log_or_cache(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy().to_lowercase();
    if entry.file_type().is_dir() {
        return entry.depth() > 0
            && (IGNORED_DIRECTORIES.contains(&name.as_str()) || name.ends_with("cache"));
    }
    // A rotated log has a number after its extension.
    let name = name.trim_end_matches(|char: char| char.is_ascii_digit() || char == '.');
    name.rsplit_once('.').is_some_and(|(_, extension)| IGNORED_EXTENSIONS.contains(&extension))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn change_after(action: impl Fn(&Path)) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("logs");
        write(&root, "web/app.py");
        let files = ProjectFiles::read(&[root.join("web"), root.clone()], &root.join("web/../state"));
        action(&root);
        files.change()
    }

    fn write(root: &Path, file: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, fs::read_to_string(&path).unwrap_or_default() + "more").unwrap();
    }

    #[test]
    fn new_changed_and_removed_files_are_named() {
        for file in ["web/db.sqlite3", "web/app.py", "catalog.json", "tmp/pids/server.pid"] {
            assert!(change_after(|root| write(root, file)).unwrap().ends_with(file), "{file}");
        }
        assert!(change_after(|root| fs::remove_file(root.join("web/app.py")).unwrap()).is_some());
    }

    #[test]
    fn logs_caches_and_clusters_are_no_change() {
        let files = [
            "web/__pycache__/app.pyc",
            "log/a",
            "App.LOG",
            "a.log.1",
            "tmp/cache/a",
            ".next/cache/a",
            "state/a",
        ];
        for file in files {
            assert_eq!(change_after(|root| write(root, file)), None, "{file}");
        }
    }
}
