//! A single node with its own data directory and without a launcher: the fastest way to start an API.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;

use super::cluster::{TestEnvironment, json_string};
use super::process::{ChildGuard, run, signal};
use super::{Request, TIMEOUT, eventually};

fn write_config(directory: &Path, region: &str, extra_config: &str) -> PathBuf {
    let config = directory.join("node.toml");
    let data = directory.join("data");
    let grace = if extra_config.contains("adopt_grace_ms") { "" } else { "adopt_grace_ms = 0" };
    let isolation = if extra_config.contains("isolation") { "" } else { "isolation = \"portable\"" };
    let toml = format!(
        "name = \"{region}-1\"\nregion = \"{region}\"\ndata_dir = {data:?}\n{isolation}\n\
         {grace}\n{extra_config}\n[acme]\nresolvers = [\"127.0.0.1:9\"]\n"
    );
    fs::write(&config, toml).expect("write the configuration");
    config
}

/// Runs a node that is expected to exit with an error, and returns the error.
#[track_caller]
pub(crate) fn refused(environment: &TestEnvironment, directory: &Path, extra_config: &str) -> String {
    let config = write_config(directory, "iad", extra_config);
    run(environment.command().args(["node", "run", "--config"]).arg(config), TIMEOUT).refused()
}

/// Starts a node without waiting for it. Its log is `node.log` in `directory`.
pub(crate) fn spawn(
    environment: &TestEnvironment,
    directory: &Path,
    region: &str,
    extra_config: &str,
) -> ChildGuard {
    let config = write_config(directory, region, extra_config);
    let log = fs::File::create(directory.join("node.log")).expect("make the log");
    let mut node = environment.command();
    node.args(["node", "run", "--config"]).arg(&config);
    ChildGuard::start(
        node.stdin(Stdio::null()).stdout(log.try_clone().expect("a second descriptor")).stderr(log),
    )
}

/// A running node with its own data directory.
pub(crate) struct Node {
    process: ChildGuard,
    pub(crate) api: SocketAddr,
    pub(crate) operator: String,
}

impl Node {
    /// Starts a node. Its configuration and log are in `directory` and its data in `folder/data`. `extra_config`
    /// is appended to the configuration.
    #[track_caller]
    pub(crate) fn start(environment: &TestEnvironment, directory: &Path, extra_config: &str) -> Self {
        Self::start_in(environment, directory, "iad", extra_config)
    }

    /// Like [`Self::start`], in another region. The node is named `<region>-1`.
    #[track_caller]
    pub(crate) fn start_in(
        environment: &TestEnvironment,
        directory: &Path,
        region: &str,
        extra_config: &str,
    ) -> Self {
        // This file holds the addresses of the node's previous run. It does not exist before the first run.
        let _removed = fs::remove_file(directory.join("data/bound.json"));
        Self::when_serving(spawn(environment, directory, region, extra_config), directory)
    }

    /// Waits for a node of [`spawn`].
    #[track_caller]
    pub(crate) fn when_serving(process: ChildGuard, directory: &Path) -> Self {
        let data = directory.join("data");
        let bound = data.join("bound.json");
        let api = eventually("the node serves", TIMEOUT, || {
            let log = || fs::read_to_string(directory.join("node.log")).unwrap_or_default();
            let bound: Value = fs::read(&bound)
                .ok()
                .and_then(|bytes| serde_json::from_slice(&bytes).ok())
                .ok_or_else(log)?;
            json_string(&bound["api"]).trim_start_matches("http://").parse::<SocketAddr>().map_err(|_| log())
        });
        Self {
            process,
            api,
            // Only the node that created the cluster has this file.
            operator: fs::read_to_string(data.join("operator.token")).unwrap_or_default(),
        }
    }

    /// Returns the process id of the node.
    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Stops the node with SIGINT, as Ctrl-C does.
    pub(crate) fn stop(self) {
        self.signal_and_wait("INT");
    }

    /// Stops the node with SIGTERM, as `systemctl stop` does.
    pub(crate) fn terminate(self) {
        self.signal_and_wait("TERM");
    }

    fn signal_and_wait(self, name: &str) {
        let pid = self.process.pid();
        signal(pid, name);
        eventually("the node ends", TIMEOUT, || {
            if super::process::alive(pid) { Err("still running") } else { Ok(()) }
        });
    }

    /// Returns a request to the node's API.
    pub(crate) fn call(&self, token: &str, method: &str, path: &str) -> Request {
        Request::new(method, self.api, path).header("authorization", &format!("Bearer {}", token.trim()))
    }

    /// Sends an API request as the operator. Panics unless the status is 2xx.
    #[track_caller]
    pub(crate) fn call_as_operator(&self, method: &str, path: &str, body: Value) -> Value {
        let reply = self.call(&self.operator, method, path).body(body.to_string()).reply();
        assert!((200..300).contains(&reply.status), "{method} {path}: {}", reply.text());
        if reply.body.is_empty() { Value::Null } else { reply.json() }
    }
}
