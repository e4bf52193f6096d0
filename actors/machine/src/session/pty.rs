//! Runs a command on a pseudoterminal. Standard input carries frames, and standard output the bytes of the terminal.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus};

use nix::fcntl::OFlag;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use skein_api_types::session::Frame;

/// Ctrl-D.
const END_OF_FILE: u8 = 4;

pub(super) fn run(mut command: Command) -> io::Result<ExitStatus> {
    let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    grantpt(&controller)?;
    unlockpt(&controller)?;
    let name = ptsname(&controller, Vec::new())?;
    // `O_NOCTTY`: the terminal must become the controlling terminal of the command, not of this process, which also
    // leads a session.
    let options = File::options().read(true).write(true).custom_flags(OFlag::O_NOCTTY.bits()).clone();
    let terminal: OwnedFd = options.open(Path::new(&*name.to_string_lossy()))?.into();
    command.env("TERM", "xterm-256color");
    command.stdin(terminal.try_clone()?).stdout(terminal.try_clone()?).stderr(terminal);
    #[allow(unsafe_code, reason = "between fork and exec only system calls are made")]
    unsafe {
        command.pre_exec(|| {
            rustix::process::setsid()?;
            Ok(rustix::process::ioctl_tiocsctty(rustix::stdio::stdin())?)
        });
    }
    let mut running = command.spawn()?;
    // `command` holds copies of the terminal's descriptor, which would keep the output from ending.
    drop(command);
    let mut output = File::from(controller);
    let input = output.try_clone()?;
    // It ends with an error when the user has disconnected, or the command has ended.
    std::thread::Builder::new().spawn(move || pass_input(input))?;
    let mut buffer = [0; 8 << 10];
    let mut stdout = io::stdout().lock();
    // When no process has the terminal open any more, the kernel reports an error instead of the end of the stream.
    while let Ok(read @ 1..) = output.read(&mut buffer) {
        stdout.write_all(&buffer[..read])?;
        stdout.flush()?;
    }
    running.wait()
}

fn pass_input(mut terminal: File) -> io::Result<()> {
    let mut stdin = io::stdin().lock();
    let mut is_within_line = false;
    loop {
        match Frame::read_blocking(&mut stdin)? {
            Frame::Input(bytes) => {
                is_within_line = bytes.last().map_or(is_within_line, |last| !b"\r\n".contains(last));
                terminal.write_all(&bytes)?;
            }
            // Within a line, the first one only sends that line.
            Frame::EndOfInput => terminal.write_all(&[END_OF_FILE; 2][..1 + usize::from(is_within_line)])?,
            Frame::Size(columns, rows) => {
                tcsetwinsize(
                    &terminal,
                    Winsize { ws_col: columns, ws_row: rows, ws_xpixel: 0, ws_ypixel: 0 },
                )?;
            }
            Frame::Output(_) | Frame::Error(_) | Frame::Exit(_) => {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
    }
}
