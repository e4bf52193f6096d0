//! Finds the app behind a shell or a package manager, so that it gets the Machine's signals.
//!
//! `sh -c` passes no signal on to its command, and `npm start` passes it only to such a shell.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::process::{PidfdFlags, pidfd_open};

use super::descendants::{self, ObservedProcess, Process};
use crate::protocol::ProcessEnd;

/// A program that only waits for its children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wrapper {
    /// A shell with a command line that handles no signals itself.
    Shell,
    PackageManager,
}

impl Wrapper {
    /// Reads `/proc/<pid>/cmdline`. npm replaces its arguments by a title such as `npm start`.
    fn of(command_line: &str) -> Option<Self> {
        let mut words = command_line.split(['\0', ' ']);
        let mut next_name = || words.next()?.rsplit('/').next()?.split('.').next();
        let program = next_name().and_then(|name| if name == "node" { next_name() } else { Some(name) })?;
        match program {
            "sh" | "ash" | "bash" | "dash" => {
                let is_command_option =
                    |word: &str| word.starts_with('-') && !word.starts_with("--") && word.ends_with('c');
                let has_command = command_line
                    .split('\0')
                    .skip(1)
                    .take_while(|word| !word.contains('/'))
                    .any(is_command_option);
                let has_trap = command_line.split(|c: char| !c.is_alphanumeric()).any(|word| word == "trap");
                (has_command && !has_trap).then_some(Self::Shell)
            }
            "npm" | "npm-cli" | "npx" | "npx-cli" | "pnpm" | "yarn" => Some(Self::PackageManager),
            _ => None,
        }
    }
}

/// The processes for which a signal to a Machine is meant.
#[derive(Debug, Default)]
pub(super) struct Recipients {
    pub(super) apps: Vec<Process>,
    /// The shells in front of them, which would go on with their next command.
    pub(super) shells: Vec<Process>,
}

/// Finds the recipients if the process `first` is a wrapper with children.
pub(super) fn behind(first: Pid) -> Option<Recipients> {
    let wrapper =
        |pid: Pid| Wrapper::of(&String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/cmdline")).ok()?));
    wrapper(first)?;
    let all = descendants::descendants_of(Pid::this());
    let mut next: Vec<&ObservedProcess> = all.iter().filter(|found| found.process.pid() == first).collect();
    let mut recipients = Recipients::default();
    while let Some(ObservedProcess { process, .. }) = next.pop() {
        let children: Vec<_> =
            all.iter().filter(|child| child.is_child_of(*process) && child.state != 'Z').collect();
        match wrapper(process.pid()).filter(|_| !children.is_empty()) {
            None => recipients.apps.push(*process),
            Some(kind) => {
                recipients.shells.extend((kind == Wrapper::Shell).then_some(*process));
                next.extend(children);
            }
        }
    }
    Some(recipients).filter(|found| found.apps.iter().any(|app| app.pid() != first))
}

/// The shells of an image, stopped until the apps behind them have ended. If they ended first, the apps would become
/// children of the reaper, and their exit codes would be lost.
#[derive(Debug, Default)]
pub(super) struct HeldShells {
    /// Each with the signal that it gets afterwards.
    shells: Vec<(Process, Signal)>,
    /// Becomes readable when one of the apps has ended (`pidfd_open(2)`).
    next_exit: Option<OwnedFd>,
    end_of_app: Option<ProcessEnd>,
}

impl HeldShells {
    pub(super) fn add(&mut self, shells: Vec<Process>, signal: Signal) {
        self.shells.retain(|(shell, _)| !shells.contains(shell));
        self.shells.extend(shells.into_iter().map(|shell| (shell, signal)));
    }

    pub(super) fn next_exit(&self) -> Option<&OwnedFd> {
        self.next_exit.as_ref()
    }

    /// How the last app has ended.
    pub(super) fn end_of_app(&self) -> Option<ProcessEnd> {
        self.end_of_app
    }

    /// Removes the apps that have ended, and releases the shells after the last one.
    pub(super) fn follow(&mut self, apps: &mut Vec<Process>) {
        while let Some(app) = apps.last() {
            let pid = rustix::process::Pid::from_raw(app.pid().as_raw());
            // Before the test, so that the id can't be that of a later process.
            self.next_exit = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
            if app.is_running() {
                return;
            }
            let end = app.unreaped_status().and_then(|status| {
                status.code().map(ProcessEnd::Code).or(status.signal().map(ProcessEnd::Signal))
            });
            self.end_of_app = self.end_of_app.or(end);
            apps.pop();
        }
        self.next_exit = None;
        for (shell, signal) in self.shells.drain(..) {
            descendants::signal_all(&[shell], signal);
            descendants::signal_all(&[shell], Signal::SIGCONT);
        }
    }
}

/// Whether a process ignores a signal, as those do that a shell has started in the background.
pub(super) fn ignores(process: Process, signal: Signal) -> bool {
    let status = procfs::process::Process::new(process.pid().as_raw())
        .and_then(|process| crate::proc_files::status(&process));
    status.is_ok_and(|status| status.sigign >> (signal as u32 - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shells_with_a_command_line_and_package_managers_are_wrappers() {
        for (command_line, expected) in [
            ("/bin/sh\0-c\0A=1 node server.js\0", Some(Wrapper::Shell)),
            ("bash\0-o\0pipefail\0-ec\0./bootstrap\0", Some(Wrapper::Shell)),
            ("npm start\0\0\0", Some(Wrapper::PackageManager)),
            ("node\0/usr/lib/yarn/bin/yarn.js\0start\0", Some(Wrapper::PackageManager)),
            ("sh\0-c\0trap 'save' TERM; work\0", None),
            ("/bin/sh\0./run.sh\0-c\0", None),
            ("node\0server.js\0", None),
            ("", None),
        ] {
            assert_eq!(Wrapper::of(command_line), expected, "{command_line:?}");
        }
    }
}
