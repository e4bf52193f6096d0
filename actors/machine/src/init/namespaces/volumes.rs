//! Mounts the volumes of a Machine.
//!
//! The directories are opened before the Machine's file system exists. Among this host's files they are mounted when
//! everything else is in place. No path that machine-init uses can therefore lead through the files of a volume.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use super::mount_points::MountError;
use super::mounts::{clone_tree, open_path};

/// Why a volume could not be mounted.
#[derive(Debug, thiserror::Error)]
#[error("the volume can't be mounted at {}: {cause}; check the volume, or choose another path", path.display())]
pub(crate) struct VolumeError {
    path: PathBuf,
    cause: MountError,
}

/// The open directories of volumes, with their paths in the Machine.
pub(super) struct Volumes(Vec<(OwnedFd, PathBuf)>);

impl Volumes {
    /// Opens the directories, which are in the node's data directory.
    pub(super) fn open(mounts: &[(PathBuf, PathBuf)]) -> Result<Self, VolumeError> {
        let open = |directory: &Path, path: &Path| match open_path(directory)
            .and_then(|directory| clone_tree(&directory))
        {
            Ok(tree) => Ok((tree, path.to_owned())),
            Err(error) => Err(VolumeError { path: path.to_owned(), cause: error.into() }),
        };
        mounts.iter().map(|(directory, path)| open(directory, path)).collect::<Result<_, _>>().map(Self)
    }

    /// Mounts the volumes, each before those that are inside it.
    pub(super) fn mount(
        mut self,
        mut attach: impl FnMut(OwnedFd, &Path) -> Result<(), MountError>,
    ) -> Result<(), VolumeError> {
        self.0.sort_by(|(_, one), (_, other)| one.cmp(other));
        self.0
            .into_iter()
            .try_for_each(|(tree, path)| attach(tree, &path).map_err(|cause| VolumeError { path, cause }))
    }
}
