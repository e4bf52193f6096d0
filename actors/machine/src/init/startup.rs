//! Starts machine-init: reads the node's first message, makes the namespaces and starts the Machine's
//! process.

use std::io::{self, Read};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::{Mode, umask};
use nix::unistd;

use super::adopt::AdoptionSocket;
use super::confinement::Confinement;
use super::control::Control;
use super::freeze::GroupFreezer;
use super::namespaces::SetUpError;
use super::run::Supervisor;
use super::{app, namespaces};
use crate::protocol::{self, FromInit, ToInit};

/// Makes the kernel end a Machine before its node when the host runs out of memory (`proc_pid_oom_score_adj(5)`).
const OOM_SCORE_ADJUSTMENT: &str = "500";

/// Runs as machine-init. Standard input is the socket to the node. The arguments have no effect: they name
/// the Machine in the list of processes.
///
/// The exit code is 0 if no process of the Machine is left, and 1 otherwise.
pub fn machine_init_main() -> ExitCode {
    // An error can't be reported. The node sees that the socket was closed.
    start().unwrap_or(ExitCode::FAILURE)
}

fn start() -> io::Result<ExitCode> {
    // Without a session of its own, machine-init would get the signals of the terminal in which the node
    // runs. This fails only for a process that leads a process group already.
    let _ = unistd::setsid();
    prctl::set_name(c"machine-init")?;
    prctl::set_child_subreaper(true)?;
    // A Machine's umask is 022, as on the platform, and does not depend on the node's.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    // Fails if the node has a higher value, which the Machine then shares.
    let _inherited = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJUSTMENT);
    let mut stream = take_stdin()?;
    let mut caught = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        // An ignored signal would never arrive.
        app::restore_default_actions([signal as i32]);
        caught.add(signal);
    }
    caught.thread_block()?;
    let mut received = Vec::new();
    let (launch, inside) = match first_message(&mut stream, &mut received)? {
        Some(ToInit::Launch(launch)) => {
            let inside = launch.inside.clone();
            (Some(launch), inside)
        }
        Some(ToInit::Probe(inside)) => (None, Some(inside)),
        Some(_) => return Err(io::Error::other("the first message launches nothing")),
        None => return Ok(ExitCode::SUCCESS),
    };
    let ends_with_node = launch.as_ref().is_none_or(|launch| launch.adopt_grace_ms == 0);
    let has_users = launch.as_ref().is_some_and(|launch| launch.users.is_some());
    match inside.as_ref().map(|_| namespaces::enter(ends_with_node, has_users)) {
        Some(Ok(Some(child))) => {
            // Only the child keeps the socket open.
            drop(stream);
            return Ok(namespaces::forward_signals(child, &caught));
        }
        Some(Err(error)) => return finish(stream, &FromInit::NamespacesFailed(error)),
        None | Some(Ok(None)) => {}
    }
    // Before the Machine's file system hides the directory of the node, and before the process exists: a node
    // that knows about the process must be able to take it over.
    let adopt = launch.as_deref().map_or(Ok(None), AdoptionSocket::bind);
    let refused = |text| FromInit::Refused { errno: None, text };
    let group = launch.as_deref().and_then(|launch| launch.cgroup.as_deref());
    let freezer = group.map_or(Ok(None), GroupFreezer::open);
    let (mut confinement, freezer) = match freezer
        .and_then(|freezer| Ok((Confinement::open(launch.as_deref())?, freezer)))
    {
        Ok(opened) => opened,
        Err(error) => {
            return finish(stream, &refused(format!("the Machine's control group can't be opened: {error}")));
        }
    };
    if let Some(Err(error)) = launch.as_deref().map(|launch| confinement.add_users(launch)) {
        let text = format!("the image can't have its own users: {error}; allow user namespaces on this host");
        return finish(stream, &refused(text));
    }
    let interface = match inside.as_ref().map(|inside| namespaces::set_up(inside, launch.as_deref())) {
        Some(Ok(interface)) => Some(interface),
        Some(Err(SetUpError::Step(error))) => return finish(stream, &FromInit::NamespacesFailed(error)),
        Some(Err(SetUpError::Refused(text))) => return finish(stream, &refused(text)),
        None => None,
    };
    let signals = SignalFd::with_flags(&caught, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let Some(launch) = launch else { return finish(stream, &FromInit::NamespacesReady) };
    match app::start_first(&launch.process, &mut confinement) {
        Ok(app) => {
            let mut control = Control::new(stream, received)?;
            let adopt = adopt.unwrap_or_else(|error| {
                control.queue(&FromInit::NotAdoptable(error.to_string()));
                None
            });
            let mut supervisor =
                Supervisor::new(signals, app, adopt, *launch, interface, confinement, freezer);
            supervisor.connect(control)?;
            supervisor.run().map(|()| ExitCode::SUCCESS)
        }
        Err(app::StartError { errno, text }) => finish(stream, &FromInit::Refused { errno, text }),
    }
}

/// Sends the only message of a machine-init that supervises no process.
fn finish(stream: UnixStream, message: &FromInit) -> io::Result<ExitCode> {
    let mut control = Control::new(stream, Vec::new())?;
    control.queue(message);
    control.flush_before_exit();
    Ok(ExitCode::SUCCESS)
}

/// Moves the socket to another descriptor, so that the Machine's processes never inherit it.
fn take_stdin() -> io::Result<UnixStream> {
    let null = std::fs::File::open("/dev/null")?;
    let copy = fcntl(io::stdin(), FcntlArg::F_DUPFD_CLOEXEC(3))?;
    #[allow(unsafe_code, reason = "the descriptor was made on the line above and has no other owner")]
    let socket = unsafe { OwnedFd::from_raw_fd(copy) };
    unistd::dup2_stdin(&null)?;
    Ok(UnixStream::from(socket))
}

/// Reads the first message; `None` if the node closes the socket before. What follows the message stays in
/// `buffer`.
fn first_message(stream: &mut UnixStream, buffer: &mut Vec<u8>) -> io::Result<Option<ToInit>> {
    let mut piece = [0; 8 << 10];
    loop {
        if let Some(message) = protocol::take::<ToInit>(buffer).map_err(io::Error::other)? {
            return Ok(Some(message));
        }
        match stream.read(&mut piece) {
            Ok(0) => return Ok(None),
            Ok(read) => buffer.extend_from_slice(&piece[..read]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
