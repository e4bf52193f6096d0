//! Lists the processes of a Machine. They are found by the Machine's id in their environment, which `/proc` shows, and
//! those of images by their machine-init. To read the environment of these, the kernel may wait for their FUSE daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;

use nix::unistd::Pid;
use procfs::net::TcpState;
use procfs::process::{FDTarget, Process};
use procfs::{ProcResult, boot_time_secs, page_size, ticks_per_second};
use serde::Serialize;
use skein_model::MachineId;

use crate::proc_files;

/// Every process of a Machine has `FLY_MACHINE_ID=<id>` in its environment. This is the part before the id.
const MACHINE_ID_ENV_PREFIX: &[u8] = b"FLY_MACHINE_ID=";

/// The namespaces of processes between a node and the programs of an image: that of machine-init, and their own.
const IMAGE_DEPTH: usize = 2;

/// A process, with the fields that clients of the Machines API read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ProcessStat {
    /// The process id in the Machine's own namespace.
    pub pid: i32,
    /// Start time, in seconds since 1970.
    pub stime: u64,
    /// Running time, in seconds.
    pub rtime: u64,
    /// Program and arguments.
    pub command: String,
    /// Working directory; empty if the Unix user that the node runs as may not read it.
    pub directory: String,
    /// Average CPU usage since the start, in per cent of one core.
    pub cpu: u64,
    /// Resident memory, in bytes.
    pub rss: u64,
    /// TCP sockets on which the process accepts connections.
    pub listen_sockets: Vec<ListenSocket>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ListenSocket {
    /// `tcp`.
    pub proto: &'static str,
    pub address: String,
}

/// The processes of a Machine, sorted by process id. Reads `/proc`, which blocks.
pub(crate) fn list(machine: MachineId, now_ms: u64) -> Vec<ProcessStat> {
    let pids = processes_of(&BTreeSet::from([machine]));
    // A process that ends in the meantime cannot be read any more.
    let mut all: Vec<_> = pids.into_iter().filter_map(|pid| read(pid, now_ms / 1_000).ok()).collect();
    all.sort_by_key(|process| process.pid);
    all
}

/// The addresses on which the processes of a Machine accept TCP connections. Reads `/proc`, which blocks.
pub(crate) fn listen_addresses(machine: MachineId) -> Vec<SocketAddr> {
    let pids = processes_of(&BTreeSet::from([machine])).into_iter();
    let sockets = pids.filter_map(|pid| listening_sockets(&Process::new(pid).ok()?).ok());
    sockets.flatten().collect()
}

/// The ids of the processes that were started for these Machines. Zombies are left out.
pub(crate) fn processes_of(machines: &BTreeSet<MachineId>) -> Vec<i32> {
    let own = Pid::this().as_raw();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let places: BTreeMap<i32, Place> = pids.filter_map(|pid| Some((pid, Place::of(pid)?))).collect();
    let own_depth = places.get(&own).map_or(1, |place| place.depth);
    let machine_of = |pid: i32| {
        if places.get(&pid)?.depth < own_depth + IMAGE_DEPTH {
            // The environment of other users' processes can't be read. This node did not start them.
            return machine_in(&fs::read(format!("/proc/{pid}/environ")).ok()?);
        }
        // A list that changed while it was read may have a cycle.
        let ancestors = std::iter::successors(Some(pid), |pid| Some(places.get(pid)?.parent));
        let is_outside = |pid: &i32| places.get(pid).is_some_and(|place| place.depth == own_depth);
        let init = ancestors.take(places.len()).find(is_outside)?;
        let words = fs::read_to_string(format!("/proc/{init}/cmdline")).ok()?;
        words.strip_prefix("skein\0machine-init\0")?.trim_end_matches('\0').parse().ok()
    };
    let is_member = |pid: &i32| *pid != own && machine_of(*pid).is_some_and(|id| machines.contains(&id));
    places.keys().copied().filter(is_member).collect()
}

/// Where a process is among the others.
struct Place {
    parent: i32,
    /// The number of namespaces in which it has an id.
    depth: usize,
}

impl Place {
    /// `None` if the process has ended.
    fn of(pid: i32) -> Option<Self> {
        let status = proc_files::status(&Process::new(pid).ok()?).ok()?;
        let depth = status.nspid.map_or(1, |ids| ids.len());
        (!status.state.starts_with('Z')).then_some(Self { parent: status.ppid, depth })
    }
}

fn machine_in(environ: &[u8]) -> Option<MachineId> {
    let value = environ.split(|byte| *byte == 0).find_map(|pair| pair.strip_prefix(MACHINE_ID_ENV_PREFIX))?;
    std::str::from_utf8(value).ok()?.parse().ok()
}

fn read(pid: i32, now: u64) -> ProcResult<ProcessStat> {
    let process = Process::new(pid)?;
    let stat = process.stat()?;
    let stime = boot_time_secs()? + stat.starttime / ticks_per_second();
    let rtime = now.saturating_sub(stime);
    // A process has one id for each nested PID namespace. The last id is the one that the Machine's programs see.
    let pid_per_namespace = proc_files::status(&process)?.nspid.unwrap_or_default();
    Ok(ProcessStat {
        pid: pid_per_namespace.last().copied().unwrap_or(pid),
        stime,
        rtime,
        command: proc_files::command(&process)?,
        directory: process.cwd().map(|directory| directory.display().to_string()).unwrap_or_default(),
        // `stat.stime` is the CPU time in kernel mode (proc(5)), unlike the API's `stime`, which is the start time.
        cpu: (stat.utime + stat.stime) * 100 / ticks_per_second() / rtime.max(1),
        rss: stat.rss * page_size(),
        listen_sockets: listening_sockets(&process)?
            .iter()
            .map(|address| ListenSocket { proto: "tcp", address: address.to_string() })
            .collect(),
    })
}

fn listening_sockets(process: &Process) -> ProcResult<Vec<SocketAddr>> {
    let mut sockets = proc_files::tcp_sockets(process)?;
    sockets.retain(|socket| socket.state == TcpState::Listen);
    if sockets.is_empty() {
        return Ok(Vec::new());
    }
    let open: BTreeSet<u64> = process
        .fd()?
        .filter_map(|descriptor| {
            let FDTarget::Socket(inode) = descriptor.ok()?.target else { return None };
            Some(inode)
        })
        .collect();
    sockets.retain(|socket| open.contains(&socket.inode));
    Ok(sockets.iter().map(|socket| socket.local_address).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_listed_with_its_listening_sockets() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let now = skein_clock::unix_ms() / 1_000;
        let own = read(std::process::id().try_into().unwrap(), now).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // Other tests of this process may listen, too.
        assert!(own.listen_sockets.contains(&ListenSocket { proto: "tcp", address }), "{own:?}");
        assert!(own.rss > 0 && own.stime <= now && own.rtime <= now - own.stime + 1, "{own:?}");
        let program = std::env::args().next().unwrap();
        assert!(own.command.starts_with(&program), "{own:?}");
    }

    #[test]
    fn machine_id_is_read_only_from_its_exact_variable() {
        let id: MachineId = "0123456789abcd".parse().unwrap();
        assert_eq!(machine_in(b"A=b\0FLY_MACHINE_ID=0123456789abcd\0"), Some(id));
        assert_eq!(machine_in(b"X_FLY_MACHINE_ID=0123456789abcd\0"), None);
        assert_eq!(machine_in(b"FLY_MACHINE_ID=short\0"), None);
        assert_eq!(machine_in(b""), None);
    }
}
