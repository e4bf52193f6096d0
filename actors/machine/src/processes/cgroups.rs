//! The control groups (version 2) of Machines.
//!
//! A node uses only a group that was given to it alone, as by `Delegate=yes` of systemd. It moves into the child group
//! `node`, because a group with processes can't pass controllers on, and each Machine gets a group beside it.
//!
//! systemd takes the controllers from that group whenever the node restarts. So the node of `NAME.service` prefers the
//! group of `NAME-machines.service` for Machines. Its child `init` has their machine-inits.

use std::path::{Path, PathBuf};
use std::{fs, io};

use skein_model::MachineId;

use crate::config::limits::Limits;

const MOUNT: &str = "/sys/fs/cgroup";
const NODE: &str = "node";
const INIT: &str = "init";
const UNIT_SUFFIX: &str = "-machines.service";
const MACHINE_PREFIX: &str = "machine-";
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// The period of `cpu.max`, in microseconds.
const CPU_PERIOD: u64 = 100_000;

/// Why a node enforces no limits.
#[derive(Debug, thiserror::Error)]
pub enum NoCgroups {
    #[error("this host has no control groups of version 2 for memory, CPUs and processes")]
    Missing,
    #[error("the node has no control group of its own; start it from a systemd unit with `Delegate=yes`")]
    NotDelegated,
    #[error("the node's control group can't be changed: {0}; its systemd unit needs `Delegate=yes`")]
    Io(#[from] io::Error),
}

/// The groups that a node can use.
#[derive(Debug, Clone)]
pub struct Cgroups {
    own: PathBuf,
    /// That of the unit for Machines.
    lasting: Option<PathBuf>,
}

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
        divide(&top, NODE)?;
        let groups = Self { lasting: unit_for_machines(&top), own: top };
        for top in groups.tops() {
            for entry in fs::read_dir(top)? {
                let name = entry?.file_name();
                let machine = name.to_str().and_then(|name| name.strip_prefix(MACHINE_PREFIX)?.parse().ok());
                machine.into_iter().for_each(|machine| groups.remove(machine));
            }
        }
        Ok(groups)
    }

    fn tops(&self) -> impl Iterator<Item = &PathBuf> {
        self.lasting.iter().chain([&self.own])
    }

    /// The group of the unit for Machines, if that runs. It may have been restarted since the last call.
    fn lasting(&self) -> io::Result<Option<&PathBuf>> {
        self.lasting
            .as_ref()
            .filter(|top| top.exists())
            .map(|top| divide(top, INIT).map(|()| top))
            .transpose()
    }

    /// Moves a process that outlives the node out of the node's unit. It must have no children yet.
    pub fn detach(&self, child: &tokio::process::Child) {
        let moved = self.lasting().and_then(|top| {
            top.zip(child.id())
                .map_or(Ok(()), |(top, pid)| fs::write(top.join(INIT).join("cgroup.procs"), pid.to_string()))
        });
        if let Err(error) = moved {
            tracing::warn!(%error, "a process stays in the unit of the node");
        }
    }

    /// Creates the group of a Machine, or sets the limits of the one that it has.
    pub(crate) fn apply(&self, machine: MachineId, limits: Limits) -> io::Result<PathBuf> {
        let Limits { memory_mb, swap_mb, cpus, processes } = limits;
        let in_own = group_below(&self.own, machine);
        // Processes stay where they were started, since their memory would not move with them.
        let group = match self.lasting()? {
            Some(top) if !in_own.exists() => group_below(top, machine),
            Some(_) | None => in_own,
        };
        fs::create_dir_all(&group)?;
        let set = |file, value: Option<u64>| {
            fs::write(group.join(file), value.map_or("max".to_owned(), |value| value.to_string()))
        };
        set("memory.max", memory_mb.map(|megabytes| u64::from(megabytes) << 20))?;
        // A kernel without swap lacks the file.
        if group.join("memory.swap.max").exists() {
            set("memory.swap.max", memory_mb.map(|_| u64::from(swap_mb) << 20))?;
        }
        // A Machine with limits ends as a whole, and not some process of it.
        set("memory.oom.group", Some((limits != Limits::default()).into()))?;
        set("cpu.max", cpus.map(|cpus| u64::from(cpus) * CPU_PERIOD))?;
        set("pids.max", processes.map(u64::from))?;
        Ok(group)
    }

    /// Removes the group of a Machine, unless it has processes.
    pub(crate) fn remove(&self, machine: MachineId) {
        for top in self.tops() {
            if let Err(error) = fs::remove_dir(group_below(top, machine))
                && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy)
            {
                tracing::warn!(%machine, %error, "the control group of a Machine can't be removed");
            }
        }
    }
}

fn group_below(top: &Path, machine: MachineId) -> PathBuf {
    top.join(format!("{MACHINE_PREFIX}{machine}"))
}

/// Moves the processes of a group to a child, and passes the controllers on.
fn divide(top: &Path, child: &str) -> io::Result<()> {
    fs::create_dir_all(top.join(child))?;
    for pid in fs::read_to_string(top.join("cgroup.procs"))?.lines() {
        fs::write(top.join(child).join("cgroup.procs"), pid)?;
    }
    fs::write(top.join("cgroup.subtree_control"), CONTROLLERS.map(|name| format!("+{name}")).join(" "))
}

/// Only root can move processes between units.
fn unit_for_machines(own: &Path) -> Option<PathBuf> {
    let name = own.file_name()?.to_str()?.strip_suffix(".service")?.to_owned() + UNIT_SUFFIX;
    let slices = [own.parent()?, &Path::new(MOUNT).join("system.slice")];
    let may_move =
        rustix::fs::access(Path::new(MOUNT).join("cgroup.procs"), rustix::fs::Access::WRITE_OK).is_ok();
    slices.iter().map(|slice| slice.join(&name)).find(|top| may_move && is_delegated(top))
}

/// Whether a process is in this unit for Machines, or in the unit of its node.
pub(super) fn is_in_units(pid: i32, unit: &str) -> bool {
    let of_node = unit.replace(UNIT_SUFFIX, ".service");
    group_of(&pid.to_string()).is_some_and(|group| group.iter().any(|part| part == unit || *part == *of_node))
}

/// systemd can't start a service again in a group whose controllers were passed on without its knowledge. It marks the
/// groups that it has delegated.
fn is_delegated(group: &Path) -> bool {
    let is_service = group.extension().is_some_and(|extension| extension == "service");
    let is_marked = |name| rustix::fs::getxattr(group, name, &mut [0; 1]).is_ok();
    !is_service || ["user.delegate", "trusted.delegate"].into_iter().any(is_marked)
}
