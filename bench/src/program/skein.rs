//! Skein: a cluster of the measured binary, controlled only through its command line and API.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use hyper::Method;
use hyper::http::request::Builder;
use serde_json::Value;

use super::running::version;
use super::{Program, Running, StartResult};
use crate::app::REPLAY_REGION;
use crate::{Args, LOAD_CORE, PROXY_CORE, process};

pub(crate) const ONE_HOP: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &ONE_NODE) };
/// One node that traces 1 % of the requests.
pub(crate) const TRACED: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &ONE_NODE_TRACED) };
/// One node whose clients use TLS.
pub(crate) const TLS: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &ONE_NODE_TLS) };
/// Two nodes: the clients connect to one, and the app is behind the other.
pub(crate) const TWO_HOPS: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &TWO_NODES) };
/// Two nodes with the app behind both. The app asks for a replay in the other region.
pub(crate) const REPLAY: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &TWO_REGIONS) };

/// Like [`REPLAY`], and the edge caches the replay.
pub(crate) const CACHED_REPLAY: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &CACHED_TWO_REGIONS) };

/// One node that relays bytes.
pub(crate) const RAW_TCP: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &ONE_NODE_RAW) };
/// Like [`TWO_HOPS`], with a round trip of 150 ms between the nodes.
pub(crate) const FAR_APART: Program =
    Program { name: "skein", start: |args, app| start_measured(args, app, &FAR_NODES) };

/// One node, and the app is the process of a Machine with its own namespaces.
pub(crate) const MACHINE_WITH_NAMESPACES: Program =
    Program { name: "skein", start: |args, _| start_machine(args, "netns", "0.0.0.0:8080") };
/// One node, and the app is the process of a Machine without namespaces.
pub(crate) const MACHINE_WITHOUT_NAMESPACES: Program =
    Program { name: "skein", start: |args, _| start_machine(args, "portable", "127.0.0.1:$PORT") };

const TRACE_SAMPLE: &str = "--trace-sample";

/// The configuration of the measured app.
pub(crate) const FLY_TOML: &str = "app = \"bench\"\n[http_service]\ninternal_port = 8080\nauto_start_machines = false\n\
                        [http_service.concurrency]\ntype = \"requests\"\nsoft_limit = 1000\n";
const RAW_TOML: &str = "app = \"bench\"\n[[services]]\nprotocol = \"tcp\"\ninternal_port = 8080\n\
                        [[services.ports]]\nport = 7000\n";

pub(crate) const DATAGRAMS: Program = Program { name: "skein", start: start_datagrams };

const DATAGRAMS_TOML: &str = "app = \"bench\"\n[[services]]\nprotocol = \"udp\"\ninternal_port = 7\n\
                              [[services.ports]]\nport = 7\n";

/// The DNS server of one node. The requested name has two Machines.
pub(crate) const DNS: Program = Program { name: "skein", start: |args, _| start_dns(args) };

/// The regions of the nodes and Machines. Clients connect to the first node.
struct Layout {
    /// The name of the configuration in the report.
    label: &'static str,
    regions: &'static str,
    machines: &'static str,
    /// The public port that clients use.
    port: &'static str,
    toml: &'static str,
    latency: &'static str,
    is_traced: bool,
}

const ONE_NODE: Layout = Layout {
    label: "one hop",
    regions: "iad",
    machines: "iad",
    port: "80",
    toml: FLY_TOML,
    latency: "none",
    is_traced: false,
};
const ONE_NODE_TRACED: Layout = Layout { label: "traced", is_traced: true, ..ONE_NODE };
const ONE_NODE_RAW: Layout = Layout { label: "TCP", port: "7000", toml: RAW_TOML, ..ONE_NODE };
const FAR_NODES: Layout =
    Layout { label: "far", regions: "iad,nrt", machines: "nrt", latency: "real", ..ONE_NODE };
const ONE_NODE_TLS: Layout = Layout { label: "TLS", port: "443", ..ONE_NODE };
const TWO_NODES: Layout =
    Layout { label: "two hops", regions: "iad,lhr", machines: REPLAY_REGION, ..ONE_NODE };
const TWO_REGIONS: Layout = Layout { label: "replay", regions: "iad,lhr", machines: "iad,lhr", ..ONE_NODE };
const CACHED_TWO_REGIONS: Layout = Layout { label: "cached", ..TWO_REGIONS };

fn start_dns(args: &Args) -> anyhow::Result<StartResult> {
    let cluster = Cluster::up(&args.skein, Cores::Proxy, &["--regions", "iad", "--no-demo"])?;
    cluster.skein(&["apps", "create", "bench"])?;
    for _ in 0..2 {
        cluster.skein(&["machine", "run", "-a", "bench", "--region", "iad", "--", "sleep", "3600"])?;
    }
    Ok(StartResult::Running(Running {
        name: "skein".to_owned(),
        version: cluster.version.clone(),
        command: cluster.command.clone(),
        address: cluster.json["nodes"][0]["dns"].as_str().context("no DNS")?.parse()?,
        pids: cluster.pids()?,
        guard: Box::new(cluster),
    }))
}

fn start_datagrams(args: &Args, app: SocketAddr) -> anyhow::Result<StartResult> {
    let cluster =
        Cluster::up(&args.skein, Cores::Proxy, &["--regions", "iad", "--latency", "none", "--no-demo"])?;
    let toml = cluster.home().join("fly.toml");
    std::fs::write(&toml, DATAGRAMS_TOML)?;
    cluster.skein(&["deploy", "-c", &toml.to_string_lossy(), "--external", &app.to_string()])?;
    with_endpoint(cluster, "skein", &["--port", "7", "--protocol", "udp"])
}

/// Starts a Machine that runs the app on the core of the load. `listen` is the app's address.
fn start_machine(args: &Args, isolation: &str, listen: &str) -> anyhow::Result<StartResult> {
    let common = ["--regions", "iad", "--latency", "none", "--no-demo"];
    let flags = [&common[..], &["--isolation", isolation]].concat();
    let cluster = Cluster::up(&args.skein, Cores::Proxy, &flags)?;
    // Machines of a node that runs as root run as the user `nobody`, which may not have access to every
    // directory.
    let app = cluster.home().join("app");
    std::fs::copy(std::env::current_exe()?, &app).context("copy this binary")?;
    std::fs::set_permissions(cluster.home(), Permissions::from_mode(0o755))?;
    let toml = cluster.home().join("fly.toml");
    std::fs::write(&toml, FLY_TOML)?;
    let command = format!("exec taskset -c {LOAD_CORE} {} --serve {listen}", app.display());
    let deploy = ["deploy", "-c", &toml.to_string_lossy(), "--regions", "iad", "--", "sh", "-c", &command];
    cluster.skein(&deploy)?;
    with_endpoint(cluster, &format!("skein, {isolation}"), &["--port", ONE_NODE.port])
}

fn start_measured(args: &Args, app: SocketAddr, layout: &Layout) -> anyhow::Result<StartResult> {
    let mut flags = vec!["--regions", layout.regions, "--latency", layout.latency, "--no-demo"];
    if layout.is_traced {
        flags.extend([TRACE_SAMPLE, "0.01"]);
    }
    let cluster = Cluster::up(&args.skein, Cores::Proxy, &flags)?;
    let toml = cluster.home.path().join("fly.toml");
    std::fs::write(&toml, layout.toml)?;
    let toml = toml.to_string_lossy();
    let app = app.to_string();
    cluster.skein(&["deploy", "-c", &toml, "--regions", layout.machines, "--external", &app])?;
    with_endpoint(cluster, &format!("skein, {}", layout.label), &["--port", layout.port])
}

pub(crate) fn cluster_of(running: &Running) -> anyhow::Result<&Cluster> {
    running.guard.downcast_ref().context("the program is not a testbed")
}

/// Cordons the nearest Machine in the cluster of [`CACHED_REPLAY`], so that requests without a cached replay take two
/// hops. Returns the same cluster as a second program, to measure these requests.
pub(crate) fn cordon_nearest(running: &Running) -> anyhow::Result<Running> {
    let cluster = cluster_of(running)?;
    let machines: Value =
        serde_json::from_str(&cluster.skein(&["machines", "list", "-a", "bench", "--json"])?)?;
    let nearest =
        machines.as_array().into_iter().flatten().find(|machine| machine["region"] == ONE_NODE.regions);
    let nearest = nearest.and_then(|machine| machine["id"].as_str()).context("no Machine is near")?;
    cluster.skein(&["machines", "cordon", nearest])?;
    Ok(Running {
        name: running.name.replace(CACHED_TWO_REGIONS.label, TWO_NODES.label),
        version: running.version.clone(),
        command: running.command.clone(),
        address: running.address,
        pids: running.pids.clone(),
        guard: Box::new(()),
    })
}

/// Returns the cluster with the address that clients connect to, at the first node.
fn with_endpoint(cluster: Cluster, name: &str, port_flags: &[&str]) -> anyhow::Result<StartResult> {
    let node = cluster.json["nodes"][0]["name"].as_str().context("no node")?;
    let endpoints =
        cluster.skein(&[&["endpoint", "bench", "--json", "--node", node], port_flags].concat())?;
    let endpoints: Value = serde_json::from_str(&endpoints)?;
    let address = endpoints[0]["connect"].as_str().context("no endpoint")?.parse()?;
    Ok(StartResult::Running(Running {
        name: name.to_owned(),
        version: cluster.version.clone(),
        command: cluster.command.clone(),
        address,
        pids: cluster.pids()?,
        guard: Box::new(cluster),
    }))
}

/// The cores that a cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cores {
    /// The nodes use the core of the measured program. As on a server they have no collector, unless
    /// they get [`TRACE_SAMPLE`]. The launcher, with its collector, uses the other core.
    Proxy,
    /// All cores, as in normal use.
    All,
}

/// A running cluster. It stops when dropped.
pub(crate) struct Cluster {
    skein: PathBuf,
    home: tempfile::TempDir,
    /// The output of `skein up --detach --json`.
    pub(crate) json: Value,
    pub(crate) version: String,
    pub(crate) command: String,
}

impl Cluster {
    /// Starts a cluster with these flags for `skein up`.
    pub(crate) fn up(skein: &Path, cores: Cores, flags: &[&str]) -> anyhow::Result<Self> {
        let skein = skein.canonicalize().with_context(|| {
            format!(
                "{} does not exist; build it with `cargo build --release`, or name another with --skein",
                skein.display()
            )
        })?;
        let version = version(&skein.to_string_lossy(), "--version").context("ask for its version")?;
        let home = tempfile::tempdir()?;
        let mut cluster = Self { skein, home, json: Value::Null, version, command: String::new() };
        let mut up = match cores {
            Cores::Proxy => process::on_cores(&[PROXY_CORE], &cluster.skein.to_string_lossy()),
            Cores::All => process::on_cores(&[PROXY_CORE, LOAD_CORE], &cluster.skein.to_string_lossy()),
        };
        up.args(["up", "--detach", "--json", "--acme-resolver", "127.0.0.1:9"]).args(flags);
        if cores == Cores::Proxy && !flags.contains(&TRACE_SAMPLE) {
            // Earlier versions do not read the variable.
            up.args([TRACE_SAMPLE, "0"]).env("OTEL_SDK_DISABLED", "true");
        }
        cluster.command = process::command_line(&up);
        let output = cluster.output(&mut up)?;
        cluster.json = serde_json::from_str(&output).context("read what `skein up` printed")?;
        if cores == Cores::Proxy {
            process::pin(cluster.launcher()?, LOAD_CORE)?;
        }
        Ok(cluster)
    }

    /// Runs a command of the binary against this cluster and returns its standard output.
    pub(crate) fn skein(&self, args: &[&str]) -> anyhow::Result<String> {
        self.output(self.command().args(args))
    }

    pub(crate) fn command(&self) -> Command {
        Command::new(&self.skein)
    }

    pub(crate) fn output(&self, command: &mut Command) -> anyhow::Result<String> {
        Ok(self.outputs(command)?.0)
    }

    /// Returns standard output and standard error.
    pub(crate) fn outputs(&self, command: &mut Command) -> anyhow::Result<(String, String)> {
        let output = command
            .envs(["SKEIN_HOME", "DOCKER_CONFIG"].map(|name| (name, self.home.path())))
            .stdin(Stdio::null())
            .output();
        let output = output.with_context(|| format!("run {}", process::command_line(command)))?;
        anyhow::ensure!(
            output.status.success(),
            "`{}` failed: {}",
            process::command_line(command),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok((String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?))
    }

    /// Returns a directory that is removed with the cluster.
    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    pub(crate) fn launcher(&self) -> anyhow::Result<u32> {
        process::parent(self.pids()?.first().copied().context("no node")?)
    }

    /// Returns the process ids of the nodes.
    pub(crate) fn pids(&self) -> anyhow::Result<Vec<u32>> {
        let pids = self.nodes().map(|node| node["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok()));
        pids.map(|pid| pid.context("a node without process id")).collect()
    }

    /// Returns the nodes, as `skein up` printed them.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Value> {
        self.json["nodes"].as_array().into_iter().flatten()
    }

    /// Returns a request to the API with the operator's token.
    pub(crate) fn request(&self, method: Method, url: &str) -> Builder {
        let token = self.json["api"]["token"].as_str().unwrap_or_default();
        Builder::new().method(method).uri(url).header("authorization", format!("Bearer {token}"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.skein(&["down"]) {
            eprintln!("{error:#}");
        }
    }
}
