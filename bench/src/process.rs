//! Processes: their cores, processor time and memory, and a guard that stops them.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use procfs::process::{Process, SmapsRollup};
use serde::Serialize;

/// The memory of a process, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub(crate) struct Memory {
    /// The proportional set size: shared pages count in proportion to the number of processes that share
    /// them.
    pub(crate) pss: u64,
    /// The resident set size.
    pub(crate) rss: u64,
    /// The part of it that no file holds.
    pub(crate) anonymous: u64,
}

impl std::ops::Add for Memory {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            pss: self.pss + other.pss,
            rss: self.rss + other.rss,
            anonymous: self.anonymous + other.anonymous,
        }
    }
}

/// Restricts this process to one core.
pub(crate) fn pin_self(core: usize) -> anyhow::Result<()> {
    pin_thread(0, &[core]).with_context(|| format!("pin this process to core {core}: two cores are needed"))
}

/// Lets this thread and what it starts use both cores again.
pub(crate) fn use_both_cores() -> anyhow::Result<()> {
    pin_thread(0, &[crate::PROXY_CORE, crate::LOAD_CORE])
}

/// Raises the limit of open files as far as possible, also for the programs that are started later.
pub(crate) fn allow_all_files() -> anyhow::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
}

/// Restricts all threads of a process to one core.
pub(crate) fn pin(pid: u32, core: usize) -> anyhow::Result<()> {
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?.file_name().to_string_lossy().parse()?;
        pin_thread(thread, &[core]).with_context(|| format!("pin process {pid} to core {core}"))?;
    }
    Ok(())
}

fn pin_thread(thread: i32, cores: &[usize]) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    cores.iter().try_for_each(|core| set.set(*core))?;
    Ok(sched_setaffinity(Pid::from_raw(thread), &set)?)
}

/// Returns a command whose process runs on these cores.
pub(crate) fn on_cores(cores: &[usize], program: &str) -> Command {
    let cores = cores.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
    let mut command = Command::new("taskset");
    command.args(["-c", &cores, program]).stdin(Stdio::null());
    command
}

/// Formats a command as it is typed in a shell.
pub(crate) fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// Returns the processor time that a process has used in user and system mode.
pub(crate) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    // /proc counts in steps of 10 ms, which is too coarse for a turn.
    Ok(clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?.now()?.into())
}

pub(crate) fn parent(pid: u32) -> anyhow::Result<u32> {
    Ok(Process::new(pid.cast_signed())?.stat()?.ppid.cast_unsigned())
}

/// Returns the memory that a process uses.
pub(crate) fn memory(pid: u32) -> anyhow::Result<Memory> {
    rollup(&Process::new(pid.cast_signed())?.smaps_rollup()?)
        .with_context(|| format!("read /proc/{pid}/smaps_rollup"))
}

fn rollup(rollup: &SmapsRollup) -> Option<Memory> {
    let sums = &rollup.memory_map_rollup.0.first()?.extension.map;
    let field = |name: &str| sums.get(name).copied();
    Some(Memory { pss: field("Pss")?, rss: field("Rss")?, anonymous: field("Anonymous")? })
}

/// A process that is killed when this value is dropped.
#[derive(Debug)]
pub(crate) struct ChildGuard(Child);

impl ChildGuard {
    pub(crate) fn start(command: &mut Command) -> anyhow::Result<Self> {
        let child = command.stdout(Stdio::null()).spawn();
        Ok(Self(child.with_context(|| format!("start {}", command_line(command)))?))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }
}

/// Records the stacks of processes with perf until the recording is interrupted.
pub(crate) fn record_stacks(pids: &[u32], into: &Path) -> anyhow::Result<ChildGuard> {
    let pids = pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let mut perf = Command::new("perf");
    // The program has unwind tables but no frame pointers.
    perf.args(["record", "-q", "-F", "499", "--call-graph", "dwarf,16384", "-p", &pids, "-o"]).arg(into);
    ChildGuard::start(perf.stdin(Stdio::null()).stderr(Stdio::null()))
}

impl ChildGuard {
    /// Sends SIGINT and waits until the process has exited.
    pub(crate) fn interrupt(&mut self) -> anyhow::Result<()> {
        nix::sys::signal::kill(Pid::from_raw(self.pid().try_into()?), nix::sys::signal::Signal::SIGINT)?;
        self.0.wait()?;
        Ok(())
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(Some(_))) {
            return;
        }
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("end process {}: {error}", self.0.id());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_in_bytes() {
        let text = "00-ff ---p 00000000 00:00 0 [rollup]\nRss:    2048 kB\nPss:    1024 kB\nPss_Dirty:  8 kB\nAnonymous: 4 kB\n";
        let read = |text: &str| rollup(&procfs::FromRead::from_read(text.as_bytes()).unwrap());
        assert_eq!(read(text), Some(Memory { pss: 1 << 20, rss: 2 << 20, anonymous: 4 << 10 }));
        assert_eq!(read(&text.replace("Pss:", "Swap:")), None);
    }

    #[test]
    fn memory_parent_and_processor_time_of_this_process_are_read() {
        let pid = std::process::id();
        assert!(memory(pid).unwrap().rss > 0);
        assert!(parent(pid).unwrap() > 0);
        assert!(cpu_time(pid).is_ok());
    }
}
