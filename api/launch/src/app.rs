//! An app of the project, before it is written as files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::known::{Known, WEB_PORTS};

/// The key of a service that decides the app's directory.
pub(crate) const CONTEXT_KEY: &str = "build.context";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// Serves HTTP to the public, in all regions.
    Web,
    /// Has one Machine and no public address.
    #[default]
    Private,
    /// Runs its release command, and nothing else.
    Once,
}

/// Where the files of an app's Machines come from.
#[derive(Debug, Clone, Default)]
pub(crate) enum Origin {
    /// The app's directory, or its Dockerfile, as a deploy chooses.
    #[default]
    Directory,
    Image(String),
    Build(Build),
}

#[derive(Debug, Clone)]
pub(crate) struct Build {
    pub(crate) dockerfile: Dockerfile,
    pub(crate) args: BTreeMap<String, String>,
}

#[derive(Debug, Clone)]
pub(crate) enum Dockerfile {
    Existing { path: PathBuf, target: Option<String> },
    Generated { text: String },
}

/// What stays out of an app's image.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ignore {
    /// The text of the project's own ignore file, for the app's directory.
    pub(crate) inherited: String,
    /// Whether a build finds that file by itself.
    pub(crate) is_found: bool,
    /// Further paths, from the app's directory.
    pub(crate) paths: Vec<PathBuf>,
}

#[derive(Debug, Clone)]
pub(crate) enum Content {
    /// A file of the project.
    Local(PathBuf),
    /// The name of a secret.
    Secret(String),
}

#[derive(Debug, Clone)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) path: String,
}

/// It has no `Debug` output, because it contains secrets.
#[derive(Clone, Default)]
pub(crate) struct App {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// Its build context, which also has its `fly.toml` if that is committed.
    pub(crate) directory: PathBuf,
    /// Whether it runs the project's own code.
    pub(crate) is_own: bool,
    /// Whether the user's `fly.toml` describes it, so that only its secrets are written.
    pub(crate) has_config: bool,
    /// The primary region that an existing `fly.toml` names.
    pub(crate) region: Option<String>,
    pub(crate) known: Option<Known>,
    pub(crate) origin: Origin,
    pub(crate) ignore: Ignore,
    pub(crate) user: Option<String>,
    /// Replaces the image's `CMD`.
    pub(crate) command: Vec<String>,
    /// Replaces the image's `ENTRYPOINT` and `CMD`.
    pub(crate) exec: Vec<String>,
    pub(crate) release_command: Vec<String>,
    /// Replaces the image's `ENTRYPOINT` for the release command.
    pub(crate) release_entrypoint: Vec<String>,
    /// The restart policy, unless it is the default.
    pub(crate) restart: Option<&'static str>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) http_port: Option<u16>,
    /// The path that the scenario's load requests, unless it is `/`.
    pub(crate) load_path: Option<&'static str>,
    /// The TCP ports at which other apps reach it through Flycast.
    pub(crate) private_ports: Vec<u16>,
    /// The port at which its image is known to serve FastCGI.
    pub(crate) fastcgi_port: Option<u16>,
    /// Whether it looks other apps up by their bare names.
    pub(crate) uses_bare_names: bool,
    pub(crate) volumes: Vec<Volume>,
    /// By their paths in the Machine.
    pub(crate) files: BTreeMap<String, Content>,
    /// The keys of its service through which its files get a value from a `.env` file or the shell.
    pub(crate) interpolated_keys: BTreeSet<&'static str>,
}

impl App {
    /// Whether its `fly.toml` and the files that belong to it may be committed.
    pub(crate) fn is_committed(&self) -> bool {
        self.interpolated_keys.is_empty()
    }

    /// Orders apps by how likely each is the one that people visit.
    pub(crate) fn prominence(&self) -> impl Ord + use<> {
        (self.role == Role::Web, self.http_port.is_some_and(|port| WEB_PORTS.contains(&port)), self.is_own)
    }

    /// The value of a variable, whether it is a secret or not.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.secrets.get(name).or_else(|| self.env.get(name)).map(String::as_str)
    }

    pub(crate) fn set_secret(&mut self, name: &str, value: String) {
        self.env.remove(name);
        self.secrets.insert(name.to_owned(), value);
    }
}
