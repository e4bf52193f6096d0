//! `skein machine-terminal`: the part of a session that runs inside the Machine.

use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus};

use nix::unistd::{self, Gid};
use skein_api_types::session::{Action, GREETING, Request};
use skein_images::ImageUser;

use super::{files, pty};

/// The hidden subcommand of this binary that [`main`] serves.
pub const SUBCOMMAND: &str = "machine-terminal";
/// Without a request, this separates the output of the terminal from the exit code.
pub const END_MARKER: &[u8] = b"\0\0skein-end\0";
/// The exit code of a command that could not be started, as in a shell.
pub const NOT_STARTED: i32 = 127;
/// The shells that are tried when no command is given.
const SHELLS: [&str; 2] = ["/bin/bash", "/bin/sh"];

pub fn main() -> ExitCode {
    let code = serve(&std::env::args().skip(2).collect::<Vec<_>>(), &[]);
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}

/// Returns the exit code. A command gets `env` besides the environment of this process.
pub(crate) fn serve(words: &[String], env: &[(String, String)]) -> i32 {
    let result = match Request::from_words(words) {
        Some(request) => request.map_err(io::Error::other).and_then(|request| serve_request(request, env)),
        None => serve_terminal(words, env),
    };
    result.unwrap_or_else(|error| {
        // An error means that the user has disconnected.
        writeln!(io::stderr(), "{error}").unwrap_or_default();
        1
    })
}

fn serve_request(Request { action, user }: Request, env: &[(String, String)]) -> io::Result<i32> {
    print(GREETING)?;
    let mut env = env.to_vec();
    if let Some(user) = user {
        let home = become_user(&user).map_err(|error| io::Error::other(format!("user {user}: {error}")))?;
        let name = user.split(':').next().unwrap_or_default();
        let variables = [("HOME", home.as_str()), ("USER", name), ("LOGNAME", name)];
        env.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    match action {
        Action::Get { path } => files::get(&path).map(|()| 0),
        Action::Put { path, mode } => files::put(&path, mode).map(|()| 0),
        Action::Run { command: words, has_terminal, is_unattended } => {
            let mut command = command(&words, &env);
            if is_unattended {
                command.stderr(io::stdout());
            }

            let error = match has_terminal {
                true => match pty::run(command) {
                    Ok(status) => return Ok(shell_code(status)),
                    Err(error) => error,
                },
                false => command.exec(),
            };
            write!(io::stderr(), "{}", start_error(&words, &error, has_terminal))?;
            Ok(NOT_STARTED)
        }
    }
}

/// The stream for clients that send a command instead of a request.
fn serve_terminal(words: &[String], env: &[(String, String)]) -> io::Result<i32> {
    let code = match pty::run(command(words, env)) {
        Ok(status) => shell_code(status),
        Err(error) => print(start_error(words, &error, true).as_bytes()).map(|()| NOT_STARTED)?,
    };
    print(&[END_MARKER, code.to_string().as_bytes()].concat()).map(|()| 0)
}

/// Returns the user's home.
fn become_user(spec: &str) -> io::Result<String> {
    let ImageUser { uid, gid, groups, home } =
        ImageUser::read(Path::new("/"), spec).map_err(io::Error::other)?;
    if unistd::geteuid().as_raw() == uid && unistd::getegid().as_raw() == gid {
        return Ok(home);
    }
    if !unistd::geteuid().is_root() {
        return Err(io::Error::other(format!(
            "commands in this Machine run only as uid {}",
            unistd::geteuid()
        )));
    }
    unistd::setgroups(&Vec::from_iter(groups.into_iter().map(Gid::from_raw)))?;
    unistd::setgid(gid.into())?;
    unistd::setuid(uid.into())?;
    // In an image, the memory of this process is a copy of machine-init's. The change of the user has reset this.
    nix::sys::prctl::set_dumpable(false)?;
    Ok(home)
}

fn command(words: &[String], env: &[(String, String)]) -> Command {
    let shell = || SHELLS.into_iter().find(|shell| Path::new(shell).exists()).unwrap_or("/bin/sh");
    let mut command = Command::new(words.first().map_or_else(shell, String::as_str));
    command.args(words.iter().skip(1)).envs(env.iter().cloned());
    command
}

fn start_error(words: &[String], error: &io::Error, has_terminal: bool) -> String {
    // The user's terminal is in raw mode and needs a carriage return.
    let end = if has_terminal { "\r\n" } else { "\n" };
    format!("{}: {error}{end}", words.first().map_or("a shell", String::as_str))
}

fn shell_code(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}

fn print(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()
}
