//! The state directories of testbeds. Each testbed has one directory, with a lock that its daemon holds.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use skein_api_types::ClusterJson;
use skein_model::NodeName;

/// The subcommand of this binary that removes a directory from within the user namespace of a node.
pub const REMOVE_SUBCOMMAND: &str = "remove-nodes";

/// The name of a testbed, which is also the name of its directory: 1 to 40 lower-case letters, digits and
/// inner dashes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterName(String);

/// The text is not a valid name for a testbed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cluster name {0:?} is not valid: use 1 to 40 lower-case letters, digits and inner dashes")]
pub struct InvalidName(String);

impl ClusterName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
impl FromStr for ClusterName {
    type Err = InvalidName;
    fn from_str(value: &str) -> Result<Self, InvalidName> {
        let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let valid = (1..=40).contains(&value.len())
            && value.bytes().all(is_allowed)
            && !value.starts_with('-')
            && !value.ends_with('-');
        if valid { Ok(Self(value.to_owned())) } else { Err(InvalidName(value.chars().take(80).collect())) }
    }
}
impl std::fmt::Display for ClusterName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The directory that contains all testbeds of a user.
#[derive(Debug, Clone)]
pub struct Home(PathBuf);

impl Home {
    /// Returns the home directory at `root`.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self(root.into())
    }

    /// Returns the directory of the testbed with this name, whether it exists or not.
    pub fn cluster(&self, name: &ClusterName) -> ClusterDir {
        ClusterDir { name: name.clone(), path: self.0.join(name.as_str()) }
    }
}

/// The directory of one testbed.
#[derive(Debug, Clone)]
pub struct ClusterDir {
    name: ClusterName,
    path: PathBuf,
}

/// The reasons why a testbed's directory cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another daemon holds the lock.
    #[error(
        "cluster {name} is already running{}; end it with `skein down --name {name}`, \
         or give this one another --name",
        pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
    )]
    Held {
        name: ClusterName,
        /// The process id of the daemon, if known.
        pid: Option<i32>,
    },
    /// The directory cannot be used.
    #[error("use {}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The lock on a testbed's directory. The kernel releases it when the daemon's process ends.
#[derive(Debug)]
pub struct Lock(#[expect(dead_code, reason = "releases the lock when it is dropped")] Flock<File>);

impl ClusterDir {
    pub fn name(&self) -> &ClusterName {
        &self.name
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file that describes the running testbed.
    pub fn cluster_json(&self) -> PathBuf {
        self.path.join("cluster.json")
    }

    /// The certificate authority that clients of the running testbed must trust.
    pub fn ca_pem(&self) -> PathBuf {
        self.path.join("ca.pem")
    }

    pub(crate) fn kept_mark(&self) -> PathBuf {
        self.path().join("kept")
    }

    /// Whether the testbed's files stay when it ends, so that it can be resumed.
    pub fn is_kept(&self) -> bool {
        self.kept_mark().exists()
    }

    /// Marks the testbed as kept, unless it is.
    pub fn keep(&self, cluster: &ClusterJson) -> io::Result<()> {
        if self.is_kept() {
            return Ok(());
        }
        self.mark_kept(cluster.nodes.iter().map(|node| &node.name))
    }

    /// Marks the testbed as kept, with the nodes that a resume starts.
    pub(crate) fn mark_kept<'n>(&self, nodes: impl Iterator<Item = &'n NodeName>) -> io::Result<()> {
        let names: String = nodes.map(|name| format!("{name}\n")).collect();
        replace(&self.kept_mark(), names.as_bytes())
    }

    /// Marks a testbed as kept that an earlier version has run in the background, and whose daemon was killed. Only such
    /// a daemon has a log.
    pub fn keep_if_detached(&self) -> io::Result<()> {
        if self.is_kept() || self.holder().is_some() || !self.daemon_log().exists() {
            return Ok(());
        }
        self.read_description()?.map_or(Ok(()), |cluster| self.keep(&cluster))
    }

    /// Removes the log of an earlier daemon, so that a testbed in the foreground is not taken for a detached one.
    pub fn remove_daemon_log(&self) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.daemon_log()))
    }

    pub(crate) fn forget(&self) -> io::Result<()> {
        ignore_not_found(std::fs::remove_file(self.kept_mark()))
    }

    /// A file that exists while the apps of `skein up` have failed to deploy.
    pub fn unready_mark(&self) -> PathBuf {
        self.path.join("unready")
    }

    /// The log of a daemon that runs in the background.
    pub fn daemon_log(&self) -> PathBuf {
        self.path.join("daemon.log")
    }

    /// A file that is removed with the nodes.
    pub fn scratch_file(&self, name: &str) -> PathBuf {
        self.path.join("nodes").join(name)
    }

    /// A node's data directory.
    pub fn node(&self, name: &NodeName) -> PathBuf {
        self.path.join("nodes").join(name.as_str())
    }

    /// Returns the data directories of all nodes.
    pub(crate) fn node_dirs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path.join("nodes")).into_iter().flatten().flatten();
        let mut dirs: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        dirs.sort_unstable();
        dirs
    }

    fn lock_path(&self) -> PathBuf {
        self.path.join("lock")
    }

    /// Creates the directory. Only its owner can read it.
    pub fn create(&self) -> Result<(), LockError> {
        let result = DirBuilder::new().recursive(true).mode(0o700).create(&self.path);
        result.map_err(|source| LockError::Io { path: self.path.clone(), source })
    }

    /// Locks the directory for this process.
    ///
    /// # Errors
    /// [`LockError::Held`] if a daemon holds the lock, [`LockError::Io`] if the directory cannot be used.
    pub fn lock(&self) -> Result<Lock, LockError> {
        let path = self.lock_path();
        let io = |source| LockError::Io { path: self.lock_path(), source };
        // Another process that checks the lock holds it for a moment. A daemon holds it until it ends.
        for _ in 0..10 {
            self.create()?;
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(&path)
                .map_err(io)?;
            match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(mut lock) => {
                    // A daemon that ends removes its lock file. A lock on a removed file does not exclude
                    // other daemons.
                    let locked_inode = lock.metadata().map_err(io)?.ino();
                    if fs::metadata(&path).is_ok_and(|metadata| metadata.ino() == locked_inode) {
                        lock.set_len(0).map_err(io)?;
                        lock.rewind().map_err(io)?;
                        writeln!(lock, "{}", std::process::id()).map_err(io)?;
                        return Ok(Lock(lock));
                    }
                }
                Err((_, nix::errno::Errno::EWOULDBLOCK)) => std::thread::sleep(Duration::from_millis(20)),
                Err((_, errno)) => return Err(io(errno.into())),
            }
        }
        Err(LockError::Held { name: self.name.clone(), pid: self.holder().flatten() })
    }

    /// Returns `None` if no daemon holds the lock. Otherwise returns the daemon's process id, if it is
    /// known.
    pub fn holder(&self) -> Option<Option<i32>> {
        let mut file = File::open(self.lock_path()).ok()?;
        let mut text = String::new();
        // A daemon that has just started has not written its id yet.
        let pid = file.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
        match Flock::lock(file, FlockArg::LockSharedNonblock) {
            Ok(_) => None,
            Err(_) => Some(pid),
        }
    }

    /// Returns the testbed's description that the daemon last wrote, or `None` if there is none.
    ///
    /// # Errors
    /// If the file exists and cannot be read.
    pub fn read_description(&self) -> io::Result<Option<ClusterJson>> {
        match fs::read(self.cluster_json()) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the testbed's description atomically.
    pub(crate) fn write_description(&self, cluster: &ClusterJson, _held: &Lock) -> io::Result<()> {
        replace(&self.cluster_json(), &serde_json::to_vec_pretty(cluster)?)
    }

    /// Removes the files that describe a running testbed.
    pub(crate) fn mark_stopped(&self, _held: &Lock) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.cluster_json()))?;
        ignore_not_found(fs::remove_file(self.unready_mark()))
    }

    /// Removes the files that a killed daemon left. The daemon's log is kept.
    pub fn clear(&self, held: &Lock) -> io::Result<()> {
        self.mark_stopped(held)?;
        self.forget()?;
        ignore_not_found(fs::remove_file(self.ca_pem()))?;
        // Machines decide what is in their volumes, which may be read-only or very deep.
        let nodes = self.path.join("nodes");
        match folder_tree::remove(&nodes) {
            // The files of images belong to subordinate ids.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let status = Command::new("/proc/self/exe").arg(REMOVE_SUBCOMMAND).arg(nodes).status()?;
                if status.success() { Ok(()) } else { Err(error) }
            }
            result => result,
        }
    }

    /// Removes the directory. The lock file is removed last.
    pub fn remove(&self, held: Lock) -> io::Result<()> {
        self.clear(&held)?;
        self.remove_daemon_log()?;
        ignore_not_found(fs::remove_file(self.lock_path()))?;
        // Another `skein up` may already use the directory.
        match fs::remove_dir(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::DirectoryNotEmpty => ignore_not_found(Err(error)),
            _ => Ok(()),
        }
    }
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Replaces a file atomically, and so that it survives a loss of power. Only its owner can read it.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(home: &tempfile::TempDir) -> ClusterDir {
        Home::new(home.path().join("deep")).cluster(&"default".parse().unwrap())
    }

    #[test]
    fn name_in_use_is_refused_with_the_next_step() {
        let home = tempfile::tempdir().unwrap();
        let dir = dir(&home);
        assert_eq!(dir.holder(), None);
        let lock = dir.lock().unwrap();
        assert_eq!(dir.holder(), Some(Some(std::process::id() as i32)));
        let error = dir.lock().unwrap_err().to_string();
        assert!(error.contains("already running") && error.contains("skein down --name default"), "{error}");
        drop(lock);
        assert_eq!(dir.holder(), None);
        dir.lock().unwrap();
    }

    #[test]
    fn removed_testbed_leaves_no_files_and_frees_its_name() {
        let home = tempfile::tempdir().unwrap();
        let dir = dir(&home);
        let lock = dir.lock().unwrap();
        fs::create_dir_all(dir.node(&"iad-1".parse().unwrap())).unwrap();
        fs::write(dir.daemon_log(), "x").unwrap();
        dir.remove(lock).unwrap();
        assert!(!dir.path().exists());
        dir.lock().unwrap();
    }

    #[test]
    fn testbeds_with_different_names_lock_separately() {
        let home = tempfile::tempdir().unwrap();
        let _held = dir(&home).lock().unwrap();
        Home::new(home.path().join("deep")).cluster(&"other".parse().unwrap()).lock().unwrap();
    }

    #[test]
    fn names_that_are_paths_are_refused() {
        for bad in ["", ".", "..", "a/b", "A", "-a", "a-", "a b", &"a".repeat(41)] {
            assert!(bad.parse::<ClusterName>().is_err(), "{bad}");
        }
        assert_eq!("ci-7".parse::<ClusterName>().unwrap().as_str(), "ci-7");
    }
}
