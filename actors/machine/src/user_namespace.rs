//! Lets a node that does not run as root start processes as another user.
//!
//! The node enters a user namespace with two users: its own, and [`NOBODY`], which represents the first
//! subordinate id of the node's user (`man subuid`). The further ones are the ids of images
//! ([`skein_images::ids`]). The node has all capabilities there, which reach no files or networks of other users. Without subordinate ids the node stays in the namespace in which it was
//! started.

use std::fs;
use std::io::{self, Write as _};
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{self, ForkResult, User};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, configure_capability_in_ambient_set, set_capabilities,
};

use skein_images::ids::{ALL_IDS, IDS_PER_RANGE};

use crate::protocol::RunAs;

/// The user of the processes of organizations, and of a root node's Machines for which the operator has
/// chosen neither a user nor a directory.
pub const NOBODY: RunAs = RunAs { uid: 65534, gid: 65534 };

/// A shell script that gives users and groups to the namespace of the process whose id is the first argument. The other
/// two are lists of numbers. It waits for a line on its standard input, which the process writes once it has entered the
/// namespace.
const MAP_IDS_SCRIPT: &str = "read -r _ && newuidmap \"$1\" $2 && newgidmap \"$1\" $3";

/// The remedy if a node can't start processes as [`NOBODY`].
pub const REMEDY: &str = "install newuidmap (package uidmap) and give the node's user subordinate ids in /etc/subuid and /etc/subgid, \
     or run the node as root; isolation has to be netns";

/// Whether this process can start others as [`NOBODY`].
pub fn can_run_as_nobody() -> bool {
    let can_change = || capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SETUID));
    unistd::geteuid().is_root() || (can_change() && is_mapped())
}

/// Whether this process can make namespaces without a new user namespace.
pub(crate) fn can_make_namespaces() -> bool {
    let can_make = || capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN));
    unistd::geteuid().is_root() || can_make()
}

/// Whether [`NOBODY`] is a user of the present namespace.
fn is_mapped() -> bool {
    let Ok(map) = fs::read_to_string("/proc/self/uid_map") else { return false };
    map.lines().any(|line| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u32>().unwrap_or_default());
        let first = numbers.next();
        let _ = numbers.next();
        let count = numbers.next();
        first.zip(count).is_some_and(|(first, count)| NOBODY.uid >= first && NOBODY.uid - first < count)
    })
}

/// Enters the namespace, if that is possible here. The process must have one thread.
pub fn enter() {
    let user = unistd::geteuid();
    // A service manager may have given capabilities, which would be lost.
    let has_capabilities = capabilities(None).is_ok_and(|sets| !sets.effective.is_empty());
    if user.is_root() || has_capabilities || user.as_raw() == NOBODY.uid {
        return;
    }
    let Some(ids) = SubordinateIds::of(user) else { return };
    // Some systems allow the namespace, and deny the capabilities in it.
    if can_enter(&ids)
        && let Err(error) = enter_with(&ids)
    {
        // It worked a moment ago. The node goes on without other users.
        eprintln!("the user namespace could not be entered: {error}");
    }
}

/// Tries to enter the namespace in a child process, which then ends.
fn can_enter(ids: &SubordinateIds) -> bool {
    #[allow(unsafe_code, reason = "this process has one thread, so the child may do anything")]
    let fork = unsafe { unistd::fork() };
    match fork {
        Ok(ForkResult::Child) => {
            let outcome = enter_with(ids).and_then(|()| {
                unistd::setgid(NOBODY.gid.into())?;
                Ok(unistd::setuid(NOBODY.uid.into())?)
            });
            #[allow(unsafe_code, reason = "ends the child without running the exit handlers of this process")]
            unsafe {
                libc::_exit(i32::from(outcome.is_err()))
            }
        }
        Ok(ForkResult::Parent { child }) => matches!(waitpid(child, None), Ok(WaitStatus::Exited(_, 0))),
        Err(_) => false,
    }
}

/// The first subordinate id of a user, and the number of ids.
#[derive(Debug, PartialEq, Eq)]
struct SubordinateIds {
    uids: (u32, u32),
    gids: (u32, u32),
}

impl SubordinateIds {
    fn of(user: unistd::Uid) -> Option<Self> {
        let name = User::from_uid(user).ok().flatten().map(|user| user.name);
        let first = |file| first_range(&fs::read_to_string(file).ok()?, name.as_deref(), user.as_raw());
        Some(Self { uids: first("/etc/subuid")?, gids: first("/etc/subgid")? })
    }
}

/// The first range in a file of lines such as `ann:100000:65536`, which names users or their numbers.
fn first_range(file: &str, name: Option<&str>, uid: u32) -> Option<(u32, u32)> {
    file.lines().find_map(|line| {
        let mut parts = line.trim().split(':');
        let owner = parts.next()?;
        let start = parts.next()?.parse().ok()?;
        let count = parts.next()?.parse::<u32>().ok()?;
        (count > 0 && (Some(owner) == name || owner.parse() == Ok(uid))).then_some((start, count))
    })
}

/// The arguments of `newuidmap` or `newgidmap`: the node's own id, [`NOBODY`], and the ids of images.
fn id_map(own: u32, (first, count): (u32, u32)) -> String {
    let for_images = (count - 1).min(ALL_IDS.end - ALL_IDS.start);
    let base = format!("{own} {own} 1 {} {first} 1", NOBODY.uid);
    match for_images < IDS_PER_RANGE || (ALL_IDS.start..ALL_IDS.start + for_images).contains(&own) {
        true => base,
        false => format!("{base} {} {} {for_images}", ALL_IDS.start, first + 1),
    }
}

/// Enters a new user namespace with the ids of [`id_map`], and takes all capabilities there.
fn enter_with(ids: &SubordinateIds) -> io::Result<()> {
    let uids = id_map(unistd::geteuid().as_raw(), ids.uids);
    let gids = id_map(unistd::getegid().as_raw(), ids.gids);
    // The programs that write the ids have to be outside of the namespace.
    let mut mapper = Command::new("sh")
        .args(["-c", MAP_IDS_SCRIPT, "sh"])
        .args([std::process::id().to_string(), uids, gids])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    unshare(CloneFlags::CLONE_NEWUSER)?;
    if let Some(stdin) = &mut mapper.stdin {
        stdin.write_all(b"\n")?;
    }
    if !mapper.wait()?.success() {
        return Err(io::Error::other("newuidmap or newgidmap refused the subordinate ids"));
    }
    // Programs that this process starts, such as machine-init, keep the ambient capabilities.
    let all = capabilities(None)?.permitted;
    set_capabilities(None, CapabilitySets { effective: all, permitted: all, inheritable: all })?;
    for capability in all.iter() {
        configure_capability_in_ambient_set(capability, true)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subordinate_ids_are_found_by_name_and_by_number() {
        let file = "ann:100000:65536\nbob:165536:0\n1001:231072:65536\nbob:300000:10\n";
        assert_eq!(first_range(file, Some("ann"), 1_000), Some((100_000, 65_536)));
        assert_eq!(first_range(file, Some("bob"), 1_002), Some((300_000, 10)), "an empty range is skipped");
        assert_eq!(first_range(file, None, 1_001), Some((231_072, 65_536)));
        assert_eq!(first_range(file, Some("eve"), 1_003), None);
    }

    #[test]
    fn usual_subordinate_ids_are_nobody_and_one_range_for_images() {
        assert_eq!(id_map(1_000, (100_000, 65_536)), "1000 1000 1 65534 100000 1 1879048192 100001 65535");
        assert_eq!(id_map(1_000, (100_000, 10)), "1000 1000 1 65534 100000 1");
    }
}
