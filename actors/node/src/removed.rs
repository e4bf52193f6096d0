//! Remembers in the data directory that the node was removed, so that it stays down even where it reaches no member.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skein_cluster::identity::Identity;
use skein_model::NodeName;
use skein_model::facts::Facts;

use crate::files;

/// The error with which a node ends that no restart can help.
#[derive(Debug, thiserror::Error)]
#[error(
    "the node {name} was removed from the cluster, and its Machines with it. Its volumes are kept, and may be newer than \
     the backups: each is a directory in {data_dir}/volumes, which you can pack with `tar` and bring into a Machine with \
     `skein ssh sftp put`.{volumes} To use this server again, save them, and give it an empty `data_dir` and a new token \
     (`skein node token`)"
)]
pub struct Removed {
    name: NodeName,
    data_dir: PathBuf,
    /// A sentence about each volume. This is also the content of the record.
    volumes: String,
}

/// A node that is admitted again has another number.
fn record_path(data_dir: &Path, identity: &Identity) -> PathBuf {
    data_dir.join(format!("removed.{}.{}", identity.cluster_id(), identity.number()))
}

impl Removed {
    pub(crate) fn new(data_dir: &Path, identity: &Identity, facts: &Facts) -> Self {
        let all = facts.all_volumes().chain(facts.lost_volumes());
        let own = all.filter(|volume| volume.node == identity.number() && !volume.is_destroyed);
        let volumes = own.filter_map(|volume| {
            Some(format!(" {} is {} of {}.", volume.id, volume.name, facts.app(volume.app)?.name))
        });
        Self { name: identity.name().clone(), data_dir: data_dir.to_owned(), volumes: volumes.collect() }
    }

    pub(crate) fn record(&self, identity: &Identity) -> anyhow::Result<()> {
        files::write_bytes(&record_path(&self.data_dir, identity), self.volumes.as_bytes())
    }

    /// # Errors
    /// [`Removed`] if the node has learned of its removal before.
    pub(crate) fn check(data_dir: &Path, identity: &Identity) -> anyhow::Result<()> {
        let path = record_path(data_dir, identity);
        match std::fs::read_to_string(&path) {
            Ok(volumes) => {
                Err(Self { name: identity.name().clone(), data_dir: data_dir.to_owned(), volumes }.into())
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }
}
