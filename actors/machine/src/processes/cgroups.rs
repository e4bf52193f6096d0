//! The control groups (version 2) of Machines.
//!
//! A node uses only a group that was given to it alone, as by `Delegate=yes` of systemd. It moves into the child group
//! `node`, because a group with processes can't pass controllers on, and each Machine gets a group beside it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use skein_model::MachineId;

use crate::config::limits::Limits;

const MOUNT: &str = "/sys/fs/cgroup";
const NODE: &str = "node";
const MACHINE_PREFIX: &str = "machine-";
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// The period of `cpu.max`, in microseconds.
const CPU_PERIOD: u64 = 100_000;

/// Why a node enforces no limits.
#[derive(Debug, thiserror::Error)]
pub enum NoCgroups {
    #[error("this computer has no control groups of version 2 for memory, CPUs and processes")]
    Missing,
    #[error("the node has no control group of its own; start it from a systemd unit with `Delegate=yes`")]
    NotDelegated,
    #[error("the node's control group can't be changed: {0}; its systemd unit needs `Delegate=yes`")]
    Io(#[from] io::Error),
}

/// The group of a node.
#[derive(Debug, Clone)]
pub struct Cgroups(PathBuf);

fn lists_controllers(file: &Path) -> bool {
    let listed = fs::read_to_string(file).unwrap_or_default();
    CONTROLLERS.iter().all(|wanted| listed.split_whitespace().any(|controller| controller == *wanted))
}

/// The group of a process, which is `self` or a number.
fn group_of(process: &str) -> Option<PathBuf> {
    let groups = fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
    groups.lines().find_map(|line| line.strip_prefix("0::/")).map(|path| Path::new(MOUNT).join(path))
}

pub fn exist() -> bool {
    lists_controllers(&Path::new(MOUNT).join("cgroup.controllers"))
}

/// Whether the node with this process id enforces limits.
pub fn are_used_by(pid: u32) -> bool {
    let group = group_of(&pid.to_string()).filter(|group| group.ends_with(NODE));
    group.is_some_and(|group| lists_controllers(&group.join("cgroup.controllers")))
}

impl Cgroups {
    /// Takes the group of this process, which must have no children yet.
    pub fn claim() -> Result<Self, NoCgroups> {
        let own = group_of("self").filter(|_| exist()).ok_or(NoCgroups::Missing)?;
        let top = own.parent().filter(|_| own.ends_with(NODE)).unwrap_or(&own).to_owned();
        let pid = std::process::id().to_string();
        let is_shared = fs::read_to_string(top.join("cgroup.procs"))?.lines().any(|other| other != pid);
        if is_shared || !lists_controllers(&top.join("cgroup.controllers")) || !is_delegated(&top) {
            return Err(NoCgroups::NotDelegated);
        }
        fs::create_dir_all(top.join(NODE))?;
        fs::write(top.join(NODE).join("cgroup.procs"), pid)?;
        fs::write(top.join("cgroup.subtree_control"), CONTROLLERS.map(|name| format!("+{name}")).join(" "))?;
        let groups = Self(top);
        for entry in fs::read_dir(&groups.0)? {
            let name = entry?.file_name();
            let machine = name.to_str().and_then(|name| name.strip_prefix(MACHINE_PREFIX)?.parse().ok());
            machine.into_iter().for_each(|machine| groups.remove(machine));
        }
        Ok(groups)
    }

    /// Creates the group of a Machine, or sets the limits of the one that it has.
    pub(crate) fn apply(
        &self,
        machine: MachineId,
        Limits { memory_mb, cpus, processes }: Limits,
    ) -> io::Result<PathBuf> {
        let group = self.path(machine);
        fs::create_dir_all(&group)?;
        let set = |file, value: Option<u64>| {
            fs::write(group.join(file), value.map_or("max".to_owned(), |value| value.to_string()))
        };
        set("memory.max", memory_mb.map(|megabytes| u64::from(megabytes) << 20))?;
        // A kernel without swap lacks the file.
        if group.join("memory.swap.max").exists() {
            set("memory.swap.max", memory_mb.map(|_| 0))?;
        }
        // The whole Machine ends, and not some process of it.
        set("memory.oom.group", Some(1))?;
        set("cpu.max", cpus.map(|cpus| u64::from(cpus) * CPU_PERIOD))?;
        set("pids.max", processes.map(u64::from))?;
        Ok(group)
    }

    /// Removes the group of a Machine, unless it has processes.
    pub(crate) fn remove(&self, machine: MachineId) {
        match fs::remove_dir(self.path(machine)) {
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy) => {
                tracing::warn!(%machine, %error, "the control group of a Machine can't be removed");
            }
            Ok(()) | Err(_) => {}
        }
    }

    fn path(&self, machine: MachineId) -> PathBuf {
        self.0.join(format!("{MACHINE_PREFIX}{machine}"))
    }
}

/// systemd can't start a service again in a group whose controllers were passed on without its knowledge. It marks the
/// groups that it has delegated.
fn is_delegated(group: &Path) -> bool {
    let is_service = group.extension().is_some_and(|extension| extension == "service");
    let is_marked = |name| rustix::fs::getxattr(group, name, &mut [0; 1]).is_ok();
    !is_service || ["user.delegate", "trusted.delegate"].into_iter().any(is_marked)
}
