//! The loop of machine-init: supervises the Machine's processes, and talks to the node.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{self, Pid};
use skein_clock as clock;
use skein_cluster::sockets::MAX_BATCH;

use super::adopt::AdoptionSocket;
use super::app::{self, App};
use super::confinement::Confinement;
use super::control::{Control, poll_timeout};
use super::freeze::{Frozen, GroupFreezer};
use super::wrappers::{self, HeldShells, Recipients};
use super::{descendants, namespaces};
use crate::life::TERM_WAIT;
use crate::protocol::{FromInit, Launch, MAX_OUTPUT, Output, Process, ProcessEnd, ToInit};

/// How long processes may take to end after SIGKILL, which they do not see while they hang in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long processes may take to stop for a suspension.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The signals that end a Machine, besides its `kill_signal`.
const STOP_SIGNALS: [Signal; 4] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT, Signal::SIGKILL];

pub(super) struct Supervisor {
    /// The socket to the node; `None` while there is no node.
    control: Option<Control>,
    signals: SignalFd,
    /// The first process of the Machine.
    app: Pid,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    /// How the first process ended, or SIGKILL after an order to kill it. Then everything else ends, too.
    ended: Option<ProcessEnd>,
    /// The processes behind a shell that got a signal to stop. The Machine lasts as long as they do, because the shell
    /// can end first.
    stopping_apps: Vec<descendants::Process>,
    /// In an image, the shells in front of these processes.
    held_shells: Option<HeldShells>,
    /// The commands that run beside the first process, by the numbers that the node gave them.
    commands: BTreeMap<u64, Pid>,
    /// Suspends the Machine, if that has a control group.
    freezer: Option<GroupFreezer>,
    /// The processes that signals have stopped: for an injected fault, or to suspend a Machine without a freezer.
    frozen: Option<Frozen>,
    is_suspended: bool,
    is_stopped_by_fault: bool,
    launch: Launch,
    confinement: Confinement,
    adopt: Option<AdoptionSocket>,
    /// The interface of a Machine with a network of its own. It exists as long as this descriptor.
    interface: Option<OwnedFd>,
    /// The next step by which machine-init ends the Machine without a node, and when it is due.
    next_step: Option<(StopStep, Instant)>,
}

/// A step of the stop sequence. They are those of a stop by the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopStep {
    /// The Machine's own signal. Until then, a node can take the Machine over.
    Signal,
    Terminate,
    Kill,
}

/// The descriptors with an event: input, or for the socket to the node also room for output.
struct Ready {
    signals: bool,
    control: bool,
    adopt: bool,
    stdout: bool,
    stderr: bool,
}

impl Supervisor {
    pub(super) fn new(
        signals: SignalFd,
        app: App,
        adopt: Option<AdoptionSocket>,
        launch: Launch,
        interface: Option<OwnedFd>,
        confinement: Confinement,
        freezer: Option<GroupFreezer>,
    ) -> Self {
        for pipe in [&app.stdout, &app.stderr] {
            // Reads must not block the loop. If this fails, they do not block either: each follows a poll.
            let _ = fcntl(pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK));
        }
        Self {
            control: None,
            signals,
            app: app.pid,
            stdout: Some(app.stdout),
            stderr: Some(app.stderr),
            ended: None,
            stopping_apps: Vec::new(),
            held_shells: None,
            commands: BTreeMap::new(),
            freezer,
            frozen: None,
            is_suspended: false,
            is_stopped_by_fault: false,
            launch,
            confinement,
            adopt,
            interface,
            next_step: None,
        }
    }

    /// Reports the running process to a node, which controls it from now on.
    pub(super) fn connect(&mut self, mut control: Control) -> io::Result<()> {
        if self.is_stopping() {
            control.queue(&FromInit::Stopping);
        } else {
            if let Some(interface) = &self.interface {
                control.queue_with_descriptors(&FromInit::NamespacesReady, vec![interface.try_clone()?]);
            }
            if self.launch.sends_root {
                control.queue_with_descriptors(&FromInit::Root, vec![self.confinement.open_root()?.into()]);
            }
            control.queue(&FromInit::Started { pid: self.app.as_raw() });
            self.next_step = None;
        }
        self.control = Some(control);
        // Some orders may have come with the first message.
        self.take_orders();
        Ok(())
    }

    /// Runs until the first process has ended, or has to be killed.
    pub(super) fn run(mut self) -> io::Result<()> {
        while self.ended.is_none() || !self.stopping_apps.is_empty() {
            match self.next_step {
                Some((step, due)) if clock::now() >= due => self.take_step(step),
                Some(_) | None => self.handle_next_event()?,
            }
        }
        self.finish()
    }

    fn is_stopping(&self) -> bool {
        self.next_step.is_some_and(|(step, _)| step != StopStep::Signal)
    }

    fn take_step(&mut self, step: StopStep) {
        let (signal, next, wait) = match step {
            StopStep::Signal => {
                // A suspended process would not get the signal.
                self.is_suspended = false;
                self.is_stopped_by_fault = false;
                self.stop_or_continue();
                let signal = Signal::try_from(self.launch.kill_signal).unwrap_or(Signal::SIGTERM);
                (signal, StopStep::Terminate, Duration::from_millis(self.launch.kill_timeout_ms))
            }
            StopStep::Terminate => (Signal::SIGTERM, StopStep::Kill, TERM_WAIT),
            StopStep::Kill => return self.kill(),
        };
        self.signal(signal);
        self.next_step = Some((next, clock::now() + wait));
    }

    /// Ends the loop, after which all processes are killed.
    fn kill(&mut self) {
        self.stopping_apps.clear();
        self.ended = self.ended.or(Some(ProcessEnd::Signal(Signal::SIGKILL as i32)));
    }

    fn handle_next_event(&mut self) -> io::Result<()> {
        if self.control.as_mut().is_some_and(|control| !control.flush()) {
            self.on_disconnect();
        }
        let ready = self.wait()?;
        if let Some(shells) = &mut self.held_shells {
            shells.follow(&mut self.stopping_apps);
        }
        if ready.signals {
            self.take_signals()?;
        }
        if ready.control {
            self.take_orders();
        }
        if ready.adopt {
            self.accept_node();
        }
        if ready.stdout {
            self.relay(Output::Stdout);
        }
        if ready.stderr {
            self.relay(Output::Stderr);
        }
        Ok(())
    }

    fn wait(&self) -> io::Result<Ready> {
        // While the buffer for the node is full, the output stays in its pipes.
        let read_output = self.control.as_ref().is_none_or(|control| !control.is_full());
        let output = |pipe: &'_ Option<OwnedFd>| pipe.as_ref().filter(|_| read_output).map(raw);
        let control = self.control.as_ref().map(|control| {
            let out = if control.wants_write() { PollFlags::POLLOUT } else { PollFlags::empty() };
            (raw(&control.fd()), PollFlags::POLLIN | out)
        });
        let stopping_app = self.held_shells.as_ref().and_then(HeldShells::next_exit);
        let sources = [
            Some((raw(&self.signals), PollFlags::POLLIN)),
            control,
            self.adopt.as_ref().map(|adopt| (raw(adopt), PollFlags::POLLIN)),
            output(&self.stdout).map(|fd| (fd, PollFlags::POLLIN)),
            output(&self.stderr).map(|fd| (fd, PollFlags::POLLIN)),
            stopping_app.map(|app| (raw(app), PollFlags::POLLIN)),
        ];
        #[allow(
            unsafe_code,
            reason = "every descriptor is owned by self, which is borrowed until poll returns"
        )]
        let borrow = |fd| unsafe { BorrowedFd::borrow_raw(fd) };
        let mut fds: Vec<PollFd<'_>> =
            sources.iter().flatten().map(|(fd, flags)| PollFd::new(borrow(*fd), *flags)).collect();
        let timeout = match self.next_step {
            Some((_, due)) => poll_timeout(due.saturating_duration_since(clock::now())),
            None => PollTimeout::NONE,
        };
        match poll(&mut fds, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut results = fds.iter().map(|fd| fd.any().unwrap_or(true));
        let [signals, control, adopt, stdout, stderr, _] =
            sources.map(|source| source.is_some() && results.next().unwrap_or(false));
        Ok(Ready { signals, control, adopt, stdout, stderr })
    }

    fn take_signals(&mut self) -> io::Result<()> {
        while let Some(info) = self.signals.read_signal()? {
            match Signal::try_from(info.ssi_signo as i32) {
                Ok(Signal::SIGCHLD) => {
                    self.reap();
                    if self.held_shells.is_none() {
                        self.stopping_apps.retain(|app| app.is_running());
                    }
                }
                // A server that shuts down sends this to the processes that are left.
                Ok(Signal::SIGTERM) if self.is_stopping() => {}
                Ok(Signal::SIGTERM) => self.take_step(StopStep::Signal),
                // Other signals to machine-init are meant for the Machine.
                Ok(signal) => self.signal(signal),
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn reap(&mut self) {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) => return,
                Ok(status) => self.on_reaped(status),
                Err(Errno::EINTR) => {}
                // No child is left.
                Err(_) => return,
            }
        }
    }

    fn on_reaped(&mut self, status: WaitStatus) {
        let outlived_shell =
            self.ended.is_some() && self.stopping_apps.iter().any(|app| status.pid() == Some(app.pid()));
        if status.pid() == Some(self.app) || outlived_shell {
            let of_app = self.held_shells.as_ref().and_then(HeldShells::end_of_app);
            self.ended = of_app.or(process_end(status)).or(self.ended);
        }
        let command = self.commands.iter().find(|(_, pid)| status.pid() == Some(**pid)).map(|(id, _)| *id);
        if let (Some(id), Some(ended)) = (command, process_end(status)) {
            self.commands.remove(&id);
            self.send(&FromInit::ExecEnded(id, ended));
        }
    }

    /// Signals the first process, or the app behind it if that is a shell or a package manager.
    fn signal(&mut self, signal: Signal) {
        let Recipients { mut apps, shells } = match self.ended {
            Some(_) => Recipients { apps: self.stopping_apps.clone(), shells: Vec::new() },
            None => wrappers::behind(self.app).unwrap_or_else(|| {
                // The process is reaped only when `ended` is set, so until then its id is not reused. The call fails
                // only if machine-init is not permitted to signal the process.
                let _ = kill(self.app, signal);
                Recipients::default()
            }),
        };
        let is_stop = STOP_SIGNALS.contains(&signal) || signal as i32 == self.launch.kill_signal;
        if !is_stop {
            return descendants::signal_all(&apps, signal);
        }
        let is_stopping = |app: &descendants::Process| !wrappers::ignores(*app, signal);
        let is_held = self.confinement.has_users() && apps.iter().any(is_stopping);
        // Shells come first, so that none of them sees its command end and starts the next one.
        descendants::signal_all(&shells, if is_held { Signal::SIGSTOP } else { signal });
        descendants::signal_all(&apps, signal);
        apps.retain(|app| !self.stopping_apps.contains(app) && is_stopping(app));
        self.stopping_apps.extend(apps);
        if is_held {
            let held = self.held_shells.get_or_insert_default();
            held.add(shells, signal);
            held.follow(&mut self.stopping_apps);
        }
    }

    /// Carries out the orders that have arrived.
    fn take_orders(&mut self) {
        let Some(control) = &mut self.control else { return };
        let is_connected = control.fill();
        let mut orders = Vec::new();
        let is_valid = loop {
            match control.next() {
                Ok(Some(order)) => orders.push(order),
                Ok(None) => break true,
                Err(_) => break false,
            }
        };
        for order in orders {
            match order {
                ToInit::Signal(number) => {
                    if let Ok(signal) = Signal::try_from(number) {
                        self.signal(signal);
                    }
                }
                ToInit::Kill => self.kill(),
                ToInit::Suspend => self.suspend(),
                ToInit::Resume => self.resume(),
                ToInit::Sockets(count) => self.give_sockets(count),
                ToInit::Exec(id, process) => self.exec(id, *process),
                ToInit::EndExec(id) => {
                    // The command leads a session, and with it a process group. It is not reaped yet, so its
                    // id is not reused.
                    if let Some(pid) = self.commands.get(&id) {
                        // Fails only if machine-init is not permitted to signal the command.
                        let _ = killpg(*pid, Signal::SIGKILL);
                    }
                }
                ToInit::Freeze(is_stopped) => {
                    self.is_stopped_by_fault = is_stopped;
                    self.stop_or_continue();
                }
                ToInit::Launch(_) | ToInit::Adopt(_) | ToInit::Probe(_) => {}
            }
        }
        if !is_connected || !is_valid {
            self.on_disconnect();
        }
    }

    fn suspend(&mut self) {
        self.is_suspended = true;
        self.stop_or_continue();
        self.is_suspended = self.frozen.is_some() || self.is_group_frozen();
        self.send(&if self.is_suspended { FromInit::Suspended } else { FromInit::SuspendFailed });
    }

    fn resume(&mut self) {
        self.is_suspended = false;
        self.stop_or_continue();
        self.send(&FromInit::Resumed);
    }

    /// Stops all processes if the Machine is suspended or an injected fault stops it, else continues them.
    /// A fault uses signals, so that commands can still look into the Machine.
    fn stop_or_continue(&mut self) {
        let is_suspended = self.is_suspended;
        let is_by_group = self.freezer.as_mut().is_some_and(|freezer| {
            if is_suspended {
                // Signals take over if the freezer fails.
                freezer.is_frozen() || freezer.freeze(SUSPEND_TIMEOUT).unwrap_or(false)
            } else {
                // Fails only for a group that was removed, which has no processes.
                freezer.thaw().is_err()
            }
        });
        if is_by_group {
            // Frozen processes take no signals. A fault that begins or ends now takes effect at the thaw.
            return;
        }
        if self.is_suspended || self.is_stopped_by_fault {
            if self.frozen.is_none() {
                self.frozen = Frozen::freeze_all(SUSPEND_TIMEOUT);
            }
        } else if let Some(frozen) = self.frozen.take() {
            frozen.thaw();
        }
    }

    fn is_group_frozen(&self) -> bool {
        self.freezer.as_ref().is_some_and(GroupFreezer::is_frozen)
    }

    /// Starts a command beside the first process.
    fn exec(&mut self, id: u64, mut process: Process) {
        let is_frozen = self.is_group_frozen();
        let Some(control) = &mut self.control else { return };
        if self.launch.inside.as_ref().is_some_and(|inside| inside.image.is_some()) {
            process = Process { program: process.program, args: process.args, ..self.launch.process.clone() };
        }
        match app::start_command(&process, &self.confinement, is_frozen) {
            Ok(App { pid, stdin, stdout, stderr }) => {
                self.commands.insert(id, pid);
                control.queue_with_descriptors(
                    &FromInit::Exec(id),
                    stdin.into_iter().chain([stdout, stderr]).collect(),
                );
            }
            Err(error) => control.queue(&FromInit::ExecRefused(id, error.text)),
        }
    }

    /// Sends sockets of the network that this process is in. There is an answer even if no socket could be
    /// made.
    fn give_sockets(&mut self, count: u32) {
        let Some(control) = &mut self.control else { return };
        let sockets = namespaces::create_sockets((count as usize).min(MAX_BATCH));
        control.queue_with_descriptors(&FromInit::Sockets(sockets.len() as u32), sockets);
    }

    fn send(&mut self, message: &FromInit) {
        if let Some(control) = &mut self.control {
            control.queue(message);
        }
    }

    /// The node is gone. A restarted one may take the Machine over for a while.
    fn on_disconnect(&mut self) {
        self.control = None;
        // An injected fault ends with its node.
        self.is_stopped_by_fault = false;
        self.stop_or_continue();
        if self.launch.adopt_grace_ms == 0 {
            // Such a node stops its Machines before it ends, so it has crashed or was killed.
            self.kill();
        } else if !self.is_stopping() {
            let grace = if self.adopt.is_some() { self.launch.adopt_grace_ms } else { 0 };
            self.next_step = Some((StopStep::Signal, clock::now() + Duration::from_millis(grace)));
        }
    }

    /// Lets a node take the Machine over if it knows the secret.
    fn accept_node(&mut self) {
        let caller = self.adopt.as_ref().and_then(|adopt| adopt.accept(&self.launch.secret));
        let Some((stream, received)) = caller else { return };
        // After a failure the node connects again.
        let _ = Control::new(stream, received).and_then(|control| self.connect(control));
    }

    /// Sends the output of the first process to the node. Without a node it is lost.
    fn relay(&mut self, which: Output) {
        let pipe = match which {
            Output::Stdout => &mut self.stdout,
            Output::Stderr => &mut self.stderr,
        };
        let Some(fd) = pipe else { return };
        let mut buffer = vec![0; MAX_OUTPUT];
        match unistd::read(&*fd, &mut buffer) {
            Ok(0) => *pipe = None,
            Ok(read) => {
                buffer.truncate(read);
                if let Some(control) = &mut self.control {
                    control.queue(&FromInit::Output(which, buffer));
                }
            }
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(_) => *pipe = None,
        }
    }

    /// Kills all processes that are left, and sends the last output and the exit.
    fn finish(mut self) -> io::Result<()> {
        if let Some(connections) = self.confinement.fuse_connections() {
            self.confinement.kill_reaper();
            connections.abort();
        }
        let app = self.app;
        let mut last = None;
        let all_gone = descendants::kill_all(KILL_TIMEOUT, |pid, status| {
            if pid == app {
                last = process_end(status);
            }
        });
        // After an order to kill, the process may still have ended by itself a moment before.
        let ended = last.or(self.ended).unwrap_or(ProcessEnd::Signal(Signal::SIGKILL as i32));
        for which in [Output::Stdout, Output::Stderr] {
            // The pipes end, because no process of the Machine is left. If a process outside of the Machine
            // keeps one open, its output is not waited for.
            loop {
                let before = self.control.as_ref().map_or(0, Control::queued);
                self.relay(which);
                if self.control.as_ref().map_or(0, Control::queued) == before {
                    break;
                }
            }
        }
        if let Some(control) = &mut self.control {
            control.queue(&FromInit::Exited(ended));
            control.flush_before_exit();
        }
        if all_gone { Ok(()) } else { Err(io::Error::other("a process did not die")) }
    }
}

fn raw(fd: &impl AsFd) -> RawFd {
    fd.as_fd().as_raw_fd()
}

fn process_end(status: WaitStatus) -> Option<ProcessEnd> {
    #[allow(clippy::wildcard_enum_match_arm, reason = "a stopped or traced process has not ended")]
    match status {
        WaitStatus::Exited(_, code) => Some(ProcessEnd::Code(code)),
        WaitStatus::Signaled(_, signal, _) => Some(ProcessEnd::Signal(signal as i32)),
        _ => None,
    }
}
