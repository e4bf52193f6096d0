//! The reads of `/proc` at which `procfs` alone would fail.
//!
//! The arguments of a process need not be UTF-8, and neither does its name, which the kernel cuts after 15 bytes.

use std::io::Read as _;
use std::path::Path;

use procfs::net::TcpNetEntry;
use procfs::process::{Process, Status};
use procfs::{FromRead as _, ProcError, ProcResult};

fn read_lossy(process: &Process, file: &str) -> ProcResult<String> {
    let mut bytes = Vec::new();
    process.open_relative(file)?.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

pub(crate) fn status(process: &Process) -> ProcResult<Status> {
    Status::from_read(read_lossy(process, "status")?.as_bytes())
}

/// The arguments, separated by spaces.
pub(crate) fn command(process: &Process) -> ProcResult<String> {
    let words = read_lossy(process, "cmdline")?;
    Ok(words.split('\0').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "))
}

/// A line of `proc_pid_mountinfo(5)`.
pub(crate) struct Mount {
    /// Major and minor number.
    pub(crate) device: (u32, u32),
    pub(crate) kind: String,
    pub(crate) source: String,
}

/// The mounts of the process with this directory in `/proc`; none if it has ended.
pub(crate) fn mounts(process: &Path) -> Vec<Mount> {
    let parse = |line: &str| {
        let (major, minor) = line.split(' ').nth(2)?.split_once(':')?;
        let mut words = line.split_once(" - ")?.1.split(' ').map(str::to_owned);
        let device = (major.parse().ok()?, minor.parse().ok()?);
        Some(Mount { device, kind: words.next()?, source: words.next()? })
    };
    let bytes = std::fs::read(process.join("mountinfo")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).lines().filter_map(parse).collect()
}

/// All TCP sockets in the network namespace of a process.
pub(crate) fn tcp_sockets(process: &Process) -> ProcResult<Vec<TcpNetEntry>> {
    let mut sockets = process.tcp()?;
    match process.tcp6() {
        // The kernel has no IPv6.
        Err(ProcError::NotFound(_)) => {}
        of_ipv6 => sockets.extend(of_ipv6?),
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::ffi::OsStrExt as _;
    use std::process::{Command, Stdio};

    use procfs::net::TcpState;

    use super::*;

    #[test]
    fn connection_is_found_with_both_of_its_addresses() {
        for ip in ["127.0.0.1", "::1"] {
            let listener = TcpListener::bind((ip, 0)).unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let ends = (client.local_addr().unwrap(), client.peer_addr().unwrap());
            // The kernel can skip a line while other sockets close.
            let mut sockets = (0..5).flat_map(|_| tcp_sockets(&Process::myself().unwrap()).unwrap());
            let found = sockets.find(|socket| (socket.local_address, socket.remote_address) == ends).unwrap();
            assert_eq!(found.state, TcpState::Established);
        }
    }

    #[test]
    fn name_and_arguments_need_not_be_utf8() {
        let script = "printf $0 >/proc/self/comm; echo; read line";
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(OsStr::from_bytes(b"caf\xe9"));
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let process = Process::new(child.id() as i32).unwrap();

        assert_eq!(status(&process).unwrap().name, "caf\u{fffd}");
        assert_eq!(command(&process).unwrap(), format!("sh -c {script} caf\u{fffd}"));
        child.wait().unwrap();
    }
}
