//! `skein ssh`: opens a shell in a Machine, and copies files.

mod files;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{ArgAction, Args, Subcommand};
use fly_toml::split_words;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use skein_api_client::Client;
use skein_api_types::machines::MachineExec;
use skein_machine::terminal::{END_MARKER, Input};
use skein_model::machine::{MachineJson, MachineState};
use skein_model::{AppName, MachineId};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};

use self::files::RemoteFile;
use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::{machines, out};

/// How long the end of the connection may take after the exit code has begun to arrive.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The subcommands of `skein ssh`.
#[derive(Debug, Subcommand)]
pub(crate) enum SshCommand {
    /// Opens a shell in a Machine, or runs a command there with a terminal
    Console {
        #[command(flatten)]
        choice: MachineChoice,
        /// The command to run instead of a shell
        #[arg(short = 'C', long, default_value = "", hide_default_value = true)]
        command: String,
        /// Whether the command gets a terminal; without one, its output and its errors stay apart
        #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", action = ArgAction::Set)]
        pty: bool,
    },
    /// Files of a Machine: get, put
    #[command(subcommand)]
    Sftp(SftpCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SftpCommand {
    /// Copies a file from a Machine
    Get {
        /// The file in the Machine
        remote: String,
        /// The new file on this computer [default: the same name]
        local: Option<PathBuf>,
        #[command(flatten)]
        choice: MachineChoice,
    },
    /// Copies a file to a Machine
    Put {
        /// The file on this computer
        local: PathBuf,
        /// The new file in the Machine [default: the same name]
        remote: Option<String>,
        /// Its permissions, in octal
        #[arg(short, long, default_value = "0644", value_parser = |text: &str| u32::from_str_radix(text, 8))]
        mode: u32,
        #[command(flatten)]
        choice: MachineChoice,
    },
}

#[derive(Debug, Args)]
pub(crate) struct MachineChoice {
    #[command(flatten)]
    app: AppArg,
    /// The Machine [default: the first one that runs]
    #[arg(long, value_name = "ID")]
    machine: Option<MachineId>,
    /// A Machine in this region
    #[arg(short, long)]
    region: Option<String>,
}

/// Returns the exit code of the command.
pub(crate) async fn run(command: SshCommand, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let client = &ctx.client()?;
    let select = async |MachineChoice { app, machine, region }| {
        let app = app.name()?;
        anyhow::Ok((select_machine(client, &app, machine, region.as_deref()).await?.id, app))
    };
    let name_of = |path: &Path| path.file_name().map(PathBuf::from).context("the path has no file name");
    match command {
        SshCommand::Console { choice, command, pty: true } => {
            return terminal(client, select(choice).await?.0, &split_words(&command)?).await;
        }
        SshCommand::Console { choice, command, pty: false } => {
            let (machine, app) = select(choice).await?;
            let result =
                client.exec(&app, &machine, &MachineExec { cmd: command, ..MachineExec::default() }).await?;
            out::relay(result.stdout.as_bytes(), result.stderr.as_bytes())?;
            if result.stdout_truncated || result.stderr_truncated {
                bail!("the output is cut off; run the command with a terminal");
            }
            return Ok(ExitCode::from(u8::try_from(result.exit_code).unwrap_or(1)));
        }
        SshCommand::Sftp(SftpCommand::Get { remote, local, choice }) => {
            let ((machine, app), local) =
                (select(choice).await?, local.map_or_else(|| name_of(remote.as_ref()), Ok)?);
            RemoteFile { client, app: &app, machine, path: &remote }.get(&local).await?;
        }
        SshCommand::Sftp(SftpCommand::Put { local, remote, mode, choice }) => {
            let ((machine, app), name) = (select(choice).await?, name_of(&local)?.display().to_string());
            RemoteFile { client, app: &app, machine, path: &remote.unwrap_or(name) }
                .put(&local, mode)
                .await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Connects this terminal to a command in a Machine, or to a shell.
pub(crate) async fn terminal(
    client: &Client,
    machine: MachineId,
    words: &[String],
) -> anyhow::Result<ExitCode> {
    let stream = client
        .terminal(machine, words)
        .await
        .with_context(|| format!("open a terminal in Machine {machine}"))?;
    let raw_mode = RawMode::begin().context("set up the terminal")?;
    let result = relay_terminal(stream).await;
    drop(raw_mode);
    let code = result?.context("the connection to the Machine was lost")?;
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

async fn select_machine(
    client: &Client,
    app: &AppName,
    machine: Option<MachineId>,
    region: Option<&str>,
) -> anyhow::Result<MachineJson> {
    let all = machines::list(client, app).await?;
    let is_selected = |candidate: &MachineJson| {
        machine.is_none_or(|id| candidate.id == id)
            && region.is_none_or(|region| candidate.region.as_str() == region)
    };
    let Some(selected) =
        all.iter().find(|candidate| is_selected(candidate) && candidate.state == MachineState::Started)
    else {
        match all.iter().find(|candidate| is_selected(candidate)) {
            Some(candidate) => {
                bail!(
                    "Machine {} is {}; `skein machines start {}` starts it",
                    candidate.id,
                    candidate.state,
                    candidate.id
                )
            }
            None => bail!("app {app} has no such Machine; `skein machines list -a {app}` shows them"),
        }
    };
    Ok(selected.clone())
}

/// Forwards typed input to the Machine and prints the output. Returns the exit code, or `None` when the connection
/// ended without one.
async fn relay_terminal(stream: impl AsyncRead + AsyncWrite) -> anyhow::Result<Option<i32>> {
    let (reader, mut writer) = tokio::io::split(stream);
    // Runs until an error. The return type is that of `print_output`, because `select!` below needs one type for both.
    let mut send_input = async || -> anyhow::Result<Option<i32>> {
        let mut resized = signal(SignalKind::window_change())?;
        let mut stdin = tokio::io::stdin();
        let mut buffer = [0; 4 << 10];
        send_size(&mut writer).await?;
        loop {
            tokio::select! {
                _ = resized.recv() => send_size(&mut writer).await?,
                read = stdin.read(&mut buffer) => match read? {
                    // The input from a script has ended. Ctrl-D signals that to the command.
                    0 => {
                        writer.write_all(&Input::Keys(vec![4]).encode()).await?;
                        std::future::pending::<()>().await;
                    }
                    read => writer.write_all(&Input::Keys(buffer[..read].to_vec()).encode()).await?,
                },
            }
        }
    };
    tokio::select! {
        // Sending fails once the node has closed the connection. The exit code then takes precedence.
        biased;
        code = print_output(reader) => code,
        ended = send_input() => ended,
    }
}

/// Prints the output of the terminal until the connection ends. Returns the exit code, or `None` when there is none.
async fn print_output(mut reader: impl AsyncRead + Unpin) -> anyhow::Result<Option<i32>> {
    let (mut buffer, mut pending) = ([0; 8 << 10], Vec::new());
    loop {
        let reading = reader.read(&mut buffer);
        let read = if pending.starts_with(END_MARKER) {
            // The exit code has no terminator: it ends with the connection. The node resets the connection if it has
            // not read all input.
            tokio::time::timeout(EXIT_CODE_TIMEOUT, reading).await.map_or(0, Result::unwrap_or_default)
        } else {
            reading.await?
        };
        if read == 0 {
            return Ok(exit_code(&pending));
        }
        pending.extend_from_slice(&buffer[..read]);
        let (output, remainder) = split_output(&pending);
        out::relay(output, &[])?;
        pending = remainder.to_vec();
    }
}

/// Splits received bytes into output to print, and the rest: the end marker and the exit code, or bytes that may be the
/// beginning of the marker.
fn split_output(bytes: &[u8]) -> (&[u8], &[u8]) {
    let marker = bytes.windows(END_MARKER.len()).position(|window| window == END_MARKER);
    let partial_marker_length =
        || (1..END_MARKER.len()).rev().find(|length| bytes.ends_with(&END_MARKER[..*length])).unwrap_or(0);
    bytes.split_at(marker.unwrap_or_else(|| bytes.len() - partial_marker_length()))
}

/// Parses the end marker and the exit code after it.
fn exit_code(bytes: &[u8]) -> Option<i32> {
    std::str::from_utf8(bytes.strip_prefix(END_MARKER)?).ok()?.parse().ok()
}

async fn send_size(writer: &mut (impl AsyncWrite + Unpin)) -> anyhow::Result<()> {
    // Without a terminal, the usual size of 80 by 24 is sent.
    let (columns, rows) =
        tcgetwinsize(rustix::stdio::stdin()).map_or((80, 24), |size| (size.ws_col, size.ws_row));
    Ok(writer.write_all(&Input::Size(columns, rows).encode()).await?)
}

/// Sets the user's terminal to raw mode until this is dropped.
struct RawMode(Option<Termios>);

impl RawMode {
    fn begin() -> rustix::io::Result<Self> {
        if !std::io::stdin().is_terminal() {
            return Ok(Self(None));
        }
        let original = tcgetattr(rustix::stdio::stdin())?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(Some(original)))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        if let Some(original) = &self.0 {
            // This fails only if the terminal is gone.
            let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, original);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_separated_from_an_end_marker_that_arrives_in_pieces() {
        let received = [b"hello\r\n\0x", END_MARKER, b"42"].concat();
        assert_eq!(split_output(&received), received.split_at(9));
        let (mut pending, mut printed) = (Vec::new(), Vec::new());
        for byte in &received {
            pending.push(*byte);
            let (output, remainder) = split_output(&pending);
            printed.extend_from_slice(output);
            pending = remainder.to_vec();
        }
        assert_eq!(printed, b"hello\r\n\0x");
        assert_eq!(exit_code(&pending), Some(42));
    }

    /// The exit code of a connection on which the two pieces arrive one after the other.
    async fn received_code(first: &[u8], second: &[u8]) -> Option<i32> {
        print_output(first.chain(second)).await.unwrap()
    }

    #[tokio::test]
    async fn exit_code_is_read_to_the_end_of_the_connection() {
        let first_digit = [END_MARKER, b"4"].concat();
        assert_eq!(received_code(&first_digit, b"2").await, Some(42));
        assert_eq!(received_code(END_MARKER, b"7").await, Some(7));
        assert_eq!(received_code(END_MARKER, b"").await, None, "the connection was lost");
    }
}
