//! Ends the FUSE file systems of a Machine. A process that waits for the answer of one outlasts even SIGKILL.
//!
//! See "Aborting a filesystem connection" in <https://docs.kernel.org/filesystems/fuse/fuse.html>.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;

use nix::fcntl::{OFlag, openat};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::Mode;

use crate::proc_files::mounts;

/// The server's directory of all connections.
pub(super) struct FuseControl(Option<File>);

/// The files that abort connections. Each stays with its connection, whose number is reused as soon as it ends.
pub(super) struct FuseConnections(Vec<File>);

impl FuseControl {
    /// Must be called before the Machine's file system hides the directory.
    pub(super) fn open() -> Self {
        Self(File::open("/sys/fs/fuse/connections").ok())
    }

    /// The connections that the Machine's processes have mounted. Those of the server are left out.
    pub(super) fn connections(&self) -> FuseConnections {
        let of_process = |process: &std::path::Path| {
            let mounted = mounts(process).into_iter().filter(|mount| mount.kind.starts_with("fuse"));
            mounted.map(|mount| mount.device.1).collect::<BTreeSet<_>>()
        };
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let all: BTreeSet<u32> = processes.flat_map(|process| of_process(&process.path())).collect();
        let numbers = &all - &of_process("/proc/self".as_ref());
        if numbers.is_empty() {
            return FuseConnections(Vec::new());
        }
        // Fails if the node does not run as root, which then depends on the server's own mount of the directory.
        let own = mount_control().ok();
        let Some(directory) = own.as_ref().or(self.0.as_ref()) else { return FuseConnections(Vec::new()) };
        // Fails for a connection that has ended meanwhile.
        let open =
            |number| openat(directory, format!("{number}/abort").as_str(), OFlag::O_WRONLY, Mode::empty());
        FuseConnections(numbers.into_iter().flat_map(open).map(File::from).collect())
    }
}

impl FuseConnections {
    pub(super) fn abort(self) {
        for mut file in self.0 {
            // Fails for a connection that has ended meanwhile.
            let _ended = file.write_all(b"1");
        }
    }
}

/// Only root can do this. It helps where the server has not mounted the directory.
fn mount_control() -> std::io::Result<File> {
    fs::create_dir("/fuse")?;
    mount(Some("fusectl"), "/fuse", Some("fusectl"), MsFlags::empty(), None::<&str>)?;
    File::open("/fuse")
}
