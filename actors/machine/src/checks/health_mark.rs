//! A file that tells the node's next process that a Machine was healthy, so that it stays in service while its checks
//! begin again. The file need not survive a reboot, since the Machine's process does not.

use std::path::{Path, PathBuf};
use std::{fs, io};

#[derive(Debug)]
pub(crate) struct HealthMark {
    path: PathBuf,
    pub(crate) is_set: bool,
}

impl HealthMark {
    /// The mark of the machine-init that listens at `socket`.
    pub(crate) fn beside(socket: &Path) -> Self {
        let path = socket.with_extension("healthy");
        Self { is_set: skein_cluster::disk::blocking(|| path.exists()), path }
    }

    pub(crate) fn set(&mut self, is_healthy: bool) {
        if std::mem::replace(&mut self.is_set, is_healthy) == is_healthy {
            return;
        }
        let change = || if is_healthy { fs::write(&self.path, "") } else { fs::remove_file(&self.path) };
        if let Err(error) = skein_cluster::disk::blocking(change)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = ?self.path, %error, "a restarted node would not know the health of a Machine");
        }
    }
}
