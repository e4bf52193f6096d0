//! Processes: commands with a deadline, signals, and information from `/proc`.

use std::io::Read;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use super::now;

#[derive(Debug)]
pub(crate) struct CommandResult {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandResult {
    /// Returns the command's stdout. Panics unless the command succeeded.
    #[track_caller]
    pub(crate) fn expect_success(self) -> String {
        assert!(self.status.success(), "{self:#?}");
        self.stdout
    }

    /// Returns the command's stderr. Panics unless the command failed with an exit code and printed an error
    /// on stderr only.
    #[track_caller]
    pub(crate) fn refused(self) -> String {
        let code = self.status.code();
        assert!(code.is_some_and(|code| code != 0), "expected a refusal, not {self:#?}");
        assert!(!self.stderr.contains("panicked at"), "{self:#?}");
        assert!(self.stdout.is_empty(), "errors are printed on stderr only: {self:#?}");
        assert!(!self.stderr.trim().is_empty(), "an error has a text: {self:#?}");
        self.stderr
    }
}

/// Runs a command until it exits and both of its outputs are closed, so no process that it leaves behind may
/// hold them. Panics after the deadline.
#[track_caller]
pub(crate) fn run(command: &mut Command, deadline: Duration) -> CommandResult {
    let command_line = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{command_line}: {error}"));
    let stdout = reader(child.stdout.take().expect("piped"));
    let stderr = reader(child.stderr.take().expect("piped"));
    let end = now() + deadline;
    let status = loop {
        if let Some(status) = child.try_wait().expect("wait") {
            break status;
        }
        if now() >= end {
            // The command's stderr shows where it hangs. Killing the command closes its outputs.
            let _gone = child.kill();
            let _reaped = child.wait();
            let output = stderr.recv_timeout(Duration::from_secs(1)).unwrap_or_default();
            panic!("{command_line}: not done within {deadline:?}; stderr so far:\n{output}");
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let output_timeout = Duration::from_secs(10);
    let held_output = "a process that the command started still holds its output";
    let stdout =
        stdout.recv_timeout(output_timeout).unwrap_or_else(|_| panic!("{command_line}: {held_output}"));
    let stderr =
        stderr.recv_timeout(output_timeout).unwrap_or_else(|_| panic!("{command_line}: {held_output}"));
    CommandResult { status, stdout, stderr }
}

fn reader(mut from: impl Read + Send + 'static) -> std::sync::mpsc::Receiver<String> {
    let (send, receive) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // A broken pipe ends the output like a normal end of file.
        let _read = from.read_to_end(&mut bytes);
        // The receiver is dropped when the command exceeds its deadline.
        let _dropped = send.send(String::from_utf8_lossy(&bytes).into_owned());
    });
    receive
}

/// A process that is killed when this value is dropped.
pub(crate) struct ChildGuard(pub(crate) Child);

impl ChildGuard {
    /// Starts a command. Its outputs go where the command is configured to send them.
    #[track_caller]
    pub(crate) fn start(command: &mut Command) -> Self {
        let command_line = format!("{command:?}");
        Self(command.spawn().unwrap_or_else(|error| panic!("{command_line}: {error}")))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may have ended already.
        let _gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// Sends a signal by name, for example `KILL`.
#[track_caller]
pub(crate) fn signal(pid: u32, name: &str) {
    let signal = format!("SIG{name}").parse::<nix::sys::signal::Signal>().expect("a signal");
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).expect("a pid"));
    nix::sys::signal::kill(pid, signal).unwrap_or_else(|error| panic!("kill -{name} {pid}: {error}"));
}

/// Returns whether a process runs. A zombie does not count as running.
pub(crate) fn alive(pid: u32) -> bool {
    // The first thread of a killed process can be a zombie while the others still hold its sockets.
    let has_threads =
        || std::fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1);
    stat(pid).is_some_and(|(state, _)| (state != 'Z' && state != 'X') || has_threads())
}

pub(crate) fn parent(pid: u32) -> Option<u32> {
    stat(pid).map(|(_, parent)| parent)
}

/// Returns the state and the parent of a process. The process name before them is in parentheses and can
/// contain any character.
fn stat(pid: u32) -> Option<(char, u32)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut rest = text.rsplit_once(')')?.1.split_ascii_whitespace();
    Some((rest.next()?.chars().next()?, rest.next()?.parse().ok()?))
}

/// Resident memory of a process, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Memory {
    pub(crate) resident: u64,
    /// The maximum since the start of the process, or since [`reset_peak_memory`].
    pub(crate) peak: u64,
}

/// Returns the resident memory of a process.
#[track_caller]
pub(crate) fn memory(pid: u32) -> Memory {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process lives");
    let bytes = |name: &str| {
        let mut words = status.lines().find_map(|line| line.strip_prefix(name))?.split_ascii_whitespace();
        words.next()?.parse::<u64>().ok().map(|kib| kib << 10)
    };
    let required = |name: &str| bytes(name).unwrap_or_else(|| panic!("no {name} in {status}"));
    Memory { resident: required("VmRSS:"), peak: required("VmHWM:") }
}

/// Resets the peak memory of a process to its current memory (`proc_pid_clear_refs(5)`).
pub(crate) fn reset_peak_memory(pid: u32) -> std::io::Result<()> {
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5")
}

/// Returns the running processes whose environment has this variable with this value.
pub(crate) fn pids_with_env(name: &str, value: &str) -> Vec<u32> {
    let expected = format!("{name}={value}");
    let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|pair| pair == expected.as_bytes()) && alive(*pid)
    })
    .collect()
}

/// The path of a program, if it is installed.
pub(crate) fn program(name: &str) -> Option<std::path::PathBuf> {
    let path = super::env("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Creates a program that all users may run.
///
/// Another process writes the file. If this one had it open while another test starts a process, that process would
/// inherit the descriptor for a moment, and the program could not be run ("text file busy").
pub(crate) fn write_program(path: &std::path::Path, text: &str) {
    let script = r#"printf %s "$1" >"$0" && chmod 777 "$0""#;
    run(Command::new("sh").args(["-c", script]).arg(path).arg(text), super::TIMEOUT).expect_success();
}
