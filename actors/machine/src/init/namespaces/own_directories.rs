//! The directories that each Machine has for itself: `/dev`, `/run`, `/sys` and `/tmp`.
//!
//! Through this host's directories of these names, a Machine could reach the host's services (sockets in
//! `/run`) and other Machines (shared memory, terminals, temporary files), whatever network it is in. File
//! permissions would not prevent that, because Machines of different tenants have the same user.

use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

use super::mounts::{HOST, NONE, bind, bind_entry, create_dir, read_only, remount};

/// The paths of the directories that each Machine has for itself.
const PATHS: [&str; 4] = ["/dev", "/run", "/sys", "/tmp"];
/// Entries of `/dev` that are created for each Machine, instead of binding this host's.
const IN_DEV: [&str; 4] = ["mqueue", "ptmx", "pts", "shm"];
/// All Machines together have `kernel.pty.max` less `kernel.pty.reserve` terminals, by default 3,072.
const MAX_TERMINALS: u32 = 256;
/// Read and write permission for every user.
const OPEN_TO_ALL: u32 = 0o006;

/// Whether `path` is one of these directories.
pub(super) fn contains(path: &Path) -> bool {
    PATHS.iter().any(|own| Path::new(own) == path)
}

/// Creates the directories. This host's file system must still be mounted at [`HOST`], because the kernel
/// refuses a new `/sys` otherwise.
pub(super) fn make() -> io::Result<()> {
    PATHS.iter().try_for_each(|path| create_dir(Path::new(path)))?;
    let host = Path::new(HOST);
    make_dev(&host.join("dev"))?;
    make_run(&host.join("run"))?;
    make_sys(&host.join("sys"))?;
    bind_cgroups(&host.join("sys"))?;
    make_tmp(&host.join("tmp"))
}

/// Fills `/dev` with the devices that every user of this host may open, such as `/dev/null`. It contains
/// no disks, not even for programs that run as root. Shared memory, message queues and terminals are the
/// Machine's own.
fn make_dev(host: &Path) -> io::Result<()> {
    let dev = Path::new("/dev");
    for entry in fs::read_dir(host)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let to = dev.join(entry.file_name());
        if IN_DEV.iter().any(|own| dev.join(own) == to) {
            continue;
        }
        if kind.is_dir() {
            create_dir(&to)?;
            // A directory that cannot be read stays empty: not every user could open its devices.
            for inner in fs::read_dir(entry.path()).into_iter().flatten().flatten() {
                bind_device(&inner, &to.join(inner.file_name()))?;
            }
        } else if kind.is_symlink() {
            bind_entry(&entry, &to)?;
        } else {
            bind_device(&entry, &to)?;
        }
    }
    mount_in_dev()
}

/// Mounts the file systems for shared memory, terminals and message queues.
pub(super) fn mount_in_dev() -> io::Result<()> {
    let dev = Path::new("/dev");
    IN_DEV.iter().filter(|own| **own != "ptmx").try_for_each(|own| create_dir(&dev.join(own)))?;
    mount_tmpfs("/dev/shm")?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    let options = format!("ptmxmode=0666,mode=0620,max={MAX_TERMINALS}");
    mount(Some("devpts"), "/dev/pts", Some("devpts"), flags, Some(options.as_str()))?;
    symlink("pts/ptmx", "/dev/ptmx")?;
    match mount(Some("mqueue"), "/dev/mqueue", Some("mqueue"), flags | MsFlags::MS_NODEV, NONE) {
        // This kernel has no message queues.
        Err(Errno::ENODEV) | Ok(()) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Bind-mounts a device if every user may open it.
fn bind_device(entry: &fs::DirEntry, to: &Path) -> io::Result<()> {
    let kind = entry.file_type()?;
    let mode = entry.metadata()?.permissions().mode();
    if !(kind.is_char_device() || kind.is_block_device()) || mode & OPEN_TO_ALL != OPEN_TO_ALL {
        return Ok(());
    }
    fs::File::create(to)?;
    bind(&entry.path(), to)
}

/// Fills `/run` with this host's symbolic links only. Some systems find their programs through them:
/// NixOS uses `/run/current-system`.
fn make_run(host: &Path) -> io::Result<()> {
    for entry in fs::read_dir(host).into_iter().flatten() {
        let entry = entry?;
        if entry.file_type()?.is_symlink() {
            bind_entry(&entry, &Path::new("/run").join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Mounts a read-only `/sys` with the Machine's own network.
pub(super) fn make_sys(host: &Path) -> io::Result<()> {
    let sys = Path::new("/sys");
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    if mount(Some("sysfs"), sys, Some("sysfs"), flags, NONE).is_err() {
        // The kernel refuses this in containers that hide parts of their `/sys`. The Machine then gets the
        // `/sys` of the container, read-only. It shows the container's network. Other file systems that the
        // container has mounted below it, such as control groups of version 1, keep their write access.
        bind(host, sys)?;
        read_only(sys)?;
    }
    Ok(())
}

/// Covers the parts of `/sys` that describe the server's firmware or meter its power, as Docker does.
pub(super) fn cover_hardware() -> io::Result<()> {
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    for path in ["/sys/firmware", "/sys/devices/virtual/powercap"].map(Path::new) {
        if path.is_dir() {
            mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some("mode=0755"))?;
        }
    }
    Ok(())
}

/// Shows the limits of this host's control groups, which language runtimes read to choose the size of their heaps.
pub(super) fn bind_cgroups(host: &Path) -> io::Result<()> {
    let groups = host.join("fs/cgroup");
    let to = Path::new("/sys/fs/cgroup");
    if statfs(&groups).is_ok_and(|found| found.filesystem_type() == CGROUP2_SUPER_MAGIC) {
        bind(&groups, to)?;
        read_only(to)?;
    }
    Ok(())
}

/// Mounts `/tmp`, whose new files stay in the Machine. The files that this host has there when the
/// Machine starts are bind-mounted, because users start apps from `/tmp`. The sockets of desktops are left
/// out: they are in directories such as `.X11-unix`.
fn make_tmp(host: &Path) -> io::Result<()> {
    mount_tmpfs("/tmp")?;
    for entry in fs::read_dir(host).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let to = Path::new("/tmp").join(&name);
        if name.as_encoded_bytes().ends_with(b"-unix") {
            continue;
        }
        if bind_entry(&entry, &to).is_err() {
            // A file may disappear in the meantime. Its mount point is then removed again.
            let _was_file = fs::remove_file(&to);
            let _was_directory = fs::remove_dir(&to);
        }
    }
    Ok(())
}

/// Mounts a file system in memory that every user may write to. It holds at most half of the host's
/// memory, the kernel's default.
fn mount_tmpfs(at: &str) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    Ok(mount(Some("tmpfs"), at, Some("tmpfs"), flags, Some("mode=1777"))?)
}

/// Keeps programs that run as root from changing the settings of this host's kernel. The settings of the
/// Machine's own network stay writable.
pub(super) fn protect_kernel_settings() -> io::Result<()> {
    for path in ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"].map(Path::new) {
        if path.exists() {
            bind(path, path)?;
            read_only(path)?;
        }
    }
    let network = Path::new("/proc/sys/net");
    bind(network, network)?;
    remount(network, MsFlags::empty())
}
