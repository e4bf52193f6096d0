//! Prepares the directories of volumes for the processes of a Machine.

use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use skein_images::ids::ALL_IDS;
use skein_model::machine::MachineConfig;

use super::records;
use crate::protocol::RunAs;
use crate::user_namespace::NOBODY;

/// Closes the directories of all volumes and of all snapshots to the server's other users. Earlier versions left them
/// open. Machines in namespaces get their volumes as mounts. `portable` ones need the path, so with `has_portable`
/// the directory of all volumes can be passed, and each volume is closed instead.
pub(crate) fn close_all(volumes: &Path, snapshots: &Path, has_portable: bool) -> io::Result<()> {
    for (directory, mode) in [(snapshots, 0o700), (volumes, if has_portable { 0o711 } else { 0o700 })] {
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", directory.display()));
        fs::create_dir_all(directory).map_err(with_path)?;
        fs::set_permissions(directory, fs::Permissions::from_mode(mode)).map_err(with_path)?;
    }
    if has_portable {
        fs::read_dir(volumes)?.try_for_each(|entry| close(&entry?.path()))?;
    }
    Ok(())
}

/// Leaves a directory to its owner.
pub(crate) fn close(directory: &Path) -> io::Result<()> {
    let mode = fs::metadata(directory)?.mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    fs::set_permissions(directory, fs::Permissions::from_mode(mode & !0o077))
}

/// The directories of a Machine's volumes, each with the path at which the Machine sees it. `volumes` is the directory
/// of all volumes. The directories were created when the Machine got the volumes.
///
/// # Errors
/// A message for the Machine's events.
pub(crate) fn list(volumes: &Path, config: &MachineConfig) -> Result<Vec<(PathBuf, PathBuf)>, String> {
    let mut mounts = Vec::new();
    for mount in &config.mounts {
        let directory = volumes.join(&mount.volume);
        records::check_exists(&directory, &mount.volume)?;
        mounts.push((directory, PathBuf::from(&mount.path)));
    }
    Ok(mounts)
}

/// Gives the directories of volumes to the user of a Machine; `None` is the node's. `range` are the ids of its image.
///
/// # Errors
/// A message for the Machine's events.
pub(crate) fn give_to(
    mounts: &[(PathBuf, PathBuf)],
    user: Option<RunAs>,
    range: Range<u32>,
) -> Result<(), String> {
    for (directory, _) in mounts {
        change_owner(directory, user, &range).map_err(|error| {
            let volume = directory.file_name().unwrap_or_default().display();
            format!("the directory {} of volume {volume} can't be used: {error}", directory.display())
        })?;
    }
    Ok(())
}

/// Changes the owner of a directory and of its content, unless the directory belongs to the user already.
fn change_owner(directory: &Path, user: Option<RunAs>, range: &Range<u32>) -> io::Result<()> {
    let owner = fs::metadata(directory)?;
    let own = RunAs { uid: nix::unistd::geteuid().as_raw(), gid: nix::unistd::getegid().as_raw() };
    match user.or(ALL_IDS.contains(&owner.uid()).then_some(own)) {
        None => Ok(()),
        Some(user) if (owner.uid(), owner.gid()) == (user.uid, user.gid) => Ok(()),
        // Root in an image gives the files to its other users, and can use them all.
        Some(user) if user.uid == range.start && range.contains(&owner.uid()) => Ok(()),
        // So does root of the host, but its files are not left to the user of the tenants' Machines.
        Some(user) if user.uid == 0 && owner.uid() != NOBODY.uid && !ALL_IDS.contains(&owner.uid()) => Ok(()),
        Some(user) => folder_tree::change_owner(directory, user.uid, user.gid),
    }
}

/// Checks that a Machine without a file system of its own can enter the directories of its volumes, which are
/// below the node's.
///
/// # Errors
/// A message for the Machine's events.
pub(crate) fn check_reachable(mounts: &[(PathBuf, PathBuf)], user: Option<RunAs>) -> Result<(), String> {
    let Some(user) = user.filter(|user| user.uid != 0) else { return Ok(()) };
    let closed = |directory: &Path| {
        let mode = fs::metadata(directory).map(|metadata| {
            match (metadata.uid() == user.uid, metadata.gid() == user.gid) {
                (true, _) => metadata.mode() >> 6,
                (false, true) => metadata.mode() >> 3,
                (false, false) => metadata.mode(),
            }
        });
        mode.is_ok_and(|mode| mode & 1 == 0)
    };
    for (directory, _) in mounts {
        if let Some(closed) = directory.ancestors().find(|directory| closed(directory)) {
            return Err(format!(
                "user {} can't enter {}, where the volumes are; use `isolation = \"netns\"`, or choose another user",
                user.uid,
                closed.display()
            ));
        }
    }
    Ok(())
}

/// Environment variables with the directories of volumes, for Machines without mounts: `SKEIN_MOUNT_DATA` for
/// `/data`.
pub(crate) fn variables(mounts: &[(PathBuf, PathBuf)]) -> impl Iterator<Item = (String, String)> {
    mounts.iter().map(|(directory, mount_path)| {
        let letter = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        let name: String = mount_path.to_string_lossy().trim_matches('/').chars().map(letter).collect();
        (format!("SKEIN_MOUNT_{name}"), directory.display().to_string())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_variable_is_named_after_its_mount_path() {
        let mounts = [("/v/1".into(), "/data".into()), ("/v/2".into(), "/var/lib/pg-data/".into())];
        let variables: Vec<_> = variables(&mounts).collect();
        assert_eq!(variables[0], ("SKEIN_MOUNT_DATA".to_owned(), "/v/1".to_owned()));
        assert_eq!(variables[1].0, "SKEIN_MOUNT_VAR_LIB_PG_DATA");
    }

    #[test]
    fn volume_below_an_unreadable_directory_is_reported_before_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir(&volume).unwrap();
        let mounts = [(volume, "/data".into())];
        let owner = fs::metadata(dir.path()).unwrap().uid();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(check_reachable(&mounts, Some(RunAs { uid: owner, gid: 77 })), Ok(()));
        let refused = check_reachable(&mounts, Some(RunAs { uid: owner + 1, gid: 77 })).unwrap_err();
        assert!(refused.contains(&dir.path().display().to_string()), "{refused}");
    }

    #[test]
    fn user_gets_all_files_and_root_only_those_of_tenants() {
        if !nix::unistd::geteuid().is_root() {
            return skein_testing::skipped("owner of a volume's files", "not root");
        }
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(dir.path().join("sub/file"), "x").unwrap();
        change_owner(dir.path(), Some(RunAs { uid: 1234, gid: 1235 }), &(0..0)).unwrap();
        change_owner(dir.path(), Some(RunAs { uid: 0, gid: 0 }), &(0..0)).unwrap();
        for path in ["", "sub", "sub/file"] {
            let owner = fs::metadata(dir.path().join(path)).unwrap();
            assert_eq!((owner.uid(), owner.gid()), (1234, 1235), "{path}");
        }
        change_owner(dir.path(), Some(NOBODY), &(0..0)).unwrap();
        change_owner(dir.path(), Some(RunAs { uid: 0, gid: 0 }), &(0..0)).unwrap();
        assert_eq!(fs::metadata(dir.path().join("sub/file")).unwrap().uid(), 0);
    }

    #[test]
    fn directories_that_an_earlier_version_left_open_are_closed() {
        for (has_portable, expected) in [(false, [0o700, 0o700, 0o755]), (true, [0o700, 0o711, 0o700])] {
            let dir = tempfile::tempdir().unwrap();
            let paths = ["snapshots", "volumes", "volumes/vol_1"].map(|name| dir.path().join(name));
            for path in &paths {
                fs::create_dir(path).unwrap();
                fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
            }
            close_all(&paths[1], &paths[0], has_portable).unwrap();
            assert_eq!(paths.map(|path| fs::metadata(path).unwrap().mode() & 0o777), expected);
        }
    }
}
