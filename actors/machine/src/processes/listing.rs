//! Lists the processes of a Machine. They are found by the Machine's id in their environment, which `/proc` shows.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;

use nix::unistd::Pid;
use rustix::param::{clock_ticks_per_second, page_size};
use serde::Serialize;
use skein_model::MachineId;

use crate::proc_files::{self, Stat, TcpSocket};

/// Every process of a Machine has `FLY_MACHINE_ID=<id>` in its environment. This is the part before the id.
const MACHINE_ID_ENV_PREFIX: &[u8] = b"FLY_MACHINE_ID=";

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
    let mut all: Vec<_> = pids.into_iter().filter_map(|pid| read(pid, now_ms / 1_000)).collect();
    all.sort_by_key(|process| process.pid);
    all
}

/// The addresses on which the processes of a Machine accept TCP connections. Reads `/proc`, which blocks.
pub(crate) fn listen_addresses(machine: MachineId) -> Vec<SocketAddr> {
    let pids = processes_of(&BTreeSet::from([machine])).into_iter();
    let sockets = pids.filter_map(listening_sockets);
    sockets.flatten().collect()
}

/// The ids of the processes that were started for these Machines. Zombies are not found, because their environment
/// is empty.
pub(crate) fn processes_of(machines: &BTreeSet<MachineId>) -> Vec<i32> {
    let own = Pid::this().as_raw();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let belongs_to_machines = |pid: &i32| {
        // The environment of other users' processes can't be read. This node did not start them.
        let environ = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        *pid != own && machine_in(&environ).is_some_and(|id| machines.contains(&id))
    };
    pids.filter(belongs_to_machines).collect()
}

fn machine_in(environ: &[u8]) -> Option<MachineId> {
    let value = environ.split(|byte| *byte == 0).find_map(|pair| pair.strip_prefix(MACHINE_ID_ENV_PREFIX))?;
    std::str::from_utf8(value).ok()?.parse().ok()
}

fn read(pid: i32, now: u64) -> Option<ProcessStat> {
    let stat = Stat::parse(&proc_files::read(&format!("{pid}/stat")).ok()?)?;
    let booted: u64 = proc_files::value("stat", "btime")?.parse().ok()?;
    let stime = booted + stat.started_ticks / clock_ticks_per_second();
    let rtime = now.saturating_sub(stime);
    // A process has one id for each nested PID namespace. The last id is the one that the Machine's programs see.
    let inner_pid = proc_files::value(&format!("{pid}/status"), "NSpid:");
    let command = proc_files::read(&format!("{pid}/cmdline")).ok()?;
    Some(ProcessStat {
        pid: inner_pid.and_then(|pid| pid.parse().ok()).unwrap_or(pid),
        stime,
        rtime,
        command: command.split('\0').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "),
        directory: fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default().display().to_string(),
        cpu: stat.cpu_ticks * 100 / clock_ticks_per_second() / rtime.max(1),
        rss: stat.resident_pages * page_size() as u64,
        listen_sockets: listening_sockets(pid)?
            .iter()
            .map(|address| ListenSocket { proto: "tcp", address: address.to_string() })
            .collect(),
    })
}

fn listening_sockets(pid: i32) -> Option<Vec<SocketAddr>> {
    let mut sockets = TcpSocket::in_network_of(pid).ok()?;
    sockets.retain(|socket| socket.state == TcpSocket::LISTEN);
    if sockets.is_empty() {
        return Some(Vec::new());
    }
    let inode = |descriptor: fs::DirEntry| {
        let target = fs::read_link(descriptor.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    let open: BTreeSet<u64> =
        fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().filter_map(inode).collect();
    Some(sockets.iter().filter(|socket| open.contains(&socket.inode)).map(|socket| socket.local).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_listed_with_its_listening_sockets() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let now = skein_cluster::clock::unix_ms() / 1_000;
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
