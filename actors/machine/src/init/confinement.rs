//! What the processes of a Machine enter before they run: a control group, and for an image further namespaces.
//!
//! machine-init stays outside of the group, so it is not the process that the kernel ends when the Machine has used up
//! its memory. The user namespace of an image owns its network, as in a container, and what root may do there depends on
//! its capabilities. machine-init mounts from outside of that namespace, so that the image's programs can't unmount.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{self, Gid, Pid};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::fuse::{FuseConnections, FuseControl};
use super::namespaces::{self, CAPABILITIES, limit_capabilities};
use super::seccomp::Filter;
use crate::protocol::{Launch, RunAs, UserMap};

/// The least number of files that a process of an image may open, if the node's hard limit allows it. systemd gives
/// services 1,024, which is too few for the databases of usual images.
const OPEN_FILES: u64 = 65_536;

/// What a new process is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// PID 1 of an image, which makes the namespaces that the others join.
    Reaper,
    /// The first process of the Machine's configuration.
    App,
    Command,
}

#[derive(Clone)]
pub(super) struct Confinement {
    /// `cgroup.procs` of the Machine's group.
    cgroup: Option<Arc<File>>,
    image: Option<Arc<ImageConfinement>>,
    reaper: Option<Pid>,
    /// The namespaces of the reaper for control groups and for mounts.
    of_reaper: Arc<[File]>,
}

struct ImageConfinement {
    users: File,
    map: UserMap,
    filter: Filter,
    /// Whether `/sys/fs/cgroup` is the Machine's group. Runtimes look there for the path in `/proc/self/cgroup`.
    has_cgroup_root: bool,
    /// Only in a trusted Machine.
    fuse: Option<FuseControl>,
}

impl Confinement {
    /// Opens the control group, before the Machine's file system hides it.
    pub(super) fn open(launch: Option<&Launch>) -> io::Result<Self> {
        let procs = launch.and_then(|launch| launch.cgroup.as_ref()).map(|group| group.join("cgroup.procs"));
        let cgroup = procs.map(|procs| File::options().write(true).open(procs)).transpose()?;
        Ok(Self { cgroup: cgroup.map(Arc::new), image: None, reaper: None, of_reaper: Arc::default() })
    }

    /// Makes the user namespace if the Machine has one, and moves this process into its network.
    pub(super) fn add_users(&mut self, launch: &Launch) -> io::Result<()> {
        let Some(map) = &launch.users else { return Ok(()) };
        self.image = Some(Arc::new(ImageConfinement {
            users: namespaces::users::create(map)?,
            map: map.clone(),
            filter: Filter::new(map.is_trusted)?,
            has_cgroup_root: launch.cgroup.is_some() && launch.has_own_root(),
            fuse: map.is_trusted.then(FuseControl::open),
        }));
        Ok(())
    }

    /// Lets further processes join the reaper. This process then leaves the files of the Machine.
    pub(super) fn add_reaper(&mut self, reaper: Pid) -> io::Result<()> {
        let has_cgroup_root = self.image.as_ref().is_some_and(|image| image.has_cgroup_root);
        let kinds: &[&str] = if has_cgroup_root { &["cgroup", "mnt"] } else { &["mnt"] };
        let open = |kind| File::open(format!("/proc/{reaper}/ns/{kind}"));
        self.of_reaper = kinds.iter().map(open).collect::<io::Result<_>>()?;
        self.reaper = Some(reaper);
        namespaces::leave_machine()
    }

    /// The kernel then kills all processes of the image.
    pub(super) fn kill_reaper(&self) {
        // Fails if it has ended. Its id is not reused, because no process can be started after it.
        let _ended = self.reaper.map(|reaper| kill(reaper, Signal::SIGKILL));
    }

    pub(super) fn has_users(&self) -> bool {
        self.image.is_some()
    }

    /// The ids that this process has for root of the image.
    pub(super) fn root_of_image(&self) -> Option<RunAs> {
        self.image.as_ref().map(|image| image.map.first_outside)
    }

    /// Opens the top of the Machine's files, without the mounts that its programs have made.
    pub(super) fn open_root(&self) -> io::Result<File> {
        File::open(if self.has_users() { namespaces::MACHINE_ROOT } else { "/" })
    }

    pub(super) fn fuse_connections(&self) -> Option<FuseConnections> {
        Some(self.image.as_ref()?.fuse.as_ref()?.connections())
    }

    /// Runs in a new process.
    pub(super) fn enter(&self, role: Role) -> io::Result<()> {
        if let Some(procs) = &self.cgroup {
            (&**procs).write_all(b"0")?;
        }
        let Some(image) = self.image.as_deref() else { return Ok(()) };
        // Until `exec`, the memory is a copy of machine-init's, which the programs of the Machine must not read.
        prctl::set_dumpable(false)?;
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, soft.max(OPEN_FILES.min(hard)), hard)?;
        if role == Role::Reaper {
            image.make_namespaces()?;
        } else {
            self.of_reaper.iter().try_for_each(|namespace| setns(namespace, CloneFlags::empty()))?;
            setns(&image.users, CloneFlags::CLONE_NEWUSER)?;
        }
        image.filter.install()?;
        image.become_user(role)
    }
}

impl ImageConfinement {
    fn make_namespaces(&self) -> io::Result<()> {
        if self.has_cgroup_root {
            unshare(CloneFlags::CLONE_NEWCGROUP)?;
        }
        unshare(CloneFlags::CLONE_NEWNS)?;
        namespaces::replace_proc(self.map.is_trusted)?;
        setns(&self.users, CloneFlags::CLONE_NEWUSER)?;
        // This copy belongs to the image's users, and all its mounts are locked (`mount_namespaces(7)`).
        Ok(unshare(CloneFlags::CLONE_NEWNS)?)
    }

    fn become_user(&self, role: Role) -> io::Result<()> {
        let map = &self.map;
        let of_root = match role {
            // The app may have changed its user.
            Role::Reaper => CapabilitySet::KILL,
            Role::App | Role::Command if map.is_trusted => capabilities(None)?.permitted,
            Role::App | Role::Command => CAPABILITIES | CapabilitySet::MKNOD | CapabilitySet::AUDIT_WRITE,
        };
        limit_capabilities(of_root);
        let (RunAs { uid, gid }, groups) =
            if role == Role::Command { (map.first, &[][..]) } else { (map.user, &map.groups[..]) };
        match unistd::setgroups(&Vec::from_iter(groups.iter().copied().map(Gid::from_raw))) {
            // A node without subordinate ids can't leave its own groups.
            Err(Errno::EPERM) if map.count == 1 => {}
            result => result?,
        }
        unistd::setresgid(gid.into(), gid.into(), gid.into())?;
        unistd::setresuid(uid.into(), uid.into(), uid.into())?;
        // The change of the user has reset it to the server's `fs.suid_dumpable`.
        prctl::set_dumpable(false)?;
        let kept = if uid == 0 { of_root } else { CapabilitySet::empty() };
        Ok(set_capabilities(
            None,
            CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() },
        )?)
    }
}
