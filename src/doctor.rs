//! `skein doctor`: tests which isolation this host supports, and shows how many files its nodes have open.
//! It needs no cluster.

use anyhow::Context as _;
use nix::sys::resource::{Resource, getrlimit};
use procfs::process::{LimitValue, Process, all_processes};
use serde::Serialize;
use skein_images::ids;
use skein_machine::isolation::probe;
use skein_machine::{OWN_PROGRAM, cgroups, user_namespace};
use skein_model::isolation::Isolation;

use super::ctx::Ctx;
use super::{apparmor, out};

#[derive(Debug, Serialize)]
struct Report {
    /// The best isolation that this host supports.
    isolation: Isolation,
    /// The reason why Machines can't have namespaces.
    missing: Option<IsolationProblem>,
    /// Lifts the restriction of user namespaces for this binary.
    #[serde(skip_serializing_if = "Option::is_none")]
    apparmor_profile: Option<String>,
    /// Whether callers with an organization's token can run Machines here. The node must be able to start their
    /// processes as a separate, unprivileged user.
    serves_organizations: bool,
    /// How many organizations can have user ids of their own in images.
    id_ranges: u32,
    /// Whether the host has the cgroups with which a node limits Machines.
    cgroups: bool,
    /// The limit of open files for a node that is started from here. Connections count as files.
    open_files_limit: u64,
    /// The nodes that run on this host.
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
    /// Whether it limits the memory, CPUs and processes of its Machines.
    enforces_limits: bool,
}

/// Below this limit of open files, a hint is shown: some 2,000 clients use up this many.
const LOW_OPEN_FILES_LIMIT: u64 = 4_096;

/// Why Machines can't have namespaces on this host.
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
    let id_ranges = ids::range_count();
    let cgroups = cgroups::exist();
    let needs_profile = missing.is_some() && apparmor::restricts_user_namespaces();
    let program = needs_profile.then(std::env::current_exe).transpose().context("find this binary")?;
    let apparmor_profile = program.as_deref().map(apparmor::profile);
    let report = Report {
        isolation,
        missing,
        apparmor_profile,
        serves_organizations,
        id_ranges,
        cgroups,
        open_files_limit,
        nodes,
    };
    if ctx.json {
        return out::json(&report);
    }
    show_isolation(&report)?;
    report.apparmor_profile.iter().try_for_each(|profile| out::data(&apparmor::instructions(profile)))?;
    if report.serves_organizations {
        out::data("organizations: processes started with their tokens run as a separate user")?;
    } else {
        out::data("organizations: their tokens can't run Machines here")?;
        out::data(&format!("  for that: {}", user_namespace::REMEDY))?;
    }
    show_images(&report)?;
    out::data(&format!("open files: up to {open_files_limit} for a node started from here"))?;
    if open_files_limit < LOW_OPEN_FILES_LIMIT {
        out::data("  for more clients and Machines: raise the hard limit (`LimitNOFILE` in a systemd unit)")?;
    }
    for RunningNode { pid, path, open_files, open_files_limit, .. } in &report.nodes {
        out::data(&format!("  process {pid} ({path}): {open_files} of {open_files_limit}"))?;
    }
    Ok(())
}

/// The nodes on this host that the caller has permission to inspect, from `/proc`.
fn running_nodes() -> Vec<RunningNode> {
    let processes = all_processes().into_iter().flatten().flatten();
    let mut nodes: Vec<RunningNode> = processes.filter_map(|process| running_node(&process)).collect();
    nodes.sort_by_key(|node| node.pid);
    nodes
}

fn running_node(process: &Process) -> Option<RunningNode> {
    let pid = process.pid.cast_unsigned();
    // `Process::cmdline` fails if an argument is not UTF-8.
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let line = String::from_utf8_lossy(&line);
    let mut words = line.split_terminator('\0');
    let program = std::path::Path::new(words.next()?).file_name()?;
    let is_node = program == "skein" && words.next() == Some("node") && words.next() == Some("run");
    if !is_node {
        return None;
    }
    let LimitValue::Value(open_files_limit) = process.limits().ok()?.max_open_files.soft_limit else {
        return None;
    };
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
        // `Process::fd` leaves out the files of a node in a user namespace, whose links can't be read.
        open_files: std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64,
        open_files_limit,
        enforces_limits: cgroups::are_used_by(pid),
    })
}

fn show_images(report: &Report) -> anyhow::Result<()> {
    let remedy = format!(
        "  for more: give this user {} subordinate ids for each organization, and one more, in /etc/subuid and /etc/subgid",
        ids::IDS_PER_RANGE
    );
    out::data(&match report.id_ranges {
        _ if report.missing.is_some() => "images: they can't run without namespaces".to_owned(),
        0 => format!(
            "images: each has only its own USER, so `chown` and `su` fail, and organizations share that user\n{remedy}"
        ),
        1 => format!("images: all organizations share one range of user ids\n{remedy}"),
        count => format!(
            "images: {count} organizations get a range of user ids of their own; further ones share them"
        ),
    })?;
    if !report.cgroups {
        return out::data(
            "limits: memory, CPUs and processes are not limited: cgroup v2 with these controllers is missing",
        );
    }
    out::data(
        "limits: a node that has a cgroup of its own (`Delegate=yes` in a systemd unit) enforces them",
    )?;
    report.nodes.iter().try_for_each(|RunningNode { pid, path, enforces_limits, .. }| {
        out::data(&format!(
            "  process {pid} ({path}): {}",
            if *enforces_limits { "enforced" } else { "not enforced" }
        ))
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
