//! `skein doctor`: tests which isolation this computer supports, and shows how many files its nodes have open.
//! It needs no cluster.

use anyhow::Context as _;
use nix::sys::resource::{Resource, getrlimit};
use serde::Serialize;
use skein_machine::isolation::probe;
use skein_machine::{OWN_PROGRAM, user_namespace};
use skein_model::isolation::Isolation;

use super::ctx::Ctx;
use super::out;

#[derive(Debug, Serialize)]
struct Report {
    /// The best isolation that this computer supports.
    isolation: Isolation,
    /// The reason why Machines can't have namespaces.
    missing: Option<IsolationProblem>,
    /// Whether callers with an organization's token can run Machines here. The node must be able to start their
    /// processes as a separate, unprivileged user.
    serves_organizations: bool,
    /// The limit of open files for a node that is started from here. Connections count as files.
    open_files_limit: u64,
    /// The nodes that run on this computer.
    nodes: Vec<RunningNode>,
}

/// A process that runs a node.
#[derive(Debug, Serialize)]
struct RunningNode {
    pid: u32,
    /// The path of the node's configuration or, without a file, of its data directory.
    path: String,
    open_files: u64,
    open_files_limit: u64,
}

/// Below this limit of open files, a hint is shown: some 2,000 clients use up this many.
const LOW_OPEN_FILES_LIMIT: u64 = 4_096;

/// Why Machines can't have namespaces on this computer.
#[derive(Debug, Serialize)]
struct IsolationProblem {
    /// The step that failed, and the system's error.
    error: String,
    remedy: String,
}

pub(crate) async fn run(ctx: &Ctx) -> anyhow::Result<()> {
    let missing = match probe(OWN_PROGRAM.as_ref()).await {
        Ok(()) => None,
        Err(error) => Some(IsolationProblem { error: error.to_string(), remedy: error.remedy() }),
    };
    let isolation = if missing.is_none() { Isolation::Netns } else { Isolation::Portable };
    let (_, open_files_limit) = getrlimit(Resource::RLIMIT_NOFILE).context("read the limit of open files")?;
    let serves_organizations = user_namespace::can_run_as_nobody();
    let nodes = running_nodes();
    let report = Report { isolation, missing, serves_organizations, open_files_limit, nodes };
    if ctx.json {
        return out::json(&report);
    }
    show_isolation(&report)?;
    if report.serves_organizations {
        out::data("organizations: processes started with their tokens run as a separate user")?;
    } else {
        out::data("organizations: their tokens can't run Machines here")?;
        out::data(&format!("  for that: {}", user_namespace::REMEDY))?;
    }
    out::data(&format!("open files: up to {open_files_limit} for a node started from here"))?;
    if open_files_limit < LOW_OPEN_FILES_LIMIT {
        out::data("  for more clients and Machines: raise the hard limit (`LimitNOFILE` in a systemd unit)")?;
    }
    for RunningNode { pid, path, open_files, open_files_limit } in &report.nodes {
        out::data(&format!("  process {pid} ({path}): {open_files} of {open_files_limit}"))?;
    }
    Ok(())
}

/// The nodes on this computer that the caller has permission to inspect, from `/proc`.
fn running_nodes() -> Vec<RunningNode> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut nodes: Vec<RunningNode> =
        processes.filter_map(|entry| running_node(entry.file_name().to_str()?.parse().ok()?)).collect();
    nodes.sort_by_key(|node| node.pid);
    nodes
}

fn running_node(pid: u32) -> Option<RunningNode> {
    let read = |file| std::fs::read(format!("/proc/{pid}/{file}")).ok();
    let line = String::from_utf8_lossy(&read("cmdline")?).into_owned();
    let mut words = line.split_terminator('\0');
    let program = std::path::Path::new(words.next()?).file_name()?;
    let is_node = program == "skein" && words.next() == Some("node") && words.next() == Some("run");
    if !is_node {
        return None;
    }
    let limits = String::from_utf8(read("limits")?).ok()?;
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    // Only these options are read, because other arguments may be secrets.
    let mut path = "skein-data";
    while let Some(word) = words.next() {
        let (option, value) =
            word.split_once('=').map_or((word, None), |(option, value)| (option, Some(value)));
        if ["--config", "--data-dir"].contains(&option) {
            path = value.or_else(|| words.next())?;
        }
    }
    Some(RunningNode {
        pid,
        path: path.to_owned(),
        open_files: std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64,
        open_files_limit: limit.split_whitespace().next()?.parse().ok()?,
    })
}

fn show_isolation(report: &Report) -> anyhow::Result<()> {
    match &report.missing {
        None => out::data(
            "isolation: netns; with --isolation netns each Machine has a network and processes of its own",
        ),
        Some(IsolationProblem { error, remedy }) => {
            out::data("isolation: portable; Machines are plain processes, no boundary between tenants")?;
            out::data(&format!("  why: {error}"))?;
            out::data(&format!("  for namespaces: {remedy}"))
        }
    }
}
