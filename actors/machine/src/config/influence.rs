//! Keeps what an organization controls away from processes with more rights than its own.
//!
//! The processes of an organization run as [`NOBODY`]. The operator can give a Machine another user, but its
//! secrets and volumes still belong to the organization. A process that would get something that the
//! organization has changed therefore runs as [`NOBODY`], as it does after an update by the organization.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use skein_images::ids::ALL_IDS;
use skein_model::machine::MachineConfig;

use super::privileged::Privileged;
use crate::protocol::RunAs;
use crate::user_namespace::{self, NOBODY};

/// The permission of every user to write.
const WRITABLE_BY_ALL: u32 = 0o002;
/// In a directory with this bit, users can rename and remove only their own entries.
const STICKY: u32 = 0o1000;
/// The maximum number of nested symbolic links that are followed.
const MAX_LINKS: usize = 8;

/// The secrets of an app, and what its organization has to do with them.
#[derive(Clone, Default)]
pub struct Secrets {
    /// The values, by the names of their environment variables.
    pub values: BTreeMap<String, String>,
    /// The names that the organization has set or removed.
    pub changed_by_tenant: BTreeSet<String>,
    /// Whether the organization has or had a token that can change the app.
    pub has_tenant: bool,
}

impl Secrets {
    /// The variables for a process of this user.
    pub(crate) fn for_user(&self, user: Option<RunAs>) -> BTreeMap<String, String> {
        let mut values = self.values.clone();
        if has_more_rights(user) {
            values.retain(|name, _| !self.changed_by_tenant.contains(name));
        }
        values
    }
}

/// Whether a process of this user has more rights than an organization. `None` is the node's user.
pub(crate) fn has_more_rights(user: Option<RunAs>) -> bool {
    user != Some(NOBODY)
}

/// A way in which an organization can control a process. The text includes the operator's remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Influence {
    #[error(
        "the secret {0} is not as the operator left it; set or unset it with the operator's token, and deploy again"
    )]
    Secret(String),
    #[error(
        "the organization's programs may have written to the volume {0}; check its files, give its directory to \
         another user with `chown -R`, and deploy again"
    )]
    Volume(String),
    #[error("the organization's programs can write to {}; use a directory that they can't change", .0.display())]
    Directory(PathBuf),
    #[error("the version that created the Machine did not record who chose its command; deploy it again")]
    UnknownAuthor,
}

/// Everything that a new process of a Machine gets.
pub(crate) struct Inputs<'a> {
    pub(crate) config: &'a MachineConfig,
    pub(crate) privileged: &'a Privileged,
    pub(crate) secrets: &'a Secrets,
    pub(crate) volumes: &'a Path,
    /// The working directory of processes for which the operator has chosen none.
    pub(crate) usual_dir: &'a Path,
}

impl Inputs<'_> {
    /// Why a process must not have the user that the operator chose; `None` if it may.
    pub(crate) fn influence(&self) -> Option<Influence> {
        let Self { privileged, secrets, .. } = self;
        if !secrets.has_tenant || privileged.is_changed {
            return None;
        }
        // First, because the owner of this directory determines the user.
        if let Some(directory) =
            privileged.directory.as_ref().filter(|directory| access(directory, 0) != Access::None)
        {
            return Some(Influence::Directory(directory.clone()));
        }
        if !privileged.run_as().is_ok_and(has_more_rights) {
            return None;
        }
        if let Some(name) = secrets.changed_by_tenant.first() {
            return Some(Influence::Secret(name.clone()));
        }
        // A node with only one user has run all Machines of that version with it, and separates no tenants.
        if privileged.has_unknown_author && user_namespace::can_run_as_nobody() {
            return Some(Influence::UnknownAuthor);
        }
        self.written_volume().or_else(|| self.writable_directory())
    }

    /// A volume belongs to the user of its last process, and its snapshots and copies keep that owner.
    fn written_volume(&self) -> Option<Influence> {
        let is_nobodys = |volume: &&String| {
            fs::metadata(self.volumes.join(volume))
                .is_ok_and(|directory| directory.uid() == NOBODY.uid || ALL_IDS.contains(&directory.uid()))
        };
        let mut volumes = self.config.mounts.iter().map(|mount| &mount.volume);
        volumes
            .find(is_nobodys)
            .filter(|_| user_namespace::can_run_as_nobody())
            .cloned()
            .map(Influence::Volume)
    }

    /// The working directory or a directory of the `PATH`, from which the process loads programs.
    fn writable_directory(&self) -> Option<Influence> {
        let path = self.privileged.path.iter().flat_map(|path| path.split(':')).map(Path::new);
        let mut directories = path
            .filter(|directory| directory.is_absolute())
            .chain([self.privileged.working_dir(self.usual_dir)]);
        directories
            .find(|directory| access(directory, 0) == Access::Write)
            .map(|directory| Influence::Directory(directory.to_owned()))
    }
}

/// What [`NOBODY`] can do to a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    None,
    /// The directory is missing, and that user can create it.
    Create,
    /// That user can add files to the directory, or replace it.
    Write,
}

/// Checks each component of an absolute path. `links` is the number of links that have led to it.
fn access(directory: &Path, links: usize) -> Access {
    // In a user namespace, the files of all users without a mapping appear as those of `nobody`.
    let knows_owners = nix::unistd::geteuid().is_root();
    let mut path = PathBuf::new();
    let mut is_public = false;
    for name in directory {
        let parent = path.clone();
        path.push(name);
        let Ok(entry) = fs::symlink_metadata(&path) else {
            return if is_public { Access::Create } else { Access::None };
        };
        if entry.uid() == NOBODY.uid && (knows_owners || is_public) {
            return Access::Write;
        }
        if let Ok(target) = fs::read_link(&path) {
            match if links < MAX_LINKS { access(&parent.join(target), links + 1) } else { Access::Write } {
                Access::None => is_public = false,
                found @ (Access::Create | Access::Write) => return found,
            }
            continue;
        }
        is_public = entry.mode() & WRITABLE_BY_ALL != 0;
        if is_public && entry.mode() & STICKY == 0 {
            return Access::Write;
        }
    }
    if is_public { Access::Write } else { Access::None }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};

    use super::*;

    const ROOT: Option<RunAs> = Some(RunAs { uid: 0, gid: 0 });

    fn tenant() -> Secrets {
        Secrets { has_tenant: true, ..Secrets::default() }
    }

    /// The operator's choice of the user that runs the test.
    fn own_user() -> Privileged {
        Privileged { user: Some(nix::unistd::geteuid().to_string()), ..Privileged::default() }
    }

    fn influence(privileged: &Privileged, secrets: &Secrets, volumes: &Path) -> Option<Influence> {
        let config = &serde_json::from_str(r#"{"mounts": [{"volume": "vol_1", "path": "/data"}]}"#).unwrap();
        Inputs { config, privileged, secrets, volumes, usual_dir: Path::new("/") }.influence()
    }

    #[test]
    fn only_a_process_of_nobody_gets_the_secrets_of_a_tenant() {
        let values = ["A", "B"].map(|name| (name.to_owned(), String::new())).into();
        let secrets = Secrets { values, changed_by_tenant: ["B".to_owned()].into(), has_tenant: true };
        let names = |user| secrets.for_user(user).into_keys().collect::<String>();
        assert_eq!([names(Some(NOBODY)), names(ROOT), names(None)], ["AB", "A", "A"]);
        let none = Path::new("/nonexistent");
        assert_eq!(influence(&own_user(), &secrets, none), Some(Influence::Secret("B".into())));
        assert_eq!(influence(&own_user(), &tenant(), none), None);
    }

    #[test]
    fn volume_of_nobody_and_unknown_author_count_only_with_a_tenant() {
        if !nix::unistd::geteuid().is_root() {
            return skein_testing::skipped("owners of volumes", "not root");
        }
        let volumes = tempfile::tempdir().unwrap();
        let volumes = volumes.path();
        fs::create_dir(volumes.join("vol_1")).unwrap();
        assert_eq!(influence(&own_user(), &tenant(), volumes), None);
        let unknown = Privileged { has_unknown_author: true, ..own_user() };
        assert_eq!(influence(&unknown, &tenant(), volumes), Some(Influence::UnknownAuthor));
        lchown(volumes.join("vol_1"), Some(NOBODY.uid), None).unwrap();
        assert_eq!(influence(&own_user(), &tenant(), volumes), Some(Influence::Volume("vol_1".into())));
        assert_eq!(influence(&unknown, &Secrets::default(), volumes), None);
    }

    #[test]
    fn directory_that_nobody_can_write_replace_or_create_is_found() {
        if !nix::unistd::geteuid().is_root() {
            return skein_testing::skipped("owners of directories", "not root");
        }
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join(path);
        for (path, mode) in [("tmp", 0o1777), ("tmp/app", 0o755), ("open", 0o777), ("open/app", 0o755)] {
            fs::create_dir(at(path)).unwrap();
            fs::set_permissions(at(path), fs::Permissions::from_mode(mode)).unwrap();
        }
        for (link, target) in [("tmp/planted", "app"), ("current", "tmp/app"), ("indirect", "tmp/planted")] {
            symlink(target, at(link)).unwrap();
        }
        lchown(at("tmp/planted"), Some(NOBODY.uid), None).unwrap();
        for (path, expected) in [
            ("tmp/app", Access::None),
            ("current", Access::None),
            ("tmp/app/missing", Access::None),
            ("tmp/missing", Access::Create),
            ("tmp", Access::Write),
            ("open/app", Access::Write),
            ("tmp/planted", Access::Write),
            ("indirect", Access::Write),
        ] {
            let chosen = Privileged { directory: Some(at(path)), ..Privileged::default() };
            assert_eq!(access(&at(path), 0), expected, "{path}");
            assert_eq!(
                influence(&chosen, &tenant(), top.path()).is_some(),
                expected != Access::None,
                "{path}"
            );
        }
        let path = Some(format!("/usr/bin:{}", at("open").display()));
        let found = influence(&Privileged { path, ..own_user() }, &tenant(), top.path());
        assert_eq!(found, Some(Influence::Directory(at("open"))));
    }
}
