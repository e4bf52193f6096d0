//! Starts the processes of the Machine.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::{Mode, fchmod};
use nix::sys::wait::waitpid;
use nix::unistd::{self, ForkResult, Pid};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::confinement::{Confinement, Role};
use super::reaper;
use crate::protocol::{Process, Program, RunAs};
use crate::session;

/// How long machine-init waits for a command to start, in milliseconds. A file system of the Machine may never answer.
/// A later failure is the command's exit code.
const COMMAND_START_MS: u16 = 5_000;

/// A process, and this program's ends of its pipes.
pub(super) struct App {
    pub(super) pid: Pid,
    /// `None` if its standard input is empty.
    pub(super) stdin: Option<OwnedFd>,
    pub(super) stdout: OwnedFd,
    pub(super) stderr: OwnedFd,
}

/// Why a process has not started.
pub(super) struct StartError {
    /// The error number of the kernel, if there is one.
    pub(super) errno: Option<i32>,
    /// The reason, for people.
    pub(super) text: String,
}

impl<E: Into<io::Error>> From<E> for StartError {
    fn from(error: E) -> Self {
        let error = error.into();
        Self { errno: error.raw_os_error(), text: format!("the process can't be started: {error}") }
    }
}

/// The ends of the pipes that a process gets.
struct Streams {
    stdin: Stdio,
    stdout: OwnedFd,
    stderr: OwnedFd,
}

/// Starts the first process of the Machine, and before it the reaper of an image.
pub(super) fn start_first(process: &Process, confinement: &mut Confinement) -> Result<App, StartError> {
    let (stdout, stdout_end) = pipe(confinement)?;
    let (stderr, stderr_end) = pipe(confinement)?;
    let streams = |stdin| {
        io::Result::Ok(Streams { stdin, stdout: stdout_end.try_clone()?, stderr: stderr_end.try_clone()? })
    };
    let null = File::open("/dev/null")?;
    if confinement.has_users() {
        reaper::write_program()?;
        // All further children are in the new namespace, and the next one is its first process.
        unshare(CloneFlags::CLONE_NEWPID)?;
        let program = Program::Named(reaper::PATH.to_owned());
        let reaper = Process { program, args: Vec::new(), env: Vec::new(), dir: "/".into(), run_as: None };
        let pid =
            spawn(&reaper, Role::Reaper, streams(null.try_clone()?.into())?, confinement, PollTimeout::NONE)?;
        confinement.add_reaper(pid)?;
    }
    let pid = spawn(process, Role::App, streams(null.into())?, confinement, PollTimeout::NONE)?;
    Ok(App { pid, stdin: None, stdout, stderr })
}

/// Starts a command beside the first process. In a control group that `is_frozen`, it begins at the thaw.
pub(super) fn start_command(
    process: &Process,
    confinement: &Confinement,
    is_frozen: bool,
) -> Result<App, StartError> {
    let timeout = if is_frozen { PollTimeout::ZERO } else { COMMAND_START_MS.into() };
    let (stdin_end, stdin) = pipe(confinement)?;
    let (stdout, stdout_end) = pipe(confinement)?;
    let (stderr, stderr_end) = pipe(confinement)?;
    let streams = Streams { stdin: stdin_end.into(), stdout: stdout_end, stderr: stderr_end };
    Ok(App {
        pid: spawn(process, Role::Command, streams, confinement, timeout)?,
        stdin: Some(stdin),
        stdout,
        stderr,
    })
}

/// Programs in images open `/dev/stdout` by its name, as any of their users, and root changes its owner.
fn pipe(confinement: &Confinement) -> io::Result<(OwnedFd, OwnedFd)> {
    let (read_end, write_end) = unistd::pipe2(OFlag::O_CLOEXEC)?;
    if let Some(RunAs { uid, gid }) = confinement.root_of_image() {
        fchmod(&read_end, Mode::from_bits_truncate(0o666))?;
        unistd::fchown(&read_end, Some(uid.into()), Some(gid.into()))?;
    }
    Ok((read_end, write_end))
}

/// `Command::spawn` would wait for the new process without a limit. The loop of machine-init reaps it.
fn spawn(
    process: &Process,
    role: Role,
    streams: Streams,
    confinement: &Confinement,
    timeout: PollTimeout,
) -> Result<Pid, StartError> {
    let (report, report_end) = unistd::pipe2(OFlag::O_CLOEXEC)?;
    let mut command = command(process, role, streams, confinement.clone(), report_end.as_raw_fd());
    #[allow(unsafe_code, reason = "machine-init has one thread, so the child may do anything")]
    let ForkResult::Parent { child } = (unsafe { unistd::fork() })? else {
        let error = command.exec();
        let errno = error.raw_os_error().unwrap_or(0).to_ne_bytes();
        // Fails if machine-init no longer waits.
        let _late =
            File::from(report_end).write_all(&[&errno, start_error(process, &error).as_bytes()].concat());
        #[allow(unsafe_code, reason = "ends the child without running the exit handlers of this process")]
        unsafe {
            libc::_exit(session::NOT_STARTED)
        }
    };
    drop((command, report_end));
    if poll(&mut [PollFd::new(report.as_fd(), PollFlags::POLLIN)], timeout) == Ok(0) {
        return Ok(child);
    }
    let mut bytes = vec![0; 16 << 10];
    let length = File::from(report).read(&mut bytes)?;
    let Some((errno, text)) = bytes[..length].split_first_chunk() else { return Ok(child) };
    if role != Role::Command {
        waitpid(child, None)?;
    }
    let errno = Some(i32::from_ne_bytes(*errno)).filter(|errno| *errno != 0);
    Err(StartError { errno, text: String::from_utf8_lossy(text).into_owned() })
}

/// `report` is the descriptor to which the new process writes its failure.
fn command(
    process: &Process,
    role: Role,
    streams: Streams,
    confinement: Confinement,
    report: RawFd,
) -> Command {
    let mut command = match &process.program {
        Program::Named(name) => Command::new(name),
        Program::Own => {
            let mut command = Command::new("/proc/self/exe");
            command.arg0("skein");
            command
        }
    };
    command.args(&process.args).env_clear().envs(process.env.iter().map(|(key, value)| (key, value)));
    command.stdin(streams.stdin).stdout(streams.stdout).stderr(streams.stderr);
    if let Some(user) = process.run_as {
        command.uid(user.uid).gid(user.gid);
    }
    // With the change of the user, the standard library drops the supplementary groups only if this program
    // runs as root.
    let keeps_groups = process.run_as.is_some() && !unistd::getuid().is_root();
    let is_in_image = confinement.has_users();
    // In another namespace of processes, the parent has no id.
    let init = if is_in_image { Pid::from_raw(0) } else { Pid::this() };
    let process = process.clone();
    let prepare = move || {
        confinement.enter(role)?;
        if is_in_image {
            close_range(3, report - 1)?;
            close_range(report + 1, RawFd::MAX)?;
        }
        before_exec(&process, init, keeps_groups, is_in_image)?;
        if role == Role::Reaper {
            reaper::prepare_signals()?;
        }
        if is_in_image && process.program == Program::Own {
            close_range(report, report)?;
            serve_session(&process);
        }
        Ok(())
    };
    #[allow(unsafe_code, reason = "machine-init has one thread, so the child may do anything before exec")]
    unsafe {
        command.pre_exec(prepare);
    }
    command
}

/// Runs in a new process, which ends by `exec` or `_exit`.
fn close_range(first: RawFd, last: RawFd) -> io::Result<()> {
    if first <= last {
        #[allow(unsafe_code, reason = "no owner of these descriptors runs again")]
        Errno::result(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) })?;
    }
    Ok(())
}

/// Serves a session without `exec`, because an image may lack the C library that this binary was linked with.
fn serve_session(process: &Process) -> ! {
    let code = session::serve(process.args.get(1..).unwrap_or_default(), &process.env);
    #[allow(unsafe_code, reason = "ends the child without running the exit handlers of this process")]
    unsafe {
        libc::_exit(code)
    }
}

/// Runs in the new process, after the change of the user. With `keeps_groups`, the process still has the
/// supplementary groups of the node's user, which may give access to this host's files.
fn before_exec(process: &Process, init: Pid, keeps_groups: bool, is_in_image: bool) -> io::Result<()> {
    if keeps_groups {
        unistd::setgroups(&[])?;
    }
    unistd::setsid()?;
    restore_default_actions(1..=libc::SIGRTMAX());
    SigSet::all().thread_unblock()?;
    // Kills the process if machine-init is killed. The change of the user would clear this setting, and
    // `exec` keeps it.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    // After the change of user, which needs privileges. From here on no program can gain any: `sudo` and its
    // like do nothing. In an image they lead only to the users of its own namespace.
    if !is_in_image {
        prctl::set_no_new_privs()?;
    }
    // A node in a user namespace of its own has capabilities, which machine-init inherits. The Machine's
    // processes must not have them. This clears the ambient ones, too. The kernel clears the effective ones
    // only when root changes its user, and they would apply to the paths of the directory and the program.
    let sets = capabilities(None)?;
    let none = CapabilitySet::empty();
    let effective = if unistd::geteuid().is_root() { sets.effective } else { none };
    set_capabilities(None, CapabilitySets { inheritable: none, effective, ..sets })?;
    // The node disables transparent huge pages for itself, which is inherited and would slow a database or a
    // JVM down. If the call is forbidden, it was forbidden for the node, too, and there is nothing to undo.
    prctl::set_thp_disable(false).ok();
    if unistd::getppid() != init {
        return Err(io::Error::from_raw_os_error(libc::ESRCH));
    }
    if unistd::chdir(&process.dir).is_err() {
        unistd::chdir(c"/")?;
    }
    Ok(())
}

/// Restores the default actions of signals. A shell ignores SIGINT for programs in the background, and
/// ignored signals are inherited.
pub(super) fn restore_default_actions(signals: impl IntoIterator<Item = libc::c_int>) {
    for signal in signals {
        // Fails for SIGKILL and SIGSTOP, and for signals that the C library uses.
        #[allow(unsafe_code, reason = "installs no handler")]
        let _before = unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Runs in the new process, which sees the files of the Machine.
fn start_error(launch: &Process, error: &io::Error) -> String {
    let name = match &launch.program {
        Program::Named(name) => name.as_str(),
        Program::Own => "the sample app",
    };
    let path = launch.env.iter().find(|(key, _)| key == "PATH").map_or("", |(_, value)| value);
    let user = launch.run_as.map_or(String::new(), |user| format!(" as uid {}", user.uid));
    let found = name.contains('/').then(|| name.to_owned()).or_else(|| find_in_path(name, path));
    match (error.raw_os_error(), found) {
        (Some(libc::ENOENT), _) if name.contains('/') => {
            format!("the command {name:?} does not exist, or its interpreter does not; use an existing file")
        }
        // Without permission to look into some directory of PATH, the kernel's answer is EACCES too.
        (Some(libc::ENOENT | libc::EACCES), None) => {
            format!("the command {name:?} was not found in PATH ({path}); install it or give its whole path")
        }
        (Some(libc::EACCES | libc::ENOENT), Some(found)) => format!(
            "the command {found:?} may not be executed{user}; make it and its directories readable and executable for that user, or choose another user"
        ),
        (Some(libc::EPERM), _) if launch.run_as.is_some() => {
            format!("the node may not start processes{user}; run the node as root or leave the user out")
        }
        (Some(libc::ENOEXEC), _) => {
            format!("the command {name:?} is not a program; a script needs a first line like #!/bin/sh")
        }
        (Some(libc::E2BIG), _) => "arguments and environment are longer than the kernel allows".to_owned(),
        _ => format!("the command {name:?} could not be started{user}: {error}"),
    }
}

/// Finds a command in `path`.
fn find_in_path(name: &str, path: &str) -> Option<String> {
    let candidates = path.split(':').map(|dir| format!("{dir}/{name}"));
    candidates.into_iter().find(|file| std::path::Path::new(file).is_file())
}
