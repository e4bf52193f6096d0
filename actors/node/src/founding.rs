//! The record that a server has founded a cluster. It is kept outside the data directory, so that a node with
//! `bootstrap = true` does not take a disk that is not mounted yet for a first start.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use skein_cluster::identity::Identity;

use crate::config::NodeConfig;
use crate::{bootstrap, files};

/// How often a waiting node looks at its data directory.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Founded {
    cluster: String,
}

impl Founded {
    fn of(identity: &Identity) -> Self {
        Self { cluster: identity.cluster_id().to_string() }
    }
}

/// Where a node keeps the record: beside its configuration file, or else beside its data directory.
#[derive(Debug)]
pub struct FoundingRecord {
    data_dir: PathBuf,
    config_file: Option<PathBuf>,
}

impl FoundingRecord {
    /// # Errors
    /// When the working directory is unknown.
    pub fn new(data_dir: &Path, config_file: Option<&Path>) -> anyhow::Result<Self> {
        let data_dir = std::path::absolute(data_dir).context("find `data_dir`")?;
        let config_file =
            config_file.map(std::path::absolute).transpose().context("find the configuration")?;
        // Such as `/dev/stdin`.
        let is_stream = |file: &PathBuf| file.starts_with("/dev") || file.starts_with("/proc");
        Ok(Self { data_dir, config_file: config_file.filter(|file| !is_stream(file)) })
    }

    /// `None` if the node founds no cluster, or can't start without its data directory anyway.
    pub(crate) fn of(config: &NodeConfig) -> anyhow::Result<Option<Self>> {
        let record = Self::new(&config.data_dir, config.file.as_deref())?;
        let is_inside = record.config_file.as_ref().is_some_and(|file| file.starts_with(&record.data_dir));
        Ok((config.bootstrap && config.testbed.is_none() && !is_inside).then_some(record))
    }

    /// The possible places, the preferred one first.
    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.config_file.iter().chain([&self.data_dir]).map(|path| path.with_added_extension("founded"))
    }

    /// The file of the record, if there is one.
    pub fn path(&self) -> Option<PathBuf> {
        self.paths().find(|path| path.exists())
    }

    /// Lets the node found another cluster.
    ///
    /// # Errors
    /// When a file can't be removed.
    pub fn remove(&self) -> anyhow::Result<()> {
        for path in self.paths() {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound && path.exists() => {
                    return Err(error).with_context(|| format!("remove {}", path.display()));
                }
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// The command that removes the record.
    fn command(&self) -> String {
        match &self.config_file {
            Some(file) => format!("skein node recover --found-anew --config {}", file.display()),
            None => format!("skein node recover --found-anew --data-dir {}", self.data_dir.display()),
        }
    }

    /// Why the node must not start with what its data directory has now.
    ///
    /// # Errors
    /// When the record or the node's identity can't be read.
    pub fn obstacle(&self) -> anyhow::Result<Option<String>> {
        let Some(path) = self.path() else { return Ok(None) };
        let command = self.command();
        let read = files::read::<Founded>(&path);
        let Some(founded) = read.with_context(|| format!("the file is damaged; `{command}` removes it"))?
        else {
            return Ok(None);
        };
        let (found, otherwise) = match Identity::load(&self.data_dir)? {
            Some(identity) if Founded::of(&identity) == founded => return Ok(None),
            Some(_) => ("belongs to another cluster", "go on with that one"),
            // The start refuses such a directory, and names the missing files.
            None if bootstrap::find_store(&self.data_dir).is_some() => return Ok(None),
            None => ("has no cluster", "found a new, empty cluster"),
        };
        Ok(Some(format!(
            "this server has founded a cluster, as {} records, but {} {found}. Mount its disk or put its files back; or, \
             to {otherwise}, run `{command}`",
            path.display(),
            self.data_dir.display()
        )))
    }

    /// Waits until the data directory is that of the founded cluster, or the record is removed.
    pub(crate) async fn wait_for_data(&self) -> anyhow::Result<()> {
        let mut reported = None;
        while let Some(obstacle) = self.obstacle()? {
            if reported.as_ref() != Some(&obstacle) {
                #[expect(clippy::print_stderr, reason = "there is no log yet")]
                {
                    eprintln!("the node waits: {obstacle}");
                }
                reported = Some(obstacle);
            }
            tokio::time::sleep(WAIT_INTERVAL).await;
        }
        Ok(())
    }

    /// Writes the record, unless it exists.
    pub(crate) fn write(&self, identity: &Identity) -> anyhow::Result<()> {
        let mut result = Ok(());
        if self.path().is_none() {
            for path in self.paths() {
                result = files::write(&path, &Founded::of(identity));
                if result.is_ok() {
                    break;
                }
            }
        }
        result
    }
}
