//! The user namespace of an image, with the namespaces that it owns: network, host name and IPC.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::wait::waitpid;
use nix::unistd::{self, ForkResult, Uid};
use rustix::thread::{capabilities, set_capabilities};

use crate::protocol::UserMap;

/// The kinds of the owned namespaces, as flags and as names in `/proc`.
pub(super) const OWNED: CloneFlags =
    CloneFlags::CLONE_NEWNET.union(CloneFlags::CLONE_NEWUTS).union(CloneFlags::CLONE_NEWIPC);
const OWNED_NAMES: [&str; 3] = ["net", "uts", "ipc"];

/// Returns the user namespace, and moves this process into the others.
///
/// Only a process can make a user namespace, so a child does, and waits until this process has its descriptor.
pub(in crate::init) fn create(map: &UserMap) -> io::Result<File> {
    let (mut own_end, mut child_end) = UnixStream::pair()?;
    #[allow(unsafe_code, reason = "machine-init has one thread, so the child may do anything")]
    let ForkResult::Parent { child } = (unsafe { unistd::fork() })? else {
        drop(own_end);
        let report = make_namespaces(map.owner.into())
            .unwrap_or_else(|error| -error.raw_os_error().unwrap_or(libc::EIO));
        let has_failed =
            child_end.write_all(&report.to_ne_bytes()).and_then(|()| child_end.read(&mut [0])).is_err();
        #[allow(unsafe_code, reason = "ends the child without running the exit handlers of this process")]
        unsafe {
            libc::_exit(has_failed.into())
        }
    };
    drop(child_end);
    let mut report = [0; 4];
    let namespace = own_end.read_exact(&mut report).and_then(|()| match i32::from_ne_bytes(report) {
        pid @ 1.. => take_namespaces(pid, map),
        errno => Err(io::Error::from_raw_os_error(-errno)),
    });
    drop(own_end);
    waitpid(child, None)?;
    namespace
}

/// Returns the id of this process in `/proc`, which is still that of the server.
fn make_namespaces(owner: Uid) -> io::Result<i32> {
    let sets = capabilities(None)?;
    unistd::seteuid(owner)?;
    // Some systems let only a process with capabilities make a user namespace.
    set_capabilities(None, sets)?;
    unshare(CloneFlags::CLONE_NEWUSER | OWNED)?;
    // The change of the user has given this process's files in `/proc` to a root that the parent may not be.
    prctl::set_dumpable(true)?;
    fs::read_link("/proc/self")?.to_string_lossy().parse().map_err(io::Error::other)
}

fn take_namespaces(pid: i32, UserMap { first, first_outside, count, .. }: &UserMap) -> io::Result<File> {
    fs::write(format!("/proc/{pid}/uid_map"), format!("{} {} {count}", first.uid, first_outside.uid))?;
    fs::write(format!("/proc/{pid}/gid_map"), format!("{} {} {count}", first.gid, first_outside.gid))?;
    for name in OWNED_NAMES {
        setns(File::open(format!("/proc/{pid}/ns/{name}"))?, CloneFlags::empty())?;
    }
    File::open(format!("/proc/{pid}/ns/user"))
}
