//! The file with the clusters that the user has logged in to.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use skein_api_client::Target;
use skein_api_types::NodeJson;
use skein_model::NodeName;

use crate::text;

const FILE: &str = "contexts.toml";

/// A cluster, and how the user reaches it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Context {
    pub(crate) cluster: String,
    pub(crate) url: String,
    /// The URLs of further nodes.
    #[serde(default)]
    pub(crate) others: Vec<String>,
    pub(crate) token: String,
    /// The cluster's own CA, as PEM; `None` if the API has a public certificate.
    pub(crate) authority: Option<String>,
    /// When the list of nodes was last fetched, in milliseconds since 1970.
    #[serde(default)]
    pub(crate) listed_ms: u64,
    /// How `ssh` reaches the servers that were set up from this host.
    #[serde(default)]
    pub(crate) servers: BTreeMap<NodeName, String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Contexts {
    pub(crate) current: Option<String>,
    #[serde(default)]
    pub(crate) contexts: BTreeMap<String, Context>,
}

fn ip_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Whether the host of a URL is this host.
pub(crate) fn is_this_host(host: &str) -> bool {
    ip_of(host).map_or(host == "localhost" || host.ends_with(".localhost"), |ip| ip.is_loopback())
}

impl Context {
    pub(crate) fn target(&self) -> Target {
        Target {
            others: self.others.clone(),
            authority: self.authority.clone(),
            ..Target::new(&self.url, &self.token)
        }
    }

    /// Takes the cluster's current nodes. `answering` is the URL that has listed them, and is tried first from now on.
    pub(crate) fn set_nodes(&mut self, answering: &str, nodes: &[NodeJson], now_ms: u64) {
        self.listed_ms = now_ms;
        // A public certificate is for a name, and not for the addresses of the nodes.
        if self.authority.is_none() {
            return;
        }
        let is_users_own = |url: &&String| {
            let url = url.parse::<http::Uri>().unwrap_or_default();
            url.host().and_then(ip_of).is_none_or(|ip| ip.is_loopback())
        };
        let named = [&self.url].into_iter().chain(&self.others).filter(is_users_own).cloned();
        let listed = nodes.iter().filter_map(|node| Some(format!("https://{}", node.api_tls?)));
        self.others = listed.chain(named).filter(|url| url != answering).collect();
        self.url = answering.to_owned();
        self.servers.retain(|name, _| nodes.iter().any(|node| node.name == *name));
    }
}

impl Contexts {
    /// Reads the file in `directory`. Without one there are no contexts.
    pub(crate) fn load(directory: Option<&Path>) -> anyhow::Result<Self> {
        let Some(path) = directory.map(|directory| directory.join(FILE)) else { return Ok(Self::default()) };
        let read = || {
            let mut file = match File::open(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
                file => file?,
            };
            let is_private = file.metadata()?.permissions().mode() & 0o077 == 0;
            ensure!(
                is_private,
                "it has tokens, and other users can read it; run `chmod 600 {}`",
                path.display()
            );
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            // The whole error would quote a line, which can have a token.
            toml::from_str(&text::decode(&bytes)?)
                .map_err(|error| anyhow::anyhow!("{}; fix or remove it", error.message()))
        };
        read().with_context(|| format!("read {}", path.display()))
    }

    pub(crate) fn get(&self, name: &str) -> anyhow::Result<&Context> {
        let names: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
        match self.contexts.get(name) {
            Some(context) => Ok(context),
            None if names.is_empty() => bail!("there is no context {name:?}; `skein login` adds one"),
            None => bail!("there is no context {name:?}; the contexts are {}", names.join(", ")),
        }
    }

    /// Changes the file, while no other command can.
    pub(crate) fn change<T>(
        directory: Option<&Path>,
        change: impl FnOnce(&mut Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let directory = create_directory(directory)?;
        let _lock =
            Flock::lock(File::open(directory)?, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
        let mut contexts = Self::load(Some(directory))?;
        let result = change(&mut contexts)?;
        write_private(&directory.join(FILE), &toml::Table::try_from(&contexts)?.to_string())?;
        Ok(result)
    }
}

/// Creates the directory for the user's secrets, if it is missing.
pub(crate) fn create_directory(directory: Option<&Path>) -> anyhow::Result<&Path> {
    let directory =
        directory.context("HOME is not set; set SKEIN_HOME to a directory for contexts and keys")?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("create {}", directory.display()))?;
    Ok(directory)
}

/// Replaces a file by one that only the user can read.
pub(crate) fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        let directory = path.parent().unwrap_or(Path::new("."));
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        fs::rename(file.into_temp_path().keep()?, path)?;
        File::open(directory)?.sync_all()
    };
    write().with_context(|| format!("write {}", path.display()))
}
