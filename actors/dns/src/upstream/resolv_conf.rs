//! Follows `/etc/resolv.conf`, which changes when this host joins another network.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use super::servers::{Upstream, UpstreamError};

/// The resolver configuration of this host.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How often [`RESOLV_CONF`] is checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Inode, length and modification time of [`RESOLV_CONF`]. All are 0 while the file does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct FileVersion(u64, u64, i64, i64);

impl FileVersion {
    fn now() -> Self {
        std::fs::metadata(RESOLV_CONF).map_or_else(
            |_| Self::default(),
            |metadata| Self(metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec()),
        )
    }
}

/// What is known of [`RESOLV_CONF`].
#[derive(Default)]
pub(crate) struct ResolvConf {
    /// The version that was last read.
    version: Option<FileVersion>,
    /// Whether the last read failed. Of several failures in a row, only the first is logged.
    has_failed: bool,
}

impl ResolvConf {
    /// Returns the servers of the file: at once at the first call, and later when the file has changed.
    pub(crate) async fn next(&mut self) -> Upstream {
        loop {
            // The version is read before the content, so that the next check notices a change in between.
            if let Some(upstream) = self.reload(FileVersion::now(), Upstream::system) {
                return upstream;
            }
            skein_clock::next_tick(CHECK_INTERVAL).await;
        }
    }

    /// Reads the servers if the file has another version than at the last read that succeeded.
    fn reload(
        &mut self,
        version: FileVersion,
        read: impl FnOnce() -> Result<Upstream, UpstreamError>,
    ) -> Option<Upstream> {
        let had_failed = std::mem::take(&mut self.has_failed);
        if self.version == Some(version) {
            return None;
        }
        match read() {
            Ok(upstream) => {
                if self.version.replace(version).is_some() {
                    tracing::info!("{RESOLV_CONF} has changed; its name servers are now used");
                }
                Some(upstream)
            }
            Err(error) => {
                if !had_failed {
                    tracing::warn!(%error, "{RESOLV_CONF} has changed but cannot be read; the previous name servers are kept");
                }
                self.has_failed = true;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn changed_file_is_read_again_after_a_failed_read() {
        let mut file = ResolvConf::default();
        let changed = FileVersion(1, 2, 3, 4);
        let failed =
            file.reload(changed, || Err(UpstreamError::System(io::Error::other("unreadable").into())));
        assert!(failed.is_none(), "the previous servers stay in use");
        assert!(file.reload(changed, || Upstream::new(&[])).is_some(), "the file is read again");
        file.reload(changed, || panic!("an unchanged file is not read again"));
    }
}
