//! Settings of a Machine that only the cluster's operator may choose: the user and the directory of its
//! processes, and the address of a server that represents it.
//!
//! They are kept beside the configuration, because all of the configuration belongs to the Machine's
//! organization. An operator may also name them in the configuration: in its metadata, and in the `user` of
//! the first process.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skein_model::machine::{DIRECTORY_KEY, EXTERNAL_KEY, MachineConfig, PATH_KEY, Process};

pub use super::influence::Secrets;
use crate::error::MachineError;
use crate::protocol::RunAs;
use crate::user_namespace::{self, NOBODY};

/// The metadata key that names the user a command runs as: a name, a uid, or `uid:gid`.
pub const USER_KEY: &str = "skein_user";

/// The owner of the token that authorized a call on a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    Operator,
    /// The organization that the Machine belongs to, or a program in one of its Machines.
    Organization,
}

/// The settings that only the operator may choose.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Privileged {
    /// The user that processes run as; `None` leaves it to the node.
    pub user: Option<String>,
    /// `host:port` of a server that runs already; the Machine then has no process.
    pub external: Option<String>,
    /// The working directory of processes. Without `user`, a node that runs as root starts processes as the
    /// owner of this directory.
    #[serde(rename = "folder")]
    pub directory: Option<PathBuf>,
    /// The `PATH` of processes.
    pub path: Option<String>,
    /// Whether the organization has created the Machine, updated it since the operator's choice, or influenced
    /// one of its processes in another way. Processes then run as [`NOBODY`].
    pub is_changed: bool,
    /// Whether the configuration is from the first version, in which organizations could choose these settings,
    /// too.
    pub has_unknown_author: bool,
}

impl Privileged {
    /// The settings that a configuration names.
    pub fn named_in(config: &MachineConfig) -> Self {
        let metadata = |key| config.metadata.get(key).cloned();
        let process = config.processes.first().and_then(process_user);
        let user = process.map(str::to_owned).or_else(|| metadata(USER_KEY));
        let directory =
            metadata(DIRECTORY_KEY).map(PathBuf::from).filter(|directory| directory.is_absolute());
        Self {
            user: user.filter(|user| !user.is_empty()),
            external: metadata(EXTERNAL_KEY),
            directory,
            path: metadata(PATH_KEY).filter(|path| !path.is_empty()),
            is_changed: false,
            has_unknown_author: false,
        }
    }

    /// The settings that hold once `author` has written `config`, and named `user` beside it.
    ///
    /// # Errors
    /// [`MachineError::Denied`] when an organization names others than those that hold.
    pub fn updated_by(
        &self,
        author: Author,
        config: &MachineConfig,
        user: Option<String>,
    ) -> Result<Self, MachineError> {
        let named = Self::named_in(config);
        let named = Self { user: user.filter(|user| !user.is_empty()).or(named.user), ..named };
        match author {
            Author::Operator => return Ok(named),
            Author::Organization => {}
        }
        fn differs<T: PartialEq>(named: &Option<T>, held: &Option<T>) -> bool {
            named.is_some() && named != held
        }
        let mut users = config.processes.iter().filter_map(process_user).filter(|user| !user.is_empty());
        // The users of an image are not those of the server.
        let has_image = config.pinned_image().is_some();
        if !has_image
            && (differs(&named.user, &self.user) || users.any(|user| self.user.as_deref() != Some(user)))
        {
            return Err(MachineError::Denied("the user that a Machine runs as"));
        }
        if differs(&named.external, &self.external) {
            return Err(MachineError::Denied("the address of a server that represents a Machine"));
        }
        if differs(&named.directory, &self.directory) || differs(&named.path, &self.path) {
            return Err(MachineError::Denied("the directory and the PATH of a Machine's process"));
        }
        Ok(Self {
            is_changed: true,
            user: if has_image { named.user } else { self.user.clone() },
            ..self.clone()
        })
    }

    /// The working directory of processes: the operator's directory if this host has it, otherwise `usual`.
    pub fn working_dir<'a>(&'a self, usual: &'a Path) -> &'a Path {
        let chosen = self.directory.as_deref().filter(|directory| directory.is_dir());
        Some(chosen.unwrap_or(usual)).filter(|directory| directory.is_absolute()).unwrap_or(Path::new("/"))
    }

    /// The `PATH` that the operator chose, and the home directory of the process's user: the directory's owner, or
    /// the node's user if the node does not run as root. There is no home directory if `user` or `is_changed`
    /// determines the user. Empty if this host does not have the directory.
    pub fn environment(&self) -> BTreeMap<String, String> {
        let Some(owner) = self.directory.as_deref().and_then(owner) else { return BTreeMap::new() };
        let home = || {
            let own_uid = nix::unistd::geteuid();
            // Only root can start processes as the directory's owner.
            let uid = if own_uid.is_root() { owner.uid.into() } else { own_uid };
            let user = nix::unistd::User::from_uid(uid).ok().flatten()?;
            user.dir.into_os_string().into_string().ok()
        };
        let is_derived = !self.is_changed && self.user.is_none();
        let home = is_derived.then(home).flatten().map(|home| ("HOME".to_owned(), home));
        self.path.clone().map(|path| ("PATH".to_owned(), path)).into_iter().chain(home).collect()
    }

    /// The user of processes; `None` means that of the node.
    ///
    /// # Errors
    /// [`MachineError::Invalid`] when there is no such user, or only a node that runs as root can start
    /// processes as that user. [`MachineError::Precondition`] when the node can't start processes as
    /// [`NOBODY`].
    pub fn run_as(&self) -> Result<Option<RunAs>, MachineError> {
        if self.is_changed {
            return nobody().map(Some);
        }
        let own_uid = nix::unistd::geteuid();
        let Some(user) = &self.user else {
            let owner = self.directory.as_deref().and_then(owner);
            return Ok(own_uid.is_root().then(|| owner.unwrap_or(NOBODY)));
        };
        let requested = find_user(user).ok_or_else(|| {
            MachineError::Invalid(format!("there is no user {user:?} here; name one, or a uid, or uid:gid"))
        })?;
        if own_uid.is_root() {
            return Ok(Some(requested));
        }
        if requested.uid == own_uid.as_raw() {
            return Ok(None);
        }
        Err(MachineError::Invalid(format!(
            "the node runs as uid {own_uid} and can't start processes as {user:?}; run the node as root or leave the user out"
        )))
    }
}

/// The user that runs the processes of organizations.
///
/// # Errors
/// [`MachineError::Precondition`] when the node can start processes as its own user only.
pub(crate) fn nobody() -> Result<RunAs, MachineError> {
    if user_namespace::can_run_as_nobody() {
        return Ok(NOBODY);
    }
    let own_uid = nix::unistd::geteuid();
    Err(MachineError::Precondition(format!(
        "processes that an organization's token starts need a user of their own, and this node can start \
         processes as uid {own_uid} only: {}; or use a token for the whole cluster",
        user_namespace::REMEDY
    )))
}

/// The owner of a directory; `None` when there is no such directory on this host.
fn owner(directory: &Path) -> Option<RunAs> {
    let found = std::fs::metadata(directory).ok().filter(std::fs::Metadata::is_dir)?;
    Some(RunAs { uid: found.uid(), gid: found.gid() })
}

fn find_user(user: &str) -> Option<RunAs> {
    if let Some((uid, gid)) = user.split_once(':') {
        return Some(RunAs { uid: uid.parse().ok()?, gid: gid.parse().ok()? });
    }
    if let Ok(uid) = user.parse::<u32>() {
        let known = nix::unistd::User::from_uid(uid.into()).ok().flatten();
        return Some(RunAs { uid, gid: known.map_or(uid, |user| user.gid.as_raw()) });
    }
    let user = nix::unistd::User::from_name(user).ok().flatten()?;
    Some(RunAs { uid: user.uid.as_raw(), gid: user.gid.as_raw() })
}

fn process_user(process: &Process) -> Option<&str> {
    process.rest.get("user")?.as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(json: &str) -> MachineConfig {
        serde_json::from_str(json).unwrap()
    }

    fn root() -> Privileged {
        Privileged { user: Some("root".into()), ..Privileged::default() }
    }

    #[test]
    fn operator_sets_the_user_in_the_request_or_the_configuration() {
        let none = Privileged::default();
        for (json, user) in [
            ("{}", Some("root")),
            (r#"{"metadata":{"skein_user":"root"}}"#, None),
            (r#"{"processes":[{"user":"root"}],"metadata":{"skein_user":"daemon"}}"#, None),
        ] {
            let after = none.updated_by(Author::Operator, &config(json), user.map(str::to_owned));
            assert_eq!(after, Ok(root()), "{json}");
        }
        let external =
            none.updated_by(Author::Operator, &config(r#"{"metadata":{"skein_external":"a:1"}}"#), None);
        assert_eq!(external.unwrap().external.as_deref(), Some("a:1"));
        assert_eq!(root().updated_by(Author::Operator, &config("{}"), None), Ok(none));
    }

    #[test]
    fn only_the_first_process_names_the_user() {
        let second = config(r#"{"processes":[{},{"user":"root"}]}"#);
        assert_eq!(Privileged::named_in(&second), Privileged::default());
    }

    #[test]
    fn an_organization_can_neither_set_nor_change_nor_clear_the_operators_settings() {
        let none = Privileged::default();
        let requests = [
            (r#"{"metadata":{"skein_user":"root"}}"#, None),
            (r#"{"processes":[{"user":"root"}]}"#, None),
            (r#"{"processes":[{}, {"user":"0"}]}"#, None),
            (r#"{"metadata":{"skein_external":"127.0.0.1:22"}}"#, None),
            (r#"{"metadata":{"skein_folder":"/root"}}"#, None),
            (r#"{"metadata":{"skein_path":"/root/bin"}}"#, None),
            ("{}", Some("root")),
        ];
        for (json, user) in requests {
            let user = user.map(str::to_owned);
            let denied = none.updated_by(Author::Organization, &config(json), user.clone());
            assert!(matches!(denied, Err(MachineError::Denied(_))), "{json}: {denied:?}");
            let user_held = Some("daemon".into());
            let external = Some("db:5432".into());
            let held = Privileged { user: user_held, external, ..Privileged::default() };
            assert!(held.updated_by(Author::Organization, &config(json), user).is_err(), "{json}");
        }
        for json in ["{}", r#"{"metadata":{"skein_user":"root"}}"#, r#"{"metadata":{"skein_user":""}}"#] {
            let changed = root().updated_by(Author::Organization, &config(json), None).unwrap();
            assert_eq!(changed, Privileged { is_changed: true, ..root() }, "{json}");
            if nix::unistd::geteuid().is_root() {
                assert_eq!(root().run_as(), Ok(Some(RunAs { uid: 0, gid: 0 })));
                assert_eq!(
                    changed.run_as(),
                    Ok(Some(NOBODY)),
                    "processes do not run as root after a change by an organization: {json}"
                );
            }
        }
    }

    #[test]
    fn processes_run_as_the_owner_of_the_directory_that_the_operator_chose() {
        let dir = tempfile::tempdir().unwrap();
        let json = serde_json::json!({"metadata": {"skein_folder": dir.path(), "skein_path": "/opt/bin"}});
        let chosen =
            Privileged::default().updated_by(Author::Operator, &config(&json.to_string()), None).unwrap();
        assert_eq!(chosen.working_dir(Path::new("/usual")), dir.path());
        assert_eq!(chosen.environment()["PATH"], "/opt/bin");
        let missing_directory = Privileged { directory: Some("/nonexistent/app".into()), ..chosen.clone() };
        assert_eq!(
            missing_directory.working_dir(Path::new("/usual")),
            Path::new("/usual"),
            "a directory of another host"
        );
        assert!(missing_directory.environment().is_empty());
        if !nix::unistd::geteuid().is_root() {
            assert_eq!(chosen.run_as(), Ok(None), "an unprivileged node can only use its own user");
            return;
        }
        std::os::unix::fs::chown(dir.path(), Some(1234), Some(1235)).unwrap();
        assert_eq!(chosen.run_as(), Ok(Some(RunAs { uid: 1234, gid: 1235 })));
        assert_eq!(missing_directory.run_as(), Ok(Some(NOBODY)));
        let changed = chosen.updated_by(Author::Organization, &config("{}"), None).unwrap();
        assert_eq!(changed.run_as(), Ok(Some(NOBODY)));
    }

    #[test]
    fn home_is_that_of_the_nodes_user_in_a_directory_of_another_user() {
        let own_uid = nix::unistd::geteuid();
        if own_uid.is_root() {
            // Processes then run as the owner of the directory.
            return;
        }
        let chosen = Privileged { directory: Some("/".into()), ..Privileged::default() };
        let user = nix::unistd::User::from_uid(own_uid).unwrap();
        let home = user.map(|user| user.dir.into_os_string().into_string().unwrap());
        assert_eq!(chosen.environment().remove("HOME"), home);
    }
}
