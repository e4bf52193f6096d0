//! Starts a test cluster with `skein up`, under its own name and state directory, and stops it when the test ends.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use serde_json::Value;

use super::http::{Reply, Request};
use super::process::{self, CommandResult, run};
use super::{TIMEOUT, eventually};

/// The deadline of a `skein` command. It is long enough for `skein up` on a busy host with two cores.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// The path of the built binary.
pub(crate) const SKEIN: &str = env!("CARGO_BIN_EXE_skein");

/// The environment in which one test runs `skein`: a temporary directory that contains `SKEIN_HOME`, and a unique cluster
/// name. Dropping it stops the cluster.
pub(crate) struct TestEnvironment {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) name: String,
    /// The id of the process whose network namespace `skein` runs in. `None` means the namespace of the test.
    pub(crate) netns_pid: Option<u32>,
    /// The hard limit of open files for `skein`; `None` inherits the limit of the test process. Ignored if `netns_pid`
    /// is set.
    pub(crate) open_files_limit: Option<u32>,
}

impl TestEnvironment {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        super::run_beside_others();
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let directory =
            tempfile::Builder::new().prefix("skein-test-").tempdir().expect("a temporary directory");
        allow_all_users(directory.path());
        Self {
            directory,
            name: format!("test-{}-{number}", std::process::id()),
            netns_pid: None,
            open_files_limit: None,
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns a `skein` command whose environment is prepared by [`Self::set_environment`].
    pub(crate) fn command(&self) -> Command {
        let mut command = match (self.netns_pid, self.open_files_limit) {
            (None, None) => Command::new(SKEIN),
            (None, Some(limit)) => {
                let mut command = Command::new("sh");
                command.args(["-c", &format!("ulimit -n {limit}; exec \"$0\" \"$@\""), SKEIN]);
                command
            }
            (Some(pid), _) => {
                let mut command = Command::new("nsenter");
                command.args([&format!("--net=/proc/{pid}/ns/net"), SKEIN]);
                command
            }
        };
        self.set_environment(&mut command);
        command
    }

    /// Points `SKEIN_HOME` at the temporary directory, and removes the inherited environment variables that affect
    /// `skein`.
    fn set_environment(&self, command: &mut Command) {
        for name in
            ["SKEIN_API_URL", "SKEIN_API_TOKEN", "FLY_FLAPS_BASE_URL", "FLY_API_TOKEN", "FLY_APP", "RUST_LOG"]
        {
            command.env_remove(name);
        }
        command.env("SKEIN_HOME", self.path().join("state"));
        // A builder would fetch base images, and a credential helper would ask the user's key ring.
        command.env("SKEIN_BUILDER", self.path().join("missing/docker")).env("DOCKER_CONFIG", self.path());
    }

    /// Returns a command that runs `program` as the ordinary user `user`.
    ///
    /// The command gets its own mount namespace, so these bind mounts do not affect the host:
    /// - a `/dev/net/tun` that every user may open;
    /// - the binary, as `skein` in the temporary directory, where `user` can reach it;
    /// - `/etc/subuid` and `/etc/subgid` with subordinate ids for [`User::WithSubordinateIds`].
    pub(crate) fn program_as(&self, user: &str, program: &Path) -> Command {
        let script = "dir=$0 program=$1 user=$2; shift 2; \
                      [ -e $dir/tun ] || mknod -m 0666 $dir/tun c 10 200; mount --bind $dir/tun /dev/net/tun; \
                      touch $dir/skein; mount --bind $program $dir/skein; \
                      echo games:200000:65536 >$dir/ids; \
                      for file in /etc/subuid /etc/subgid; do mount --bind $dir/ids $file; done; \
                      exec setpriv --reuid $user --regid $(id -g $user) --clear-groups \"$@\"";
        let mut command = Command::new(if self.netns_pid.is_some() { "nsenter" } else { "unshare" });
        if let Some(pid) = self.netns_pid {
            command.args([&format!("--net=/proc/{pid}/ns/net"), "unshare"]);
        }
        command.args(["--mount", "sh", "-ec", script]).arg(self.path()).args([SKEIN, user]).arg(program);
        self.set_environment(&mut command);
        command.env("HOME", "/tmp");
        command
    }

    pub(crate) fn command_as_user(&self, user: User) -> Command {
        match user {
            User::Root => self.command(),
            User::Nobody => self.program_as("nobody", &self.path().join("skein")),
            User::WithSubordinateIds => self.program_as("games", &self.path().join("skein")),
        }
    }

    /// Runs `skein` with these arguments until it exits.
    #[track_caller]
    pub(crate) fn run(&self, args: &[&str]) -> CommandResult {
        run(self.command().args(args), COMMAND_TIMEOUT)
    }

    /// Runs `skein up` in `working_dir`. `args` are further arguments. The Machines run `machine_command` if it is not
    /// empty.
    #[track_caller]
    pub(crate) fn up(&self, working_dir: &Path, args: &[&str], machine_command: &[&str]) -> CommandResult {
        let mut up = self.command();
        up.current_dir(working_dir).args(["up", "--name", &self.name, "--detach", "--json"]).args(args);
        // The apps of these tests listen on loopback, on the port from `PORT`.
        add_defaults(&mut up, args, "portable");
        if !machine_command.is_empty() {
            up.arg("--").args(machine_command);
        }
        run(&mut up, COMMAND_TIMEOUT)
    }
}

impl Drop for TestEnvironment {
    fn drop(&mut self) {
        // Stop the cluster even if the test has panicked. `skein down` accepts an unknown name.
        let down = std::panic::catch_unwind(AssertUnwindSafe(|| self.run(&["down", "--name", &self.name])));
        let down_succeeded = matches!(&down, Ok(result) if result.status.success());
        if !down_succeeded && !std::thread::panicking() {
            panic!("skein down: {down:?}");
        }
    }
}

/// Adds the options of `skein up` that `args` leave open. Only a test that asks for latencies waits for them, and no
/// test asks the host's name server about host names, or Docker Hub for an image.
fn add_defaults(up: &mut Command, args: &[&str], isolation: &str) {
    for option in [
        ["--isolation", isolation],
        ["--latency", "none"],
        ["--acme-resolver", "127.0.0.1:9"],
        ["--registry-mirror", "http://127.0.0.1:9"],
    ] {
        if !args.contains(&option[0]) {
            up.args(option);
        }
    }
}

/// Sets the mode of `path` to 0777, because Machines run as `nobody` when the tests run as root.
pub(crate) fn allow_all_users(path: &Path) {
    use std::os::unix::fs::PermissionsExt;
    let mode = std::fs::Permissions::from_mode(0o777);
    std::fs::set_permissions(path, mode).expect("make the test's path accessible to all users");
}

/// The user that starts a cluster. Tests that choose a user must run as root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum User {
    Root,
    Nobody,
    /// The system account `games`, with a range of ids in `/etc/subuid` and `/etc/subgid`.
    WithSubordinateIds,
}

/// Declares each test twice: with a cluster started by root and with one started by an ordinary user.
#[macro_export]
macro_rules! as_root_and_as_nobody {
    ($($test:ident)*) => {
        mod by_root {
            $(#[test] fn $test() { super::$test($crate::support::cluster::User::Root); })*
        }
        mod by_nobody {
            $(#[test] fn $test() { super::$test($crate::support::cluster::User::Nobody); })*
        }
    };
}

/// Returns the sum of the metrics on a page whose name and labels start with `prefix`.
#[track_caller]
pub(crate) fn sum_of_metrics(page: &str, prefix: &str) -> f64 {
    let values = page.lines().filter(|line| line.starts_with(prefix));
    let value = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
    let values: Vec<f64> = values.map(|line| value(line).expect("name, labels and a number")).collect();
    assert!(!values.is_empty(), "no metric starts with {prefix}: {page}");
    values.iter().sum()
}

pub(crate) struct Cluster {
    pub(crate) environment: TestEnvironment,
    /// The output of `skein up --detach --json`.
    pub(crate) up_output: Value,
}

impl Cluster {
    /// Starts a cluster with these arguments for `skein up`.
    #[track_caller]
    pub(crate) fn up(args: &[&str]) -> Self {
        Self::up_in_working_dir(TestEnvironment::new(), Path::new("/"), args, &[])
    }

    /// Returns a cluster with these arguments that other tests may use at the same time. A test may add apps and tokens
    /// of its own to it, and must change nothing else. The cluster stops when the last of these tests ends.
    #[track_caller]
    pub(crate) fn shared(args: &'static [&'static str]) -> Arc<Self> {
        type Slot = Arc<Mutex<Weak<Cluster>>>;
        static CLUSTERS: Mutex<BTreeMap<&[&str], Slot>> = Mutex::new(BTreeMap::new());
        super::run_beside_others();
        let slot = Arc::clone(CLUSTERS.lock().unwrap().entry(args).or_default());
        // After a failed start, the next test tries again and reports its own error.
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = slot.upgrade().unwrap_or_else(|| Arc::new(Self::up(args)));
        *slot = Arc::downgrade(&cluster);
        cluster
    }

    /// Starts a cluster as the given user, with `--isolation netns`: each Machine has its own network namespace.
    #[track_caller]
    pub(crate) fn up_as_user(user: User, args: &[&str]) -> Self {
        Self::up_as_user_in_environment(TestEnvironment::new(), user, args)
    }

    /// Like [`Self::up_as_user`], but uses the given `environment`.
    /// Unless `user` is `Root`, the environment's `open_files_limit` is ignored.
    #[track_caller]
    pub(crate) fn up_as_user_in_environment(environment: TestEnvironment, user: User, args: &[&str]) -> Self {
        let mut up = environment.command_as_user(user);
        up.current_dir("/").args(["up", "--name", &environment.name, "--detach", "--json"]).args(args);
        add_defaults(&mut up, args, "netns");
        let out = run(&mut up, COMMAND_TIMEOUT).expect_success();
        let up_output: Value = serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"));
        assert_eq!(up_output["isolation"], "netns");
        Self { environment, up_output }
    }

    /// Starts a cluster by running `skein up` in `working_dir`. The Machines run `machine_command` if it is not empty.
    #[track_caller]
    pub(crate) fn up_in_working_dir(
        environment: TestEnvironment,
        working_dir: &Path,
        args: &[&str],
        machine_command: &[&str],
    ) -> Self {
        let out = environment.up(working_dir, args, machine_command).expect_success();
        let up_output = serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"));
        Self { environment, up_output }
    }

    pub(crate) fn name(&self) -> &str {
        &self.environment.name
    }

    /// Runs `skein --cluster NAME` with these arguments until it exits.
    #[track_caller]
    pub(crate) fn skein(&self, args: &[&str]) -> CommandResult {
        let mut command = self.environment.command();
        run(command.args(["--cluster", self.name()]).args(args), COMMAND_TIMEOUT)
    }

    /// Runs `skein` with these arguments and parses its output as JSON.
    #[track_caller]
    pub(crate) fn skein_json(&self, args: &[&str]) -> Value {
        let out = self.skein(args).expect_success();
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{args:?}: {error}: {out}"))
    }

    pub(crate) fn node_names(&self) -> Vec<String> {
        let nodes = self.up_output["nodes"].as_array().expect("nodes");
        nodes.iter().map(|node| json_string(&node["name"])).collect()
    }

    /// Returns what `skein up` printed about a node.
    #[track_caller]
    pub(crate) fn node(&self, name: &str) -> &Value {
        let nodes = self.up_output["nodes"].as_array().expect("nodes");
        nodes.iter().find(|node| node["name"] == name).unwrap_or_else(|| panic!("no node {name}: {nodes:?}"))
    }

    #[track_caller]
    pub(crate) fn pid(&self, node: &str) -> u32 {
        u32::try_from(self.node(node)["pid"].as_u64().expect("a pid")).expect("a pid")
    }

    /// Returns the process id of the launcher, the parent of every node.
    #[track_caller]
    pub(crate) fn launcher_pid(&self) -> u32 {
        process::parent(self.pid(&self.node_names()[0]))
            .expect("the first node should have a parent process (the launcher)")
    }

    /// Kills a node with SIGKILL, and waits until its process is gone.
    #[track_caller]
    pub(crate) fn kill(&self, node: &str) {
        let pid = self.pid(node);
        process::signal(pid, "KILL");
        eventually("the node is gone", TIMEOUT, || if process::alive(pid) { Err(pid) } else { Ok(()) });
    }

    /// Returns a local address at which `node` serves only this app, so the `Host` header does not matter. The
    /// address stands in for port 80 of the app's dedicated IPv6 address.
    #[track_caller]
    pub(crate) fn dedicated_endpoint(&self, app: &str, node: &str) -> SocketAddr {
        local_address_for_dedicated_ipv6(&self.skein_json(&["endpoint", app, "--node", node, "--json"]))
    }

    /// Like [`Self::dedicated_endpoint`], for the app's shared IPv4 address. There the `Host` header selects the app.
    #[track_caller]
    pub(crate) fn shared_endpoint(&self, app: &str, node: &str) -> SocketAddr {
        let list = self.skein_json(&["endpoint", app, "--node", node, "--json"]);
        let first = &list.as_array().unwrap_or_else(|| panic!("{list}"))[0];
        assert!(
            !json_string(&first["public"]).contains(':'),
            "expected the first entry to be the shared IPv4 address: {list}"
        );
        json_string(&first["connect"]).parse().expect("an address and port")
    }

    /// Sends `GET path` to an app through a node. Panics unless the status is 200.
    #[track_caller]
    pub(crate) fn get(&self, app: &str, node: &str, path: &str) -> Reply {
        Request::get(self.dedicated_endpoint(app, node), path).expect_success()
    }

    /// Waits until an app answers at a node, and returns the response. A restarted node is ready before its Machines are.
    #[track_caller]
    pub(crate) fn wait_for_app(&self, app: &str, node: &str) -> Reply {
        let at = self.dedicated_endpoint(app, node);
        super::eventually("the app answers", TIMEOUT, || match Request::get(at, "/").reply() {
            reply if reply.status == 200 => Ok(reply),
            reply => Err(reply.text()),
        })
    }

    /// Returns the Machines of an app, as the API shows them.
    #[track_caller]
    pub(crate) fn machines(&self, app: &str) -> Vec<Value> {
        let list = self.skein_json(&["machines", "list", "-a", app, "--json"]);
        list.as_array().unwrap_or_else(|| panic!("{list}")).clone()
    }

    #[track_caller]
    pub(crate) fn machines_in(&self, app: &str, region: &str) -> Vec<String> {
        let machines = self.machines(app);
        machines.iter().filter(|m| m["region"] == region).map(|m| json_string(&m["id"])).collect()
    }

    /// Returns a request to the cluster's API with the operator's token.
    pub(crate) fn api(&self, method: &str, path: &str) -> Request {
        self.api_request(&self.up_output["api"]["url"], method, path)
    }

    /// Like [`Self::api`], to the API of one node.
    pub(crate) fn api_at(&self, node: &str, method: &str, path: &str) -> Request {
        self.api_request(&self.node(node)["api"], method, path)
    }

    fn api_request(&self, url: &Value, method: &str, path: &str) -> Request {
        let url = json_string(url);
        let address = url.trim_start_matches("http://").parse().expect("http://ip:port");
        let token = json_string(&self.up_output["api"]["token"]);
        Request::new(method, address, path).header("authorization", &format!("Bearer {token}"))
    }

    /// Returns a node's metrics page, which needs no token.
    #[track_caller]
    pub(crate) fn metrics_page(&self, node: &str) -> String {
        let url = json_string(&self.node(node)["metrics"]);
        if let Some(pid) = self.environment.netns_pid {
            let mut command = Command::new("nsenter");
            return run(command.args([&format!("--net=/proc/{pid}/ns/net"), "curl", "-sSf", &url]), TIMEOUT)
                .expect_success();
        }
        let address =
            url.trim_start_matches("http://").trim_end_matches("/metrics").parse().expect("http://ip:port");
        Request::get(address, "/metrics").expect_success().text()
    }

    /// Returns the sum of a node's metrics whose name and labels start with `prefix`.
    #[track_caller]
    pub(crate) fn metric_sum(&self, node: &str, prefix: &str) -> f64 {
        sum_of_metrics(&self.metrics_page(node), prefix)
    }

    #[track_caller]
    pub(crate) fn data_dir(&self, node: &str) -> PathBuf {
        json_string(&self.node(node)["data_dir"]).into()
    }
}

/// Finds the app's dedicated IPv6 address in the output of `skein endpoint --json`, and returns the local socket
/// address that is mapped to it.
#[track_caller]
pub(crate) fn local_address_for_dedicated_ipv6(list: &Value) -> SocketAddr {
    let mut entries = list.as_array().unwrap_or_else(|| panic!("{list}")).iter();
    let ipv6 = entries.find(|entry| json_string(&entry["public"]).contains(':'));
    json_string(&ipv6.unwrap_or_else(|| panic!("no IPv6: {list}"))["connect"])
        .parse()
        .expect("an address and port")
}

/// Returns the string inside a JSON value. Panics if the value is not a string.
#[track_caller]
pub(crate) fn json_string(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}")).to_owned()
}
