//! The global options and environment of a command, and the cluster that they select.
//!
//! The cluster is the first of these that is set: `--context NAME`; `--cluster NAME`; `SKEIN_API_URL` with
//! `SKEIN_API_TOKEN`; `FLY_FLAPS_BASE_URL` with `FLY_API_TOKEN`. If none is set, it is the only running testbed. Only
//! while no testbed runs is it the current context, so that a command for a testbed does not reach servers. Without a
//! context, it is the node of the server on which the command runs.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use nix::fcntl::{Flock, FlockArg};
use skein_api_client::{Client, Target};
use skein_api_types::ClusterJson;
use skein_testbed::{ClusterName, Home};

use crate::contexts::{Context, Contexts, is_this_host};
use crate::{local_node, out};

/// The beginning of the names of the testbeds of `skein run`.
pub(crate) const RUN_PREFIX: &str = "run-";

/// The global options and environment, which every command gets.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ctx {
    /// Whether to print data as JSON.
    pub json: bool,
    /// The testbed that `--cluster` names.
    pub cluster: Option<String>,
    /// The context that `--context` names.
    pub context: Option<String>,
    /// The settings from environment variables.
    pub environment: Environment,
}

/// The environment variables that the command line reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Environment {
    pub skein_home: Option<OsString>,
    pub xdg_state_home: Option<OsString>,
    pub xdg_config_home: Option<OsString>,
    pub home: Option<OsString>,
    /// `SKEIN_API_URL`, else `FLY_FLAPS_BASE_URL`.
    pub url: Option<String>,
    /// `SKEIN_API_TOKEN`, else `FLY_API_TOKEN`.
    pub token: Option<String>,
}

impl Environment {
    /// Reads the variables through `get`, which works like [`std::env::var_os`].
    pub(crate) fn read(get: impl Fn(&str) -> Option<OsString>) -> Self {
        let non_empty = |name: &str| get(name).filter(|value| !value.is_empty());
        // A value that is not UTF-8 is refused later. Without it, the command would apply to another cluster.
        let text = |name: &str| non_empty(name).map(|value| value.to_string_lossy().into_owned());
        Self {
            skein_home: non_empty("SKEIN_HOME"),
            xdg_state_home: non_empty("XDG_STATE_HOME"),
            xdg_config_home: non_empty("XDG_CONFIG_HOME"),
            home: non_empty("HOME"),
            url: text("SKEIN_API_URL").or_else(|| text("FLY_FLAPS_BASE_URL")),
            token: text("SKEIN_API_TOKEN").or_else(|| text("FLY_API_TOKEN")),
        }
    }
}

impl Ctx {
    /// The directory that has one state directory for each testbed.
    ///
    /// # Errors
    /// When neither `SKEIN_HOME`, `XDG_STATE_HOME` nor `HOME` is set.
    pub(crate) fn state_root(&self) -> anyhow::Result<PathBuf> {
        let Environment { skein_home, xdg_state_home, home, .. } = &self.environment;
        if let Some(dir) = skein_home {
            return Ok(dir.into());
        }
        if let Some(dir) = xdg_state_home {
            return Ok(Path::new(dir).join("skein"));
        }
        let home = home
            .as_ref()
            .context("HOME is not set; set SKEIN_HOME to a directory for the state of clusters")?;
        Ok(Path::new(home).join(".local/state/skein"))
    }

    /// The directory for the user's contexts and keys of backups; `None` if no variable names one.
    pub(crate) fn config_root(&self) -> Option<PathBuf> {
        let Environment { skein_home, xdg_config_home, home, .. } = &self.environment;
        let below = |dir: &Option<OsString>, path| dir.as_ref().map(|dir| Path::new(dir).join(path));
        skein_home
            .clone()
            .map(PathBuf::from)
            .or(below(xdg_config_home, "skein"))
            .or(below(home, ".config/skein"))
    }

    /// The context that the command applies to, with its name; `None` if another rule chooses the cluster.
    ///
    /// # Errors
    /// When the file of contexts can't be read, or lacks the one that `--context` names.
    pub(crate) fn chosen_context(&self) -> anyhow::Result<Option<(String, Context)>> {
        let is_other = || {
            anyhow::Ok(
                self.cluster.is_some()
                    || self.environment.url.is_some()
                    || !running(&self.state_root()?)?.is_empty(),
            )
        };
        if self.context.is_none() && is_other()? {
            return Ok(None);
        }
        let contexts = Contexts::load(self.config_root().as_deref())?;
        let name = self.context.as_ref().or(contexts.current.as_ref());
        name.map(|name| Ok((name.clone(), contexts.get(name)?.clone()))).transpose()
    }

    /// The name of the testbed to start or stop: the name in `argument`, else `--cluster`, else "default".
    ///
    /// # Errors
    /// When `--cluster` is not a valid name for a testbed.
    pub(crate) fn testbed_name(&self, argument: Option<ClusterName>) -> anyhow::Result<ClusterName> {
        match argument {
            Some(name) => Ok(name),
            None => Ok(self.cluster.as_deref().unwrap_or("default").parse()?),
        }
    }

    /// The testbed that `--cluster` names, or the only running one.
    ///
    /// # Errors
    /// When no testbed runs, or several run and none was named.
    pub(crate) fn testbed(&self) -> anyhow::Result<ClusterJson> {
        if self.context.is_some() {
            bail!("this command is for a cluster of `skein up`, which is no context");
        }
        let root = self.state_root()?;
        let mut running = running(&root)?;
        // The testbed of a `skein run` is for its command, which has the URL.
        let has_url = |name: &String| {
            let description =
                name.parse().ok().and_then(|name| Home::new(&root).cluster(&name).read_description().ok()?);
            description.is_some_and(|cluster| Some(cluster.api.url) == self.environment.url)
        };
        if let Some(named) = running.iter().find(|name| has_url(name)).filter(|_| self.cluster.is_none()) {
            running = vec![named.clone()];
        } else if self.cluster.is_none() && running.iter().any(|name| !name.starts_with(RUN_PREFIX)) {
            running.retain(|name| !name.starts_with(RUN_PREFIX));
        }
        let name = match (&self.cluster, running.as_slice()) {
            (Some(name), _) if running.contains(name) => name,
            (Some(name), _) => bail!("no cluster {name:?} is running; `skein up --name {name}` starts it"),
            (None, []) if Home::new(&root).cluster(&"default".parse()?).is_kept() => {
                bail!("no cluster is running; `skein up` resumes the stopped one")
            }
            (None, [only]) => only,
            (None, []) => bail!(
                "no cluster is running; start one with `skein up`, or set SKEIN_API_URL and SKEIN_API_TOKEN"
            ),
            (None, many) => {
                bail!("several clusters are running: name one with --cluster ({})", many.join(", "))
            }
        };
        let path = root.join(name).join("cluster.json");
        let text = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))
    }

    /// The API that the command applies to.
    ///
    /// # Errors
    /// As [`Ctx::testbed`], or when a URL is set without a token.
    pub(crate) fn target(&self) -> anyhow::Result<Target> {
        if let Some((name, context)) = self.chosen_context()? {
            out::set_target(format!("context {name}"));
            return Ok(context.target());
        }
        if self.cluster.is_none()
            && let Some(url) = &self.environment.url
        {
            let uri = url.trim().parse::<http::Uri>().ok();
            let usable =
                |uri: &http::Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
            if !uri.as_ref().is_some_and(usable) {
                bail!("SKEIN_API_URL is not a URL: {url:?}; write for example http://127.0.0.1:4280");
            }
            let token = self.environment.token.as_deref();
            let token = token.with_context(|| format!(
                "set SKEIN_API_TOKEN to a token for {url}; the operator's is in operator.token of the first node's \
                 data_dir, and `skein node recover --operator-token` replaces a lost one"))?;
            if !uri.as_ref().and_then(http::Uri::host).is_some_and(is_this_host) {
                out::set_target(url.trim().to_owned());
            }
            return Ok(Target::new(url, token));
        }
        if self.cluster.is_none()
            && running(&self.state_root()?)?.is_empty()
            && let Some(target) = local_node::target()?
        {
            out::set_target("the cluster of this server".to_owned());
            return Ok(target);
        }
        let testbed = self.testbed()?;
        Ok(Target::new(&testbed.api.url, &testbed.api.token))
    }

    /// A client for the API that the command applies to.
    ///
    /// # Errors
    /// As [`Ctx::target`].
    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::new(self.target()?)?.announcing(out::announce_target))
    }

    /// As [`Ctx::client`], but `None` when no cluster was named and none is running.
    ///
    /// # Errors
    /// As [`Ctx::target`].
    pub(crate) fn client_if_running(&self) -> anyhow::Result<Option<Client>> {
        let is_named = self.context.is_some() || self.cluster.is_some() || self.environment.url.is_some();
        if !is_named && running(&self.state_root()?)?.is_empty() {
            return Ok(None);
        }
        self.client().map(Some)
    }
}

pub(crate) fn testbed_client(cluster: &ClusterJson) -> anyhow::Result<Client> {
    Ok(Client::new(Target::new(&cluster.api.url, &cluster.api.token))?)
}

/// The names of the running testbeds below `root`. A testbed runs if its daemon holds the lock of its directory.
///
/// # Errors
/// When `root` exists and can't be read.
pub(crate) fn running(root: &Path) -> anyhow::Result<Vec<String>> {
    let entries = match fs::read_dir(root) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("read {}", root.display())),
    };
    let mut names = Vec::new();
    for entry in entries {
        let path = entry.with_context(|| format!("read {}", root.display()))?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        if let Some(name) = name
            && path.join("cluster.json").exists()
            && is_locked(&path.join("lock"))
        {
            names.push(name.to_owned());
        }
    }
    names.sort_unstable();
    Ok(names)
}

fn is_locked(path: &Path) -> bool {
    // A shared lock, so that two commands that check at the same time do not mistake each other for a daemon.
    File::open(path).is_ok_and(|file| Flock::lock(file, FlockArg::LockSharedNonblock).is_err())
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;

    fn environment(pairs: &[(&str, &str)]) -> Environment {
        Environment::read(|name| {
            pairs.iter().find(|(key, _)| *key == name).map(|(_, value)| OsString::from(value))
        })
    }

    fn ctx(pairs: &[(&str, &str)], cluster: Option<&str>) -> Ctx {
        Ctx {
            context: None,
            json: false,
            cluster: cluster.map(str::to_owned),
            environment: environment(pairs),
        }
    }

    fn testbed(root: &Path, name: &str) -> Flock<File> {
        let dir = root.join(name);
        fs::create_dir_all(&dir).unwrap();
        let json = serde_json::json!({
            "name": name, "api": {"url": format!("http://{name}:1"), "token": "t"}, "dashboard": null,
            "otlp": {"grpc": "http://127.0.0.1:2", "http": "http://127.0.0.1:3"}, "ca": null,
            "isolation": "portable", "nodes": [],
        });
        fs::write(dir.join("cluster.json"), json.to_string()).unwrap();
        let file = File::create(dir.join("lock")).unwrap();
        Flock::lock(file, FlockArg::LockExclusiveNonblock).unwrap()
    }

    #[test]
    fn state_directory_follows_the_environment() {
        let root = |pairs: &[(&str, &str)]| ctx(pairs, None).state_root();
        assert_eq!(root(&[("SKEIN_HOME", "/s"), ("HOME", "/h")]).unwrap(), Path::new("/s"));
        assert_eq!(root(&[("XDG_STATE_HOME", "/x"), ("HOME", "/h")]).unwrap(), Path::new("/x/skein"));
        assert_eq!(root(&[("HOME", "/h")]).unwrap(), Path::new("/h/.local/state/skein"));
        assert!(root(&[("HOME", "")]).is_err());
    }

    #[test]
    fn skein_variables_take_precedence_over_fly_variables() {
        let both =
            [("FLY_FLAPS_BASE_URL", "http://f:1"), ("FLY_API_TOKEN", "ft"), ("SKEIN_API_URL", "http://s:1/")];
        assert_eq!(ctx(&both, None).target().unwrap(), Target::new("http://s:1", "ft"));
        let fly = [("FLY_FLAPS_BASE_URL", "http://f:1"), ("FLY_API_TOKEN", "ft")];
        assert_eq!(ctx(&fly, None).target().unwrap(), Target::new("http://f:1", "ft"));
        let error = ctx(&[("SKEIN_API_URL", "http://s:1")], None).target().unwrap_err().to_string();
        assert!(error.contains("SKEIN_API_TOKEN"), "{error}");
        for wrong in ["notaurl", "127.0.0.1:4280", "ftp://s:1", "http://"] {
            let pairs = [("SKEIN_API_URL", wrong), ("SKEIN_API_TOKEN", "t")];
            let error = ctx(&pairs, None).target().unwrap_err().to_string();
            assert!(error.contains("not a URL") && error.contains(wrong), "{error}");
        }
    }

    #[test]
    fn url_that_is_not_utf_8_is_refused() {
        let url = || OsString::from_vec(b"http://caf\xe9:1".to_vec());
        let environment = Environment::read(|name| (name == "SKEIN_API_URL").then(url));
        let error = Ctx { environment, ..Ctx::default() }.target().unwrap_err().to_string();
        assert!(error.contains("not a URL"), "{error}");
    }

    #[test]
    fn testbed_is_found_by_name_or_as_the_only_running_one() {
        let dir = tempfile::tempdir().unwrap();
        let home = [("SKEIN_HOME", dir.path().to_str().unwrap())];
        let error = ctx(&home, None).target().unwrap_err().to_string();
        assert!(error.contains("skein up"), "{error}");
        let one = testbed(dir.path(), "one");
        assert_eq!(ctx(&home, None).target().unwrap().url, "http://one:1");
        let two = testbed(dir.path(), "two");
        let error = ctx(&home, None).target().unwrap_err().to_string();
        assert!(error.contains("--cluster (one, two)"), "{error}");
        assert_eq!(ctx(&home, Some("two")).target().unwrap().url, "http://two:1");
        drop(one);
        assert_eq!(ctx(&home, None).target().unwrap().url, "http://two:1", "one has ended");
        let error = ctx(&home, Some("one")).target().unwrap_err().to_string();
        assert!(error.contains("skein up --name one"), "{error}");
        drop(two);
    }

    #[test]
    fn command_that_needs_no_cluster_fails_when_the_choice_of_the_cluster_is_unclear() {
        let dir = tempfile::tempdir().unwrap();
        let home = [("SKEIN_HOME", dir.path().to_str().unwrap())];
        assert!(ctx(&home, None).client_if_running().unwrap().is_none());
        assert!(ctx(&home, Some("one")).client_if_running().is_err(), "it was named and does not run");
        let _one = testbed(dir.path(), "one");
        assert!(ctx(&home, None).client_if_running().unwrap().is_some());
        let _two = testbed(dir.path(), "two");
        let error = ctx(&home, None).client_if_running().unwrap_err().to_string();
        assert!(error.contains("--cluster (one, two)"), "{error}");
    }

    #[test]
    fn cluster_option_takes_precedence_over_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let _running = testbed(dir.path(), "mine");
        let pairs = [
            ("SKEIN_HOME", dir.path().to_str().unwrap()),
            ("SKEIN_API_URL", "http://s:1"),
            ("SKEIN_API_TOKEN", "t"),
        ];
        assert_eq!(ctx(&pairs, Some("mine")).target().unwrap().url, "http://mine:1");
    }
}
